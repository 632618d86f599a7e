//! The metrics of a run as series, the headline ones first.
//!
//! The compiler records which metrics average a reward. The topic of any other metric (accuracy, KL, length or loss) is
//! taken from the words in its name, which only decides where a page shows it:
//!
//! * The main metric of a phase is its measure, reward or accuracy, if it has one.
//! * The results are the few metrics on the first screen of a page.
//! * The leading metrics get large plots. They are those that only evaluations log, and one metric per topic.

use std::collections::BTreeSet;

use rlhf_graph::{Direction, HELD_MEASURE, MetricFacts, name_in_mixture};
use rlhf_plan::job::{Report, STANDARD_ERROR, TASK_REWARD, is_shown};

use crate::health::is_health_sign;
use crate::held_out::TaskResult;
use crate::run::Run;
use crate::summary::Summary;
use crate::tasks;

/// Maximum of results on a page's first screen.
const RESULTS: usize = 3;

/// The part of a program that logged a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// An `eval` block.
    Evaluation,
    /// The `step` block.
    Training,
}

impl Phase {
    /// A metric's name in a table or an image that has both phases.
    pub(crate) fn title(self, name: &str) -> String {
        match self {
            Phase::Evaluation => format!("{name} (eval)"),
            Phase::Training => name.into(),
        }
    }
}

/// A metric over the iterations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Series {
    /// The name it is logged under.
    pub name: String,
    /// Iteration and value of training steps; missing and non-finite values are left out.
    pub steps: Vec<(f64, f64)>,
    /// Iteration and value of evaluations.
    pub evals: Vec<(f64, f64)>,
    /// The corners of the band of one standard error around the evaluations, if that is logged.
    pub error_band: Vec<(f64, f64)>,
    /// The parent's series of this metric, if the run is a branch.
    pub parent: Option<Box<Series>>,
    /// The iterations after which the run was changed.
    pub changes: Vec<f64>,
    /// The iterations at which the summaries of `steps` and of `evals` begin.
    pub first_compared_step: f64,
    pub first_compared_eval: f64,
}

impl Series {
    /// Collects a metric of a run, with its history.
    pub fn of_run(name: &str, run: &Run) -> Series {
        let history = &run.history;
        let parent = Series::logged(name, &history.parent_steps, &history.parent_evals);
        let first_compared = |phase| run.comparable(phase).first().map_or(0.0, |report| report.iteration as f64);
        Series {
            parent: (!parent.is_empty()).then(|| Box::new(parent)),
            changes: history.changes.iter().map(|change| change.after_iteration as f64).collect(),
            first_compared_step: first_compared(Phase::Training),
            first_compared_eval: first_compared(Phase::Evaluation),
            ..Series::logged(name, &run.steps, &run.evals)
        }
    }

    /// Collects the values logged under `name`.
    pub fn logged(name: &str, steps: &[Report], evals: &[Report]) -> Series {
        let value = |r: &Report| r.metrics.get(name).copied().flatten();
        let edge = |sign: f64| points(evals, |report| Some(value(report)? + sign * report.standard_error(name)?));
        let error_band = edge(1.0).into_iter().chain(edge(-1.0).into_iter().rev()).collect();
        Series { error_band, ..Series::of(name, steps, evals, value) }
    }

    /// Collects a `value` of each report.
    pub fn of(name: &str, steps: &[Report], evals: &[Report], value: impl Fn(&Report) -> Option<f64>) -> Series {
        Series { name: name.into(), steps: points(steps, &value), evals: points(evals, &value), ..Series::default() }
    }

    /// The values of one phase; none if it has none.
    pub fn of_phase(&self, phase: Phase) -> Option<Series> {
        let mut part = self.clone();
        part.parent = part.parent.and_then(|parent| parent.of_phase(phase)).map(Box::new);
        match phase {
            Phase::Evaluation => part.steps.clear(),
            Phase::Training => {
                part.evals.clear();
                part.error_band.clear();
            }
        }
        (!part.is_empty()).then_some(part)
    }

    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.evals.is_empty()
    }

    /// Whether its name contains one of `keywords` as a word. A failure rate such as `score/failed` never matches.
    fn is_about(&self, keywords: &[&str]) -> bool {
        let is_keyword = |word: &str| keywords.iter().any(|k| word.eq_ignore_ascii_case(k));
        // Without any reports, `is_shown` is false exactly for failure rates.
        let is_failure_rate = !is_shown(&self.name, []);
        !is_failure_rate && !is_health_sign(&self.name) && words(&self.name).any(is_keyword)
    }
}

/// The metrics that a run has logged, in the order of the program.
fn logged(run: &Run) -> Vec<Series> {
    let mut seen = BTreeSet::new();
    let names = run.reports().flat_map(|r| r.metrics.keys());
    let names = names.filter(|name| seen.insert(name.as_str()) && is_shown(name, run.reports()));
    let metrics = names.map(|name| Series::of_run(name, run));
    metrics.filter(|s| !s.is_empty()).collect()
}

