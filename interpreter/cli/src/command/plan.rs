//! `rlhf plan`

use std::fmt::Write;

use rlhf_driver::run::requested_device;
use rlhf_driver::{DeviceType, Error, Plan, PlanOptions, Result};
use rlhf_lang::display::number;
use rlhf_lang::graph::show;
use rlhf_plan::estimate::counts::ExpectedCounts;
use rlhf_plan::estimate::forecast::{Forecast, RunnerUp};
use rlhf_reports::{PlanPage, headline, notes, plan_page, svg, timeline};
use serde::Serialize;

use crate::args::PlanFor;
use crate::report::{self, Format};
use crate::{outfile, output, progress, words};

/// Exit code of `--detailed-exitcode` if the plan differs from the saved one.
const CHANGED: u8 = 3;

/// The optimality gap above which the terminal shows it.
const NOTABLE_GAP: f64 = 0.02;

/// Output of `--json`.
#[derive(Serialize)]
struct JsonPlan<'a> {
    #[serde(flatten)]
    forecast: &'a Forecast,
    runners_up: &'a [RunnerUp],
    /// [`Plan::optimality_gap`].
    left: Option<f64>,
    counts: &'a [ExpectedCounts],
    diagnostics: serde_json::Value,
}

/// Searches for the fastest plan, or estimates a given one.
pub fn plan(args: &PlanFor) -> Result<u8> {
    let files = [&args.output, &args.html, &args.svg];
    for (i, file) in files.into_iter().enumerate() {
        let is_repeated = files[..i].contains(&file);
        if is_repeated && let Some(file) = file {
            return Err(Error::usage(
                format!("`{}` is given for two outputs", file.display()),
                "the plan, the page and the image each need their own file",
            ));
        }
    }
    outfile::check_writable(args.output.as_deref(), "a plan", is_plan)?;
    outfile::check_writable(args.html.as_deref(), "a page", outfile::is_markup)?;
    outfile::check_writable(args.svg.as_deref(), "an image", outfile::is_markup)?;

    let options = PlanOptions {
        on: args.on.clone(),
        placement: args.plan.options(),
        prompt_tokens: args.prompt_tokens,
        response_tokens: args.response_tokens,
        trust: args.scripts.trust(),
        seed: args.seed,
        observer: progress::verbose(),
        like: args.like.clone(),
        dtype: args.dtype.map(Into::into),
    };
    let program = words::program(&args.words, &args.params)?.for_iterations(args.iterations);
    let plan = rlhf_driver::plan(&program, &options)?;
    report::print(Format::Human, &plan.sources, &plan.diagnostics);

    // Only forecasts for GPUs have a range of times.
    let assumes_cpu = args.on.is_none() && plan.forecast.range.is_none();
    // Looking for a GPU starts a Python interpreter, possibly the project's own, which `--no-scripts` forbids.
    if assumes_cpu && !args.scripts.no_scripts && requested_device(None)? != Some(DeviceType::Cpu) {
        super::mention_gpu("this plan is for the CPU; `--on gpus` plans for");
    }
    write(args, &plan)
}

/// Writes the requested files, and prints the plan.
fn write(args: &PlanFor, plan: &Plan) -> Result<u8> {
    let best = &plan.forecast;
    if let Some(path) = &args.html {
        let graph = show::svg(&plan.graph);
        let page = PlanPage { forecast: best, runners_up: &plan.runners_up, graph: &graph };
        outfile::write(path, &plan_page(&page))?;
    }
    if let Some(path) = &args.svg {
        outfile::write(path, &svg(best))?;
    }

    let mut diff = None;
    if let Some(path) = &args.output {
        let before = std::fs::read_to_string(path).unwrap_or_default();
        diff = (!before.is_empty()).then(|| differences(&before, &plan.text));
        outfile::write(path, &plan.text)?;
    }

    if args.json {
        let answer = JsonPlan {
            forecast: best,
            runners_up: &plan.runners_up,
            left: plan.optimality_gap,
            counts: &plan.counts,
            diagnostics: report::objects(&plan.sources, &plan.diagnostics),
        };
        let text = serde_json::to_string_pretty(&answer)
            .map_err(|e| Error::failed(format!("the plan cannot be written: {e}"), "try again"))?;
        output::raw(&format!("{text}\n"));
    } else {
        output::out(&describe(plan, diff.as_deref()));
    }

    let differs = diff.is_some_and(|diff| !diff.is_empty());
    Ok(if args.detailed_exitcode && differs { CHANGED } else { 0 })
}

/// Whether a text is a `place` item and nothing else.
fn is_plan(text: &str) -> bool {
    let is_inside = |line: &&str| line.starts_with([' ', '\t', '}']);
    let lines = text.lines().filter(|l| !l.trim().is_empty() && !l.starts_with("//"));
    let mut items = lines.filter(|line| !is_inside(line));
    items.next().is_some_and(|item| item.starts_with("place ")) && items.next().is_none()
}

/// Formats the plan for the terminal, with its headline last.
fn describe(plan: &Plan, diff: Option<&str>) -> String {
    let best = &plan.forecast;
    let width = console::Term::stdout().size_checked();
    let width = width.map_or(100, |(_, columns)| usize::from(columns).min(120));
    let mut text = format!("{}\n{}\n", timeline(best, width), best.place);

    if !plan.runners_up.is_empty() {
        text += "also tried\n";
    }
    for runner_up in &plan.runners_up {
        let seconds = runner_up.seconds;
        let seconds = seconds.map_or("-".into(), |s| format!("{} s", number::number(s)));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {seconds:>10}  {}: {}", runner_up.plan, runner_up.why);
    }
    if let Some(gap) = plan.optimality_gap.filter(|gap| *gap > NOTABLE_GAP) {
        let _ = writeln!(
            text,
            "  not proven the fastest: another plan of the searched layouts may save up to {:.0} %",
            (100.0 * gap).ceil()
        );
    }

    match diff {
        Some("") => text += "\nthe saved plan is the same\n",
        Some(diff) => text = format!("{text}\n{diff}"),
        None => {}
    }
    let mut lines = notes(best);
    lines.push(headline(best));
    format!("{}\n\n{}\n", text.trim_end(), lines.join("\n"))
}

/// Returns the removed and added lines between two plans. Comments, which contain times, are ignored.
fn differences(before: &str, after: &str) -> String {
    let lines = |text: &str| -> Vec<String> {
        let lines = text.lines().filter(|line| !line.starts_with("//"));
        lines.map(str::to_string).collect()
    };
    let before = lines(before);
    let after = lines(after);

    let removed = before.iter().filter(|line| !after.contains(line));
    let added = after.iter().filter(|line| !before.contains(line));
    let removed = removed.map(|line| format!("- {line}\n"));
    let added = added.map(|line| format!("+ {line}\n"));
    removed.chain(added).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_diff_and_plan_detection_ignore_comments() {
        let plan = "// now\nplace x on cluster(gpus: 2) {\n  roll on gpus(0, 2) { dp: 2 }\n}\n";
        let other = plan.replace("dp", "tp").replace("now", "then");
        assert_eq!(differences(plan, &plan.replace("now", "then")), "");
        let lines = "-   roll on gpus(0, 2) { dp: 2 }\n+   roll on gpus(0, 2) { tp: 2 }\n";
        assert_eq!(differences(plan, &other), lines);

        assert!(is_plan(plan) && is_plan(&other));
        assert!(!is_plan(&format!("param lr: float = 1\n{plan}")));
        assert!(!is_plan(&format!("{plan}param lr: float = 1\n")));
    }
}
