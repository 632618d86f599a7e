//! R414: the warning that most sampled responses are truncated, unless the model is learning to finish them.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::diag::Code;
use rlhf_graph::{Const, Graph, Node, NodeKind, Param, RolloutId, Scope, name_in_mixture};

use crate::fault::{Fault, Result};
use crate::frame::{Frame, ResponseInfo, Rollout};
use crate::rollout::RolloutCall;
use crate::setup::Setup;

/// A window ends after this many iterations or responses, so that a model which soon learns to finish raises no alarm.
const WINDOW_ITERATIONS: usize = 10;
const WINDOW_RESPONSES: usize = 512;
/// Fewer responses come from too few prompts to judge by.
const MIN_RESPONSES: usize = 64;
/// With a limit this small the response is a label, which is not expected to end with EOS.
const LABEL_TOKENS: usize = 2;

/// Counts of the recent responses of each `generate` call of the step, by their limit. The tasks of a mixture may have several.
#[derive(Default)]
pub struct TruncationCounts(HashMap<(RolloutId, usize), Window>);

#[derive(Default)]
struct Window {
    iterations: usize,
    responses: usize,
    truncated: usize,
    finished_rewards: Vec<f64>,
    truncated_rewards: Vec<f64>,
    /// The last iteration and the mean reward of the first window that was mostly truncated.
    baseline: Option<(usize, f64)>,
}

impl TruncationCounts {
    /// Counts an iteration's responses, and warns once per run. Called on the ranks that compute the metrics.
    pub fn record(&mut self, setup: &Setup, frame: &Frame) -> Result<()> {
        let graph = setup.graph;
        for node in graph.order(Scope::Step).into_iter().map(|id| graph.dag.node(id)) {
            let NodeKind::Generate { rollout: id, .. } = node.kind else { continue };
            let Some(rollout) = frame.rollouts.get(&id) else { continue };
            let limits = RolloutCall::of(setup, node)?.limits(frame)?;

            for &limit in BTreeSet::from_iter(&limits) {
                if is_open_ended(graph, node, limit) && !has_shorter_demonstrations(graph, frame, id, limit) {
                    let responses = (0..rollout.infos.len()).filter(|r| limits.get(*r) == Some(&limit));
                    let reward = |r: usize| frame.rewards.get(&id)?.get(r).copied().filter(|reward| !reward.is_nan());
                    let window = self.0.entry((id, limit)).or_default();
                    window.add(responses.map(|r| (&rollout.infos[r], reward(r))), limit);
                    window.review(setup, node, limit, frame.iteration);
                }
            }
        }
        Ok(())
    }
}

impl Window {
    fn add<'r>(&mut self, responses: impl Iterator<Item = (&'r ResponseInfo, Option<f64>)>, limit: usize) {
        self.iterations += 1;
        for (response, reward) in responses.filter(|(response, _)| response.tokens > response.given) {
            self.responses += 1;
            if response.is_truncated(limit) {
                self.truncated += 1;
                self.truncated_rewards.extend(reward);
            } else {
                self.finished_rewards.extend(reward);
            }
        }
    }

    /// Judges a full window, and begins the next.
    fn review(&mut self, setup: &Setup, node: &Node, limit: usize, iteration: usize) {
        let is_full = self.iterations >= WINDOW_ITERATIONS || self.responses >= WINDOW_RESPONSES;
        if self.responses >= MIN_RESPONSES && (is_full || iteration == setup.last()) {
            if self.is_mostly_truncated() && !self.is_learning_to_finish(iteration) && setup.job.only_rank.is_none() {
                setup.warn_once_by(setup.program.reporter, self.warning(setup.graph, node, limit));
            }
            *self = Window { baseline: self.baseline, ..Window::default() };
        }
    }

    /// Whether finished responses earn more than truncated ones, and the reward rises or has had no time to.
    fn is_learning_to_finish(&mut self, iteration: usize) -> bool {
        // The mean of no rewards is NaN, so that every comparison with it is false.
        let mean = |rewards: &[f64]| rewards.iter().sum::<f64>() / rewards.len() as f64;
        let reward = mean(&[&self.finished_rewards[..], &self.truncated_rewards].concat());
        let (since, earlier_reward) = *self.baseline.get_or_insert((iteration, reward));

        let may_rise = iteration < since + WINDOW_ITERATIONS || reward > earlier_reward;
        may_rise && mean(&self.finished_rewards) > mean(&self.truncated_rewards)
    }

    /// Whether the truncated share is above one half by three standard errors.
    fn is_mostly_truncated(&self) -> bool {
        let responses = self.responses as f64;
        let standard_error = 0.5 / responses.sqrt();
        self.truncated as f64 / responses > 0.5 + 3.0 * standard_error
    }

    fn warning(&self, graph: &Graph, node: &Node, limit: usize) -> Fault {
        let Window { responses, truncated, .. } = self;
        let tasks = tasks_with_own_limit(graph, node, limit);
        let for_tasks = if tasks.is_empty() { String::new() } else { format!(" for `{}`", tasks.join("` and `")) };
        let message = format!(
            "{truncated} of the last {responses} responses of `{}`{for_tasks} were truncated at {limit} tokens",
            node.name
        );

        let larger = 4 * limit;
        let param = limit_param(graph, limit);
        let setting = match param.map(|param| format!("{}={larger}", graph.written_name(&param.name))) {
            None => format!("..{larger}"),
            Some(setting) if tasks.is_empty() => setting,
            // Without a task's name, the setting could lower the limits of the other tasks.
            Some(setting) => Vec::from_iter(tasks.iter().map(|task| name_in_mixture(task, &setting))).join(" "),
        };
        let help = format!(
            "raise the limit, as in `{setting}`, or ask for shorter responses in the prompt. You can read some of the responses in samples.jsonl. To continue this run with the change, use `rlhf run --from RUN`"
        );

        let warning = Fault::code(Code::ResponsesTruncated, message).help(help);
        match param {
            // The driver shows the user's argument in place of a shipped declaration.
            Some(param) if param.overridden => warning.at(param.span),
            Some(param) if param.span.file != node.span.file => warning,
            _ => warning.at(node.span),
        }
    }
}

