//! M129: a clip that does not constrain its ratio.

use super::analysis::{Analysis, Logp};
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let signs = Signs::new(analysis, train);
        let parts = analysis.parts(train.loss).into_iter();
        let wrong = parts.filter(|e| signs.is_live(*e)).find_map(|e| {
            let wrong_limits = away_from_one(analysis, e);
            wrong_limits.or_else(|| optimistic(analysis, e, *signs.loss.get(&e)?))
        });
        diagnostics.extend(wrong);
    }
    diagnostics
}

/// M129 for limits that do not closely enclose 1, as in `clamp(ratio, -0.2, 0.2)`.
fn away_from_one(analysis: &Analysis, e: ExprRef) -> Option<Diagnostic> {
    let expr = analysis.graph.expr(e);
    let number = |i: usize| match analysis.graph.expr(*expr.args.get(i)?).op {
        Op::Number(v) => Some(v),
        _ => None,
    };
    if !matches!(expr.op, Op::Clamp) {
        return None;
    }
    analysis.ratio(expr.args[0])?;

    let low = number(1)?;
    let high = number(2)?;
    let below = 1.0 - low;
    let above = high - 1.0;

    // Limits such as 0.8 and 1.28 were passed where their distances from 1 are expected.
    let below_looks_like_limit = (0.7..100.0).contains(&below) && below != 1.0;
    let above_looks_like_limit = above > 1.0 && above <= 1.5;
    let is_symmetric = (below - above).abs() < 1e-9;
    if below_looks_like_limit && (above_looks_like_limit || is_symmetric) {
        let message = format!("this lets a ratio go from {} to {}", low as f32, high as f32);
        let diagnostic = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
        return Some(
            diagnostic.help("`clip` and `hi` are distances from 1: for the limits 0.8 and 1.28, pass 0.2 and 0.28"),
        );
    }

    if low <= 1.0 && 1.0 <= high {
        return None;
    }
    let message = format!("a ratio starts at 1, which is outside the limits {low} and {high}");
    let diagnostic = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
    Some(diagnostic.help("the limits must enclose 1: `clamp(ratio, 1 - clip, 1 + clip)`"))
}

/// M129 for taking the optimistic one of the clipped and the unclipped surrogate.
fn optimistic(analysis: &Analysis, e: ExprRef, sign: Sign) -> Option<Diagnostic> {
    let expr = analysis.graph.expr(e);
    let (correct, word) = match (&expr.op, sign) {
        (Op::Binary(Binary::Max), Sign::Minus) => ("min", "larger"),
        (Op::Binary(Binary::Min), Sign::Plus) => ("max", "smaller"),
        _ => return None,
    };
    let (left_ratio, is_left_clipped) = surrogate(analysis, expr.args[0])?;
    let (right_ratio, is_right_clipped) = surrogate(analysis, expr.args[1])?;
    if left_ratio != right_ratio || is_left_clipped == is_right_clipped {
        return None;
    }

    // If the `min` or `max` is inside a called function, the mistake is the sign of that call.
    if analysis.word(analysis.program_span(e), "min").or(analysis.word(analysis.program_span(e), "max")).is_none() {
        let diagnostic = Diagnostic::warning(
            Code::LooseClip,
            analysis.program_span(e),
            "this clipped term has the wrong sign in the loss",
        );
        return Some(diagnostic.help("an objective is subtracted from what `minimize` takes, and a loss is added"));
    }

    let message = format!("taking the {word} of the two terms disables the clip exactly where it should apply");
    let diagnostic = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
    Some(diagnostic.help(format!(
        "use `{correct}(…)`, which takes the more pessimistic term, unless it is the term's sign that is wrong"
    )))
}

/// The ratio in a product, and whether it is clipped.
fn surrogate(analysis: &Analysis, e: ExprRef) -> Option<((Logp, Logp), bool)> {
    if let Some(ratio) = analysis.ratio(e) {
        return Some((ratio, matches!(analysis.graph.expr(e).op, Op::Clamp)));
    }
    let expr = analysis.graph.expr(e);
    match expr.op {
        Op::Unary(Unary::Neg) | Op::Binary(Binary::Mul) => expr.args.iter().find_map(|a| surrogate(analysis, *a)),
        _ => None,
    }
}
