//! The results of a mixture's tasks. Each has its own evaluation, and no figure averages them.

use rlhf_graph::{Direction, HELD_MEASURE, MetricFacts, name_in_task};

use super::{Gain, HeldOut};

/// Standard errors beyond which a change is unlikely to be chance.
const CLEAR: f64 = 2.0;

/// The main evaluation metric of one task.
#[derive(Clone, Debug)]
pub(crate) struct TaskResult {
    pub task: String,
    pub metric: String,
    /// The gain of that metric, and its size in standard errors, which is negative if the task got worse. A metric without a
    /// direction has no size.
    pub gain: Option<Gain>,
    improvement: Option<f64>,
}

impl TaskResult {
    /// The results of the tasks that have any of the evaluation `metrics`, the worst first.
    pub(crate) fn all(
        facts: &MetricFacts,
        metrics: &[&str],
        gain_of: impl Fn(&str) -> Option<Gain>,
    ) -> Vec<TaskResult> {
        let result = |task: &String| {
            let own = metrics.iter().filter_map(|name| Some((*name, name_in_task(task, name)?)));
            let is_reward = |name: &str| facts.eval_rewards.iter().any(|reward| reward == name);
            let rank = |(name, written): &(&str, &str)| {
                (*written != HELD_MEASURE, !is_reward(name), facts.direction(name).is_none())
            };
            let (metric, _) = own.min_by_key(rank)?;

            let gain = gain_of(metric);
            let improvement = gain.as_ref().zip(facts.direction(metric)).map(|(gain, direction)| {
                let change = if direction == Direction::HigherIsBetter { gain.change() } else { -gain.change() };
                change / gain.standard_error.unwrap_or(f64::MAX).max(f64::MIN_POSITIVE)
            });
            Some(TaskResult { task: task.clone(), metric: metric.into(), gain, improvement })
        };

        let mut results = Vec::from_iter(facts.tasks.iter().filter_map(result));
        let order = |result: &TaskResult| result.improvement.unwrap_or(f64::INFINITY);
        results.sort_by(|a, b| order(a).total_cmp(&order(b)));
        results
    }
}

impl HeldOut {
    /// The main gain of each task of a mixture, the worst first; in any other run, the leading gain.
    pub fn main_gains(&self) -> Vec<&Gain> {
        match &self.tasks[..] {
            [] => Vec::from_iter(self.leading_gain()),
            tasks => tasks.iter().filter_map(|task| task.gain.as_ref()).collect(),
        }
    }

    /// A sentence for each task that got worse by more than a standard error.
    pub(super) fn worse_tasks(&self) -> impl Iterator<Item = String> {
        self.tasks.iter().filter_map(|TaskResult { task, gain, improvement, .. }| {
            let gain = gain.as_ref()?;
            let errors = improvement.filter(|errors| *errors < -1.0)?;
            let doubt = if errors < -CLEAR && !gain.has_too_few_prompts { "" } else { ", which may be chance" };
            Some(format!("the task `{task}` got worse: {} has changed by {gain}{doubt}", gain.metric))
        })
    }
}
