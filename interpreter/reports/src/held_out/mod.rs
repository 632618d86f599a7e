//! The effect of training on held-out prompts: the gain of each metric, and a few prompts before and after.
//!
//! An evaluation stores one row per prompt, with the prompt's value of each metric. A gain is the change of a metric
//! from the first stored evaluation to the last, over the prompts that have a value in both.

mod baseline;
mod caveats;
mod gain;
mod page;
mod sources;
mod terminal;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::{Direction, HELD_MEASURE};

use crate::metrics::{self, Phase};
use crate::run::Run;
use crate::tasks;
pub use baseline::{CommonResponse, ConstantAnswer, Failure};
use gain::Pair;
pub use gain::{Gain, has_too_few_prompts, zero_if_negligible};
pub use page::{lead, section};
pub use sources::section as by_source;
pub(crate) use terminal::on_one_line;

/// Prompts that are shown of each kind.
const SHOWN: usize = 12;
/// Standard errors by which an earlier evaluation is clearly better. It is the best of about ten, so two would be too few.
const CLEARLY_BETTER: f64 = 2.5;

/// The comparison of a run's first and last stored evaluations. It is empty for a run that has stored none.
#[derive(Clone, Debug, Default)]
pub struct HeldOut {
    /// The result of each task that is evaluated. No figure averages them.
    pub tasks: Vec<TaskResult>,
}

/// The comparison of one task's evaluations.
#[derive(Clone, Debug, Default)]
pub struct TaskResult {
    /// The task's name in a mixture.
    pub task: Option<String>,
    /// Whether it has a share of 0.
    is_watched: bool,
    /// The gain of each metric that is a mean over rows, the main one first.
    pub gains: Vec<Gain>,
    /// The leading gain in standard errors, which is negative if the task got worse; none for a metric without a direction.
    pub(crate) improvement: Option<f64>,
    main_metric: Option<String>,
    /// The metric by which the examples are chosen; empty if none has values per row.
    metric: String,
    groups: Vec<Examples>,
    /// Whether two evaluations are stored, but have no prompt with a value in common.
    is_unpaired: bool,
    /// The gain of `metric` in each source.
    source_gains: BTreeMap<String, Gain>,
    /// The metrics whose first value is the same for any model, as DPO's accuracy of 0.5 is.
    pub fixed_starts: Vec<String>,
    /// The change of a metric since an earlier evaluation that was clearly better.
    decline: Option<Gain>,
    /// Whether the last evaluation of `metric` has stored sampled responses. The following fields are about those.
    pub(crate) has_sampled_rows: bool,
    pub(crate) common_response: Option<CommonResponse>,
    /// Whether a metric has two values, and the comparison of the first such metric with a constant answer.
    has_binary_metric: bool,
    constant_answer: Option<ConstantAnswer>,
    /// The response with the highest reward among those with the lowest measure.
    pub(crate) best_paid_failure: Option<Failure>,
}

/// The first prompts of one kind, such as those that got worse.
#[derive(Clone, Debug)]
struct Examples {
    title: &'static str,
    /// The number of all prompts of this kind.
    total: usize,
    /// The rows of each prompt: one, or before and after.
    prompts: Vec<Vec<EvalRow>>,
}

