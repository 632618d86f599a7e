//! The results of each source, such as the benchmarks of one evaluation.

use std::collections::BTreeMap;

use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::Direction;
use rlhf_graph::display::markup::escaped;
use rlhf_plan::job::{Report, TASK_REWARD};

use super::gain::Pair;
use super::{Gain, TaskResult};
use crate::document;
use crate::metrics::{Phase, Series};
use crate::run::Run;

/// Sources that are visible without a click.
const OPEN: usize = 12;

/// One line of results. A figure is empty where the source has none.
pub(super) struct SourceResult<'r> {
    pub name: &'r str,
    /// The task of a mixture that has this source.
    pub task: Option<&'r str>,
    /// The main metric of the evaluations, first and last.
    pub held_out: String,
    pub gain: Option<&'r Gain>,
    /// That metric's pass@k for the largest k.
    pub pass_at_k: Option<String>,
    training: String,
    /// The gain, negated for a metric that should fall.
    improvement: Option<f64>,
}

/// The gain of a metric in each source of the later evaluation.
pub(super) fn gains(name: &str, direction: Option<Direction>, evaluations: [&[&EvalRow]; 2]) -> BTreeMap<String, Gain> {
    let mut by_source = BTreeMap::<&String, [Vec<&EvalRow>; 2]>::new();
    for (side, rows) in evaluations.into_iter().enumerate() {
        for (source, row) in rows.iter().filter_map(|row| Some((row.source.as_ref()?, *row))) {
            by_source.entry(source).or_default()[side].push(row);
        }
    }

    let gain = |rows: [&[&EvalRow]; 2]| Gain::of(name, &Pair::all(name, direction, rows), rows);
    by_source
        .iter()
        .filter_map(|(source, [before, after])| Some((source.to_string(), gain([before, after])?)))
        .collect()
}

/// The results of all sources of a task.
pub(super) fn results<'r>(run: &'r Run, of_task: &'r TaskResult) -> Vec<SourceResult<'r>> {
    let metric = &of_task.metric;
    let task = of_task.task.as_deref();
    let mut names = Vec::from_iter(run.reports().flat_map(|report| report.sources.keys()));
    names.sort_unstable();
    names.dedup();

    // The sources of a mixture's training rows are its tasks, which have their own table.
    let steps: &[Report] = if run.facts.tasks.is_empty() { run.comparable(Phase::Training) } else { &[] };
    let sign = if run.facts.direction(metric) == Some(Direction::LowerIsBetter) { -1.0 } else { 1.0 };

    let mut results = vec![];
    for name in names {
        let held_out = summary(name, metric, &[], run.comparable(Phase::Evaluation));
        let gain = of_task.source_gains.get(name).filter(|_| !held_out.is_empty());
        let training = summary(name, TASK_REWARD, steps, &[]);
        if !held_out.is_empty() || !training.is_empty() {
            let improvement = gain.map(|gain| sign * gain.change());
            let pass_at_k = pass_at_k(run, metric, name);
            results.push(SourceResult { name, task, held_out, gain, pass_at_k, training, improvement });
        }
    }
    results
}

/// Puts the worst change first.
pub(super) fn sort(results: &mut [SourceResult]) {
    let improvement = |result: &SourceResult| result.improvement.unwrap_or(f64::INFINITY);
    results.sort_by(|a, b| improvement(a).total_cmp(&improvement(b)));
}

/// `pass@32: 0.4 → 0.5`
fn pass_at_k(run: &Run, metric: &str, source: &str) -> Option<String> {
    let prefix = format!("{metric}.pass@");
    let sizes =
        run.evals.last()?.sources.get(source)?.keys().filter_map(|name| name.strip_prefix(&prefix)?.parse().ok());
    let k: usize = sizes.max()?;
    Some(format!("pass@{k}: {}", summary(source, &format!("{prefix}{k}"), &[], run.comparable(Phase::Evaluation))))
}

/// A table for each task that has several sources.
pub fn section(run: &Run) -> String {
    match &run.held_out.tasks[..] {
        // A run without evaluations still has the training reward of each source.
        [] => of_task(run, &TaskResult::default()),
        tasks => tasks.iter().map(|task| of_task(run, task)).collect(),
    }
}

fn of_task(run: &Run, task: &TaskResult) -> String {
    let mut results = results(run, task);
    sort(&mut results);
    if results.is_empty() {
        return String::new();
    }

    let metric = escaped(&task.metric);
    let columns = [
        ("source", "source"),
        (&metric, if task.source_gains.is_empty() { "n" } else { "n wide" }),
        ("change ± error", "n"),
        ("prompts", "n"),
        ("pass@k", "n wide"),
        ("training reward", if run.evals.is_empty() { "n" } else { "n wide" }),
    ];
    let rows = Vec::from_iter(results.into_iter().map(cells));
    let filled = Vec::from_iter((0..columns.len()).filter(|column| rows.iter().any(|row| !row[*column].is_empty())));
    let table = |rows: &[[String; 6]]| {
        let rows = rows.iter().map(|row| filled.iter().map(|column| row[*column].clone()).collect());
        document::table(&Vec::from_iter(filled.iter().map(|column| columns[*column])), &Vec::from_iter(rows))
    };

    let (open, folded) = rows.split_at(rows.len().min(OPEN));
    let mut content = table(open);
    if !folded.is_empty() {
        content += &format!(
            "<details class=\"more\"><summary><p>{} more</p></summary>\n{}</details>",
            folded.len(),
            table(folded)
        );
    }
    let note = if task.source_gains.is_empty() {
        ""
    } else {
        "The worst change comes first. By chance, one source in twenty moves by over two standard errors."
    };
    let title = task.task.as_ref().map_or("By source".into(), |task| format!("By source in {task}"));
    document::section(&title, note, &content)
}

fn cells(result: SourceResult) -> [String; 6] {
    let prompts = |gain: &Gain| format!("{}{}", gain.prompts, if gain.has_too_few_prompts { ", too few" } else { "" });
    [
        format!("<bdi>{}</bdi>", escaped(result.name)),
        result.held_out,
        result.gain.map_or(String::new(), Gain::to_string),
        result.gain.map_or(String::new(), prompts),
        result.pass_at_k.unwrap_or_default(),
        result.training,
    ]
}

/// A source's metric at the start and at the end; empty if it was not logged.
fn summary(source: &str, metric: &str, steps: &[Report], evals: &[Report]) -> String {
    let series = Series::of(metric, steps, evals, |report| report.sources.get(source)?.get(metric).copied());
    if series.is_empty() { String::new() } else { series.summary().to_string() }
}
