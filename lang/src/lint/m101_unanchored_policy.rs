//! M101: a policy gradient without anything that holds the policy near where it began.

use super::analysis::Analysis;
use crate::diag::{Diagnostic, Level};
use crate::graph::Op;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for (train, span) in analysis.trains() {
        // Several updates on one rollout are M111's.
        let Some(pass) = analysis
            .weighed(train)
            .filter(|_| analysis.updates(train) == 1)
        else {
            continue;
        };
        let others = analysis.origins(train.loss).into_iter().any(|v| {
            analysis
                .logps
                .get(&v)
                .is_some_and(|l| l.model != train.model)
        });
        let decided = analysis
            .parts(train.loss)
            .into_iter()
            .any(|e| matches!(analysis.graph.expr(e).op, Op::Stop | Op::OverVocabulary(..)));
        if others || decided || analysis.is_clipped(train) {
            continue;
        }
        let name = analysis.model_name(train.model);
        let roll = &analysis.graph.rollout(pass.rollout).name;
        let message = format!("nothing holds `{name}` near where it began: no KL, no reference");
        let d = Diagnostic::warning("M101", analysis.named(span, name), message)
            .label(pass.span, format!("the loss weighs `{roll}` by a reward"));
        let help = format!(
            "that is usual with verifiable rewards; else `k3(lp, ref)` of std.kl with `model anchor = frozen({name})`. A clip acts only from a rollout's second update on"
        );
        found.push(Diagnostic {
            level: Level::Hint,
            ..d.help(help)
        });
    }
    found
}
