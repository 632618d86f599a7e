//! M143: a condition that never changes, a penalty that never applies, or a schedule that outlasts the run.

use super::analysis::Analysis;
use super::ranges::{Interval, Ranges, run_length};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Const, Elem, Expr, ExprRef, Op};

/// An iteration after every schedule's end.
const FAR: f64 = 1e12;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let ranges = analysis.ranges();
    let mut found = late_schedules(analysis);
    // For each expression: whether it is constant although an operand is not, and this is not yet reported.
    let mut collapsed: Vec<bool> = vec![];
    for (e, expr) in (0..).map(ExprRef).zip(&graph.exprs) {
        if let Some(Interval(holds, _)) = ranges
            .constant_band(analysis, expr)
            .filter(|_| analysis.source_text(e).is_some() && !is_switched_off(analysis, e))
        {
            let message =
                format!("{} {} holds", analysis.quote(expr.span), if holds == 0.0 { "never" } else { "always" });
            found.push(
                Diagnostic::warning(Code::ConstantInRun, expr.span, message)
                    .help("`x > low and x < high` is between two limits, and `x < low or x > high` outside them"),
            );
        }
        let varying = expr.args.iter().find(|arg| ranges.get(**arg).point().is_none());
        // A factor of 0 and a constant condition are how programs switch terms off.
        use Binary::*;
        let is_limit =
            matches!(expr.op, Op::Clamp | Op::Unary(_) | Op::Binary(Eq | Ne | Lt | Le | Gt | Ge | Min | Max));
        let is_new = varying.is_some() && is_limit || expr.args.iter().any(|arg| collapsed[arg.0 as usize]);
        let value = ranges.get(e).point().filter(|_| is_new);
        collapsed.push(value.is_some() && analysis.source_text(e).is_none());
        let Some(value) = value.filter(|_| analysis.source_text(e).is_some() && !is_switched_off(analysis, e)) else {
            continue;
        };
        let result = match expr.ty.elem {
            Elem::Bool if value == 0.0 => "never holds".into(),
            Elem::Bool => "always holds".into(),
            _ => format!("is always {}", value + 0.0),
        };
        let is_input = |part: &ExprRef| ranges.get(*part).point().is_none() && analysis.source_text(*part).is_some();
        let help = analysis.parts(e).into_iter().rfind(is_input).map(|input| {
            let Interval(lo, hi) = ranges.get(input);
            format!("{} lies between {} and {}; ", analysis.quote(graph.expr(input).span), lo as f32, hi as f32)
        });
        if found.iter().all(|d| d.span() != Some(expr.span)) {
            let d =
                Diagnostic::warning(Code::ConstantInRun, expr.span, format!("{} {result}", analysis.quote(expr.span)));
            found.push(d.help(
                help.unwrap_or_default() + "change the constant that it is compared with, or the limit that bounds it",
            ));
        }
    }
    found
}

/// Whether an expression's source text names a param that is 0 or false.
fn is_switched_off(analysis: &Analysis, e: ExprRef) -> bool {
    let mut off =
        analysis.graph.params.iter().filter(|p| p.value.number() == Some(0.0) || p.value == Const::Bool(false));
    off.any(|p| analysis.word(analysis.graph.expr(e).span, &p.name).is_some())
}

/// M143 for functions of the iteration that change their branch only after the run, and for learning rates that turn
/// negative within it.
fn late_schedules(analysis: &Analysis) -> Vec<Diagnostic> {
    let exprs = &analysis.graph.exprs;
    let Some(last) = run_length(analysis).point().filter(|_| exprs.iter().any(|e| e.op == Op::Iteration)) else {
        return vec![];
    };
    // A decay reaches its floor just after the last iteration.
    let at = [1.0, last + 2.5, FAR].map(|i| Ranges::at(analysis, i));
    let mut found = Vec::<Diagnostic>::new();
    let at_last = Ranges::at(analysis, last);
    let rates = analysis.graph.models.iter().filter_map(|model| Some(model.optim.as_ref()?.lr));
    for lr in rates.filter(|lr| at_last.get(*lr).1 < 0.0) {
        let d = Diagnostic::warning(
            Code::ConstantInRun,
            analysis.program_span(lr),
            format!("this learning rate is negative by iteration {last}"),
        );
        found.push(d.help("decay over `iterations`, or use `linear` or `cosine`"));
    }
    for expr in exprs {
        if let [Some(first), Some(end), Some(far)] = at.each_ref().map(|ranges| branch(expr, ranges))
            && (first == end || expr.op == Op::Clamp)
            && end != far
            && found.iter().all(|d| d.span() != Some(expr.span))
        {
            let message = format!("{} is scheduled beyond the run's {last} iterations", analysis.quote(expr.span));
            found.push(
                Diagnostic::warning(Code::ConstantInRun, expr.span, message)
                    .help("schedules count iterations, not optimizer steps: shorten it, or raise `iterations:`"),
            );
        }
    }
    found
}

/// For a piecewise function of constants: whether the first operand exceeds each of the others.
fn branch(expr: &Expr, ranges: &Ranges) -> Option<Vec<bool>> {
    use Binary::*;
    let (Op::Clamp | Op::Binary(Min | Max | Lt | Le | Gt | Ge)) = expr.op else {
        return None;
    };
    let x = ranges.get(expr.args[0]).point()?;
    expr.args[1..].iter().map(|limit| Some(x > ranges.get(*limit).point()?)).collect()
}
