//! M148: a clipped ratio whose two sides have different prompts.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, RolloutId, Selection};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let prompt = |rollout: RolloutId| match *graph.kinds().find(|kind| kind.rollout() == Some(rollout))? {
        NodeKind::Generate { prompt, chat, .. }
        | NodeKind::Select { by: Selection::Prompt { prompt, chat, .. }, .. } => Some((analysis.bound(prompt), chat)),
        _ => None,
    };

    let mismatch = |e: ExprRef| {
        if graph.expr(e).op != Op::Clamp {
            return None;
        }
        let (numerator, denominator) = analysis.ratio(e)?;
        // Both sides score the responses of the same call, but after different prompts.
        let is_mixed = graph.maker(numerator.rollout) == graph.maker(denominator.rollout)
            && prompt(numerator.rollout)? != prompt(denominator.rollout)?;
        let diagnostic = Diagnostic::warning(
            Code::RatioAcrossPrompts,
            analysis.program_span(graph.expr(e).args[0]),
            "the two sides of this ratio have different prompts, so it does not start at 1",
        );
        is_mixed.then(|| {
            diagnostic.help("remove `prompt:`, or divide by a `logp` with the same `prompt:` from above `train`")
        })
    };

    let diagnostics = analysis.trains().filter_map(|(train, _)| {
        let live = analysis.live(train, false);
        analysis.parts(train.loss).into_iter().filter(|e| live[e.0 as usize]).find_map(mismatch)
    });
    diagnostics.collect()
}
