//! Decides which calls of `score` read text instead of tokens. `check` and the ranks share this rule.

use rlhf_graph::{Forward, ForwardOutput, Graph, NodeKind, RolloutId, Selection};

/// Whether a call's model tokenizes the conversation itself. A step of `split` is no whole message, so it keeps its tokens.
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
