//! The spread of an iteration's rewards in each task, from which the driver tells that a task has stalled.

use std::collections::BTreeSet;

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::{AxisId, Elem, Graph, Member, NodeKind, RewardId, RolloutId, Scope, ValueId, name_in_mixture};
use rlhf_plan::job::Report;
use rlhf_plan::needs::scored_rollout;

use crate::fault::Result;
use crate::frame::Frame;
use crate::setup::Setup;
use crate::value::numel;

/// The rewards that training reads, and the scores of each external reward and environment. Only the reporting rank has any.
#[derive(Default)]
pub struct RewardSpreads {
    rewards: Vec<Watched<RolloutId>>,
    scores: Vec<Watched<ValueId>>,
}

/// Numbers whose spread is reported under a name.
struct Watched<Id> {
    id: Id,
    name: String,
    /// The index of the task of a mixture whose rows count.
    task: Option<usize>,
}

impl RewardSpreads {
    pub fn new(setup: &Setup) -> RewardSpreads {
        let mut spreads = RewardSpreads::default();
        if setup.rank == setup.program.reporter {
            for (task, graph) in setup.graph.by_task().iter().enumerate() {
                spreads.watch_task(setup, task, graph);
            }
        }
        spreads
    }

    /// Adds the calls in the `graph` of the task at an index.
    fn watch_task(&mut self, setup: &Setup, task: usize, graph: &Graph) {
        let is_first = setup.graph.mixed_tasks().iter().take(task).all(|earlier| earlier.is_watched());
        // A call over other rows than the tasks' is in the graph of each, and belongs to none.
        let label = |name: &str, rows: AxisId| {
            if setup.table_along(Scope::Step, rows).is_some_and(|table| !table.task_rows().is_empty()) {
                let task_name = &setup.graph.mixed_tasks()[task].name;
                Some((name_in_mixture(task_name, setup.graph.written_name(name)), Some(task)))
            } else {
                is_first.then(|| (name.to_owned(), None))
            }
        };

        for node in graph.order(Scope::Step).into_iter().map(|id| graph.dag.node(id)) {
            // Greedy responses are only a baseline, and have no reason to differ.
            if let NodeKind::Generate { rollout, sampling, .. } = &node.kind
                && sampling.temperature > 0.0
                && graph.reward_of(*rollout).is_some_and(|reward| reward.is_trained_on)
                && let Some((name, task)) = label(&node.name, graph.rollout(*rollout).rows)
            {
                self.rewards.push(Watched { id: *rollout, name, task });
            }

            // These values have zeros for the rows that are sampled or scored in another way.
            let is_partial = match node.kind {
                NodeKind::Reward { condition: Some(condition), value, .. } => {
                    graph.expr(condition).ty.axes.len() < graph.value(value).ty.axes.len()
                }
                _ => !node.kind.cases().is_empty(),
            };
            if let Some((scorer, id)) = scores_of(graph, &node.kind).filter(|_| !is_partial)
                && let Some(rows) = graph.value(id).ty.axes.first()
                && let Some((name, task)) = label(&graph.rewards[scorer.0 as usize].name, *rows)
            {
                self.scores.push(Watched { id, name, task });
            }
        }
    }

    pub fn add(&self, setup: &Setup, frame: &Frame, report: &mut Report) -> Result<()> {
        let graph = setup.graph;
        for Watched { id, name, task } in &self.rewards {
            let Some(rewards) = frame.rewards.get(id) else { continue };
            let own = positions_of_task(setup, frame, graph.rollout(*id).rows, *task)?;
            let spread = spread_at(rewards, group_size(graph, frame, *id)?, own);
            report.rewards.extend(spread.map(|spread| (name.clone(), spread)));
        }

        for Watched { id, name, task } in &self.scores {
            let Some(scores) = frame.env.values.get(id) else { continue };
            let Some((rows, per_row)) = scores.axes.split_first() else { continue };
            let own = positions_of_task(setup, frame, *rows, *task)?;
            if let Some(spread) = spread_at(&scores.numbers()?, numel(per_row, &frame.env.shapes)?, own) {
                let entry = report.scorers.entry(name.clone());
                entry.and_modify(|earlier| *earlier = earlier.merged(spread)).or_insert(spread);
            }
        }
        Ok(())
    }
}

/// The positions along an axis that have the rows of a task; `None` if there is no task to choose by.
fn positions_of_task(
    setup: &Setup,
    frame: &Frame,
    axis: AxisId,
    task: Option<usize>,
) -> Result<Option<BTreeSet<usize>>> {
    let Some((task, table)) = task.zip(setup.table_along(Scope::Step, axis)) else { return Ok(None) };
    let own = &table.task_rows()[task];
    let rows = frame.data_rows(setup.graph, axis)?;
    Ok(Some((0..rows.len()).filter(|position| own.contains(&rows[*position])).collect()))
}

/// The spread of the groups at some `positions`, or of all groups.
fn spread_at(numbers: &[f64], group_size: usize, positions: Option<BTreeSet<usize>>) -> Option<RewardSpread> {
    let groups = numbers.chunks(group_size.max(1)).enumerate();
    let chosen = groups.filter(|(position, _)| positions.as_ref().is_none_or(|own| own.contains(position)));
    chosen.filter_map(|(_, group)| RewardSpread::of(group, group_size)).reduce(RewardSpread::merged)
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
