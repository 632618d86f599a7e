//! The spread of an iteration's rewards, from which the driver tells that a run has stalled.

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::{Elem, Graph, Member, NodeKind, RewardId, RolloutId, Scope, ValueId};
use rlhf_plan::job::Report;
use rlhf_plan::needs::scored_rollout;

use crate::fault::Result;
use crate::frame::Frame;
use crate::value::numel;

/// Reports the rewards that training reads, and the scores of each external reward and environment.
pub fn add(graph: &Graph, frame: &Frame, report: &mut Report) -> Result<()> {
    for node in graph.order(Scope::Step).into_iter().map(|id| graph.dag.node(id)) {
        // Greedy responses are only a baseline, and have no reason to differ.
        if let NodeKind::Generate { rollout, sampling, .. } = &node.kind
            && sampling.temperature > 0.0
            && graph.reward_of(*rollout).is_some_and(|reward| reward.is_trained_on)
            && let Some(rewards) = frame.rewards.get(rollout)
            && let Some(spread) = RewardSpread::of(rewards, group_size(graph, frame, *rollout)?)
        {
            report.rewards.insert(node.name.clone(), spread);
        }

        // These values have zeros for the rows that are sampled or scored in another way.
        let is_partial = match node.kind {
            NodeKind::Reward { condition: Some(condition), value, .. } => {
                graph.mixture.is_some() || graph.expr(condition).ty.axes.len() < graph.value(value).ty.axes.len()
            }
            _ => !node.kind.cases().is_empty(),
        };
        if let Some((scorer, value)) = scores_of(graph, &node.kind).filter(|_| !is_partial)
            && let Some(scores) = frame.env.values.get(&value)
            && let group_size = numel(scores.axes.get(1..).unwrap_or_default(), &frame.env.shapes)?
            && let Some(spread) = RewardSpread::of(&scores.numbers()?, group_size)
        {
            let entry = report.scorers.entry(graph.rewards[scorer.0 as usize].name.clone());
            entry.and_modify(|earlier| *earlier = earlier.merged(spread)).or_insert(spread);
        }
    }
    Ok(())
}

/// The responses per row, which include those of all branches of a tree.
fn group_size(graph: &Graph, frame: &Frame, rollout: RolloutId) -> Result<usize> {
    numel(&graph.rollout(rollout).axes()[1..], &frame.env.shapes)
}

/// The reward or the environment that gives a node's scores of responses, and those scores.
fn scores_of(graph: &Graph, kind: &NodeKind) -> Option<(RewardId, ValueId)> {
    match kind {
        NodeKind::Reward { reward, args, value, .. } if graph.value(*value).ty.elem != Elem::Text => {
            scored_rollout(graph, args).map(|_| (*reward, *value))
        }
        // The total of a zero-sum game is constant, while the rewards of its turns are not.
        NodeKind::Generate { with: Some(with), members, rollout, .. } if !graph.reads(*rollout, Member::TurnReward) => {
            members.iter().find(|(member, _)| *member == Member::Reward).map(|(_, value)| (with.env, *value))
        }
        _ => None,
    }
}
