//! R416: the warning that a reward never differs between the responses to a prompt.

use std::collections::BTreeMap;

use rlhf_graph::diag::Code;
use rlhf_graph::{Elem, Graph, Member, NodeKind, Reward, RewardId, Scope, ValueId};
use rlhf_plan::needs::scored_rollout;

use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::setup::Setup;
use crate::value::numel;

/// A reward is judged after this many iterations, or at the end of a shorter run.
const MIN_ITERATIONS: usize = 5;
/// Fewer scores may be equal by chance.
const MIN_RESPONSES: usize = 32;

/// The scores of the step's rewards and environments since the run started or resumed.
#[derive(Default)]
pub struct ConstantRewards {
    iterations: usize,
    /// The history of each reward, by its index.
    histories: BTreeMap<usize, History>,
}

#[derive(Default)]
struct History {
    responses: usize,
    first: Option<f64>,
    varies: bool,
    /// Whether two responses to one prompt were scored, and whether any such scores differed.
    has_groups: bool,
    varies_in_group: bool,
}

impl ConstantRewards {
    /// Records an iteration's scores, and warns once per reward of a program that trains.
    pub fn record(&mut self, setup: &Setup, frame: &Frame) -> Result<()> {
        let graph = setup.graph;
        if setup.rank != setup.program.reporter || !graph.kinds().any(|kind| matches!(kind, NodeKind::Train(_))) {
            return Ok(());
        }

        self.iterations += 1;
        for id in graph.order(Scope::Step) {
            let Some((reward, value)) = scores_of(graph, &graph.dag.node(id).kind) else { continue };
            let Some(scores) = frame.env.values.get(&value) else { continue };
            let group_size = numel(scores.axes.get(1..).unwrap_or_default(), &frame.env.shapes)?;
            let history = self.histories.entry(reward.0 as usize).or_default();
            scores.numbers()?.chunks(group_size.max(1)).for_each(|group| history.add(group));
        }

        if self.iterations >= MIN_ITERATIONS || frame.iteration == setup.last {
            for (reward, history) in self.histories.iter().filter(|(_, history)| history.is_constant()) {
                setup.warn_once_on_rank(format!("R416 {reward}"), history.warning(&graph.rewards[*reward]));
            }
        }
        Ok(())
    }
}

impl History {
    fn add(&mut self, group: &[f64]) {
        let scores = Vec::from_iter(group.iter().copied().filter(|score| !score.is_nan()));
        self.responses += scores.len();
        self.has_groups |= scores.len() > 1;
        for &score in &scores {
            self.varies |= score != *self.first.get_or_insert(score);
            self.varies_in_group |= score != scores[0];
        }
    }

    fn is_constant(&self) -> bool {
        let is_informative = if self.has_groups { self.varies_in_group } else { self.varies };
        self.responses >= MIN_RESPONSES && !is_informative
    }

    fn warning(&self, reward: &Reward) -> Fault {
        let Reward { name, span, .. } = reward;
        let responses = self.responses;
        let message = match self.first.filter(|_| !self.varies) {
            Some(score) => format!("`{name}` never varies: it has given {score} to all {responses} responses so far"),
            None => format!("`{name}` never varies between the responses to a prompt, in {responses} responses so far"),
        };
        let help = "it teaches nothing; compare the format that it expects with the responses in samples.jsonl";
        Fault::code(Code::ConstantReward, message).help(help).at(*span)
    }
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
