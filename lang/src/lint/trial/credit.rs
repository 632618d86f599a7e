//! Trials of credit along a response: a token or a turn is credited with what follows it.
//!
//! A synthetic response has three positions, which stand for tokens or for turns. A trial raises a reward or a value
//! estimate in the *better* responses, often at one position only. The *credit* of a position is how much more training
//! then reinforces it in the better responses than in the rest of their group. The *subject* is the rollout whose
//! responses are compared.

use super::batch::Batch;
use super::direction::Ranking;
use super::effect::Effect;
use super::evaluation::{Evaluation, ZERO};
use super::loss::{Output, Role};
use super::shape::DimKind;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, ForwardOutput, Op};

const USE_RETURNS: &str = "`suffix_sum` gives each token or turn the rewards that follow it";
/// A critic's value estimate on a worse and on a better response.
const VALUE_LEVELS: [f64; 2] = [0.5, 0.6];

pub(super) fn check(ranking: &Ranking) -> Option<Diagnostic> {
    let graph = &ranking.loss.analysis.graph;
    // A rollout can branch off from each step of earlier responses. Those steps are then its rows, not its own turns,
    // so these trials do not apply.
    let branches_from_steps = graph.steps(graph.rollout(ranking.subject.rollout).rows).is_some();
    if branches_from_steps {
        return None;
    }
    misplaced_values(ranking).or_else(|| misplaced_rewards(ranking))
}

/// M145 for a loss that credits a token with the value estimates of earlier tokens.
fn misplaced_values(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let critic_values = loss
        .outputs()
        .filter(|(_, output)| is_detached_value(output) && output.source == ranking.subject.rollout)
        .map(|(estimate, _)| (estimate, VALUE_LEVELS));
    // Without a critic, a program can estimate a step's value by the rewards of further rollouts from that step.
    let monte_carlo_values = ranking
        .with_effect(Effect::Lowers)
        .filter(|signal| is_sequence(ranking, signal.expr) && !ranking.judges_subject(*signal))
        .map(|signal| (signal.expr, signal.levels));

    for (estimate, levels) in critic_values.chain(monte_carlo_values) {
        let batch = Batch::differing(ranking.subject, estimate, levels);
        // Raise only the first value. If that value is every token's baseline, all credits fall equally, which is fine.
        // A fall that fades along the response shows that temporal differences are accumulated forwards.
        let has_fading_penalty = |pass: &mut Evaluation| {
            let [first, middle, last] = pass.credit();
            first < middle - ZERO && middle < last - ZERO && last < -ZERO
        };
        if loss.always(&Batch { turn: Some(0), ..batch.clone() }, has_fading_penalty) {
            let diagnostic =
                warning(ranking, estimate, "this credits each token with the temporal differences before it");
            return Some(diagnostic.help(USE_RETURNS));
        }

        if looks_back(ranking, batch) {
            let diagnostic = warning(ranking, estimate, "this credits each token with the value before it");
            return Some(diagnostic.help("a temporal difference takes the next value, `shift(v, T, by: -1)`"));
        }
    }
    None
}

/// M145 for a loss that credits a token with earlier rewards, or only the last token with the final reward.
fn misplaced_rewards(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    // A critic or rewards per step can pass the final reward on to earlier tokens.
    let has_dense_credit = loss.parts.iter().any(|(e, part)| match &part.role {
        Role::Output(output) if is_detached_value(output) => {
            let batch =
                Batch { turn: Some(1), keeps_all_rows: true, ..Batch::differing(ranking.subject, *e, VALUE_LEVELS) };
            loss.measure(&batch, |pass| pass.credit()[0].abs() + pass.credit()[2].abs()) != Effect::Flat
        }
        Role::Signal(..) | Role::Turn => is_sequence(ranking, *e),
        _ => false,
    });

    let reaches_only_end = |pass: &mut Evaluation| {
        let [first, middle, last] = pass.credit();
        // A scalar head may be trained on the last token alone.
        let trains_first = ranking.subject.output == ForwardOutput::Logp
            || pass.trained().iter().any(|x| x.turn == 0 && x.update != 0.0);
        trains_first && first.abs() < ZERO && middle.abs() < ZERO && last > ZERO
    };

    ranking.with_effect(Effect::Raises).filter(|signal| ranking.is_reward(*signal)).find_map(|signal| {
        let batch = ranking.batch(signal);
        let message = if is_sequence(ranking, signal.expr) {
            looks_back(ranking, batch).then_some("this credits each token or turn with the rewards before it")
        } else {
            (!has_dense_credit && loss.always(&batch, reaches_only_end))
                .then_some("this credits only the last token with the reward")
        };
        Some(warning(ranking, signal.expr, message?).help(USE_RETURNS))
    })
}

/// Whether a gain in the middle turn counts more for the turn after it than for the turn before it.
fn looks_back(ranking: &Ranking, batch: Batch) -> bool {
    let gain_at = |turn| Batch { turn: Some(turn), keeps_all_rows: true, ..batch.clone() };
    let favours_later = |pass: &mut Evaluation| {
        let [first, _, last] = pass.credit();
        last > first.max(0.0) + ZERO
    };
    // Weights that grow along the response favour the last turn wherever the gain is.
    let is_weighted = |pass: &mut Evaluation| {
        let [first, _, last] = pass.credit();
        first > ZERO && last > first + ZERO
    };
    ranking.loss.always(&gain_at(1), favours_later) && !ranking.loss.always(&gain_at(0), is_weighted)
}

/// A warning at the operation that carries `source` to later tokens, or else at the loss.
fn warning(ranking: &Ranking, source: ExprRef, message: &str) -> Diagnostic {
    let analysis = ranking.loss.analysis;
    let mut users = ranking.loss.dependents(|e, _| e == source).into_iter();
    match users.find(|e| matches!(analysis.graph.expr(*e).op, Op::PrefixSum(_) | Op::Shift { by: 1.., .. })) {
        Some(e) => Diagnostic::warning(Code::FailedTrial, analysis.program_span(e), message),
        None => ranking.warning(message, source),
    }
}

/// Whether an output is a critic's value that is computed outside this `train` block, and so has no gradient.
fn is_detached_value(output: &Output) -> bool {
    output.kind == ForwardOutput::Value && !output.is_live
}

/// Whether an expression has one value per token or turn.
fn is_sequence(ranking: &Ranking, e: ExprRef) -> bool {
    ranking.loss.parts[&e].shape.find(DimKind::Sequence).is_some()
}
