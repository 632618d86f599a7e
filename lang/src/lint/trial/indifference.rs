//! Trials of a reward that has no effect, because a filter or a baseline removes it.
//!
//! A *signal* is an expression that scores responses. Its *levels* are the two values that it has on the worse and on
//! the better responses of a synthetic batch. Its effect is *flat* if training favours neither kind.

use super::batch::{Batch, LOGP};
use super::direction::Ranking;
use super::effect::Effect;
use super::evaluation::ZERO;
use super::loss::{Role, Subject};
use super::shape::DimKind;
use super::signals::Signal;
use crate::diag::Diagnostic;
use crate::graph::{Binary, Elem, ForwardOutput, Op};

/// Warns if the signals that are most certainly rewards all have a flat effect.
///
/// A second trial without row filters finds the cause: if an effect appears, a filter removed it, and otherwise the
/// reward cancels out. Further batches then rule out that the first was merely unlucky.
pub(super) fn check(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let (signal, _) = *ranking.effects.first()?;
    if ranking.effects.iter().any(|(other, effect)| other.kind == signal.kind && *effect != Effect::Flat) {
        return None;
    }

    let batch = ranking.batch(signal);
    let is_flat = |batch: &Batch| loss.effect(batch) == Effect::Flat;
    // A filter may ask for differences in several rewards at once.
    let mut joint = batch.clone();
    joint.perturbed.extend(ranking.effects.iter().map(|(other, _)| (other.expr, other.levels)));

    let is_in_loss = loss.dependents(|e, _| e == signal.expr).contains(&loss.train.loss);
    let help = match loss.effect(&Batch { keeps_all_rows: true, ..batch.clone() }) {
        Effect::Raises | Effect::Lowers if controls_filters(ranking) && is_flat(&joint) => {
            "`rows` drops every group that has both kinds; keep those, as in `where std(r, G) > 0`"
        }
        // A reward may only weight the rows of a loss that learns from something else.
        Effect::Flat if is_in_loss && is_only_source(ranking, signal) => {
            "the reward cancels out: an advantage is a response's own reward minus a baseline from other responses"
        }
        _ => return None,
    };

    // Make sure that the effect is flat in other batches too.
    let size = ranking.subject.group.size;
    // A filter may keep only the rows with a certain number of better responses. Try every count below 8, and beyond
    // that steps of an eighth of the group.
    let other_counts = (2..size - 1)
        .filter(|count| *count < 8 || count % (size / 8) == 0)
        .map(|count| Batch { middle: Some(count), ..batch.clone() });
    // A filter may also keep only the rows whose rewards are in a certain range.
    let other_scales = ranking.effects.iter().flat_map(|(other, _)| {
        other_levels(ranking, *other).into_iter().map(|levels| {
            let mut scaled = ranking.batch(Signal { levels, ..*other });
            scaled.perturbed.extend(&batch.perturbed);
            scaled
        })
    });

    other_counts.chain(other_scales).all(|batch| is_flat(&batch)).then(|| {
        ranking.warning("this loss makes better responses no more likely than worse ones", signal.expr).help(help)
    })
}

/// Whether the trial varies every signal that selects rows, along all of its groups.
fn controls_filters(ranking: &Ranking) -> bool {
    let loss = ranking.loss;
    let reads_unvaried_signal = loss.dependents(|e, part| {
        let mut groups = part.shape.0.iter().filter(|dim| dim.kind == DimKind::Group);
        let is_varied =
            ranking.effects.iter().any(|(other, _)| other.expr == e) && groups.all(|dim| *dim == ranking.subject.group);
        matches!(part.role, Role::Signal(..)) && !is_varied
    });

    let restrictions =
        loss.parts.keys().map(|e| loss.analysis.graph.expr(*e)).filter(|e| matches!(e.op, Op::Restrict(_)));
    !restrictions
        .map(|e| e.args[1])
        .chain(loss.train.condition)
        .any(|condition| reads_unvaried_signal.contains(&condition))
}

/// Whether `signal` is all that the loss could learn from: no other input tells the responses apart.
fn is_only_source(ranking: &Ranking, signal: Signal) -> bool {
    let loss = ranking.loss;
    let mut noisy = Batch { is_noisy: true, keeps_all_rows: true, ..ranking.batch(signal) };
    // A signal with further axes may count through its spread along them.
    if loss.parts[&signal.expr].shape.0.last() != Some(&ranking.subject.group) {
        noisy.perturbed.clear();
    }

    // A term may have no gradient only because the model still equals its reference.
    let constants = loss.outputs().filter(|(_, output)| !output.is_live && output.kind == ForwardOutput::Logp);
    let fixed =
        constants.filter(|(_, output)| output.model != loss.train.model).map(|(e, _)| (e, LOGP + 0.1)).collect();
    let drifted = Batch { fixed, ..ranking.batch(signal) };

    // The batch has too few tokens to try a weight by position.
    let reads_position = loss.parts.keys().any(|e| matches!(loss.analysis.graph.expr(*e).op, Op::Index(_)));

    // A reward for a whole group, such as pass@k, has its baseline across groups.
    let groups = Batch::ranked(loss, Subject { group: ranking.subject.rows, ..ranking.subject }, signal);
    let ranks_groups = loss.always(&groups, |pass| {
        pass.preference() > ZERO && pass.trained().iter().map(|x| x.update).sum::<f64>().abs() < ZERO
    });

    ranking.is_reward(signal)
        && !reads_position
        && !ranks_groups
        && [noisy, drifted].iter().all(|batch| loss.effect(batch) == Effect::Flat)
}

/// Further values of a signal whose range is unknown: large ones, and those around each threshold.
fn other_levels(ranking: &Ranking, signal: Signal) -> Vec<[f64; 2]> {
    const LARGE: f64 = 31_415.9;
    let loss = ranking.loss;
    let graph = loss.analysis.graph;
    let expr = graph.expr(signal.expr);
    if expr.ty.elem == Elem::Bool || expr.op == Op::Select {
        return vec![];
    }

    let live = loss.dependents(|_, part| matches!(&part.role, Role::Output(output) if output.is_live));
    let mut levels = vec![[0.0, LARGE], [-LARGE, 0.0]];
    for e in loss.dependents(|e, _| e == signal.expr).difference(&live) {
        let user = graph.expr(*e);
        let has_threshold =
            user.ty.elem == Elem::Bool || matches!(user.op, Op::Clamp | Op::Binary(Binary::Min | Binary::Max));
        if !has_threshold {
            continue;
        }
        for arg in &user.args {
            if let Op::Number(x) = graph.expr(*arg).op
                && x.abs() < LARGE
            {
                levels.extend([[x - 1.0, x], [x, x + 1.0], [x - 0.05, x - 0.01], [x + 0.01, x + 0.05]]);
            }
        }
    }
    levels
}
