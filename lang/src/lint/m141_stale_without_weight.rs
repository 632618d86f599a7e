//! M141: a policy gradient over stale samples that never reads the sampler's log-probabilities.

use super::analysis::Analysis;
use super::regression::is_regression;
use crate::diag::{Code, Diagnostic};
use crate::graph::Member;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        for (pass, sampler) in analysis.stale_passes(train) {
            let mut members = analysis.origins(train.loss).into_iter().filter_map(|v| analysis.member(v));
            if members.any(|(rollout, member)| member == Member::Logp && graph.maker(rollout) == Some(&sampler.kind))
                || is_regression(analysis, train)
            {
                continue;
            }

            let roll = &graph.rollout(pass.rollout).name;
            let message = format!("`{roll}` is sampled by older weights, and this loss has no importance weight");
            diagnostics.push(
                Diagnostic::warning(Code::StaleWithoutWeight, analysis.loss_span(train, span), message)
                    .label(analysis.word(sampler.span, "stale").unwrap_or(sampler.span), "off-policy")
                    .help(format!(
                        "read `{roll}.logp`, as in `clipped(exp(lp - {roll}.logp), adv)` or `decoupled(lp, prox, {roll}.logp, adv)` from std.ppo"
                    )),
            );
            break;
        }
    }
    diagnostics
}
