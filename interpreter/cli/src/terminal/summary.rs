//! The summary printed at the end of a run.

use std::collections::BTreeSet;

use rlhf_base::{eval_rows, kept_states};
use rlhf_driver::run_dir::branch_point;
use rlhf_driver::{RunDir, RunSummary, Status, shell};
use rlhf_lang::display::number;
use rlhf_plan::job::{CURVES, FAILED, METRICS, PAIRS, RESPONSES, RESUME, Report, SAMPLES, is_shown};
use rlhf_reports::{Phase, Run, Summary, TaskResult};
use rlhf_workers::reward::UNSCORED;

use super::table;
use crate::output;

/// The metrics of a mixture's tasks that are listed beside those in their table.
const MAX_TASK_METRICS: usize = 8;

/// Formats the summary, one entry per line.
pub fn lines(run: &RunSummary) -> Vec<String> {
    let dir = &run.dir;
    let mut headline = format!(
        "{} in {}",
        number::count(run.steps.len() - run.resumed_steps, "iteration"),
        number::duration(run.seconds)
    );
    if let Some(peak) = run.peak_memory {
        headline += &format!(" · peak memory {}", number::bytes(peak));
        if run.ranks > 1 {
            headline += &format!(" on rank {}", run.only_rank.unwrap_or(0));
        }
    }
    if run.status == Status::Stopped {
        headline += " · stopped early";
    }

    let history = RunDir::new(dir).history();
    let steps = history.comparable(Phase::Training, &run.steps);
    let evals = history.comparable(Phase::Evaluation, &run.evals);

    let mut rows = vec![];
    let evaluations = RunDir::new(dir).evaluations().unwrap_or_default();
    let results = &evaluations.held_out.tasks;
    let only_task = evaluations.held_out.of(None);
    if let Some(gain) = only_task.and_then(TaskResult::leading_gain) {
        rows.push(("change", format!("{gain} in {}  ({})", gain.metric, gain.basis())));
    }
    rows.extend(evaluations.held_out.caveats());
    rows.extend(evaluations.warning_lines().into_iter().map(|line| ("warning", line)));
    rows.extend(evaluations.source_lines());

    let is_listed = |name: &&str| !is_share_without_score(name) && !evaluations.is_in_task_table(name);
    let all_names = names(&run.evals).chain(names(&run.steps).filter(|name| table::is_program_metric(name)));
    let task_metrics = all_names.filter(is_listed).filter(|name| evaluations.is_task_metric(name)).count();
    let is_listed =
        |name: &&str| is_listed(name) && (task_metrics <= MAX_TASK_METRICS || !evaluations.is_task_metric(name));

    for name in names(&run.evals).filter(is_listed) {
        let has_failures =
            results.iter().filter_map(TaskResult::leading_gain).any(|gain| gain.metric == name && gain.failed > 0);
        let phase = if has_failures { "eval with substitutes for failures, " } else { "eval, " };
        let has_fixed_start = results.iter().flat_map(|result| &result.fixed_starts).any(|fixed| fixed == name);
        let summary = Summary::of(name, &[], evals);
        let remark = if has_fixed_start {
            format!("; every model starts at {}", number::metric(summary.first))
        } else {
            String::new()
        };
        rows.push((name, format!("{summary}  ({phase}{}{remark})", summary.basis())));
    }
    for name in names(&run.steps).filter(|name| table::is_program_metric(name) && is_listed(name)) {
        let summary = Summary::of(name, steps, &[]);
        let is_mixed =
            !evaluations.facts.tasks.is_empty() && evaluations.facts.step_rewards.iter().any(|reward| reward == name);
        let remark = if is_mixed { "; over all tasks, whose scales may differ" } else { "" };
        rows.push((name, format!("{summary}  ({}{remark})", summary.basis())));
    }
    if task_metrics > MAX_TASK_METRICS {
        rows.push(("tasks", format!("{task_metrics} more metrics are in the report")));
    }
    rows.extend(run.left_out.iter().map(|line| ("left out", line.clone())));
    rows.extend(shares_without_score(&run.steps, "iteration"));
    rows.extend(shares_without_score(&run.evals, "evaluation"));
    rows.extend(only_task.map(TaskResult::example_lines).unwrap_or_default());
    let per_rank = if run.ranks > 1 { ", per rank" } else { "" };
    rows.extend(rlhf_reports::speed_line(&run.steps[run.resumed_steps..]).map(|line| ("speed", line + per_rank)));

    let last = run.steps.last().map_or(0, |r| r.iteration);
    for path in &run.checkpoints {
        let note = match run.saved_iteration {
            Some(saved) if saved < last => format!("  (saved after iteration {saved})"),
            _ => String::new(),
        };
        rows.push(("checkpoint", format!("{path}{note}")));
    }
    if run.checkpoints.is_empty() {
        // Every trained model logs `MODEL.grad_norm`, so those metrics give the names of the models.
        let trained = names(&run.steps).filter_map(|name| name.strip_suffix(".grad_norm"));
        // A resumed run has the checkpoints of its earlier launch until it saves again.
        let earlier = |model: &str| Some(dir.join(model)).filter(|p| p.join("config.json").exists());
        rows.extend(trained.map(|model| {
            let status = match earlier(model) {
                Some(path) => format!("{}  (saved before the run resumed)", path.display()),
                None => "not saved".into(),
            };
            ("checkpoint", status)
        }));
    }

    rows.extend(best_model(run).map(|text| ("best", text)));

    let files = [
        ("metrics", METRICS),
        ("samples", SAMPLES),
        ("eval rows", eval_rows::FOLDER),
        ("curves", CURVES),
        ("responses", RESPONSES),
        ("pairs", PAIRS),
    ];
    for (label, file) in files {
        let path = dir.join(file);
        if path.exists() {
            rows.push((label, path.display().to_string()));
        }
    }

    let quoted = shell::quoted(&dir.display().to_string());
    if !run.steps.is_empty() || !run.evals.is_empty() {
        rows.push(("next", format!("rlhf report {quoted}")));
    }
    for (path, share) in &run.losses_in_bf16 {
        let reason = format!(
            "without this, loading the f32 model in bf16 loses {:.0} % of the weight changes to rounding",
            100.0 * share
        );
        rows.push(("for bf16", format!("rlhf export {} DIR  ({reason})", shell::quoted(path))));
    }
    if dir.join(RESUME).exists() {
        if run.evals.last().zip(run.saved_iteration).is_some_and(|(report, saved)| report.iteration < saved) {
            rows.push(("evaluate", format!("rlhf run --resume {quoted} --iterations 0")));
        }
        rows.push(("resume", format!("rlhf run --resume {quoted}")));
    }
    if !kept_states::iterations(dir).is_empty()
        && let Some((command, iterations)) = branch_point::command(dir)
    {
        rows.push(("go back", format!("{command}  (N: {iterations})")));
    }

    let width = rows.iter().map(|(label, _)| label.chars().count()).max();
    let width = width.unwrap_or(0);
    let rows = rows.iter().map(|(label, text)| format!("  {label:width$}  {text}"));
    std::iter::once(headline).chain(task_lines(&evaluations)).chain(rows).collect()
}

