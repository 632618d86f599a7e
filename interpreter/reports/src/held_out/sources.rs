//! The results of each source, such as the benchmarks of one evaluation.

use std::collections::BTreeMap;

use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::display::markup::escaped;
use rlhf_graph::{Direction, name_in_task};
use rlhf_plan::job::Report;

use super::Gain;
use super::gain::Pair;
use crate::document;
use crate::metrics::{Phase, Series};
use crate::run::Run;
use crate::summary::Summary;

/// Sources that are visible without a click.
const OPEN: usize = 12;

/// One line of results. A figure is empty where the source has none.
pub(super) struct SourceResult<'r> {
    pub name: &'r str,
    /// The main metric of the evaluations, first and last.
    pub held_out: String,
    pub gain: Option<&'r Gain>,
    /// That metric's pass@k for the largest k.
    pub pass_at_k: Option<String>,
    training: String,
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

/// The results of all sources, the worst change first.
pub(super) fn results(run: &Run) -> Vec<SourceResult<'_>> {
    let metric = &run.held_out.metric;
    let mut names = Vec::from_iter(run.reports().flat_map(|report| report.sources.keys()));
    names.retain(|name| !run.facts.tasks.contains(name));
    names.sort_unstable();
    names.dedup();

    let mut results = vec![];
    for name in names {
        let held_out = summary(name, metric, &[], run.comparable(Phase::Evaluation));
        let gain = run.held_out.source_gains.get(name).filter(|_| !held_out.is_empty());
        let training = summary(name, "reward", run.comparable(Phase::Training), &[]);
        if !held_out.is_empty() || !training.is_empty() {
            results.push(SourceResult { name, held_out, gain, pass_at_k: pass_at_k(run, name), training });
        }
    }

    let sign = if run.facts.direction(metric) == Some(Direction::LowerIsBetter) { -1.0 } else { 1.0 };
    let improvement = |result: &SourceResult| result.gain.map_or(f64::INFINITY, |gain| sign * gain.change());
    results.sort_by(|a, b| improvement(a).total_cmp(&improvement(b)));
    results
}

/// `pass@32: 0.4 → 0.5`
fn pass_at_k(run: &Run, source: &str) -> Option<String> {
    let prefix = format!("{}.pass@", run.held_out.metric);
    let sizes =
        run.evals.last()?.sources.get(source)?.keys().filter_map(|name| name.strip_prefix(&prefix)?.parse().ok());
    let k: usize = sizes.max()?;
    Some(format!("pass@{k}: {}", summary(source, &format!("{prefix}{k}"), &[], run.comparable(Phase::Evaluation))))
}

/// The tables of tasks and of sources; nothing for a run with one of each.
pub fn section(run: &Run) -> String {
    by_task(run) + &by_source(run)
}

fn by_task(run: &Run) -> String {
    if run.facts.tasks.is_empty() {
        return String::new();
    }
    let evaluated = |task: &String| run.held_out.tasks.iter().position(|result| result.task == *task);
    let mut tasks = Vec::from_iter(&run.facts.tasks);
    tasks.sort_by_key(|task| evaluated(task).unwrap_or(usize::MAX));

    let row = |task: &String| {
        let result = evaluated(task).map(|position| &run.held_out.tasks[position]);
        let gain = result.and_then(|result| result.gain.as_ref());
        let evaluations = run.comparable(Phase::Evaluation);
        vec![
            format!("<bdi>{}</bdi>", escaped(task)),
            result.and_then(|result| name_in_task(task, &result.metric)).map_or("not evaluated".into(), escaped),
            result.map_or(String::new(), |result| Summary::of(&result.metric, &[], evaluations).to_string()),
            gain.map_or(String::new(), Gain::to_string),
            gain.map_or(String::new(), |gain| gain.prompts.to_string()),
            summary(task, "reward", run.comparable(Phase::Training), &[]),
        ]
    };
    let columns = [
        ("task", "source"),
        ("metric", "wide"),
        ("held out", "n"),
        ("change ± error", "n"),
        ("prompts", "n wide"),
        ("training reward", "n wide"),
    ];
    let note =
        "The worst change comes first. The metric `reward` averages the rewards of all tasks, whose scales may differ.";
    document::section("By task", note, &document::table(&columns, &Vec::from_iter(tasks.into_iter().map(row))))
}

fn by_source(run: &Run) -> String {
    let results = results(run);
    if results.is_empty() {
        return String::new();
    }

    let metric = escaped(&run.held_out.metric);
    let columns = [
        ("source", "source"),
        (&metric, if run.held_out.source_gains.is_empty() { "n" } else { "n wide" }),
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
    let note = if run.held_out.source_gains.is_empty() {
        ""
    } else {
        "The worst change comes first. By chance, one source in twenty moves by over two standard errors."
    };
    document::section("By source", note, &content)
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
