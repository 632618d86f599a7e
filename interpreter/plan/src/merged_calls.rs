//! Forward calls that run as one, such as DPO's two calls of the reference model. Each prompt is then computed once.
//!
//! The earliest of them is the *leader*. It also computes the outputs of its *followers*, if they have its mesh.
//!
//! The calls must have the same prompt for each row. The metrics report the `computed` tokens of all of them under the
//! leader's name.

use rlhf_graph::{ExprRef, Forward, ForwardOutput, Graph, NodeId, NodeKind, RolloutId, Selection};

use crate::placement::Placement;

/// The earlier call that can compute a forward node too.
pub fn leader(graph: &Graph, id: NodeId) -> Option<NodeId> {
    let node = graph.dag.node(id);
    let NodeKind::Forward(forward) = &node.kind else { return None };
    let prompt = prompt_of(graph, forward)?;

    // Look back as far as the call's responses exist, within the same round.
    let condition = graph.refill.and_then(|refill| graph.node_of(refill.condition));
    let earlier = graph.order(node.scope).into_iter().rev().skip_while(|other| *other != id).skip(1);
    let in_reach = earlier.take_while(|other| {
        graph.dag.node(*other).kind.rollout() != Some(forward.rollout) && Some(*other) != condition
    });
    let is_alike = |other: &NodeId| {
        matches!(&graph.dag.node(*other).kind, NodeKind::Forward(other)
            if other.model == forward.model && same_head(other, forward) && prompt_of(graph, other) == Some(prompt))
    };
    in_reach.filter(is_alike).last().filter(|first| leader(graph, *first).is_none())
}

/// The later calls that a node can compute too.
pub fn followers(graph: &Graph, id: NodeId) -> impl Iterator<Item = NodeId> {
    let is_forward = matches!(graph.dag.node(id).kind, NodeKind::Forward(_));
    graph.dag.order().filter(move |other| is_forward && leader(graph, *other) == Some(id))
}

/// The nodes whose outputs are computed when a node runs: itself and its followers, or none if it follows.
pub fn computed_by(graph: &Graph, placement: &Placement, id: NodeId) -> Vec<NodeId> {
    let has_same_mesh = |other: &NodeId| placement.mesh(*other) == placement.mesh(id);
    match leader(graph, id).filter(has_same_mesh) {
        Some(_) => vec![],
        None => [id].into_iter().chain(followers(graph, id).filter(has_same_mesh)).collect(),
    }
}

/// Whether two calls request the same outputs of the same distribution.
pub fn same_head(a: &Forward, b: &Forward) -> bool {
    (a.temperature, a.truncation) == (b.temperature, b.truncation) && requested(a) == requested(b)
}

/// The outputs that a call requests.
pub fn requested(forward: &Forward) -> Vec<ForwardOutput> {
    forward.outputs.iter().map(|(output, _)| *output).collect()
}

fn prompt_of(graph: &Graph, forward: &Forward) -> Option<ExprRef> {
    match graph.maker(forward.rollout)? {
        NodeKind::Generate { prompt, .. } | NodeKind::Answer { prompt, .. }
            if !has_other_prompts(graph, forward.rollout) =>
        {
            Some(*prompt)
        }
        _ => None,
    }
}

/// Whether a selection has given a rollout's responses other prompts than those that they were made for.
fn has_other_prompts(graph: &Graph, rollout: RolloutId) -> bool {
    match graph.kinds().find(|kind| kind.rollout() == Some(rollout)) {
        Some(NodeKind::Select { from, by: Selection::Pick { .. } | Selection::Top { .. }, .. }) => {
            has_other_prompts(graph, *from)
        }
        kind => matches!(kind, Some(NodeKind::Select { .. })),
    }
}