/// The table of a mixture's tasks, its note and an empty line; nothing for a run with one task.
fn task_lines(run: &Run) -> Vec<String> {
    let cells = run.task_table();
    if cells.is_empty() {
        return vec![];
    }
    let text = output::aligned(&cells);
    let note = Some(run.task_table_note()).filter(|note| !note.is_empty()).map(|note| format!("  ({note})"));
    text.lines().map(|line| format!("  {line}")).chain(note).chain([String::new()]).collect()
}

/// Says where the best evaluated model is, and what chose it.
fn best_model(run: &RunSummary) -> Option<String> {
    let (score, checkpoint) = RunDir::new(&run.dir).best()?;
    let place = match checkpoint {
        Some(checkpoint) => checkpoint.display().to_string(),
        // Without a later evaluation, nothing was compared.
        None if run.evals.iter().all(|report| report.iteration == 0) => return None,
        None if score.iteration == 0 => "the starting model".into(),
        None if Some(score.iteration) == run.saved_iteration => "the last checkpoint".into(),
        None => "not kept on this disk".into(),
    };
    Some(format!("{place}  (iteration {}, chosen on the held-out rows by {})", score.iteration, score.criterion))
}

/// Returns the names of the displayed metrics, in the order of the first report.
fn names(reports: &[Report]) -> impl Iterator<Item = &str> {
    let keys = reports.iter().take(1).flat_map(|r| r.metrics.keys());
    keys.map(String::as_str).filter(move |name| is_shown(name, reports))
}

/// Returns a summary row for each metric such as `score/failed` or `score/unscored` that was ever above 0, with its
/// mean over all `reports`. The usual `first → last` would hide failures in the middle of a run. `unit` is the word for
/// one report: "iteration" or "evaluation".
fn shares_without_score<'r>(reports: &'r [Report], unit: &str) -> Vec<(&'r str, String)> {
    let names = reports.iter().flat_map(|report| report.metrics.keys()).filter(|name| is_share_without_score(name));
    let row = |name: &'r String| {
        let shares = reports.iter().filter_map(|report| *report.metrics.get(name)?).filter(|share| *share > 0.0);
        let affected = shares.clone().count();
        let percent = number::metric(100.0 * shares.sum::<f64>() / reports.len() as f64);
        let total = number::count(reports.len(), unit);
        (affected > 0).then(|| (name.as_str(), format!("{percent} % in total  (in {affected} of {total})")))
    };
    BTreeSet::from_iter(names).into_iter().filter_map(row).collect()
}

fn is_share_without_score(metric: &str) -> bool {
    metric.rsplit_once('/').is_some_and(|(_, last)| last == FAILED || last == UNSCORED)
}
