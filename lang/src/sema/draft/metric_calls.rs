//! Model calls of the step that cannot affect training, such as the reference model at `beta=0`. L020 names them, and the
//! setting `metric_calls=false` drops them with the metrics that read them.
//!
//! A *zero term* is a summand with a literal factor of 0, as in `loss + 0 * kl`.

use std::collections::BTreeSet;

use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Const, Expr, ExprRef, Graph, Metric, Node, NodeKind, Op, Scope, Unary};
use crate::sema::Sema;

use super::finish::{Reads, add_expr_reads, add_node_reads, live_nodes};

const SETTING: &str = "metric_calls";

impl Sema<'_> {
    /// Names or drops the calls that only metrics and zero terms read.
    pub(crate) fn review_metric_calls(&mut self) {
        let is_given = self.graph.params.iter().any(|param| param.name == SETTING);
        let drops_them = is_given && self.setting_value(SETTING) == Some(Const::Bool(false));
        if self.failed() {
            return;
        }

        let calls = calls_without_effect(&self.graph, &self.draft.nodes);
        if drops_them && !calls.is_empty() {
            remove_zero_terms(&mut self.graph);
        }
        for call in calls {
            let metrics = metrics_reading(&self.graph, &self.draft.nodes, call);
            if drops_them {
                retain_metrics(&mut self.graph, &mut self.draft.nodes, |metric| !metrics.contains(&metric.name));
            } else {
                self.report(self.hint_at(&self.draft.nodes[call], &metrics));
            }
        }
    }

    fn hint_at(&self, call: &Node, metrics: &[String]) -> Diagnostic {
        let (message, dropped) = match metrics {
            [] => (format!("`{}` affects no loss and no metric", call.name), "the call"),
            _ => (format!("`{}` runs only to log `{}`", call.name, metrics.join("`, `")), "both"),
        };
        let help = match self.library_default(SETTING) {
            Some(_) => format!("`{SETTING}=false` drops {dropped}"),
            None => format!("to save the time, remove {dropped}"),
        };
        Diagnostic::hint(Code::MetricOnlyCall, call.span, message).help(help)
    }
}

/// The indices of the step's model calls that are live, but would not be without metrics and zero terms.
fn calls_without_effect(graph: &Graph, nodes: &[Node]) -> Vec<usize> {
    let is_call = |node: &Node| {
        node.scope == Scope::Step
            && matches!(node.kind, NodeKind::Forward(_) | NodeKind::Served(_) | NodeKind::Generate { .. })
    };
    let trains = nodes.iter().any(|node| matches!(node.kind, NodeKind::Train(_)));
    if !trains || !nodes.iter().any(is_call) {
        return vec![];
    }

    let mut nodes = nodes.to_vec();
    let is_live = live_nodes(&mut nodes, graph);
    let mut bare = graph.clone();
    remove_zero_terms(&mut bare);
    retain_metrics(&mut bare, &mut nodes, |_| false);
    let has_effect = live_nodes(&mut nodes, &bare);
    (0..nodes.len()).filter(|index| is_call(&nodes[*index]) && is_live[*index] && !has_effect[*index]).collect()
}

/// The names of the step's metrics that depend on a call, other than by zero terms.
fn metrics_reading(graph: &Graph, nodes: &[Node], call: usize) -> Vec<String> {
    let mut graph = graph.clone();
    remove_zero_terms(&mut graph);

    let kind = &nodes[call].kind;
    let mut derived =
        Reads { values: kind.values().into_iter().collect(), rollouts: BTreeSet::from_iter(kind.rollout()) };
    let mut metrics = vec![];
    for Node { kind, .. } in &nodes[call..] {
        let mut reads = Reads::default();
        add_node_reads(&graph, kind, &mut reads);
        if let NodeKind::Train(train) = kind {
            let forwards = train.forwards.iter().filter(|forward| derived.rollouts.contains(&forward.rollout));
            derived.values.extend(forwards.flat_map(|forward| &forward.outputs).map(|(_, value)| value));
            metrics.extend(&train.metrics);
        } else if reads.overlaps(&derived) {
            derived.values.extend(kind.values());
            derived.rollouts.extend(kind.rollout());
        }
    }

    let is_derived = |metric: &&Metric| {
        let mut reads = Reads::default();
        add_expr_reads(&graph, metric.expr, &mut reads);
        reads.overlaps(&derived)
    };
    metrics.into_iter().chain(&graph.metrics).filter(is_derived).map(|metric| metric.name.clone()).collect()
}

/// Filters the metrics of the step and of its `train` blocks.
fn retain_metrics(graph: &mut Graph, nodes: &mut [Node], is_kept: impl Fn(&Metric) -> bool) {
    graph.metrics.retain(&is_kept);
    for node in nodes {
        if let NodeKind::Train(train) = &mut node.kind {
            train.metrics.retain(&is_kept);
        }
    }
}

/// Replaces each zero term by its literal 0, unless the sum gets an axis from it.
fn remove_zero_terms(graph: &mut Graph) {
    // For each expression, the literal that makes it 0.
    let mut zeros: Vec<Option<ExprRef>> = vec![];
    for index in 0..graph.exprs.len() {
        let Expr { op, args, ty, .. } = &graph.exprs[index];
        let zero_of = |position: usize| zeros[args[position].0 as usize];
        let zero = match op {
            Op::Number(0.0) => Some(ExprRef(index as u32)),
            Op::Binary(Binary::Mul) => zero_of(0).or(zero_of(1)),
            Op::Unary(Unary::Neg) | Op::Restrict(_) => zero_of(0),
            Op::Reduce { op, .. } if op.properties().is_linear => zero_of(0),
            _ => None,
        };

        if matches!(op, Op::Binary(Binary::Add | Binary::Sub)) {
            let mut terms = (0..2).filter(|position| graph.expr(args[1 - position]).ty.axes == ty.axes);
            if let Some((position, literal)) = terms.find_map(|position| Some((position, zero_of(position)?))) {
                graph.exprs[index].args[position] = literal;
            }
        }
        zeros.push(zero);
    }
}
