//! M102: an importance ratio whose denominator is not the policy that sampled the responses.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use std::collections::BTreeSet;

use super::analysis::{Analysis, Logp};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = Analysis::live_values(train);
        for e in analysis.parts(train.loss) {
            diagnostics.extend(missing_exp(analysis, e, &live).or_else(|| wrong_ratio(analysis, e, &live)));
        }
    }
    diagnostics
}

/// M102 for a log-ratio that is clipped as if it were a ratio.
fn missing_exp(analysis: &Analysis, e: ExprRef, live: &BTreeSet<ValueId>) -> Option<Diagnostic> {
    let (numerator, denominator) = clamped_log_ratio(analysis, e)?;
    if !live.contains(&numerator.value) || !analysis.samplers.contains_key(&denominator.rollout) {
        return None;
    }

    let new = analysis.value_name(numerator.value);
    let old = analysis.value_name(denominator.value);
    let span = analysis.program_span(analysis.graph.expr(e).args[0]);
    let message = "this clips a log-ratio around 1, as if it were a ratio";
    Some(Diagnostic::error(Code::VersionMixup, span, message).help(format!("the ratio is `exp({new} - {old})`")))
}

/// M102 for an importance weight that is inverted, or that divides by a model which did not sample.
fn wrong_ratio(analysis: &Analysis, e: ExprRef, live: &BTreeSet<ValueId>) -> Option<Diagnostic> {
    let expr = analysis.graph.expr(e);
    if !matches!(expr.op, Op::Unary(Unary::Exp)) {
        return None;
    }
    let (numerator, denominator) = analysis.log_ratio(expr.args[0])?;
    if !analysis.samplers.contains_key(&denominator.rollout) {
        return None;
    }
    let is_sampler = |model| analysis.is_sampler(model, denominator.rollout);
    let error = |message: String| Diagnostic::error(Code::VersionMixup, analysis.program_span(e), message);

    let is_inverted = !live.contains(&numerator.value) && live.contains(&denominator.value);
    if is_sampler(numerator.model) && is_sampler(denominator.model) && is_inverted && is_weight(analysis, e) {
        let old = analysis.value_name(numerator.value);
        let new = analysis.value_name(denominator.value);
        let message =
            format!("this ratio is inverted: `{old}` is from the sampling policy, `{new}` from the trained one");
        return Some(error(message).help(format!("an importance ratio is `exp({new} - {old})`")));
    }
    if is_sampler(denominator.model) || !is_weight(analysis, e) {
        return None;
    }

    let dividend = analysis.model_name(numerator.model);
    let divisor = analysis.model_name(denominator.model);
    let roll = &analysis.graph.rollout(denominator.rollout).name;
    let division = if dividend == divisor {
        format!("this ratio divides by `{divisor}`")
    } else {
        format!("this ratio divides `{dividend}` by `{divisor}`")
    };
    Some(
        error(format!("{division}; it needs the version that sampled `{roll}`"))
            .label(analysis.graph.value(denominator.value).span, format!("scored by `{divisor}`"))
            .help(format!("an importance ratio divides by the sampling policy: `{roll}.logp`")),
    )
}

/// The log-probabilities of a log-ratio that is clamped around 1, as in `clamp(ratio, 0.8, 1.2)`.
fn clamped_log_ratio(analysis: &Analysis, e: ExprRef) -> Option<(Logp, Logp)> {
    let expr = analysis.graph.expr(e);
    let number = |i: usize| match analysis.graph.expr(expr.args[i]).op {
        Op::Number(x) => Some(x),
        _ => None,
    };
    if !matches!(expr.op, Op::Clamp) {
        return None;
    }

    let low = number(1)?;
    let high = number(2)?;
    let around_one = (0.0..1.0).contains(&low) && high > 1.0;
    if around_one { analysis.log_ratio(expr.args[0]) } else { None }
}

/// Whether a ratio is used as a weight: it multiplies a non-constant. Inside a KL it is only added.
fn is_weight(analysis: &Analysis, e: ExprRef) -> bool {
    analysis.users[e.0 as usize].iter().any(|u| {
        let user = analysis.graph.expr(*u);
        match &user.op {
            Op::Binary(Binary::Mul) => {
                user.args.iter().any(|a| *a != e && !matches!(analysis.graph.expr(*a).op, Op::Number(_)))
            }
            Op::Clamp | Op::Stop | Op::Binary(Binary::Min | Binary::Max) => is_weight(analysis, *u),
            _ => false,
        }
    })
}
