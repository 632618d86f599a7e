//! L010: a number in a loss that a param could sweep.

use crate::ast::{Arg, Expr, ExprKind, File, ItemKind, Stmt, StmtKind};
use crate::diag::{Code, Diagnostic, Level};
use crate::source::{Sources, Span};

/// Reads the syntax tree, because the graph no longer tells a param from a literal number.
pub(crate) fn check(file: &File, sources: &Sources) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for item in &file.items {
        if let ItemKind::Step(step) = &item.kind {
            for stmt in &step.body {
                if let StmtKind::Train { body, .. } = &stmt.kind {
                    let mut numbers = vec![];
                    body.iter().for_each(|s| collect_in_statement(s, &mut numbers));
                    diagnostics.extend(diagnostic(&numbers, sources));
                }
            }
        }
    }
    diagnostics
}

/// One message for the numbers of a loss.
fn diagnostic(numbers: &[Span], sources: &Sources) -> Option<Diagnostic> {
    let (first, others) = numbers.split_first()?;
    let quote = |s: &Span| format!("`{}`", sources.get(s.file).slice(*s));
    let quoted: Vec<String> = numbers.iter().map(quote).collect();
    let message = match &quoted[..] {
        [one] => format!("{one} is hard-coded in a loss; as a `param` it could be swept"),
        [many @ .., last] => {
            format!("{} and {last} are hard-coded in a loss; as params they could be swept", many.join(", "))
        }
        [] => return None,
    };

    let mut hint = Diagnostic::warning(Code::BareConstant, *first, message)
        .help(format!("give it a name, as in `param coefficient: float in 0.. = {}`", quote(first).trim_matches('`')));
    for other in others {
        hint = hint.label(*other, "");
    }
    hint.level = Level::Hint;
    Some(hint)
}

fn collect_in_statement(statement: &Stmt, numbers: &mut Vec<Span>) {
    match &statement.kind {
        StmtKind::Bind { value, .. } | StmtKind::Minimize(value) => collect_in_expression(value, numbers),
        _ => {}
    }
}

fn collect_in_expression(e: &Expr, numbers: &mut Vec<Span>) {
    let args = |args: &[Arg], numbers: &mut Vec<Span>| {
        args.iter().for_each(|a| collect_in_expression(&a.value, numbers));
    };
    match &e.kind {
        ExprKind::Number { value, int: false } if is_hyperparameter(*value) => numbers.push(e.span),
        ExprKind::Call { args: a, .. } | ExprKind::Record(a) => args(a, numbers),
        ExprKind::Member { base: x, .. } | ExprKind::Unary { operand: x, .. } | ExprKind::Paren(x) => {
            collect_in_expression(x, numbers)
        }
        ExprKind::Binary { left, right, .. } => {
            collect_in_expression(left, numbers);
            collect_in_expression(right, numbers);
        }
        ExprKind::If { cond, then, otherwise } => {
            [cond, then, otherwise].into_iter().for_each(|x| collect_in_expression(x, numbers))
        }
        ExprKind::List(entries) => entries.iter().for_each(|x| collect_in_expression(x, numbers)),
        _ => {}
    }
}

/// Whether a constant looks like a hyperparameter: not an integer, 0.5 or an epsilon.
fn is_hyperparameter(v: f64) -> bool {
    v.fract() != 0.0 && v != 0.5 && v > 1e-3
}