/// The metrics of one phase in the order of the program, except that the main one comes first: the measure, the reward
/// or accuracy, or else the first that is not a length.
fn ranked(run: &Run, phase: Phase) -> Vec<Series> {
    let mut metrics: Vec<Series> = logged(run).iter().filter_map(|s| s.of_phase(phase)).collect();
    let rewards = if phase == Phase::Training { &run.facts.step_rewards } else { &run.facts.eval_rewards };
    if let Some(main) = main_position(&metrics, rewards) {
        metrics[..=main].rotate_right(1);
    }
    metrics
}

fn main_position(metrics: &[Series], rewards: &[String]) -> Option<usize> {
    let measure = metrics.iter().position(|s| s.name == HELD_MEASURE);
    measure
        .or_else(|| rewards.iter().find_map(|reward| metrics.iter().position(|s| s.name == *reward)))
        .or_else(|| find_by_topic(metrics, REWARD))
        .or_else(|| metrics.iter().position(|s| !s.is_about(LENGTH) && !is_health_sign(&s.name)))
}

/// The position of the main one among the evaluation metrics of one task.
pub(crate) fn main_evaluation(facts: &MetricFacts, names: &[&str]) -> Option<usize> {
    let rewards = facts.eval_rewards.iter().filter(|reward| names.contains(&reward.as_str()));
    let rewards = Vec::from_iter(rewards.map(|reward| tasks::split(facts, reward).1.to_owned()));
    main_position(&Vec::from_iter(names.iter().map(|name| without_task(facts, name))), &rewards)
}

/// The names of one task's evaluation metrics, the main one first.
pub(crate) fn task_evaluations(run: &Run, task: Option<&str>) -> Vec<String> {
    let names = ranked(run, Phase::Evaluation).into_iter().map(|series| series.name);
    let mut own = Vec::from_iter(names.filter(|name| tasks::owns(&run.facts, task, name)));
    if let Some(main) = main_evaluation(&run.facts, &Vec::from_iter(own.iter().map(String::as_str))) {
        own[..=main].rotate_right(1);
    }
    own
}

/// An empty series with a metric's name in its task, since the words of a task's name say nothing about the topic.
fn without_task(facts: &MetricFacts, name: &str) -> Series {
    Series::logged(tasks::split(facts, name).1, &[], &[])
}

/// The metrics that rank a run's checkpoints, among those that its evaluations log: the main one of each task.
/// If the main one has no direction, the first that has one takes its place, except for a KL, which is lowest at the start.
pub fn ranking_metrics(facts: &MetricFacts, logged: &[&str]) -> Vec<(String, Direction)> {
    let of_task = |task: Option<&str>| {
        let own = Vec::from_iter(logged.iter().copied().filter(|name| tasks::owns(facts, task, name)));
        let main = main_evaluation(facts, &own).map(|main| &own[main]);
        let mut candidates = main.into_iter().chain(own.iter().filter(|name| !without_task(facts, name).is_about(KL)));
        candidates.find_map(|name| Some((name.to_string(), facts.direction(name)?)))
    };
    let of_mixture = Vec::from_iter(facts.tasks.iter().filter_map(|task| of_task(Some(task))));
    if of_mixture.is_empty() { Vec::from_iter(of_task(None)) } else { of_mixture }
}

/// The summary of every metric of one phase, the main one first.
pub fn summaries(run: &Run, phase: Phase) -> Vec<(String, Summary)> {
    let metrics = ranked(run, phase).into_iter();
    metrics.map(|s| (s.name.clone(), s.summary())).collect()
}

/// The names of the evaluation metrics, the main one first. A length or a standard error counts only if it is the main one.
pub fn evaluation_names(run: &Run) -> Vec<String> {
    let ranked = ranked(run, Phase::Evaluation).into_iter().enumerate();
    ranked
        .filter(|(position, series)| {
            *position == 0 || !series.is_about(LENGTH) && series.name.rsplit('.').next() != Some(STANDARD_ERROR)
        })
        .map(|(_, series)| series.name)
        .collect()
}

