//! The statements and expressions of a program, as places to rewrite.

use rlhf_lang::syntax::ast::{Arg, AxisBinder, AxisSize, Expr, ExprKind, File, ItemKind, Stmt, StmtKind};

/// All statements; a `train` comes before those of its block.
pub fn statements(file: &File) -> Vec<&Stmt> {
    let outer = file.items.iter().flat_map(|item| match &item.kind {
        ItemKind::Step(step) => &step.body[..],
        ItemKind::Eval(eval) => &eval.body,
        ItemKind::Fn(function) => &function.bindings,
        _ => &[],
    });
    Vec::from_iter(outer.flat_map(|statement| {
        let inner = if let StmtKind::Train { body, .. } = &statement.kind { &body[..] } else { &[] };
        [statement].into_iter().chain(inner)
    }))
}

/// All expressions and subexpressions.
pub fn expressions(file: &File) -> Vec<&Expr> {
    let of_items = file.items.iter().flat_map(|item| match &item.kind {
        ItemKind::Param(param) => Vec::from_iter(&param.default),
        ItemKind::Data(data) => operands(&data.source),
        ItemKind::Model(model) => operands(&model.value),
        ItemKind::Reward(reward) => operands(&reward.source),
        ItemKind::State(state) => vec![&state.init],
        ItemKind::Fn(function) => vec![&function.value],
        ItemKind::Eval(eval) => sizes(&eval.axes).chain([&eval.every]).collect(),
        // The options are left out: `iterations:` beside `epochs:` must be a param (`rlhf doc step`).
        ItemKind::Step(step) => Vec::from_iter(step.batches.iter().flat_map(|batch| {
            sizes(&batch.axes).chain(&batch.filter).chain(batch.priority.iter().map(|(_, score)| score))
        })),
        _ => vec![],
    });
    let of_statements = statements(file).into_iter().flat_map(|statement| match &statement.kind {
        StmtKind::Bind { value, .. } | StmtKind::Minimize(value) | StmtKind::Next { value, .. } => vec![value],
        StmtKind::Rows { cond, options, .. } => values(options).chain([cond]).collect(),
        StmtKind::Train { options, .. } => values(options).collect(),
        StmtKind::Assert { condition, message } => message.iter().chain([condition]).collect(),
        StmtKind::Log(metrics) => metrics.iter().map(|(_, value)| value).collect(),
        StmtKind::Bad => vec![],
    });
    of_items.chain(of_statements).flat_map(parts).collect()
}

/// An expression and its subexpressions.
pub fn parts(expr: &Expr) -> Vec<&Expr> {
    [expr].into_iter().chain(operands(expr).into_iter().flat_map(parts)).collect()
}

pub fn operands(expr: &Expr) -> Vec<&Expr> {
    match &expr.kind {
        ExprKind::Call { args, axes, .. } => values(args).chain(sizes(axes)).collect(),
        ExprKind::Member { base: inner, .. } | ExprKind::Unary { operand: inner, .. } | ExprKind::Paren(inner) => {
            vec![inner]
        }
        ExprKind::Binary { left, right, .. } => vec![left, right],
        ExprKind::If { cond, then, otherwise } => vec![cond, then, otherwise],
        ExprKind::List(entries) => entries.iter().collect(),
        ExprKind::Record(fields) => values(fields).collect(),
        ExprKind::Range { lo, hi } => lo.iter().chain(hi).map(|end| &**end).collect(),
        _ => vec![],
    }
}

/// Whether an expression or a part of it calls a function.
pub fn calls(expr: &Expr, function: &str) -> bool {
    parts(expr).iter().any(|part| matches!(&part.kind, ExprKind::Call { callee, .. } if callee.text == function))
}

fn values(args: &[Arg]) -> impl Iterator<Item = &Expr> {
    args.iter().map(|arg| &arg.value)
}

fn sizes(axes: &[AxisBinder]) -> impl Iterator<Item = &Expr> {
    axes.iter().filter_map(|axis| axis.size.as_ref()).map(|(AxisSize::Fixed(size) | AxisSize::Ragged(size))| size)
}
