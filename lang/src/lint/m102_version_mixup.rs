//! M102: an importance ratio whose denominator is not the policy that sampled the responses.

use super::analysis::{Analysis, Logp};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for (train, _) in analysis.trains() {
        let parts = analysis.parts(train.loss);
        let live = Analysis::live_values(train);
        for e in &parts {
            let expr = analysis.graph.expr(*e);
            if let Some((top, bottom)) = clipped_log(analysis, *e)
                && live.contains(&top.value)
                && analysis.samplers.contains_key(&bottom.rollout)
            {
                let a = analysis.value_name(top.value);
                let b = analysis.value_name(bottom.value);
                let message = "this clips a log-ratio around 1, as if it were a ratio".to_string();
                found.push(
                    Diagnostic::error(Code::VersionMixup, analysis.program_span(expr.args[0]), message)
                        .help(format!("the ratio is `exp({a} - {b})`")),
                );
                continue;
            }
            if !matches!(expr.op, Op::Unary(Unary::Exp)) {
                continue;
            }
            let Some((top, bottom)) = analysis.log_ratio(expr.args[0]) else {
                continue;
            };
            if !analysis.samplers.contains_key(&bottom.rollout) {
                continue;
            }
            let is_sampler = |model| analysis.is_sampler(model, bottom.rollout);
            let is_live = |v| live.contains(&v);
            let own = is_sampler(top.model) && is_sampler(bottom.model);
            if own && !is_live(top.value) && is_live(bottom.value) && is_weight(analysis, *e) {
                let a = analysis.value_name(top.value);
                let b = analysis.value_name(bottom.value);
                found.push(
                    Diagnostic::error(
                        Code::VersionMixup,
                        analysis.program_span(*e),
                        format!(
                            "this ratio is inverted: `{a}` is from the sampling policy, `{b}` from the trained one"
                        ),
                    )
                    .help(format!("an importance ratio is `exp({b} - {a})`")),
                );
                continue;
            }
            if is_sampler(bottom.model) || !is_weight(analysis, *e) {
                continue;
            }
            let a = analysis.model_name(top.model);
            let b = analysis.model_name(bottom.model);
            let roll = &analysis.graph.rollout(bottom.rollout).name;
            let what = if a == b {
                format!("this ratio divides by `{b}`")
            } else {
                format!("this ratio divides `{a}` by `{b}`")
            };
            found.push(
                Diagnostic::error(
                    Code::VersionMixup,
                    analysis.program_span(*e),
                    format!("{what}; it needs the version that sampled `{roll}`"),
                )
                .label(analysis.graph.value(bottom.value).span, format!("scored by `{b}`"))
                .help(format!("an importance ratio divides by the sampling policy: `{roll}.logp`")),
            );
        }
    }
    found
}

/// The log-probabilities of a log-ratio that is clamped around 1, as in `clamp(ratio, 0.8, 1.2)`.
fn clipped_log(analysis: &Analysis, e: ExprRef) -> Option<(Logp, Logp)> {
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
    analysis.log_ratio(expr.args[0]).filter(|_| around_one)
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
