//! M125: a loss that increases with its objective.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, NodeKind, Op, Selection, Train};
use crate::source::Span;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        let signs = Signs::new(analysis, train);
        diagnostics.extend(lowered_likelihood(analysis, train, &signs, span));

        // A weight that is a negated advantage correctly enters the loss with a plus sign.
        let has_negated_reward = signs.weights.iter().any(|(e, sign)| {
            let is_reward = match analysis.graph.expr(*e).op {
                Op::Value(v) => analysis.is_reward(v),
                _ => false,
            };
            is_reward && *sign == Sign::Minus
        });
        if has_negated_reward {
            continue;
        }

        let added_objective =
            signs.loss.iter().find(|(e, sign)| **sign == Sign::Plus && is_objective(analysis, **e, &signs.live));
        let Some((e, _)) = added_objective else {
            continue;
        };

        diagnostics.push(
            Diagnostic::warning(
                Code::ObjectiveSign,
                analysis.program_span(*e),
                "this loss grows with ratio · advantage, so minimizing it lowers the reward",
            )
            .help("negate an objective to maximize it: `minimize -mean(…)`"),
        );
    }
    diagnostics
}

/// M125 for a loss that lowers the likelihood of demonstrations or selected responses, and raises no other.
fn lowered_likelihood(analysis: &Analysis, train: &Train, signs: &Signs, statement: Span) -> Option<Diagnostic> {
    let graph = analysis.graph;
    let is_example = |rollout| {
        graph.dag.order().map(|id| &graph.dag.node(id).kind).any(|kind| {
            kind.rollout() == Some(rollout)
                && matches!(
                    kind,
                    NodeKind::Answer { .. }
                        | NodeKind::Select { by: Selection::Pick { .. } | Selection::Top { .. }, .. }
                )
        })
    };

    let is_live = |e: &ExprRef| signs.is_live(*e) && matches!(graph.expr(*e).op, Op::Value(_));
    let mut examples = signs
        .loss
        .iter()
        .filter(|(e, _)| is_live(e))
        .filter_map(|(e, sign)| Some((analysis.logp(*e)?.rollout, *sign)))
        .filter(|(rollout, _)| is_example(*rollout));
    // Report only if there is exactly one such log-probability. With two, the loss may be a preference.
    let (Some((rollout, Sign::Plus)), None) = (examples.next(), examples.next()) else {
        return None;
    };

    let name = &graph.rollout(rollout).name;
    let diagnostic = Diagnostic::warning(
        Code::ObjectiveSign,
        analysis.loss_span(train, statement),
        format!("this loss grows with the likelihood of `{name}`, so minimizing it unlearns them"),
    );
    Some(diagnostic.help("negate a likelihood to maximize it: `minimize -mean(logp(…))`"))
}

/// Whether an expression is a live, possibly clipped importance ratio times a constant that depends on a reward.
fn is_objective(analysis: &Analysis, e: ExprRef, live: &[bool]) -> bool {
    let expr = analysis.graph.expr(e);
    let (Op::Binary(Binary::Mul), [a, b]) = (&expr.op, &expr.args[..]) else {
        return false;
    };

    let is_ratio = |x: ExprRef| {
        live[x.0 as usize]
            && analysis.ratio(x).is_some_and(|(numerator, denominator)| {
                let sampled = analysis.is_sampler(denominator.model, denominator.rollout);
                numerator.rollout == denominator.rollout && sampled
            })
    };
    let is_advantage = |x: ExprRef| {
        let mut origins = analysis.origins(x).into_iter();
        !live[x.0 as usize] && origins.any(|v| analysis.is_reward(v))
    };
    (is_ratio(*a) && is_advantage(*b)) || (is_ratio(*b) && is_advantage(*a))
}
