//! R423: a baseline that counts the responses which `where:` skipped.
//!
//! `generate` with `where:` leaves a response empty where the condition is false. A baseline such as `mean(r, G)` still
//! averages over the rewards of these empty responses. [`guards`] finds such reductions in the graph, and the check
//! then tests on a real batch whether skipped responses change their results.
//!
//! A *masked mean* is correct and gets no warning: its numerator is 0 at the skipped responses, and its denominator
//! counts only the sampled ones. The *parts* of an expression are its subexpressions, also through bound names.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::diag::Code;
use rlhf_graph::source::Span;
use rlhf_graph::{AxisId, Binary, Builtin, ExprRef, Graph, NodeId, NodeKind, Op, Reduce, RolloutId};
use rlhf_plan::needs::Needs;

use super::dependence::{dependents, is_ragged, reads_any, value_of};
use super::{Guard, NodeGuard};
use crate::expr::{self, subexpressions};
use crate::fault::{Fault, Result};
use crate::frame::{Frame, ResponseInfo};
use crate::setup::Setup;
use crate::value::{Value, align, flat_indices};

/// The guards of all losses, and of the values that pools keep for later ones.
pub fn guards(graph: &Graph) -> Vec<NodeGuard> {
    let mut guards: Vec<NodeGuard> = vec![];
    if graph.kinds().all(|kind| kind.start().condition.is_none()) {
        return guards;
    }

    let needs = Needs::of(graph);
    let mut guarded = BTreeSet::new();
    for id in graph.dag.order() {
        let roots = match &graph.dag.node(id).kind {
            NodeKind::Train(train) => vec![train.loss],
            kind @ NodeKind::Append(_) => kind.exprs(),
            _ => continue,
        };
        let parts = roots.into_iter().flat_map(|root| graph.unfolded(root)).collect();
        let inputs = Vec::from_iter(inputs(graph, &needs, id).into_iter().map(|input| &graph.dag.node(input).kind));
        let is_input = |rollout| inputs.iter().any(|kind| kind.rollout() == Some(rollout));

        for sampler in inputs.iter().copied().chain(graph.kinds()) {
            let Some((rollout, condition)) = sampler.rollout().zip(sampler.start().condition) else { continue };
            let mut reductions = reductions(graph, id, &parts, condition);
            // The check needs a rollout to see which responses were skipped. If the reduction's rollout is not an input of this
            // node, an input with the same condition serves instead, since it has skipped the same responses.
            reductions
                .retain(|reduction| reduction.rollout == rollout || is_input(rollout) && !is_input(reduction.rollout));
            // Guard each reduction only once per condition.
            reductions.retain(|reduction| guarded.insert((reduction.expr, condition)));
            if !reductions.is_empty() {
                guards.push((id, Box::new(SkippedResponses { rollout, condition, reductions })));
            }
        }
    }
    guards
}

/// R423 for one rollout.
struct SkippedResponses {
    rollout: RolloutId,
    condition: ExprRef,
    reductions: Vec<Statistic>,
}

/// A reduction without a key, along an axis on which `where:` varies.
struct Statistic {
    expr: ExprRef,
    /// The rollout that its operand is computed from.
    rollout: RolloutId,
    op: Reduce,
    axes: Vec<AxisId>,
    /// The parts of the denominators by which it is divided.
    divisors: BTreeSet<ExprRef>,
    /// Whether it occurs in a denominator, and not in the numerator above it.
    is_divisor: bool,
    span: Span,
}

/// The elements of a reduction's operand that give one result.
#[derive(Default)]
struct Group {
    sampled: Vec<f64>,
    skipped: Vec<f64>,
}

impl Guard for SkippedResponses {
    fn code(&self) -> Code {
        Code::SkippedInBaseline
    }

    fn check(&self, setup: &Setup, frame: &Frame) -> Result<Option<Fault>> {
        let graph = setup.graph;
        let Some(rollout) = frame.rollouts.get(&self.rollout) else {
            return Err(Fault::new(format!("the plan keeps `{}` on other ranks", graph.rollout(self.rollout).name)));
        };
        if !rollout.infos.iter().any(is_skipped) {
            return Ok(None);
        }

        // A reduction over a selection from the group cannot be matched with responses, and has no groups.
        let with_groups = |reduction| (reduction, self.mixed_groups(graph, reduction, frame).unwrap_or_default());
        let mixed = Vec::from_iter(self.reductions.iter().map(with_groups));
        // Collect the expressions that count only sampled responses. Dividing by one of them makes a masked mean.
        let counts = mixed.iter().filter(|(reduction, groups)| reduction.counts_sampled(groups));
        let mut counts = BTreeSet::from_iter(counts.map(|(reduction, _)| reduction.expr));
        counts.insert(self.condition);

        for (reduction, groups) in mixed.iter().filter(|(reduction, _)| !counts.contains(&reduction.expr)) {
            if let Some(group) = groups.iter().find(|group| reduction.is_distorted(graph, group, &counts)) {
                return Ok(Some(self.warning(graph, reduction, group)));
            }
        }
        Ok(None)
    }
}

