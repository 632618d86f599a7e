//! The judgements of sampled responses that each expression contains.
//!
//! A *judgement* is a number or a boolean about one response, computed from that response and its row alone. A reward
//! is a judgement. An advantage is not, because it compares responses.

use std::collections::BTreeSet;

use crate::graph::{AxisId, AxisSize, Elem, ExprRef, Member, NodeKind, Op, RolloutId, ValueId};
use crate::lint::analysis::Analysis;

/// The inputs of an expression.
#[derive(Clone, Default)]
pub(super) struct Inputs {
    /// The sampled rollouts that it reads, before any selection.
    pub rollouts: BTreeSet<RolloutId>,
    /// Whether it reads other responses, a log-probability, a critic or a state.
    reads_beyond_response: bool,
    reads_text: bool,
    /// Whether it reads a scorer or tests a text. A length, or a number that is parsed from the text, is no verdict.
    pub has_verdict: bool,
}

impl Inputs {
    fn extend(&mut self, other: &Inputs) {
        self.rollouts.extend(&other.rollouts);
        self.reads_beyond_response |= other.reads_beyond_response;
        self.reads_text |= other.reads_text;
        self.has_verdict |= other.has_verdict;
    }
}

/// The inputs of all expressions of a graph.
pub(super) struct Judgements<'a> {
    analysis: &'a Analysis<'a>,
    inputs: Vec<Inputs>,
}

impl<'a> Judgements<'a> {
    pub fn new(analysis: &'a Analysis) -> Self {
        let mut table = Judgements { analysis, inputs: vec![] };
        for id in (0..analysis.graph.exprs.len() as u32).map(ExprRef) {
            table.inputs.push(table.collect(id));
        }
        table
    }

    pub fn inputs(&self, id: ExprRef) -> &Inputs {
        &self.inputs[id.0 as usize]
    }

    /// Whether an expression judges sampled responses, each by itself.
    pub fn is_judgement(&self, id: ExprRef) -> bool {
        let inputs = self.inputs(id);
        !inputs.rollouts.is_empty() && !inputs.reads_beyond_response
    }

    /// Whether an expression depends on what sampled responses say, or is a test of them. A length is neither.
    pub fn is_about_content(&self, id: ExprRef) -> bool {
        let inputs = self.inputs(id);
        let is_test = self.analysis.graph.expr(id).ty.elem == Elem::Bool;
        !inputs.rollouts.is_empty() && (inputs.reads_text || inputs.has_verdict || is_test)
    }

    fn collect(&self, id: ExprRef) -> Inputs {
        let graph = self.analysis.graph;
        let expr = graph.expr(id);
        let mut inputs = self.union(&expr.args);
        let is_ragged = |axis: &AxisId| matches!(graph.axis(*axis).size, AxisSize::Ragged(_));

        match &expr.op {
            Op::Value(value) => return self.of_value(*value),
            // A length does not depend on the elements that it counts.
            Op::Len(axis) => {
                let rollout = (0..).map(RolloutId).zip(&graph.rollouts).find(|(_, rollout)| rollout.tokens == *axis);
                let sampled = rollout.and_then(|(id, _)| self.sampled(id));
                return Inputs { rollouts: sampled.into_iter().collect(), ..Inputs::default() };
            }
            Op::Reduce { axes, .. } | Op::Keyed { axes, .. } => {
                inputs.reads_beyond_response |= !axes.iter().all(is_ragged) && !inputs.rollouts.is_empty();
            }
            Op::Pick(_) | Op::Top { .. } | Op::JoinAlong(_) => inputs.reads_beyond_response = true,
            Op::State(_) | Op::Uniform(_) => inputs.reads_beyond_response = true,
            _ => {}
        }
        inputs.has_verdict |= inputs.reads_text && expr.ty.elem == Elem::Bool;
        inputs
    }

    fn of_value(&self, value: ValueId) -> Inputs {
        let graph = self.analysis.graph;
        let Some(node) = self.analysis.producers.get(&value) else {
            // Only the outputs of a `train` block have no producer.
            return Inputs { reads_beyond_response: true, ..Inputs::default() };
        };
        let kind = &graph.dag.node(*node).kind;
        let is_score = kind.scorer(graph, value).is_some();

        let mut inputs = match kind {
            NodeKind::Map { expr, .. } => return self.union(&[*expr]),
            // A reward that is shown other responses still scores this one.
            NodeKind::Reward { args, .. } => Inputs { reads_beyond_response: false, ..self.union(args) },
            NodeKind::Forward(_) | NodeKind::Served(_) => Inputs {
                rollouts: kind.scorings().filter_map(|(rollout, _)| self.sampled(rollout)).collect(),
                reads_beyond_response: !is_score,
                ..Inputs::default()
            },
            NodeKind::Load { data, .. } => {
                Inputs { reads_beyond_response: graph.pool(*data).is_some(), ..Inputs::default() }
            }
            _ => self.of_member(value),
        };
        inputs.has_verdict |= is_score;
        inputs
    }

    fn of_member(&self, value: ValueId) -> Inputs {
        let Some((rollout, member)) = self.analysis.member(value) else {
            return Inputs { reads_beyond_response: true, ..Inputs::default() };
        };
        let sampled = self.sampled(rollout);
        Inputs {
            rollouts: sampled.into_iter().collect(),
            reads_beyond_response: matches!(member, Member::Logp | Member::Age),
            reads_text: sampled.is_some() && (member.is_text() || member == Member::Chat),
            has_verdict: false,
        }
    }

    /// The sampled rollout that `rollout` is, or is selected from.
    fn sampled(&self, rollout: RolloutId) -> Option<RolloutId> {
        self.analysis.graph.maker(rollout).filter(|kind| matches!(kind, NodeKind::Generate { .. }))?.rollout()
    }

    fn union(&self, operands: &[ExprRef]) -> Inputs {
        let mut inputs = Inputs::default();
        for operand in operands.iter().filter_map(|operand| self.inputs.get(operand.0 as usize)) {
            inputs.extend(operand);
        }
        inputs
    }
}