impl HeldOut {
    /// Compares the first and the last stored evaluation of each metric. `stored` lists the iterations whose evaluation
    /// has a file of rows, and `read` returns the text of that file for an iteration. Unreadable lines are skipped.
    pub fn read(run: &Run, stored: &[usize], read: impl Fn(usize) -> String) -> HeldOut {
        // `eval` blocks may run at different intervals, so each metric has its own first and last evaluation.
        let with_ends = |(name, _): (String, _)| {
            let logged = run.paired_evaluations().iter().filter(|report| report.metrics.contains_key(&name));
            let iterations =
                Vec::from_iter(logged.map(|report| report.iteration).filter(|iteration| stored.contains(iteration)));
            Some((name, [*iterations.first()?, *iterations.last()?]))
        };
        let metrics = Vec::from_iter(metrics::summaries(run, Phase::Evaluation).into_iter().filter_map(with_ends));

        let needed = BTreeSet::from_iter(metrics.iter().flat_map(|(_, ends)| *ends));
        let parse =
            |iteration: usize| Vec::<EvalRow>::from_iter(read(iteration).lines().flat_map(serde_json::from_str));
        let files = BTreeMap::from_iter(needed.into_iter().map(|iteration| (iteration, parse(iteration))));

        let result = |task: Option<&str>| {
            let mut own =
                Vec::from_iter(metrics.iter().filter(|(name, _)| tasks::owns(&run.facts, task, name)).cloned());
            let names = Vec::from_iter(own.iter().map(|(name, _)| name.as_str()));
            if let Some(main) = metrics::main_evaluation(&run.facts, &names) {
                own[..=main].rotate_right(1);
            }
            (!own.is_empty()).then(|| TaskResult::read(run, task, &own, stored, (&files, &parse)))
        };
        HeldOut { tasks: tasks::all(&run.facts).filter_map(result).collect() }
    }

    /// The result of a task of a mixture, or with `None` that of a run's only task.
    pub fn of(&self, task: Option<&str>) -> Option<&TaskResult> {
        self.tasks.iter().find(|result| result.task.as_deref() == task)
    }
}

/// The rows of the first and the last evaluations by their iterations, and a function that reads those of any other.
type StoredRows<'a> = (&'a BTreeMap<usize, Vec<EvalRow>>, &'a dyn Fn(usize) -> Vec<EvalRow>);

impl TaskResult {
    /// `metrics` has the task's metrics, the main one first, each with its first and its last stored evaluation.
    fn read(
        run: &Run,
        task: Option<&str>,
        metrics: &[(String, [usize; 2])],
        stored: &[usize],
        (files, parse): StoredRows,
    ) -> TaskResult {
        let rows_of = |name: &str, iteration: usize| with_metric(&files[&iteration], name);

        let fixed = metrics.iter().filter(|(name, [first, _])| has_fixed_start(run, name, &rows_of(name, *first)));
        let mut result = TaskResult {
            task: task.map(String::from),
            is_watched: run.facts.watched_tasks.iter().any(|watched| Some(watched.as_str()) == task),
            main_metric: metrics.first().map(|(name, _)| name.clone()),
            fixed_starts: fixed.map(|(name, _)| name.clone()).collect(),
            ..TaskResult::default()
        };
        for (name, ends) in metrics {
            let [before, after] = ends.map(|iteration| rows_of(name, iteration));
            if !after.is_empty() {
                let has_two_evaluations = ends[0] != ends[1];
                result.add(name, run.facts.direction(name), has_two_evaluations.then_some(&before[..]), &after);
            }
        }

        // Only the main metric says that the starting model was better: a KL, for one, is always lowest at the start.
        let decline_of = |(position, (name, [first, last])): (usize, &(String, [usize; 2]))| {
            let best = result.best_iteration(run, name, stored)?;
            if best == *last || (best == *first && position > 0) || rows_of(name, *last).is_empty() {
                return None;
            }
            let best_file = files.get(&best).map_or_else(|| Cow::Owned(parse(best)), Cow::Borrowed);
            decline(run, name, [&with_metric(&best_file, name), &rows_of(name, *last)])
        };
        let first_decline = metrics.iter().enumerate().find_map(decline_of);
        result.decline = first_decline;

        result.improvement = result.leading_gain().and_then(|gain| {
            let sign = if run.facts.direction(&gain.metric)? == Direction::HigherIsBetter { 1.0 } else { -1.0 };
            Some(sign * gain.change() / gain.standard_error.unwrap_or(f64::MAX).max(f64::MIN_POSITIVE))
        });

        // If no metric has values per row, nothing ranks the prompts, and the first ones serve as examples.
        if result.groups.is_empty()
            && let Some((_, [first, last])) = metrics.first()
        {
            let [before, after] = [first, last].map(|iteration| {
                Vec::from_iter(files[iteration].iter().filter(|row| tasks::owns(&run.facts, task, &row.data)))
            });
            result.groups.push(in_file_order(if first == last { &[] } else { &before }, &after));
        }
        result
    }

