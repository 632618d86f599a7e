//! M129: a clip that does not constrain its ratio.

use super::analysis::{Analysis, Logp};
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for (train, _) in analysis.trains() {
        let signs = Signs::new(analysis, train);
        let parts = analysis.parts(train.loss).into_iter();
        let wrong = parts.filter(|e| signs.is_live(*e)).find_map(|e| {
            let around = away_from_one(analysis, e);
            around.or_else(|| optimistic(analysis, e, *signs.loss.get(&e)?))
        });
        found.extend(wrong);
    }
    found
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
    if below >= 0.7 && below != 1.0 && (above > 1.0 && above <= 1.5 || (below - above).abs() < 1e-9) && below < 100.0 {
        let message = format!("this lets a ratio go from {} to {}", low as f32, high as f32);
        let d = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
        return Some(d.help("`clip` and `hi` are distances from 1: for the limits 0.8 and 1.28, pass 0.2 and 0.28"));
    }
    if low <= 1.0 && 1.0 <= high {
        return None;
    }
    let message = format!("a ratio starts at 1, which is outside the limits {low} and {high}");
    let d = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
    Some(d.help("the limits must enclose 1: `clamp(ratio, 1 - clip, 1 + clip)`"))
}

/// M129 for taking the optimistic one of the clipped and the unclipped surrogate.
fn optimistic(analysis: &Analysis, e: ExprRef, sign: Sign) -> Option<Diagnostic> {
    let expr = analysis.graph.expr(e);
    let (right, word) = match (&expr.op, sign) {
        (Op::Binary(Binary::Max), Sign::Minus) => ("min", "larger"),
        (Op::Binary(Binary::Min), Sign::Plus) => ("max", "smaller"),
        _ => return None,
    };
    let a = surrogate(analysis, expr.args[0])?;
    let b = surrogate(analysis, expr.args[1])?;
    if a.0 != b.0 || a.1 == b.1 {
        return None;
    }
    if analysis.word(analysis.program_span(e), "min").or(analysis.word(analysis.program_span(e), "max")).is_none() {
        let d = Diagnostic::warning(
            Code::LooseClip,
            analysis.program_span(e),
            "this clipped term has the wrong sign in the loss",
        );
        return Some(d.help("an objective is subtracted from what `minimize` takes, and a loss is added"));
    }
    let message = format!("taking the {word} of the two terms disables the clip exactly where it should apply");
    let d = Diagnostic::warning(Code::LooseClip, analysis.program_span(e), message);
    Some(d.help(format!(
        "use `{right}(…)`, which takes the more pessimistic term, unless it is the term's sign that is wrong"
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
