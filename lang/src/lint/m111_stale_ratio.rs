//! M111: several updates on one rollout without a trust region.

use super::analysis::Analysis;
use super::regression::is_regression;
use crate::diag::{Code, Diagnostic};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        let updates = analysis.updates(train);
        let Some(pass) = analysis.policy_pass(train) else {
            continue;
        };
        if updates < 2 || analysis.is_clipped(train) || is_regression(analysis, train) {
            continue;
        }

        let roll = &analysis.graph.rollout(pass.rollout).name;
        let name = analysis.model_name(train.model);
        diagnostics.push(
            Diagnostic::warning(
                Code::StaleRatio,
                analysis.head_span(span, name),
                format!("{updates} updates reuse one rollout without clipping"),
            )
            .label(pass.span, format!("after the first update, `{roll}` is off-policy for `{name}`"))
            .help(format!(
                "`clipped(exp(lp - {roll}.logp), adv)` from std.ppo limits the change; without `minibatch:` and `epochs:` there is only one update"
            )),
        );
    }
    diagnostics
}