    /// The gain with which a summary begins: the first that is not from a fixed start.
    pub fn leading_gain(&self) -> Option<&Gain> {
        self.gains.iter().find(|gain| !self.fixed_starts.contains(&gain.metric))
    }

    /// The metric that stands for the task: that of the leading gain, or else the main one.
    pub(crate) fn shown_metric(&self) -> Option<&str> {
        self.leading_gain().map(|gain| gain.metric.as_str()).or(self.main_metric.as_deref())
    }

    /// The stored evaluation with the best value of a metric, the latest among equals; `None` without a direction.
    fn best_iteration(&self, run: &Run, name: &str, stored: &[usize]) -> Option<usize> {
        let sign = if run.facts.direction(name)? == Direction::HigherIsBetter { 1.0 } else { -1.0 };
        let is_fixed = |iteration: usize| iteration == 0 && self.fixed_starts.iter().any(|fixed| fixed == name);
        let reports = run.comparable(Phase::Evaluation).iter();
        let candidates = reports.filter(|report| stored.contains(&report.iteration) && !is_fixed(report.iteration));
        let values = candidates.filter_map(|report| Some((report.iteration, sign * (*report.metrics.get(name)?)?)));
        Some(values.max_by(|(_, a), (_, b)| a.total_cmp(b))?.0)
    }

    /// Adds the gain of a metric, if it has one. `before` is none if only one evaluation is stored.
    ///
    /// The example prompts are chosen by the first metric that has a gain or, if none has, by the first metric.
    fn add(&mut self, name: &str, direction: Option<Direction>, before: Option<&[&EvalRow]>, after: &[&EvalRow]) {
        let earlier = before.unwrap_or_default();
        let pairs = Pair::all(name, direction, [earlier, after]);
        let gain = Gain::of(name, &pairs, [earlier, after]);

        let is_first_metric = self.groups.is_empty();
        let is_first_gain = self.gains.is_empty() && gain.is_some();
        if is_first_metric || is_first_gain {
            self.metric = name.into();
            self.source_gains = sources::gains(name, direction, [earlier, after]);
            self.is_unpaired = before.is_some() && gain.is_none();
            self.groups = if gain.is_some() { by_change(direction, pairs) } else { by_value(name, after) };

            self.has_sampled_rows = after.iter().any(|row| baseline::sampled_text(row).is_some());
            self.common_response = CommonResponse::of(name, after);
            self.best_paid_failure = Failure::best_paid(&tasks::logged_name(self.task.as_deref(), HELD_MEASURE), after);
        }

        // A reward with a penalty on length has many values, so the first metric with two values is compared instead.
        if !self.has_binary_metric && direction != Some(Direction::LowerIsBetter) && baseline::is_binary(name, after) {
            self.has_binary_metric = true;
            self.constant_answer = ConstantAnswer::of(name, after);
        }
        self.gains.extend(gain);
    }
}

impl Examples {
    fn of<'a>(title: &'static str, prompts: impl Iterator<Item = &'a [&'a EvalRow]>) -> Examples {
        let prompts = Vec::from_iter(prompts);
        let with_texts = prompts.iter().filter(|rows| rows.iter().all(|row| !row.responses.is_empty()));
        let shown = with_texts.take(SHOWN).map(|rows| rows.iter().copied().cloned().collect());
        Examples { title, total: prompts.len(), prompts: shown.collect() }
    }
}

