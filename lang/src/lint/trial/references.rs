//! Trials of the log-probabilities that the trained model is compared with: a teacher's, a reference's or the sampler's.
//!
//! An output is *live* if `train` differentiates it, and *constant* otherwise. It is a *copy* if it equals the trained
//! model's output before the first update. An element's *update* is its negative gradient.

use super::batch::{Batch, LOGP};
use super::effect::Effect;
use super::evaluation::{Evaluation, ZERO};
use super::loss::{Loss, Output, Role};
use crate::diag::Diagnostic;
use crate::graph::{ForwardOutput, Op};

pub(super) fn check(loss: &Loss) -> Option<Diagnostic> {
    added_logps(loss).or_else(|| faulty_distillation(loss))
}

/// A constant log-probability that has the same gradient as the live one, so that the loss reads their sum.
fn added_logps(loss: &Loss) -> Option<Diagnostic> {
    let logps = || loss.outputs().filter(|(_, output)| output.kind == ForwardOutput::Logp);
    let batch = Batch { is_noisy: true, keeps_all_rows: true, ..Batch::default() };
    let have_same_gradient = |live, reference| {
        loss.always(&batch, |pass| {
            let live = pass.elements(live);
            let is_equal = live.iter().zip(pass.elements(reference)).all(|(a, b)| (a.update - b.update).abs() < ZERO);
            is_equal && live.iter().any(|x| x.update.abs() > ZERO)
        })
    };

    let mut references = logps().filter(|(_, output)| !output.is_live && output.is_copy);
    let (reference, _) = references.find(|(reference, output)| {
        let mut live_logps = logps().filter(|(_, other)| other.is_live && other.source == output.source);
        live_logps.any(|(live, _)| have_same_gradient(live, *reference))
    })?;

    let diagnostic = loss.warning("this loss adds two log-probabilities of the same tokens instead of comparing them");
    Some(
        diagnostic
            .label(loss.analysis.program_span(reference), "added")
            .help("a log-ratio is a difference: `lp - old`"),
    )
}

/// A distillation loss that has no gradient, or that moves away from its teacher.
fn faulty_distillation(loss: &Loss) -> Option<Diagnostic> {
    let is_logp = |output: &Output| matches!(output.kind, ForwardOutput::Logp | ForwardOutput::Distribution);
    let is_distillation = loss.parts.iter().all(|(e, part)| match &part.role {
        Role::Output(output) => is_logp(output),
        Role::Signal(..) => false,
        Role::Unknown => matches!(loss.analysis.graph.expr(*e).op, Op::Len(_) | Op::Iteration | Op::State(_)),
        _ => true,
    });
    if !is_distillation {
        return None;
    }

    // The teacher is the constant output that is least like the trained model's.
    let constants = || loss.outputs().filter(|(_, output)| !output.is_live);
    let (e, output) = constants().max_by_key(|(_, output)| (!output.is_copy, output.model != loss.train.model))?;
    let largest_update = |pass: &mut Evaluation| pass.trained().iter().map(|x| x.update.abs()).fold(0.0, f64::max);
    let teacher_span = loss.analysis.program_span(e);
    let subject = loss.subjects().first().copied();
    let teacher_ahead = Batch { fixed: vec![(e, LOGP + 0.1)], ..Batch::default() };

    if output.is_copy {
        // The teacher starts out equal to the student. Training is stuck if there is a gradient only once they differ.
        let differing = subject.map_or(teacher_ahead, |subject| Batch::differing(subject, e, [LOGP, LOGP + 0.1]));
        let is_flat = |is_noisy| loss.measure(&Batch { is_noisy, ..Batch::default() }, largest_update) == Effect::Flat;
        // The model's confidence can be a reward by itself, so the gradient must also vanish where that varies.
        let perturbed = loss.outputs().map(|(e, _)| (e, [LOGP, LOGP + 0.1])).collect();
        let is_stuck = is_flat(false)
            && is_flat(true)
            && loss.measure(&Batch { subject, perturbed, ..Batch::default() }, largest_update) == Effect::Flat
            && loss.measure(&differing, largest_update) == Effect::Raises;
        is_stuck.then(|| {
            loss.warning("the gradient of this loss is 0 from the start, so nothing is learned")
                .label(teacher_span, "the same weights and the same prompt as the trained model")
                .help("a teacher needs another checkpoint, or a `prompt:` that tells it more")
        })
    } else {
        // The student is repelled if it rests while both agree, and lowers a logit that the teacher has higher.
        let is_repelled = output.kind == ForwardOutput::Distribution
            && loss.outputs().count() == 2
            && loss.measure(&teacher_ahead, |pass| pass.trained().iter().map(|x| x.update).sum()) == Effect::Lowers
            && loss.measure(&Batch { fixed: vec![(e, LOGP)], ..Batch::default() }, largest_update) == Effect::Flat;
        is_repelled.then(|| {
            loss.warning("this loss moves the model away from its teacher")
                .label(teacher_span, "the teacher")
                .help("minimize a divergence without a minus sign")
        })
    }
}
