//! M142: a ratio that is clipped around weights of two or more versions ago.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = analysis.live(train, false);
        for (pass, sampler) in analysis.stale_passes(train) {
            // A clipped ratio that only serves as a detached weight is no trust region.
            let is_trust_region = |e: &ExprRef| {
                graph.expr(*e).op == Op::Clamp
                    && analysis.users[e.0 as usize].iter().any(|user| live[user.0 as usize])
                    && live[e.0 as usize]
                    && analysis
                        .ratio(*e)
                        .is_some_and(|(_, old)| old.rollout == pass.rollout && analysis.is_sampled(old.value))
            };

            let age = graph.staleness(sampler).oldest;
            if age <= 1 {
                continue;
            }
            if let Some(clip) = analysis.parts(train.loss).into_iter().find(is_trust_region) {
                let roll = &graph.rollout(pass.rollout).name;
                let model = analysis.model_name(train.model);
                let message = format!("this clips around weights that are up to {age} versions old");
                diagnostics.push(Diagnostic::hint(Code::StaleTrustRegion, analysis.program_span(clip), message).help(format!(
                    "compute `prox = logp({model}, {roll})` above `train`, and use `decoupled(lp, prox, {roll}.logp, adv)` from std.ppo"
                )));
            }
        }
    }
    diagnostics
}
