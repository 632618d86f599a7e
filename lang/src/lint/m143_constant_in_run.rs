//! M143: a condition that never changes, a penalty that never applies, or a schedule that outlasts the run.

use super::analysis::Analysis;
use super::ranges::{Interval, Ranges, run_length};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Const, Elem, Expr, ExprRef, Op};

/// An iteration after every schedule's end.
const FAR: f64 = 1e12;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let ranges = analysis.ranges();
    let mut diagnostics = late_schedules(analysis);

    // An expression *collapses* if it is constant although an operand varies. Inside a library function that cannot be
    // reported, so it is recorded here, per expression, and reported at the first user in the program's own text.
    let mut unreported: Vec<bool> = vec![];
    for (e, expr) in (0..).map(ExprRef).zip(&analysis.graph.exprs) {
        let is_reportable = || analysis.source_text(e).is_some() && !is_switched_off(analysis, e);
        if let Some(Interval(value, _)) = ranges.constant_band(analysis, expr)
            && is_reportable()
        {
            diagnostics.push(constant_band(analysis, expr, value));
        }

        let has_varying_operand = expr.args.iter().any(|arg| ranges.get(*arg).point().is_none());
        let has_collapsed_operand = expr.args.iter().any(|arg| unreported[arg.0 as usize]);
        let may_collapse = (has_varying_operand && is_limit(&expr.op)) || has_collapsed_operand;
        let collapsed_value = if may_collapse { ranges.get(e).point() } else { None };
        unreported.push(collapsed_value.is_some() && analysis.source_text(e).is_none());

        if let Some(value) = collapsed_value
            && is_reportable()
            && diagnostics.iter().all(|d| d.span() != Some(expr.span))
        {
            diagnostics.push(constant_value(analysis, e, value));
        }
    }
    diagnostics
}

/// Whether an operation can bound or compare its operand. Products and `if` do not count: a factor of 0 and a constant
/// condition are how programs switch terms off.
fn is_limit(op: &Op) -> bool {
    use Binary::*;
    matches!(op, Op::Clamp | Op::Unary(_) | Op::Binary(Eq | Ne | Lt | Le | Gt | Ge | Min | Max))
}

/// M143 for two comparisons that together are constant, as in `x > 0 or x < 1`.
fn constant_band(analysis: &Analysis, expr: &Expr, value: f64) -> Diagnostic {
    let message = format!("{} {} holds", analysis.quote(expr.span), if value == 0.0 { "never" } else { "always" });
    Diagnostic::warning(Code::ConstantInRun, expr.span, message)
        .help("`x > low and x < high` is between two limits, and `x < low or x > high` outside them")
}

/// M143 for an expression that always equals `value`. The help gives the range of its last varying input.
fn constant_value(analysis: &Analysis, e: ExprRef, value: f64) -> Diagnostic {
    let graph = analysis.graph;
    let expr = graph.expr(e);
    let result = match expr.ty.elem {
        Elem::Bool if value == 0.0 => "never holds".into(),
        Elem::Bool => "always holds".into(),
        // Adding 0 turns -0 into 0.
        _ => format!("is always {}", value + 0.0),
    };

    let ranges = analysis.ranges();
    let is_input = |part: &ExprRef| ranges.get(*part).point().is_none() && analysis.source_text(*part).is_some();
    let range = analysis.parts(e).into_iter().rfind(is_input).map(|input| {
        let Interval(lo, hi) = ranges.get(input);
        format!("{} lies between {} and {}; ", analysis.quote(graph.expr(input).span), lo as f32, hi as f32)
    });
    Diagnostic::warning(Code::ConstantInRun, expr.span, format!("{} {result}", analysis.quote(expr.span)))
        .help(range.unwrap_or_default() + "change the constant that it is compared with, or the limit that bounds it")
}

/// Whether an expression reads a param that is 0 or false: by its name, or as a 0 that reaches it under another name.
fn is_switched_off(analysis: &Analysis, e: ExprRef) -> bool {
    let Expr { args, span, .. } = analysis.graph.expr(e);
    let has_named_zero =
        args.iter().any(|arg| analysis.graph.expr(*arg).op == Op::Number(0.0)) && analysis.word(*span, "0").is_none();
    let mut off =
        analysis.graph.params.iter().filter(|p| p.value.number() == Some(0.0) || p.value == Const::Bool(false));
    off.any(|p| has_named_zero || analysis.word(*span, &p.name).is_some())
}

/// M143 for functions of the iteration that change their branch only after the run, and for learning rates that turn
/// negative within it.
fn late_schedules(analysis: &Analysis) -> Vec<Diagnostic> {
    let exprs = &analysis.graph.exprs;
    if !exprs.iter().any(|e| e.op == Op::Iteration) {
        return vec![];
    }
    let Some(last) = run_length(analysis).point() else {
        return vec![];
    };
    // Probe the start, the end and the far future. The end is probed slightly late, because a decay that fits the run
    // reaches its floor just after the last iteration.
    let ranges_over_time = [1.0, last + 2.5, FAR].map(|i| Ranges::at(analysis, i));
    let mut diagnostics = Vec::<Diagnostic>::new();

    let at_last = Ranges::at(analysis, last);
    let rates = analysis.graph.models.iter().filter_map(|model| Some(model.optim.as_ref()?.lr));
    for lr in rates.filter(|lr| at_last.get(*lr).1 < 0.0) {
        let d = Diagnostic::warning(
            Code::ConstantInRun,
            analysis.program_span(lr),
            format!("this learning rate is negative by iteration {last}"),
        );
        diagnostics.push(d.help("decay over `iterations`, or use `linear` or `cosine`"));
    }

    // A schedule is late if it switches branch after the run and not during it. A clamp has two limits, so it can be
    // late at one although it has crossed the other.
    for expr in exprs {
        if let [Some(first), Some(end), Some(far)] = ranges_over_time.each_ref().map(|ranges| branch(expr, ranges))
            && (first == end || expr.op == Op::Clamp)
            && end != far
            && diagnostics.iter().all(|d| d.span() != Some(expr.span))
        {
            let message = format!("{} is scheduled beyond the run's {last} iterations", analysis.quote(expr.span));
            diagnostics.push(
                Diagnostic::warning(Code::ConstantInRun, expr.span, message)
                    .help("schedules count iterations, not optimizer steps: shorten it, or raise `iterations:`"),
            );
        }
    }
    diagnostics
}

/// Identifies the branch that a clamp, `min`, `max` or comparison takes, by whether its first operand exceeds each of
/// the others. Returns `None` unless `ranges` fixes all operands.
fn branch(expr: &Expr, ranges: &Ranges) -> Option<Vec<bool>> {
    use Binary::*;
    let (Op::Clamp | Op::Binary(Min | Max | Lt | Le | Gt | Ge)) = expr.op else {
        return None;
    };
    let x = ranges.get(expr.args[0]).point()?;
    expr.args[1..].iter().map(|limit| Some(x > ranges.get(*limit).point()?)).collect()
}
