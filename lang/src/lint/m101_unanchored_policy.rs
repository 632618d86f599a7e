//! M101: a policy gradient without a KL penalty or a trust region.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic, Level};
use crate::graph::Op;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        // M111 covers several updates on one rollout.
        if analysis.updates(train) != 1 {
            continue;
        }
        let Some(pass) = analysis.policy_pass(train) else {
            continue;
        };

        let reads_other_model = analysis
            .origins(train.loss)
            .into_iter()
            .any(|v| analysis.logps.get(&v).is_some_and(|l| l.model != train.model));
        // A loss that stops a gradient, or reduces a live value over the vocabulary, is taken to regularise in its own way.
        let live = analysis.live(train, true);
        let mut live_parts = analysis.parts(train.loss).into_iter().filter(|e| live[e.0 as usize]);
        let is_deliberate = live_parts.any(|e| matches!(analysis.graph.expr(e).op, Op::Stop | Op::OverVocabulary(..)));
        if reads_other_model || is_deliberate || analysis.is_clipped(train) {
            continue;
        }

        let name = analysis.model_name(train.model);
        let roll = &analysis.graph.rollout(pass.rollout).name;
        let message = format!("`{name}` is trained without a KL penalty to a reference model");
        let diagnostic = Diagnostic::warning(Code::UnanchoredPolicy, analysis.head_span(span, name), message)
            .label(pass.span, format!("the loss weights `{roll}` by a reward"));
        let help = format!(
            "this is common with verifiable rewards; otherwise add `k3(lp, ref)` from std.kl, with `model anchor = frozen({name})`. Clipping only acts from the second update on a rollout"
        );
        diagnostics.push(Diagnostic { level: Level::Hint, ..diagnostic.help(help) });
    }
    diagnostics
}
