//! The trial of a loss on responses from a dataset: it must raise some of the assistant's tokens.

use super::batch::Batch;
use super::effect::Effect;
use super::evaluation::Evaluation;
use super::loss::{Loss, Role};
use crate::diag::Diagnostic;
use crate::graph::{ForwardOutput, Member, Op};

/// Warns if a supervised loss lowers the likelihood of all its responses, or trains on exactly the tokens that the
/// assistant did not write. Both show in the *updates*, the negative gradients of the log-probabilities.
pub(super) fn check(loss: &Loss) -> Option<Diagnostic> {
    // Only try losses that read nothing but lengths, conditions and the model's own log-probabilities of dataset
    // responses. A weight from a column or a teacher could be negative on purpose.
    let is_supervised = loss.parts.iter().all(|(e, part)| match &part.role {
        Role::Output(output) => {
            output.kind == ForwardOutput::Logp && output.is_copy && !loss.analysis.samplers.contains_key(&output.source)
        }
        Role::Unknown => matches!(loss.analysis.graph.expr(*e).op, Op::Len(_)),
        role => matches!(role, Role::Computed | Role::Condition(_)),
    });
    if !is_supervised {
        return None;
    }

    let largest_update =
        |pass: &mut Evaluation| pass.trained().iter().map(|x| x.update).reduce(f64::max).unwrap_or(0.0);
    if loss.train.forwards.len() > 1 && loss.measure(&Batch::default(), largest_update) == Effect::Lowers {
        let diagnostic = loss.warning("this loss makes all of its responses less likely");
        return Some(diagnostic.help("the margin of a preference is `(win - ref_win) - (lose - ref_lose)`"));
    }

    let mask = *loss.parts.keys().find(|e| loss.signals.member(**e) == Some(Member::Assistant))?;
    let skips_assistant = |pass: &mut Evaluation| {
        let trained = pass.trained();
        let mask = pass.elements(mask);
        trained.len() == mask.len()
            && trained.iter().zip(mask).all(|(x, mask)| (x.update == 0.0) == (mask.value == 1.0))
    };
    loss.always(&Batch { is_noisy: true, ..Batch::default() }, skips_assistant).then(|| {
        loss.warning("this loss trains on every token except the assistant's")
            .help("keep the tokens where `.assistant` is true; to model the user instead, allow this rule")
    })
}
