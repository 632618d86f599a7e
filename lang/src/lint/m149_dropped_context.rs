//! M149: steps that are scored after a prompt which lacks the steps before them.
//!
//! A response can be split into steps. Scoring those steps with a new `prompt:` replaces the context of each, so the
//! earlier steps are lost unless that prompt reads `.before`, `.history` or `.observation`.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Member, NodeKind, Selection};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let diagnostics = analysis.prompts().filter_map(|(node, prompt)| {
        let NodeKind::Select { from, .. } = node.kind else {
            return None;
        };
        let unsplit = graph.kinds().find_map(|kind| match *kind {
            NodeKind::Select { from: unsplit, by: Selection::Steps { .. }, rollout, .. } if rollout == from => {
                Some(&graph.rollout(unsplit).name)
            }
            _ => None,
        })?;

        let is_context =
            |v| matches!(analysis.member(v), Some((_, Member::Before | Member::History | Member::Observation)));
        if analysis.leaves(prompt).into_iter().any(is_context) {
            return None;
        }

        let steps = &graph.rollout(from).name;
        let diagnostic = Diagnostic::warning(
            Code::DroppedContext,
            node.span,
            format!("each of `{steps}` directly follows this prompt, without those before it"),
        );
        Some(diagnostic.help(format!("score `{unsplit}` instead, whose tokens keep their context")))
    });
    diagnostics.collect()
}