impl SkippedResponses {
    /// The groups that have both sampled and skipped responses. Collective.
    fn mixed_groups(&self, graph: &Graph, reduction: &Statistic, frame: &Frame) -> Result<Vec<Group>> {
        let shapes = &frame.env.shapes;
        let expr = graph.expr(reduction.expr);
        let operand = expr::eval(graph, expr.args[0], &frame.env)?;

        // Broadcast to one element per response. For each element, find its response and the result that it goes into.
        let mut axes = operand.axes.clone();
        axes.extend(graph.rollout(self.rollout).axes().into_iter().skip(1).filter(|axis| !operand.axes.contains(axis)));
        let responses = frame.response_indices(graph, self.rollout, &axes)?;
        let results = Value::num(expr.ty.axes.clone(), &flat_indices(&expr.ty.axes, shapes)?);
        let results = align(&results, &axes, shapes)?.numbers()?;
        let elements = align(&operand, &axes, shapes)?.numbers()?;

        let infos = &frame.rollout(graph, self.rollout)?.infos;
        let mut groups: BTreeMap<usize, Group> = BTreeMap::new();
        // An unscored response is none, and already left out.
        for (index, element) in elements.into_iter().enumerate().filter(|(_, element)| !element.is_nan()) {
            let group = groups.entry(results[index] as usize).or_default();
            let side = if is_skipped(&infos[responses[index]]) { &mut group.skipped } else { &mut group.sampled };
            side.push(element);
        }
        Ok(groups.into_values().filter(|group| !group.sampled.is_empty() && !group.skipped.is_empty()).collect())
    }

    fn warning(&self, graph: &Graph, reduction: &Statistic, group: &Group) -> Fault {
        let axes = Vec::from_iter(reduction.axes.iter().map(|axis| graph.axis(*axis).name.as_str())).join(", ");
        let axes = if reduction.axes.len() > 1 { format!("[{axes}]") } else { axes };
        let message = format!(
            "the `{}` along `{axes}` counts responses of `{}` that `where:` skipped: {} of {} in one group",
            Builtin::Reduce(reduction.op).name(),
            graph.rollout(reduction.rollout).name,
            group.skipped.len(),
            group.skipped.len() + group.sampled.len()
        );
        let help = format!("use the condition of `where:` as the key, as in `r - mean(r, {axes}, by: condition)`");
        Fault::code(self.code(), message).help(help).at(reduction.span)
    }
}

impl Statistic {
    /// Whether it is the denominator of a masked mean: the number or the total weight of the sampled responses.
    fn counts_sampled(&self, groups: &[Group]) -> bool {
        let is_mask = |group: &Group| group.skipped.iter().all(|x| *x == 0.0);
        self.is_divisor && matches!(self.op, Reduce::Sum | Reduce::Mean | Reduce::Count) && groups.iter().all(is_mask)
    }

    /// Whether skipped responses enter a group's result. A denominator that reads one of `counts` makes a masked mean.
    fn is_distorted(&self, graph: &Graph, Group { sampled, skipped }: &Group, counts: &BTreeSet<ExprRef>) -> bool {
        let adds_nothing = skipped.iter().all(|x| *x == 0.0);
        let is_divided_by = |n: usize| self.divisors.iter().any(|e| graph.expr(*e).op == Op::Number(n as f64));
        match self.op {
            Reduce::Sum | Reduce::Count | Reduce::Mean if adds_nothing && !self.divisors.is_disjoint(counts) => false,
            Reduce::Sum | Reduce::Count => !adds_nothing || is_divided_by(sampled.len() + skipped.len()),
            Reduce::Max | Reduce::Argmax | Reduce::Any => skipped.iter().any(|x| sampled.iter().all(|y| x > y)),
            Reduce::Min | Reduce::All => skipped.iter().any(|x| sampled.iter().all(|y| x < y)),
            Reduce::Mean | Reduce::Std | Reduce::Var | Reduce::Quantile => true,
        }
    }
}

/// Whether `where:` has skipped a response. Other empty responses are episodes that failed, or whose agent never asked the policy.
fn is_skipped(info: &ResponseInfo) -> bool {
    info.tokens == 0 && !info.has_failed && !info.has_metrics
}

