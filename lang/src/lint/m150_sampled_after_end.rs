//! M150: sampling that continues an `answer`, which ends with an end token.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let sampled = analysis.prompts().filter(|(node, _)| matches!(node.kind, NodeKind::Generate { .. }));
    let diagnostics = sampled.filter_map(|(node, prompt)| {
        let prompt = analysis.bound(prompt);
        if !matches!(graph.expr(prompt).op, Op::Value(_)) {
            return None;
        }
        let continued = graph.continued(prompt)?;
        let continues_answer = graph
            .kinds()
            .any(|kind| matches!(kind, NodeKind::Answer { rollout, end: None, .. } if *rollout == continued));
        if !continues_answer {
            return None;
        }

        let name = &graph.rollout(continued).name;
        let diagnostic = Diagnostic::warning(
            Code::SampledAfterEnd,
            node.span,
            format!("this samples after the end token of `{name}`"),
        );
        Some(diagnostic.help(format!("`prefix:` gives responses a beginning; `chat({name}, text)` begins a new turn")))
    });
    diagnostics.collect()
}
