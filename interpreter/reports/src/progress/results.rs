//! The concerns that follow from a run's results so far: its latest evaluation beside its first, and its training metrics.

use rlhf_graph::{CHOSEN_LOGP, HELD_CHOSEN_LOGP, HELD_MEASURE};
use rlhf_plan::job::TASK_REWARD;

use super::concern::Concern;
use crate::held_out::{CommonResponse, Gain, TaskResult};
use crate::metrics::Phase;
use crate::run::Run;
use crate::summary::{FIRST_ITERATIONS, LAST_ITERATIONS, mean};
use crate::tasks::{logged_name, split};

/// Standard errors by which a change is clear. The guard looks many times in a run, so two would raise false alarms.
const CLEAR: f64 = 3.0;
/// Standard errors by which a measure may rise, and still count as unchanged.
const STAYED: f64 = 1.1;
/// A measure above this has no room to rise.
const NEARLY_PERFECT: f64 = 0.95;
/// The chosen responses have fallen far if their loss per token has grown by this share, and by this many nats.
const LOSS_GROWTH: f64 = 0.2;
const MIN_NATS: f64 = 0.05;

pub(super) fn constant_answer(run: &Run, task: Option<&str>) -> Option<Concern> {
    let CommonResponse { text, prompts, all_prompts } = run.held_out.of(task)?.common_response.clone()?;
    Some(Concern::ConstantAnswer { response: text, prompts, all_prompts })
}

/// A reward that has clearly risen, beside a measure that has stayed or fallen.
pub(super) fn exploited(run: &Run, task: Option<&str>) -> Option<Concern> {
    let result = run.held_out.of(task)?;
    let measure = gain_of(result, &logged_name(task, HELD_MEASURE))?;
    // One new success changes a measure by exactly its standard error, so the bound must lie above that.
    let has_risen = measure.standard_error.is_some_and(|error| measure.change() > STAYED * error);
    let is_perfect = measure.means.iter().all(|mean| (NEARLY_PERFECT..=1.0).contains(mean));
    if has_risen || is_perfect {
        return None;
    }

    // The held-out reward is on the same prompts as the measure. Only without one does the training reward serve.
    let step_rewards = task.map_or(run.facts.step_rewards.clone(), |_| vec![logged_name(task, TASK_REWARD)]);
    let failure = result.best_paid_failure.clone();
    let (reward, rewards) = match run.facts.eval_rewards.iter().find_map(|name| gain_of(result, name)) {
        // A reward is not exploited if the responses that fail the measure earn no more than the untrained model did.
        Some(gain) if failure.as_ref().and_then(|failure| failure.reward) <= Some(gain.means[0]) => return None,
        Some(gain) => (gain.metric.clone(), is_clear(gain).then_some(gain.means)?),
        None => step_rewards.iter().find_map(|name| Some((name.clone(), clear_change(run, name)?)))?,
    };
    (rewards[1] > rewards[0]).then(|| Concern::Exploited {
        reward,
        rewards,
        measure: measure.metric.clone(),
        measures: measure.means,
        response: failure.map(|failure| failure.text),
    })
}

/// A large fall in the likelihood of the chosen responses, on a task's held-out pairs or, if no task has any, on the training pairs.
pub(super) fn chosen_less_likely(run: &Run, task: Option<&str>) -> Option<Concern> {
    let mut evaluated = run.evals.iter().flat_map(|report| report.metrics.keys());
    let (metric, values) = if evaluated.any(|name| split(&run.facts, name).1 == HELD_CHOSEN_LOGP) {
        let name = logged_name(task, HELD_CHOSEN_LOGP);
        let gain = run.held_out.of(task)?.gains.iter().find(|gain| gain.metric == name)?;
        (name, is_clear(gain).then_some(gain.means)?)
    } else {
        let name = logged_name(task, CHOSEN_LOGP);
        let values = clear_change(run, &name)?;
        (name, values)
    };

    let fall = values[0] - values[1];
    let is_far = fall >= MIN_NATS && fall >= LOSS_GROWTH * values[0].abs();
    is_far.then_some(Concern::ChosenLessLikely { metric, values })
}

fn gain_of<'r>(result: &'r TaskResult, metric: &str) -> Option<&'r Gain> {
    result.gains.iter().find(|gain| gain.metric == metric && !gain.has_too_few_prompts)
}

fn is_clear(gain: &Gain) -> bool {
    gain.standard_error.is_some_and(|error| gain.change().abs() > CLEAR * error)
}

/// The means of a training metric over the first and the last iterations, if they differ clearly by Welch's test.
fn clear_change(run: &Run, metric: &str) -> Option<[f64; 2]> {
    let steps = run.comparable(Phase::Training).iter();
    let values = Vec::from_iter(steps.filter_map(|report| *report.metrics.get(metric)?));
    let (first, later) =
        values.split_at_checked(FIRST_ITERATIONS).filter(|(_, later)| later.len() >= FIRST_ITERATIONS)?;
    let last = &later[later.len().saturating_sub(LAST_ITERATIONS)..];

    let squared_error = |values: &[f64]| {
        let squares: f64 = values.iter().map(|value| (value - mean(values)).powi(2)).sum();
        squares / (values.len() * (values.len() - 1)) as f64
    };
    let error = (squared_error(first) + squared_error(last)).sqrt();
    ((mean(last) - mean(first)).abs() > CLEAR * error).then(|| [mean(first), mean(last)])
}