/// The nodes whose results the ranks of a node have under every plan.
fn inputs(graph: &Graph, needs: &Needs, node: NodeId) -> BTreeSet<NodeId> {
    let mut inputs = BTreeSet::new();
    let mut pending = needs.inputs(node).to_vec();
    while let Some(id) = pending.pop() {
        if inputs.insert(id) && matches!(graph.dag.node(id).kind, NodeKind::Map { .. } | NodeKind::Select { .. }) {
            pending.extend(needs.inputs(id));
        }
    }
    inputs
}

/// The reductions among a node's `parts` that may mix the responses on both sides of a `condition`.
fn reductions(graph: &Graph, node: NodeId, parts: &BTreeSet<ExprRef>, condition: ExprRef) -> Vec<Statistic> {
    let outputs = graph.dag.node(node).kind.values().into_iter().collect();
    let live = dependents(graph, |expr| reads_any(expr, &outputs), |expr| &expr.args);
    let origins = |axes: &[AxisId]| BTreeSet::from_iter(axes.iter().map(|axis| graph.origin(*axis)));
    let varying = origins(&graph.expr(condition).ty.axes);

    let divisions = parts.iter().map(|part| graph.expr(*part)).filter(|expr| expr.op == Op::Binary(Binary::Div));
    let fractions = Vec::from_iter(divisions.map(|expr| [0, 1].map(|index| graph.unfolded(expr.args[index]))));

    let mut reductions = vec![];
    for part in parts.difference(&live) {
        let Op::Reduce { op, axes, .. } = &graph.expr(*part).op else { continue };
        let operand = graph.expr(*part).args[0];
        let along = origins(axes);
        if is_ragged(graph, graph.expr(operand))
            || varying.is_disjoint(&along)
            || !varying.is_subset(&origins(&graph.expr(operand).ty.axes))
        {
            continue;
        }

        // Where another rollout fills the gaps, as first attempts do for retries, every element counts.
        let (conditional, others): (Vec<_>, Vec<_>) =
            samplers(graph, operand, condition).into_iter().partition(|kind| kind.start().condition == Some(condition));
        let is_filled = others
            .into_iter()
            .filter_map(NodeKind::rollout)
            .any(|other| along.is_subset(&origins(&graph.rollout(other).axes())));
        let is_divisor =
            fractions.iter().any(|[numerator, denominator]| denominator.contains(part) && !numerator.contains(part));
        if is_filled {
            continue;
        }
        let Some(rollout) = conditional.first().and_then(|kind| kind.rollout()) else {
            continue;
        };

        let divisors = fractions
            .iter()
            .filter(|[numerator, _]| numerator.contains(part))
            .flat_map(|[_, denominator]| denominator)
            .copied()
            .collect();
        reductions.push(Statistic {
            expr: *part,
            rollout,
            op: *op,
            axes: axes.clone(),
            divisors,
            is_divisor,
            span: span(graph, node, *part),
        });
    }
    reductions
}

/// The calls whose responses an expression is computed from, apart from its uses of `condition`.
fn samplers(graph: &Graph, root: ExprRef, condition: ExprRef) -> Vec<&NodeKind> {
    let mut rollouts = BTreeSet::new();
    let mut seen = BTreeSet::from([condition]);
    let mut pending = vec![root];
    while let Some(part) = pending.pop() {
        if !seen.insert(part) {
            continue;
        }

        let expr = graph.expr(part);
        pending.extend(&expr.args);
        if let Op::Len(tokens) = expr.op {
            let mut ids = graph.kinds().filter_map(NodeKind::rollout);
            rollouts.extend(ids.find(|id| graph.rollout(*id).tokens == graph.origin(tokens)));
        }
        match value_of(expr).and_then(|value| graph.node_of(value)).map(|id| &graph.dag.node(id).kind) {
            Some(kind @ (NodeKind::Map { .. } | NodeKind::Reward { .. })) => pending.extend(kind.exprs()),
            Some(NodeKind::Forward(forward)) => rollouts.extend([forward.rollout]),
            Some(NodeKind::Served(served)) => rollouts.extend([served.rollout]),
            kind => rollouts.extend(kind.and_then(NodeKind::rollout)),
        }
    }
    rollouts.into_iter().filter_map(|rollout| graph.maker(rollout)).collect()
}

/// The span of a part of a node. A part of a library function gets the span of the statement that calls it.
fn span(graph: &Graph, node: NodeId, part: ExprRef) -> Span {
    let has_part = |id: &NodeId| match graph.dag.node(*id).kind {
        NodeKind::Map { expr, .. } => subexpressions(graph, expr).contains(&part),
        _ => false,
    };
    let statement = graph.dag.node(graph.dag.order().find(has_part).unwrap_or(node)).span;
    let part_span = graph.expr(part).span;
    if part_span.file == statement.file { part_span } else { statement }
}
