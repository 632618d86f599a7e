//! The table of bindings for `--inspect`. It also keeps the unused ones, which are often written only to be looked at.

use std::collections::BTreeMap;

use crate::ast::Name;
use crate::graph::{Binding, BoundValue, Expr, ExprRef, Graph, Op, Scope, ValueId};
use crate::sema::{Prompt, Sema, Val};
use crate::source::{Sources, Span};

impl Sema<'_> {
    /// Adds a binding to the table, if it is a value of the step.
    pub(crate) fn list_binding(&mut self, name: &Name, val: &Val) {
        let (Val::Expr(expr) | Val::Prompt(Prompt { content: expr, .. })) = val else { return };
        if self.body.as_ref().is_none_or(|body| body.scope != Scope::Step) {
            return;
        }

        let value = self.draft.vocabulary.axis(*expr).map_or(BoundValue::Expr(*expr), |_| BoundValue::Vocabulary);
        let block = self.train_block.as_ref().map(|block| block.model);
        self.graph.inspection.bindings.push(Binding { name: name.text.clone(), block, value });
    }
}

/// The old and new ids of the expressions and values that survive dead-code elimination.
pub(super) struct KeptIds<'a> {
    pub exprs: &'a BTreeMap<ExprRef, ExprRef>,
    pub values: &'a BTreeMap<ValueId, ValueId>,
}

/// Renumbers the bindings, and copies their dead expressions to [`Graph::inspection`]. `graph` still has the old ids.
pub(super) fn keep_bindings(graph: &mut Graph, kept: &KeptIds, dead_maps: &BTreeMap<ValueId, ExprRef>) {
    // A removed `Map` node produces no value, so a read of that value is replaced by the node's expression. `Op::Stop`
    // serves as the identity operation around it.
    let inlined = |expr: &Expr| match expr.op {
        Op::Value(value) if dead_maps.contains_key(&value) => {
            Expr { op: Op::Stop, args: vec![dead_maps[&value]], ..expr.clone() }
        }
        _ => expr.clone(),
    };

    // Collect the expressions that only the bindings need.
    let mut dead = BTreeMap::new();
    let mut pending = Vec::from_iter(bound_exprs(graph).map(|id| *id));
    while let Some(id) = pending.pop() {
        if !kept.exprs.contains_key(&id) && !dead.contains_key(&id) {
            let expr = inlined(graph.expr(id));
            pending.extend(&expr.args);
            dead.insert(id, expr);
        }
    }

    // Number those after the kept expressions. The order of the old ids puts operands first. An expression that depends
    // on a removed call cannot be computed, so it gets no new id.
    let mut new_ids = kept.exprs.clone();
    for (id, expr) in dead {
        let op = match expr.op {
            Op::Value(value) => kept.values.get(&value).copied().map(Op::Value),
            op => Some(op),
        };
        let args = expr.args.iter().map(|arg| new_ids.get(arg).copied()).collect();
        if let (Some(op), Some(args)) = (op, args) {
            new_ids.insert(id, ExprRef(new_ids.len() as u32));
            graph.inspection.exprs.push(Expr { op, args, ..expr });
        }
    }

    for binding in &mut graph.inspection.bindings {
        if let BoundValue::Expr(id) = binding.value {
            binding.value = new_ids.get(&id).copied().map_or(BoundValue::UnusedInput, BoundValue::Expr);
        }
    }
}

/// The expressions of the bindings that have one.
pub(super) fn bound_exprs(graph: &mut Graph) -> impl Iterator<Item = &mut ExprRef> {
    graph.inspection.bindings.iter_mut().filter_map(|binding| match &mut binding.value {
        BoundValue::Expr(id) => Some(id),
        _ => None,
    })
}

/// The text of an expression, on one line. It is not shortened, since a part of a secret could not be masked.
pub(crate) fn as_written(sources: &Sources, span: Span) -> String {
    Vec::from_iter(sources.get(span.file).slice(span).split_whitespace()).join(" ")
}