/// The metrics on the first screen of a page: evaluations, then the main training metric.
pub fn first_screen(runs: &[&Run]) -> Vec<(Phase, String)> {
    let names = |phase: Phase, per_run: usize| {
        let mut seen = BTreeSet::new();
        let metrics = runs.iter().flat_map(move |run| ranked(run, phase).into_iter().take(per_run));
        metrics.filter(move |s| seen.insert(s.name.clone())).map(move |s| (phase, s.name))
    };
    // A mean over the tasks differs between equal models if their shares differ.
    let has_one_mix = runs.iter().all(|run| run.facts.tasks == runs[0].facts.tasks && run.mix == runs[0].mix);
    let training = names(Phase::Training, 1).filter(|_| has_one_mix);

    let mut tasks = vec![];
    for run in runs {
        for task in &run.facts.tasks {
            let shown = run.held_out.of(Some(task)).and_then(TaskResult::shown_metric).map(String::from);
            let evaluated = shown.or_else(|| task_evaluations(run, Some(task)).into_iter().next());
            let reward = (!has_one_mix).then(|| (Phase::Training, name_in_mixture(task, TASK_REWARD)));
            let metric = evaluated.map(|name| (Phase::Evaluation, name)).or(reward);
            tasks.extend(metric.filter(|metric| !tasks.contains(metric)));
        }
    }
    if !tasks.is_empty() {
        // A run of a single task keeps its own result beside mixtures.
        let single = runs.iter().find(|run| run.facts.tasks.is_empty());
        let main = single.and_then(|run| task_evaluations(run, None).into_iter().next());
        tasks.extend(main.map(|name| (Phase::Evaluation, name)));

        // Each task of a mixture is shown, however many there are.
        let count = RESULTS.max(tasks.len());
        return tasks.into_iter().chain(training).take(count).collect();
    }
    let evaluations = names(Phase::Evaluation, RESULTS).take(RESULTS - 1);
    evaluations.chain(training).take(RESULTS).collect()
}

/// Whether `results` already show all values of a series.
pub fn is_among(series: &Series, results: &[(Phase, String)]) -> bool {
    let has = |phase| results.contains(&(phase, series.name.clone()));
    (series.steps.is_empty() || has(Phase::Training)) && (series.evals.is_empty() || has(Phase::Evaluation))
}

/// Returns the leading series of a run, and then all others in the order of the program.
pub fn series(run: &Run) -> (Vec<Series>, Vec<Series>) {
    let (leading, mut others) = series_without_time(run);
    others.extend(derived("seconds", run, |r| Some(r.total_seconds)));
    (leading, others)
}

/// A series of the iterations that the program does not log; none without values.
fn derived(name: &str, run: &Run, value: fn(&Report) -> Option<f64>) -> Option<Series> {
    let series = Series::of(name, &run.steps, &[], value);
    (!series.is_empty()).then_some(series)
}

/// [`series`] without the time of the iterations.
pub fn series_without_time(run: &Run) -> (Vec<Series>, Vec<Series>) {
    let tokens = |r: &Report| Some(r.sampled_tokens as f64).filter(|n| *n > 0.0);
    let metrics = logged(run).into_iter().chain(derived("sampled tokens", run, tokens));
    let (mut leading, mut others): (Vec<_>, Vec<_>) = metrics.partition(|s| s.steps.is_empty());
    let recorded = run.facts.step_rewards.iter().find_map(|reward| others.iter().position(|s| s.name == *reward));
    leading.extend(recorded.or_else(|| find_by_topic(&others, REWARD)).map(|i| others.remove(i)));
    for topic in [KL, LENGTH, LOSS] {
        leading.extend(find_by_topic(&others, topic).map(|i| others.remove(i)));
    }
    (leading, others)
}

/// Keywords of a topic in metric names, the most reliable first.
type Topic = &'static [&'static str];

const REWARD: Topic = &["reward", "rewards", "score", "accuracy", "correct"];
const KL: Topic = &["kl"];
const LENGTH: Topic = &["length", "len", "tokens"];
const LOSS: Topic = &["loss"];

/// Index of the series that represents a topic: the policy's if several match, else the first in the program.
fn find_by_topic(metrics: &[Series], topic: Topic) -> Option<usize> {
    topic.iter().find_map(|word| {
        let mut matching = metrics.iter().filter(|s| s.is_about(&[word]));
        let first = matching.clone().next();
        let chosen = matching.find(|s| s.name.starts_with("policy.")).or(first)?;
        metrics.iter().position(|s| s.name == chosen.name)
    })
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|c: char| !c.is_alphanumeric())
}

fn points(reports: &[Report], value: impl Fn(&Report) -> Option<f64>) -> Vec<(f64, f64)> {
    let points = reports.iter().filter_map(|r| {
        let y = value(r).filter(|y| y.is_finite())?;
        Some((r.iteration as f64, y))
    });
    points.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(logged: &[&str]) -> (Vec<String>, Vec<String>) {
        let report = Report {
            iteration: 1,
            metrics: logged.iter().map(|n| (n.to_string(), Some(1.0))).collect(),
            ..Report::default()
        };
        let run = Run { steps: vec![report], ..Run::default() };
        let (leading, others) = series(&run);
        let names = |metrics: Vec<Series>| metrics.into_iter().map(|s| s.name).collect();
        (names(leading), names(others))
    }

    #[test]
    fn metric_order_begins_with_reward_kl_length_and_loss() {
        let (leading, others) =
            names(&["beta", "critic.loss", "response_len", "mean_kl", "policy.loss", "score", "reward"]);
        assert_eq!(leading, ["reward", "mean_kl", "response_len", "policy.loss"]);
        assert_eq!(others, ["beta", "critic.loss", "score", "seconds"]);
    }

    #[test]
    fn topics_match_whole_words_only() {
        let (leading, _) = names(&["lens_flare", "closset", "tickle"]);
        assert!(leading.is_empty(), "{leading:?}");
    }
}