/// Whether the step trains on given responses to the same rows, and all of them fit the limit. The limit is then long
/// enough, and the model is being taught to end within it.
fn has_shorter_demonstrations(graph: &Graph, frame: &Frame, sampled: RolloutId, limit: usize) -> bool {
    let trained = graph.kinds().filter(|kind| matches!(kind, NodeKind::Train(_))).flat_map(NodeKind::forwards);
    let mut demonstrations = trained.map(|forward| forward.rollout).filter(|id| {
        matches!(graph.maker(*id), Some(NodeKind::Answer { .. }))
            && graph.rollout(*id).rows == graph.rollout(sampled).rows
    });
    let fit = |given: &Rollout| given.infos.iter().all(|response| response.tokens < limit);
    demonstrations.any(|id| frame.rollouts.get(&id).is_some_and(fit))
}

/// Whether the responses of a `generate` call that have this limit are meant to end by themselves.
fn is_open_ended(graph: &Graph, node: &Node, limit: usize) -> bool {
    let NodeKind::Generate { rollout, sampling, cases, .. } = &node.kind else { return false };
    let sampling = cases.iter().find(|case| case.max_tokens == limit).map_or(sampling, |case| &case.sampling);

    // Truncation is intended if another call continues these responses, or a selection of them, with `prefix:`.
    let original_rollout = |id| graph.maker(id).and_then(NodeKind::rollout);
    let is_continued = graph.kinds().any(|kind| kind.start().source().and_then(original_rollout) == Some(*rollout));
    limit > LABEL_TOKENS && sampling.min_tokens < limit && !is_continued
}

/// The names of the tasks of a mixture that have this limit, unless all of them have it.
fn tasks_with_own_limit<'g>(graph: &'g Graph, node: &Node, limit: usize) -> Vec<&'g str> {
    let cases = node.kind.cases().iter().filter(|case| case.max_tokens == limit);
    let indices = BTreeSet::from_iter(cases.filter_map(|case| case.task));
    let tasks = graph.mixed_tasks();
    if indices.len() == graph.trained_tasks().count() {
        return vec![];
    }
    indices.into_iter().map(|index| tasks[index].name.as_str()).collect()
}

/// The param that sets a limit. Params are folded into the graph, so it is recognised by its value and its name.
fn limit_param(graph: &Graph, limit: usize) -> Option<&Param> {
    let mut params = graph.params.iter().filter(|param| param.value == Const::Int(limit as i64));
    params.find(|param| {
        let has = |word: &str| param.name.contains(word);
        (has("limit") || has("tokens") || has("len")) && !has("prompt") && !has("image")
    })
}
