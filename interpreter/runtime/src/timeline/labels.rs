//! The names and kinds of spans, before they are timed.

use rlhf_graph::{NodeId, NodeKind, Scope};
use rlhf_plan::estimate::forecast::Activity;
use rlhf_plan::estimate::timeline::{RankLoad, TimedSpan};
use rlhf_plan::layout::Coordinates;
use rlhf_plan::program::Instruction;

use crate::setup::Setup;

/// A span of the step that the planner does not estimate.
pub(super) fn in_step(name: String) -> TimedSpan {
    TimedSpan { name, ..TimedSpan::default() }
}

/// Work between two iterations.
pub(super) fn between(name: String) -> TimedSpan {
    TimedSpan { between: true, ..in_step(name) }
}

pub(super) fn of_instruction(setup: &Setup, instruction: Instruction, scope: Scope) -> TimedSpan {
    let of_node = |verb, node| in_step(format!("{verb} {}", setup.graph.dag.node(node).name));
    let of_copy = |verb, copy| in_step(format!("{verb} {}", setup.graph.model(setup.program.copy(copy).model).name));
    let span = match instruction {
        Instruction::Call(node) => of_call(setup, node),
        Instruction::Send { node, .. } => of_node("send", node),
        Instruction::Receive { node, .. } => of_node("receive", node),
        Instruction::Reallocate { to, .. } => {
            TimedSpan { kind: Some(Activity::Move), copy: Some(to.0), ..of_copy("move", to) }
        }
        Instruction::Offload(copy) => of_copy("offload", copy),
        Instruction::Reload(copy) => of_copy("reload", copy),
        Instruction::Release(copy) => of_copy("release", copy),
    };
    if scope == Scope::Step { span } else { between(format!("eval {}", span.name)) }
}

fn of_call(setup: &Setup, id: NodeId) -> TimedSpan {
    let node = setup.graph.dag.node(id);
    let kind = match node.kind {
        NodeKind::Generate { .. } => Some(Activity::Generate),
        NodeKind::Forward(_) | NodeKind::Served(_) => Some(Activity::Score),
        NodeKind::Reward { .. } => Some(Activity::Reward),
        NodeKind::Train(_) => Some(Activity::Train),
        _ => None,
    };
    let load = first_rank_of_shard(setup, id).map(|shard| RankLoad { shard, ..RankLoad::default() });
    TimedSpan { kind, load, ..in_step(node.name.clone()) }
}

/// Identifies the ranks of a model call whose speeds are comparable, by the first of them. Ranks do the same work per
/// token if they have the same pipeline stage and, in an MoE, the same experts. None outside a model call.
fn first_rank_of_shard(setup: &Setup, id: NodeId) -> Option<usize> {
    let mesh = setup.job.placement.mesh(id)?;
    let position = mesh.coordinates(setup.rank)?;
    let config = setup.config(setup.program.copy(*setup.program.copy_of.get(&id.0)?).model);

    // A router may favour the experts of one rank for a whole run.
    let has_experts = (0..config.layers).any(|layer| config.experts(layer).is_some());
    let tp = if has_experts { position.tp } else { 0 };
    Some(mesh.rank(Coordinates { dp: position.dp % mesh.layout.expert_replicas(), tp, pp: position.pp }))
}
