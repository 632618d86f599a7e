//! The condition on a row under which a program reads the outputs of a call. A run skips the call for the other rows.

use std::collections::BTreeMap;

use rlhf_lang::graph::{Binary, Elem, Expr, ExprRef, Graph, NodeKind, Op, Type, Unary, ValueId};
use rlhf_lang::source::Span;
use rlhf_text::row::{RowCompiler, RowExpr};

/// An expression that is false for a row if each use of the `outputs` is in a branch of an `if` that the row does not take.
pub fn of(graph: &Graph, outputs: &[ValueId]) -> RowExpr {
    let mut extended = graph.clone();
    let mut emit = |op: Op, args: &[ExprRef]| {
        extended.exprs.push(Expr { op, args: args.into(), ty: Type::scalar(Elem::Bool), span: Span::default() });
        ExprRef(extended.exprs.len() as u32 - 1)
    };
    let always = emit(Op::Bool(true), &[]);
    let mut is_any_read = emit(Op::Bool(false), &[]);

    // Operands precede their readers, so an expression's condition is complete when it is the last.
    let mut pending = BTreeMap::from_iter(roots(graph).map(|root| (root, always)));
    while let Some((id, is_read)) = pending.pop_last() {
        let expr = graph.expr(id);
        if matches!(expr.op, Op::Value(value) if outputs.contains(&value)) {
            is_any_read = emit(Op::Binary(Binary::Or), &[is_any_read, is_read]);
        }

        for (position, operand) in expr.args.iter().copied().chain(graph.definition(id)).enumerate() {
            let mut condition = match (&expr.op, position) {
                (Op::Select, 1) => emit(Op::Binary(Binary::And), &[is_read, expr.args[0]]),
                (Op::Select, 2) => {
                    let is_taken = emit(Op::Unary(Unary::Not), &[expr.args[0]]);
                    emit(Op::Binary(Binary::And), &[is_read, is_taken])
                }
                _ if drops_rows(graph, expr, operand) => always,
                _ => is_read,
            };
            if let Some(earlier) = pending.get(&operand) {
                condition = emit(Op::Binary(Binary::Or), &[*earlier, condition]);
            }
            pending.insert(operand, condition);
        }
    }
    RowCompiler::new(&extended).compile(is_any_read)
}

/// The expressions that are read for every row. A name is read only where it is used.
fn roots(graph: &Graph) -> impl Iterator<Item = ExprRef> {
    let calls = graph.kinds().filter(|kind| !matches!(kind, NodeKind::Map { .. })).flat_map(NodeKind::exprs);
    let metrics = graph.metrics.iter().chain(graph.evals.iter().flat_map(|eval| &eval.metrics));
    let asserted = graph.assertions.iter().map(|assertion| assertion.condition);
    calls.chain(metrics.map(|metric| metric.expr)).chain(asserted)
}

/// Whether an expression reduces the rows of an operand, and so reads all of them.
fn drops_rows(graph: &Graph, expr: &Expr, operand: ExprRef) -> bool {
    let rows = graph.expr(operand).ty.axes.first().map(|axis| graph.origin(*axis));
    rows.is_some_and(|rows| expr.ty.axes.iter().all(|axis| graph.origin(*axis) != rows))
}
