//! M127: a KL that is rewarded instead of penalised.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Train};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let signs = Signs::new(analysis, train);
        diagnostics.extend(in_loss(analysis, train, &signs).or_else(|| in_reward(analysis, train, &signs)));
    }
    diagnostics
}

/// M127 for a loss that decreases with the KL between the trained model and a constant.
fn in_loss(analysis: &Analysis, train: &Train, signs: &Signs) -> Option<Diagnostic> {
    let live = Analysis::live_values(train);
    let subtracted = signs.loss.iter().filter(|(_, sign)| **sign == Sign::Minus);
    let (e, reference) = subtracted.into_iter().find_map(|(e, _)| {
        if !signs.is_live(*e) {
            return None;
        }
        let (p, q) = analysis.kl(*e)?;
        match (live.contains(&p.value), live.contains(&q.value)) {
            (true, false) => Some((*e, q)),
            (false, true) => Some((*e, p)),
            _ => None,
        }
    })?;

    let name = analysis.model_name(train.model);
    let reference = analysis.value_name(reference.value);
    let message = format!("this loss falls as `{name}` moves away from `{reference}`: the KL has the wrong sign");
    let diagnostic = Diagnostic::warning(Code::KlSign, analysis.program_span(e), message);
    Some(diagnostic.help("add the penalty to the loss: `beta * kl - …`"))
}

/// M127 for a reward that increases with the KL from the sampling policy to another model.
fn in_reward(analysis: &Analysis, train: &Train, signs: &Signs) -> Option<Diagnostic> {
    let is_sampling_policy = |rollout, model| model == train.model && analysis.is_sampler(model, rollout);
    signs.weights.iter().find_map(|(e, sign)| {
        let (p, q) = distance(analysis, *e)?;
        let policy_sides = (is_sampling_policy(p.rollout, p.model), is_sampling_policy(q.rollout, q.model));

        // A policy-gradient loss weights log-probabilities by minus the reward. So `policy - reference` is rewarded if
        // its sign is minus, and so is the same KL written `reference - policy` if its sign is plus.
        let (reference, help) = match (policy_sides, sign) {
            ((true, false), Sign::Minus) => (q, "subtract the penalty from the reward: `r - beta * kl`".to_string()),
            ((false, true), Sign::Plus) if p.rollout == q.rollout => {
                let p = analysis.value_name(p.value);
                let q = analysis.value_name(q.value);
                let help = format!("a KL takes the sampling policy first: `k1({q}, {p})`");
                return Some(rewarded_kl(analysis, train, *e, p, help));
            }
            _ => return None,
        };
        Some(rewarded_kl(analysis, train, *e, analysis.value_name(reference.value), help))
    })
}

fn rewarded_kl(analysis: &Analysis, train: &Train, e: ExprRef, reference: &str, help: String) -> Diagnostic {
    let name = analysis.model_name(train.model);
    let message = format!("this rewards `{name}` for moving away from `{reference}`: the KL has the wrong sign");
    Diagnostic::warning(Code::KlSign, analysis.program_span(e), message).help(help)
}

/// The two sides of a log-ratio or of a KL estimator.
pub(super) fn distance(analysis: &Analysis, e: ExprRef) -> Option<(super::analysis::Logp, super::analysis::Logp)> {
    let is_difference = matches!(analysis.graph.expr(e).op, Op::Binary(Binary::Sub));
    analysis.kl(e).or_else(|| if is_difference { analysis.log_ratio(e) } else { None })
}
