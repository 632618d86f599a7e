//! M138: a group of responses that are sampled deterministically.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::NodeKind;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis
        .prompts()
        .filter_map(|(node, _)| {
            let NodeKind::Generate { rollout, with: None, .. } = &node.kind else {
                return None;
            };
            let size = analysis.graph.most(analysis.graph.rollout(*rollout).group?).filter(|size| *size > 1)?;
            let cause = node.kind.samplings().find_map(|sampling| match (sampling.temperature, sampling.top_k) {
                (0.0, _) => Some("temperature: 0"),
                (_, Some(1)) => Some("top_k: 1"),
                _ => None,
            })?;

            let diagnostic = Diagnostic::warning(
                Code::EqualResponses,
                node.span,
                format!("with `{cause}` all {size} responses to a prompt are identical"),
            );
            Some(diagnostic.help("remove it to sample different responses, or drop the group axis to sample only one"))
        })
        .collect()
}