fn with_metric<'r>(rows: &'r [EvalRow], name: &str) -> Vec<&'r EvalRow> {
    rows.iter().filter(|row| row.metrics.contains_key(name)).collect()
}

/// Whether the first `rows` of a metric are from before training, and have a value that does not depend on the model.
fn has_fixed_start(run: &Run, name: &String, rows: &[&EvalRow]) -> bool {
    // A new head gives every response the same score, so each pair has the accuracy, the gap or the loss of a tie.
    let is_tie = |value: f64| [0.5, 0.0, std::f64::consts::LN_2].iter().any(|tie| (value - tie).abs() < 1e-6);
    let are_tied = rows.iter().all(|row| row.value(name).is_some_and(is_tie));
    let is_fixed = run.facts.relative_to_start.contains(name) || (are_tied && run.facts.of_trained_head.contains(name));
    is_fixed && rows.first().is_some_and(|row| row.iteration == 0)
}

/// The change from the best evaluation to the last, if it is clear.
fn decline(run: &Run, name: &str, evaluations: [&[&EvalRow]; 2]) -> Option<Gain> {
    let direction = run.facts.direction(name)?;
    let gain = Gain::of(name, &Pair::all(name, Some(direction), evaluations), evaluations)?;
    let loss = if direction == Direction::HigherIsBetter { -gain.change() } else { gain.change() };
    (loss > CLEARLY_BETTER * gain.standard_error?).then_some(gain)
}

/// The prompts that got better, that got worse and that stayed, the largest changes first.
fn by_change(direction: Option<Direction>, mut pairs: Vec<Pair>) -> Vec<Examples> {
    pairs.sort_by(|a, b| b.change().abs().total_cmp(&a.change().abs()));
    let rose = |title| Examples::of(title, pairs.iter().filter(|p| p.change() > 0.0).map(|p| &p.rows[..]));
    let fell = |title| Examples::of(title, pairs.iter().filter(|p| p.change() < 0.0).map(|p| &p.rows[..]));
    let same = Examples::of("Unchanged", pairs.iter().filter(|p| p.change() == 0.0).map(|p| &p.rows[..]));

    match direction {
        Some(Direction::HigherIsBetter) => vec![rose("Better"), fell("Worse"), same],
        Some(Direction::LowerIsBetter) => vec![fell("Better"), rose("Worse"), same],
        None => vec![rose("Higher"), fell("Lower"), same],
    }
}

/// The prompts of one evaluation on either side of their mean, the most extreme first.
fn by_value(name: &str, rows: &[&EvalRow]) -> Vec<Examples> {
    let mut valued = Vec::from_iter(rows.iter().filter_map(|row| Some((row.value(name)?, [*row]))));
    let mean = valued.iter().map(|(x, _)| x).sum::<f64>() / valued.len() as f64;
    if valued.iter().all(|(x, _)| *x == valued[0].0) {
        return vec![Examples::of("All", rows.chunks(1))];
    }

    valued.sort_by(|(a, _), (b, _)| (b - mean).abs().total_cmp(&(a - mean).abs()));
    vec![
        Examples::of("Above the mean", valued.iter().filter(|(x, _)| *x > mean).map(|(_, row)| &row[..])),
        Examples::of("At or below the mean", valued.iter().filter(|(x, _)| *x <= mean).map(|(_, row)| &row[..])),
    ]
}

/// The first prompts, for evaluations without a value per row.
fn in_file_order(before: &[&EvalRow], after: &[&EvalRow]) -> Examples {
    let prompts = Vec::from_iter(after.iter().enumerate().map(|(at, later)| {
        let earlier = before.get(at).filter(|row| (row.eval, row.prompt_id) == (later.eval, later.prompt_id));
        Vec::from_iter(earlier.into_iter().chain([later]).copied())
    }));
    Examples::of("All", prompts.iter().map(Vec::as_slice))
}
