//! Metrics and per-response data that external rewards return beside their scores.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rlhf_graph::{Graph, Node, NodeId, NodeKind, Reward, RolloutId, Scope};
use rlhf_workers::reward::{Answers, RewardLogs};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::Frame;

/// Responses of a rollout that `samples.jsonl` keeps per iteration.
pub const LOGGED_SAMPLES: usize = 64;

/// The metrics and extra data of one reward node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RewardInfo {
    /// Prefix of its metrics' names, as in `exact/format`. No metric of a program has such a name.
    name: String,
    /// The responses that it scored.
    rollout: Option<RolloutId>,
    /// Extra data of the responses that `samples.jsonl` keeps, by response.
    responses: BTreeMap<usize, Map<String, Json>>,
    metrics: BTreeMap<String, f64>,
    /// In an evaluation, the positions of the rows on which a call failed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    failed_rows: BTreeSet<usize>,
    /// The value of `otherwise: worst`; `None` if it is needed, and no call succeeded.
    worst: Option<f64>,
    /// Whether failed calls count as 0 although that may be the best score.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unranked_failures: bool,
}

/// The worst score so far of each reward node, or 0 if none was worse. A batch in which every call fails gets it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WorstScores(BTreeMap<String, f64>);

impl WorstScores {
    /// The score for a batch of failures. Before any other, 0 could be the best one, so the step leaves them unscored.
    pub fn of(&self, node: &Node, reward: &Reward) -> f64 {
        match self.0.get(&node.name) {
            // An evaluation may use the same name, on ranks that never see the step's scores.
            _ if node.scope != Scope::Step => 0.0,
            None if reward.may_leave_unscored() => f64::NAN,
            worst => worst.copied().unwrap_or(0.0),
        }
    }

    /// Whether a batch of failures in the step would count as 0, before any score shows where that ranks.
    pub fn leaves_unranked(&self, node: &Node, reward: &Reward) -> bool {
        let counts_as_zero = reward.options.is_summand || !reward.may_leave_unscored();
        let is_trained_on = node.scope == Scope::Step && reward.options.weight != Some(0.0);
        counts_as_zero && is_trained_on && !self.0.contains_key(&node.name)
    }

    /// Adds the scores of an iteration.
    pub fn record(&mut self, graph: &Graph, frame: &Frame) {
        let scores =
            frame.reward_info.iter().filter_map(|(id, info)| Some((graph.dag.node(*id).name.clone(), info.worst?)));
        self.merge(WorstScores(scores.collect()));
    }

    pub fn merge(&mut self, other: WorstScores) {
        for (name, score) in other.0 {
            let worst = self.0.entry(name).or_default();
            *worst = worse(*worst, score);
        }
    }
}

/// The worst scores of one reward have one sign, which is positive under a negative weight.
fn worse(a: f64, b: f64) -> f64 {
    if b.abs() > a.abs() { b } else { a }
}

/// The responses that the calls of a reward score, one a call.
#[derive(Debug)]
pub struct ScoredResponses {
    pub rollout: RolloutId,
    pub responses: Vec<usize>,
}

/// This rank's answers of rewards that were called concurrently with an earlier one, by node.
pub type EarlyRewards = HashMap<NodeId, rlhf_base::Result<Answers>>;

impl RewardInfo {
    /// Takes what the calls of a reward have logged.
    pub fn of(name: String, logged: RewardLogs, scored: Option<ScoredResponses>, worst: Option<f64>) -> RewardInfo {
        let mut responses = BTreeMap::new();
        let calls = scored.iter().flat_map(|scored| &scored.responses);
        for (response, extra) in calls.zip(logged.extra) {
            if *response < LOGGED_SAMPLES && !extra.is_empty() {
                responses.entry(*response).or_insert(extra);
            }
        }
        RewardInfo {
            name,
            rollout: scored.map(|scored| scored.rollout),
            responses,
            metrics: logged.metrics,
            failed_rows: BTreeSet::new(),
            worst,
            has_unranked_failures: false,
        }
    }

    pub fn with_failed_rows(self, failed_rows: BTreeSet<usize>) -> RewardInfo {
        RewardInfo { failed_rows, ..self }
    }
}

impl Frame {
    /// Records the metrics and extra data of a reward that ran here or on another rank.
    pub fn record_reward_info(&mut self, id: NodeId, info: RewardInfo) {
        let named = info.metrics.iter().map(|(name, x)| {
            let name = format!("{}/{name}", info.name);
            (name, x.is_finite().then_some(*x))
        });
        self.late_metrics.extend(named);
        self.reward_info.insert(id, info);
    }

    /// Records the extra data of the first round, with the mean of each metric over all rounds.
    pub fn merge_reward_info(&mut self, mut rounds: Vec<Frame>) {
        for (id, mut info) in std::mem::take(&mut rounds[0].reward_info).into_iter().collect::<BTreeMap<_, _>>() {
            let later = rounds.iter().filter_map(|round| round.reward_info.get(&id));
            info.worst = later.clone().filter_map(|round| round.worst).chain(info.worst).reduce(worse);
            info.has_unranked_failures |= later.clone().any(|round| round.has_unranked_failures);

            let mut by_metric = BTreeMap::<String, Vec<f64>>::new();
            for (name, value) in std::iter::once(&info).chain(later).flat_map(|r| &r.metrics) {
                by_metric.entry(name.clone()).or_default().push(*value);
            }
            let mean = |(name, values): (String, Vec<f64>)| (name, values.iter().sum::<f64>() / values.len() as f64);
            info.metrics = by_metric.into_iter().map(mean).collect();
            self.record_reward_info(id, info);
        }
    }

    /// The rows of an evaluation on which the reward of a node failed.
    pub fn failed_rows(&self, id: NodeId) -> impl Iterator<Item = usize> {
        self.reward_info.get(&id).into_iter().flat_map(|info| info.failed_rows.iter().copied())
    }

    /// Whether a node is a reward with `otherwise: worst` that has scored nothing.
    pub fn lacks_worst_score(&self, id: NodeId) -> bool {
        self.reward_info.get(&id).is_some_and(|info| info.worst.is_none())
    }

    /// Whether a node reads failures that may pay. It must then change no model, pool or state.
    pub fn reads_unranked_failures(&self, graph: &Graph, node: &Node) -> bool {
        let roots = if let NodeKind::Train(train) = &node.kind { vec![train.loss] } else { node.kind.exprs() };
        let mut read = roots.into_iter().flat_map(|expr| graph.unfolded_values(expr));
        read.any(|(_, id)| self.reward_info.get(&id).is_some_and(|info| info.has_unranked_failures))
    }

    /// The extra data of a response, by the name of the reward.
    pub fn reward_extras(&self, rollout: RolloutId, response: usize) -> BTreeMap<&str, &Map<String, Json>> {
        let scored = self.reward_info.values().filter(|r| r.rollout == Some(rollout));
        let extra = scored.filter_map(|r| Some((r.name.as_str(), r.responses.get(&response)?)));
        extra.collect()
    }
}
