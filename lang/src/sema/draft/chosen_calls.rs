//! Rewards that an `if` on the row chooses are called only for the rows that take their branch.
//!
//! The *guard* of an expression is the set of conditions under which anything reads it. In `if source == "math" then exact(…) else 0`,
//! the call has the guard `source == "math"`, which becomes its `where:`. Only conditions on the columns of a row count, since
//! they are known before any call, and hold alike for a whole group.

use std::collections::{BTreeMap, BTreeSet};

use crate::ast::BinaryOp;
use crate::graph::{AxisId, Binary, Expr, ExprRef, NodeKind, Op, Unary, ValueId};
use crate::sema::Sema;

/// Conditions, each with the value that it must have.
type Guard = BTreeSet<(ExprRef, bool)>;

/// Nested conditions beyond this many are left out of a guard, which only makes more calls.
const MAX_CONDITIONS: usize = 64;

impl Sema<'_> {
    /// Adds its guard to the `where:` of each reward call.
    pub(crate) fn skip_unchosen_rewards(&mut self) {
        let is_reward = |kind: &NodeKind| matches!(kind, NodeKind::Reward { .. });
        if self.failed() || !self.draft.nodes.iter().any(|node| is_reward(&node.kind)) {
            return;
        }

        for (index, guard) in self.guards_of_rewards() {
            let NodeKind::Reward { condition: written, .. } = self.draft.nodes[index].kind else { continue };
            let span = self.draft.nodes[index].span;

            let mut combined = written;
            for (condition, holds) in guard {
                // The reward of a task in a mixture has the condition of that task already.
                let is_known = written.is_some_and(|written| self.requires_task(written))
                    && self.compared_task(condition).is_some();
                let Some(mut condition) = self.row_condition(condition).filter(|_| !is_known) else { continue };
                if !holds {
                    condition = self.emit(Op::Unary(Unary::Not), vec![condition], self.ty(condition).clone(), span);
                }
                combined = combined.map_or(Some(condition), |earlier| {
                    self.binary(BinaryOp::And, (earlier, span), (condition, span), span)
                });
            }
            if let NodeKind::Reward { condition, .. } = &mut self.draft.nodes[index].kind {
                *condition = combined;
            }
        }
    }

    /// A condition with its names replaced by their definitions, if it depends only on the columns of a row. A call may then read
    /// it wherever those names are bound.
    pub(crate) fn row_condition(&mut self, condition: ExprRef) -> Option<ExprRef> {
        let of_rows = self.row_expressions();
        if !of_rows[condition.0 as usize] || self.ty(condition).axes.is_empty() {
            return None;
        }

        let definitions = self.definitions();
        let mut parts = BTreeSet::new();
        let mut pending = vec![condition];
        while let Some(id) = pending.pop() {
            if parts.insert(id) {
                pending.extend(operands(self.graph.expr(id), &definitions));
            }
        }

        let mut rewritten = BTreeMap::new();
        for id in parts {
            let Expr { op, args, ty, span } = self.graph.expr(id).clone();
            let new = match op {
                Op::Value(value) if definitions.contains_key(&value) => rewritten[&definitions[&value]],
                op => self.intern(op, args.iter().map(|arg| rewritten[arg]).collect(), ty, span),
            };
            rewritten.insert(id, new);
        }
        Some(rewritten[&condition])
    }

    /// Whether a condition holds only for the rows of one task.
    fn requires_task(&self, condition: ExprRef) -> bool {
        let expr = self.graph.expr(condition);
        match expr.op {
            Op::Binary(Binary::And) => expr.args.iter().any(|part| self.requires_task(*part)),
            _ => self.compared_task(condition).is_some_and(|(_, op)| op == Binary::Eq),
        }
    }

    /// The guard of each reward call that has one, by the index of its node.
    fn guards_of_rewards(&self) -> Vec<(usize, Guard)> {
        let graph = &self.graph;
        let definitions = self.definitions();
        let of_rows = self.row_expressions();
        let mut calls = BTreeMap::new();
        let mut guards: Vec<Option<Guard>> = vec![None; graph.exprs.len()];

        // All that the program reads directly is read for every row.
        let metrics = graph.metrics.iter().chain(graph.evals.iter().flat_map(|eval| &eval.metrics));
        let mut roots = Vec::from_iter(metrics.map(|metric| metric.expr));
        roots.extend(graph.assertions.iter().map(|assertion| assertion.condition));
        roots.extend(graph.refill.and_then(|refill| definitions.get(&refill.condition)));
        for (index, node) in self.draft.nodes.iter().enumerate() {
            match node.kind {
                NodeKind::Reward { value, .. } => _ = calls.insert(value, index),
                NodeKind::Map { .. } => {}
                _ => roots.extend(node.kind.exprs()),
            }
        }
        roots.into_iter().for_each(|root| guards[root.0 as usize] = Some(Guard::new()));

        // Operands precede their readers, so an expression's guard is complete when the walk reaches it.
        let mut found = vec![];
        for (index, expr) in graph.exprs.iter().enumerate().rev() {
            let Some(mut guard) = guards[index].take() else { continue };
            let mut read = Vec::from_iter(operands(expr, &definitions));
            if let Op::Value(value) = expr.op
                && let Some(&node) = calls.get(&value)
            {
                // One call may serve several rows, and is then made for all of them.
                guard.retain(|(condition, _)| self.ty(*condition).axes.iter().all(|axis| expr.ty.axes.contains(axis)));
                found.push((node, guard.clone()));
                read = self.draft.nodes[node].kind.exprs();
            } else if self.mixes_rows(expr) {
                guard.clear();
            }

            for (position, operand) in read.into_iter().enumerate() {
                let mut own = guard.clone();
                let needed = branch_condition(expr, position).filter(|(condition, _)| of_rows[condition.0 as usize]);
                own.extend(needed.filter(|_| guard.len() < MAX_CONDITIONS));
                let known = guards[operand.0 as usize].get_or_insert_with(|| own.clone());
                known.retain(|condition| own.contains(condition));
            }
        }
        found.retain(|(_, guard)| !guard.is_empty());
        found
    }

    /// For each expression, whether the columns of one row determine it.
    fn row_expressions(&self) -> Vec<bool> {
        let definitions = self.definitions();
        let loads = self.draft.nodes.iter().map(|node| &node.kind);
        let loads =
            loads.filter(|kind| matches!(kind, NodeKind::Load { data, .. } if self.graph.pool(*data).is_none()));
        let columns = BTreeSet::from_iter(loads.flat_map(NodeKind::values));

        let mut of_rows: Vec<bool> = vec![];
        for expr in &self.graph.exprs {
            let is_local = match expr.op {
                Op::Value(value) => columns.contains(&value) || definitions.contains_key(&value),
                Op::Number(_) | Op::Bool(_) | Op::Text(_) => true,
                Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::OnText(_) => true,
                _ => false,
            };
            let has_local_operands = operands(expr, &definitions).all(|operand| of_rows[operand.0 as usize]);
            of_rows.push(is_local && has_local_operands);
        }
        of_rows
    }

    /// Whether an element of the result may read other rows than its own.
    fn mixes_rows(&self, expr: &Expr) -> bool {
        let is_row_axis = |axis: &AxisId| {
            let origin = self.graph.origin(*axis);
            self.graph.steps(origin).is_some()
                || self
                    .draft
                    .nodes
                    .iter()
                    .any(|node| matches!(node.kind, NodeKind::Load { axis, .. } if axis == origin))
        };
        match &expr.op {
            Op::Value(_) | Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop | Op::OnText(_) => false,
            Op::Reduce { axes, .. } | Op::Keyed { axes, .. } => axes.iter().any(is_row_axis),
            Op::Pick(axis) | Op::JoinAlong(axis) | Op::AtLast(axis) | Op::Top { axis, .. } => is_row_axis(axis),
            _ => true,
        }
    }

    /// The expression that each name is bound to.
    fn definitions(&self) -> BTreeMap<ValueId, ExprRef> {
        let bindings = self.draft.nodes.iter().filter_map(|node| match node.kind {
            NodeKind::Map { expr, value } => Some((value, expr)),
            _ => None,
        });
        bindings.collect()
    }
}

/// The operands of an expression, or the definition of the name that it reads.
fn operands<'e>(expr: &'e Expr, definitions: &BTreeMap<ValueId, ExprRef>) -> impl Iterator<Item = ExprRef> + use<'e> {
    let definition = if let Op::Value(value) = expr.op { definitions.get(&value).copied() } else { None };
    expr.args.iter().copied().chain(definition)
}

/// The condition without which the operand at `position` does not affect an expression, and the value that it must have.
fn branch_condition(expr: &Expr, position: usize) -> Option<(ExprRef, bool)> {
    match (&expr.op, position) {
        (Op::Select, 1 | 2) => Some((expr.args[0], position == 1)),
        (Op::Binary(op @ (Binary::And | Binary::Or)), _) => Some((expr.args[1 - position], *op == Binary::And)),
        _ => None,
    }
}
