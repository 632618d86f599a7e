//! Decides which calls of `score` read text instead of tokens. `check` and the ranks share this rule.

use rlhf_graph::{Forward, ForwardOutput, Graph, NodeKind, RolloutId, Selection};

/// Whether a call scores text, which its model tokenizes itself, instead of the rollout's tokens.
///
/// This holds for every `score`, except on a rollout that `split` has divided into steps: a step is only a part of a
/// message.
pub fn reads_text(graph: &Graph, forward: &Forward) -> bool {
    forward.outputs.iter().any(|(output, _)| *output == ForwardOutput::Score) && !has_steps(graph, forward.rollout)
}

/// Whether the rollout, or one that it is selected from, was split into steps.
fn has_steps(graph: &Graph, rollout: RolloutId) -> bool {
    match graph.kinds().find(|kind| kind.rollout() == Some(rollout)) {
        Some(NodeKind::Select { by: Selection::Steps { .. }, .. }) => true,
        Some(NodeKind::Select { from, .. }) if *from != rollout => has_steps(graph, *from),
        _ => false,
    }
}
