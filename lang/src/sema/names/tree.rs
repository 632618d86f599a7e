//! Syntactic queries on a body before it is lowered: bound names, name uses and parse errors.

use crate::ast::{self, AxisBinder, Expr, ExprKind, Stmt, StmtKind};
use crate::sema::{Env, LocalKind, Val};
use crate::source::Span;

pub(crate) fn bound_names(body: &[Stmt]) -> Vec<(String, Span)> {
    body.iter()
        .filter_map(|s| match &s.kind {
            StmtKind::Bind { name, .. } => Some((name.text.clone(), name.span)),
            _ => None,
        })
        .collect()
}

/// Binds the axis names in the bracket of a failed call to `Val::Poison`, so that their uses cause no further errors.
/// Always returns `None`, the result of that call.
pub(crate) fn poison_axes(axes: &[AxisBinder], env: &mut Env) -> Option<Val> {
    // Without a bracket, the intended axes are unknown.
    env.has_unparsed_axes |= axes.is_empty();
    for binder in axes {
        if env.find(&binder.name.text).is_none() {
            env.push(&binder.name, Val::Poison, LocalKind::Axis);
        }
    }
    None
}

/// Whether an expression did not parse.
pub(crate) fn is_bad(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Bad => true,
        ExprKind::Paren(x) => is_bad(x),
        ExprKind::Call { args, .. } => args.iter().any(|a| is_bad(&a.value)),
        _ => false,
    }
}

/// Whether an expression reads a name.
pub(crate) fn mentions(expr: &Expr, name: &str) -> bool {
    let any_mentions = |args: &[ast::Arg]| args.iter().any(|arg| mentions(&arg.value, name));
    match &expr.kind {
        ExprKind::Name(n) => n == name,
        ExprKind::Call { args, .. } | ExprKind::Record(args) => any_mentions(args),
        ExprKind::Member { base, .. } => mentions(base, name),
        ExprKind::Unary { operand, .. } => mentions(operand, name),
        ExprKind::Binary { left, right, .. } => mentions(left, name) || mentions(right, name),
        ExprKind::If { cond, then, otherwise } => {
            mentions(cond, name) || mentions(then, name) || mentions(otherwise, name)
        }
        ExprKind::List(entries) => entries.iter().any(|x| mentions(x, name)),
        ExprKind::Paren(x) => mentions(x, name),
        _ => false,
    }
}
