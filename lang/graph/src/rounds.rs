//! The values that calls have read before their batch was complete, under `rounds:` and `stale:`. They keep what was read.

use std::collections::BTreeSet;

use super::{AxisId, ExprRef, Graph, Node, NodeKind, Op, Scope, ValueId};

impl Graph {
    /// The nodes that `rounds:` repeats and that are calls, or make a rollout that a call reads.
    pub fn repeated_calls(&self) -> Vec<&Node> {
        let Some(condition) = self.refill.and_then(|refill| self.node_of(refill.condition)) else {
            return vec![];
        };
        let repeated = Vec::from_iter(self.order(Scope::Step).into_iter().take_while(|id| *id != condition));
        let mut rollouts = BTreeSet::new();
        let mut values = BTreeSet::new();
        let mut calls = vec![];
        for node in repeated.into_iter().rev().map(|id| self.dag.node(id)) {
            let is_call =
                matches!(node.kind, NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Reward { .. });
            let is_read = node.kind.rollout().is_some_and(|own| rollouts.contains(&own))
                || node.kind.members().iter().any(|(_, value)| values.contains(value));
            if is_call || is_read {
                values.extend(self.values_behind(node));
                rollouts.extend(node.kind.start().source());
                rollouts.extend(node.kind.forwards().iter().map(|forward| forward.rollout));
                if let NodeKind::Select { from, .. } = node.kind {
                    rollouts.insert(from);
                }
                calls.push(node);
            }
        }
        calls
    }

    /// The per-row inputs of repeated calls that directly depend on other rows, such as `x - mean(x)`. If these keep the values of their rounds,
    /// so does all that is computed from them.
    pub fn per_round_exprs(&self) -> BTreeSet<ExprRef> {
        let crosses_rows = |e: &ExprRef| {
            let expr = self.expr(*e);
            let along = match &expr.op {
                // Its operands have no values of their own, so the reduction stands for them.
                Op::OverVocabulary(..) if self.unfolded(*e).iter().any(|part| self.is_round_statistic(*part)) => {
                    expr.ty.axes.clone()
                }
                _ if self.is_per_vocabulary_entry(*e) => return false,
                Op::Keyed { axes, .. } => axes.clone(),
                Op::Uniform(_) => expr.ty.axes.clone(),
                Op::Index(axis)
                | Op::Pick(axis)
                | Op::PrefixSum(axis)
                | Op::SuffixSum(axis)
                | Op::Shift { axis, .. } => vec![*axis],
                _ => vec![],
            };
            self.refilled_axis(&expr.ty.axes).is_some()
                && (self.refilled_axis(&along).is_some() || expr.args.iter().any(|arg| self.is_round_statistic(*arg)))
        };
        self.repeated_calls().into_iter().flat_map(|node| self.inputs(node)).filter(crosses_rows).collect()
    }

    /// Whether an expression differs between rounds and has no element per row, such as `mean(x)`.
    pub fn is_round_statistic(&self, e: ExprRef) -> bool {
        let of_rows = |axis: &AxisId| self.refill.is_some_and(|refill| self.origin(*axis) == refill.rows);
        let varies = |part: ExprRef| {
            let part = self.expr(part);
            part.ty.axes.iter().any(of_rows) || matches!(part.op, Op::Value(value) if self.is_read_ahead(value))
        };
        self.refilled_axis(&self.expr(e).ty.axes).is_none() && self.unfolded(e).into_iter().any(varies)
    }

    /// The position among `axes` of the rows that `rounds:` refills, or of their steps.
    pub fn refilled_axis(&self, axes: &[AxisId]) -> Option<usize> {
        let rows = self.refill?.rows;
        axes.iter().position(|axis| *axis == rows || self.steps(*axis).is_some() && self.axis(*axis).of == Some(rows))
    }

    /// The expressions that a node reads, directly or through bindings.
    pub fn inputs(&self, node: &Node) -> impl Iterator<Item = ExprRef> {
        node.kind.exprs().into_iter().flat_map(|e| self.unfolded(e))
    }

    fn is_per_vocabulary_entry(&self, e: ExprRef) -> bool {
        let mut found = BTreeSet::new();
        for part in self.unfolded(e) {
            let expr = self.expr(part);
            let inherits =
                !matches!(expr.op, Op::OverVocabulary(..)) && expr.args.iter().any(|arg| found.contains(arg));
            found.extend((inherits || matches!(expr.op, Op::Vocabulary(_))).then_some(part));
        }
        found.contains(&e)
    }

    /// Whether a call with `stale: a..b` reads a value when its batch begins.
    fn is_read_ahead(&self, value: ValueId) -> bool {
        self.lookahead_calls().any(|(node, _)| self.values_behind(node).any(|read| read == value))
    }

    fn values_behind(&self, node: &Node) -> impl Iterator<Item = ValueId> {
        self.inputs(node).filter_map(|e| match self.expr(e).op {
            Op::Value(value) => Some(value),
            _ => None,
        })
    }
}
