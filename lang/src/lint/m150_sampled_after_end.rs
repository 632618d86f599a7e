//! M150: sampling that continues an `answer`, which ends with an end token.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let sampled = analysis.prompts().filter(|(node, _)| matches!(node.kind, NodeKind::Generate { .. }));
    let found = sampled.filter_map(|(node, prompt)| {
        let prompt = analysis.bound(prompt);
        let continued = graph.continued(prompt).filter(|_| matches!(graph.expr(prompt).op, Op::Value(_)))?;
        graph
            .kinds()
            .find(|kind| matches!(kind, NodeKind::Answer { rollout, end: None, .. } if *rollout == continued))?;
        let name = &graph.rollout(continued).name;
        let d = Diagnostic::warning(
            Code::SampledAfterEnd,
            node.span,
            format!("this samples after the end token of `{name}`"),
        );
        Some(d.help(format!("`prefix:` gives responses a beginning; `chat({name}, text)` begins a new turn")))
    });
    found.collect()
}
