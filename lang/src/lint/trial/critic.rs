//! Trials of a critic whose target reads its own earlier values: the returns must be a stable minimum of its loss.
//!
//! The trials give the critic wrong predictions in a synthetic batch, and look at the direction in which training moves
//! them. The *old* values are the predictions from before the update, which are constants in the loss.

use super::batch::Batch;
use super::direction::Ranking;
use super::effect::Effect;
use super::evaluation::ZERO;
use super::loss::{Loss, Output};
use super::shape::SIZE;
use crate::diag::Diagnostic;
use crate::graph::{ExprRef, ForwardOutput, Member, Op};

const TARGET: &str = "the target is the return: the advantage before any whitening, plus the old value";

/// Warns if training does not correct wrong values, or if the critic's target is not the return.
pub(super) fn check(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let is_value = |output: &Output| output.kind == ForwardOutput::Value && output.is_copy;
    let values = || loss.outputs().filter(|(_, output)| is_value(output) && output.source == ranking.subject.rollout);
    let (old, _) = values().find(|(_, output)| !output.is_live)?;
    let all_values_at = |value: f64| Vec::from_iter(values().map(|(e, _)| (e, value)));

    // Sets every value to `error`. The effect is `Raises` if training moves the values back towards 0.
    let correction = |error: f64, states: Vec<_>| {
        let batch = Batch { fixed: [all_values_at(error), states].concat(), keeps_all_rows: true, ..Batch::default() };
        loss.measure(&batch, |pass| pass.trained().iter().map(|x| -x.update * error.signum()).sum())
    };
    let persists = |error| matches!(correction(error, vec![]), Effect::Flat | Effect::Lowers);
    let diverges = correction(1e6, initial_states(loss).collect()) == Effect::Lowers;
    // An error of 1,000 would saturate a sigmoid and have no gradient, so an error of 3 must persist as well.
    if diverges || [1.0, -1.0].iter().any(|sign| persists(sign * 1e3) && persists(sign * 3.0)) {
        return Some(
            loss.warning("this loss does not correct a critic whose values are all too high or too low").help(TARGET),
        );
    }

    // The return of the last token does not depend on what the critic predicted there.
    let batch = Batch {
        fixed: all_values_at(0.5),
        keeps_all_rows: true,
        ..Batch::differing(ranking.subject, old, [0.5, 0.501])
    };
    if loss.always(&batch, |pass| pass.credit()[SIZE - 1] < -ZERO) {
        return Some(
            loss.warning("this critic's target falls as its old value rises, so it is not the return").help(TARGET),
        );
    }
    reversed_bootstrap(ranking)
}

/// The values of the states in the first iteration.
fn initial_states(loss: &Loss) -> impl Iterator<Item = (ExprRef, f64)> {
    let graph = loss.analysis.graph;
    loss.parts.keys().filter_map(|e| match graph.expr(*e).op {
        Op::State(state) => Some((*e, graph.states[state.0 as usize].init.number()?)),
        _ => None,
    })
}

/// A target that continues after the end of finished responses, and not after truncated ones.
fn reversed_bootstrap(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let (end, _) = loss.outputs().find(|(_, output)| output.kind == ForwardOutput::End)?;
    let finished = *loss.parts.keys().find(|e| loss.signals.member(**e) == Some(Member::Finished))?;

    // The effect of a higher value after the response's end. `is_finished` is 1 for finished and 0 for truncated.
    let effect = |is_finished| {
        loss.effect(&Batch {
            fixed: vec![(finished, is_finished)],
            ..Batch::differing(ranking.subject, end, [0.0, 1.0])
        })
    };
    (effect(0.0) == Effect::Flat && effect(1.0) == Effect::Raises).then(|| {
        let diagnostic =
            ranking.warning("this critic's target bootstraps finished responses, and not truncated ones", end);
        diagnostic.help("no reward follows a finished response: `if roll.finished then 0 else v.end`")
    })
}
