//! Analysis of the calls that run before their batch is complete, under `rounds:` and `stale:`.
//!
//! With `rounds:`, an iteration keeps adding batches of rows until enough of them satisfy a condition. Each batch is a
//! *round*, the growing row axis is *refilled*, and the calls before the condition are *repeated* in every round.
//!
//! An input such as `x - mean(x)` changes as later rounds add rows. The queries here find such inputs, so that the
//! runtime can keep the values that the calls actually read.

use std::collections::BTreeSet;

use super::{AxisId, ExprRef, Graph, Node, NodeKind, Op, Scope, ValueId};

impl Graph {
    /// The model and reward calls that `rounds:` repeats, and the nodes that produce their input rollouts.
    pub fn repeated_calls(&self) -> Vec<&Node> {
        let Some(condition) = self.refill.and_then(|refill| self.node_of(refill.condition)) else {
            return vec![];
        };
        let repeated = Vec::from_iter(self.order(Scope::Step).into_iter().take_while(|id| *id != condition));

        // Walk backwards, so that a node's readers are visited before it.
        let mut read_rollouts = BTreeSet::new();
        let mut read_values = BTreeSet::new();
        let mut calls = vec![];
        for node in repeated.into_iter().rev().map(|id| self.dag.node(id)) {
            let is_call = matches!(
                node.kind,
                NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Served(_) | NodeKind::Reward { .. }
            );
            let is_read = node.kind.rollout().is_some_and(|rollout| read_rollouts.contains(&rollout))
                || node.kind.members().iter().any(|(_, value)| read_values.contains(value));

            if is_call || is_read {
                read_values.extend(self.input_values(node));
                read_rollouts.extend(node.kind.start().source());
                read_rollouts.extend(node.kind.scorings().map(|(rollout, _)| rollout));
                if let NodeKind::Select { from, .. } = node.kind {
                    read_rollouts.insert(from);
                }
                calls.push(node);
            }
        }
        calls
    }

    /// The per-row inputs of repeated calls that directly depend on other rows, such as `x - mean(x)`. Keeping their
    /// per-round values also fixes every expression that is computed from them.
    pub fn per_round_exprs(&self) -> BTreeSet<ExprRef> {
        let inputs = self.repeated_calls().into_iter().flat_map(|node| self.inputs(node));
        inputs.filter(|input| self.reads_other_rows(*input)).collect()
    }

    /// Whether a per-row expression directly depends on other rows of the refilled batch.
    fn reads_other_rows(&self, id: ExprRef) -> bool {
        let expr = self.expr(id);
        let mixed_axes = match &expr.op {
            // Operands with a vocabulary axis are never materialised, so their reduction is kept instead.
            Op::OverVocabulary(..) if self.unfolded(id).iter().any(|part| self.is_round_statistic(*part)) => {
                &expr.ty.axes[..]
            }
            _ if self.has_vocabulary_axis(id) => return false,
            _ => expr.mixed_axes(),
        };

        let is_per_row = self.refilled_axis(&expr.ty.axes).is_some();
        let operates_along_rows = self.refilled_axis(mixed_axes).is_some();
        is_per_row && (operates_along_rows || expr.args.iter().any(|arg| self.is_round_statistic(*arg)))
    }

    /// Whether an expression differs between rounds and has no element per row, such as `mean(x)`.
    pub fn is_round_statistic(&self, id: ExprRef) -> bool {
        let is_refilled = |axis: &AxisId| self.refill.is_some_and(|refill| self.origin(*axis) == refill.rows);
        let varies = |part: ExprRef| {
            let part = self.expr(part);
            part.ty.axes.iter().any(is_refilled) || matches!(part.op, Op::Value(value) if self.is_read_ahead(value))
        };
        self.refilled_axis(&self.expr(id).ty.axes).is_none() && self.unfolded(id).into_iter().any(varies)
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

    /// Whether an expression has a vocabulary axis that is not yet reduced.
    fn has_vocabulary_axis(&self, id: ExprRef) -> bool {
        let mut with_vocabulary = BTreeSet::new();
        for part in self.unfolded(id) {
            let expr = self.expr(part);
            let inherits =
                !matches!(expr.op, Op::OverVocabulary(..)) && expr.args.iter().any(|arg| with_vocabulary.contains(arg));
            if inherits || matches!(expr.op, Op::Vocabulary(_)) {
                with_vocabulary.insert(part);
            }
        }
        with_vocabulary.contains(&id)
    }

    /// Whether a call with `stale: a..b` reads a value when its batch begins.
    fn is_read_ahead(&self, value: ValueId) -> bool {
        self.lookahead_calls().any(|(node, _)| self.input_values(node).any(|read| read == value))
    }

    fn input_values(&self, node: &Node) -> impl Iterator<Item = ValueId> {
        self.inputs(node).filter_map(|e| match self.expr(e).op {
            Op::Value(value) => Some(value),
            _ => None,
        })
    }
}
