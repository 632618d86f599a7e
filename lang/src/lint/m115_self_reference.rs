//! M115: a KL between a model and itself.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use std::collections::BTreeSet;

use crate::graph::{ExprRef, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics: Vec<Diagnostic> = vec![];
    let live: BTreeSet<ValueId> = analysis.trains().flat_map(|(t, _)| Analysis::live_values(t)).collect();
    let mut loss_parts: BTreeSet<ExprRef> = BTreeSet::new();
    // With several updates the policy moves within the iteration, so such a KL is a valid trust region.
    for (train, _) in analysis.trains().filter(|(t, _)| analysis.updates(t) == 1) {
        loss_parts.extend(analysis.parts(train.loss));
    }

    for i in 0..analysis.graph.exprs.len() {
        let e = ExprRef(i as u32);
        if !loss_parts.contains(&e) {
            continue;
        }
        let Some((p, q)) = analysis.kl(e) else {
            continue;
        };
        if p.model != q.model || p.rollout != q.rollout || p.temperature != q.temperature {
            continue;
        }
        // The sampler's log-probabilities are not a declared reference.
        if analysis.is_sampled(p.value) || analysis.is_sampled(q.value) {
            continue;
        }

        // The operand that serves as the reference.
        let reference = if live.contains(&q.value) { p } else { q };
        let name = analysis.value_name(reference.value);
        let model = analysis.model_name(p.model);
        let span = analysis.graph.value(reference.value).span;
        // The second label of each diagnostic points at its reference.
        let is_reported = diagnostics.iter().any(|d| d.labels.get(1).is_some_and(|l| l.span == span));
        if is_reported {
            continue;
        }

        diagnostics.push(
            Diagnostic::warning(
                Code::SelfReference,
                analysis.program_span(e),
                format!("`{name}` is scored by `{model}` itself; this KL starts at 0 and stays there"),
            )
            .label(span, format!("scored by `{model}`"))
            .help(format!("a reference model needs its own weights: `model ref = frozen({model})`")),
        );
    }
    diagnostics
}
