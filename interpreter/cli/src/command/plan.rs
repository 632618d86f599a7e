//! `rlhf plan`

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::display::number;
use rlhf_lang::graph::{Dtype, Graph, show};
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::forecast::{Forecast, RunnerUp};
use rlhf_plan::estimate::search::{SearchBudget, SearchResult, search};
use rlhf_plan::job::DeviceType;
use rlhf_plan::placement::Placement;
use rlhf_reports::{PlanPage, headline, plan_page, svg, timeline};
use serde::Serialize;

use crate::args::PlanFor;
use crate::cluster;
use crate::dtypes;
use crate::outcome::{Outcome, Stop};
use crate::outfile;
use crate::output;
use crate::placement;
use crate::plan_fingerprint;
use crate::planning::{self, Expected};
use crate::program::{self, Program};
use crate::report::{self, Format};

/// The exit code of `--detailed-exitcode` where the plan differs from the saved one.
const CHANGED: u8 = 3;

/// What `--json` prints.
#[derive(Serialize)]
struct Answer<'a> {
    #[serde(flatten)]
    forecast: &'a Forecast,
    runners_up: &'a [RunnerUp],
    /// The part of an iteration that no plan could save; none where nothing was searched.
    left: Option<f64>,
}

/// Finds the fastest plan, or says what a given one does.
pub fn plan(args: &PlanFor) -> Outcome<u8> {
    let files = [&args.output, &args.html, &args.svg];
    for (i, file) in files.into_iter().enumerate() {
        if let Some(file) = file.as_ref().filter(|_| files[..i].contains(&file)) {
            return Err(Stop::usage(
                format!("`{}` is to hold two things", file.display()),
                "the plan, the page and the picture are a file each",
            ));
        }
    }
    outfile::spare(args.output.as_deref(), "a plan", is_plan)?;
    outfile::spare(args.html.as_deref(), "a page", outfile::is_drawn)?;
    outfile::spare(args.svg.as_deref(), "a picture", outfile::is_drawn)?;
    let (program, overrides) = program::one(&args.words)?;
    let compiled = super::compile(&program, &overrides);
    let sound = compiled.diagnostics.iter().all(|d| d.level != Level::Error);
    let Some(mut graph) = compiled.graph.filter(|_| sound) else {
        if sound {
            return Err(Stop::failed(
                format!(
                    "`{}` has no step, so there is nothing to plan",
                    program.name
                ),
                "a library can be imported by a program",
            ));
        }
        return Ok(1);
    };
    let mut sources = compiled.sources;
    match find(args, &program, &mut graph, &mut sources) {
        Ok(Some((found, dtype))) => tell(args, &graph, &found, dtype),
        Ok(None) => Ok(1),
        // It may point into the program or its plan.
        Err(Stop::Failed(d)) => {
            report::print(Format::Human, &sources, &[*d]);
            Ok(1)
        }
        Err(stop) => Err(stop),
    }
}

/// The plan with its price, and the type of models that do not say; `None` after showing what is wrong with a given one.
fn find(
    args: &PlanFor,
    program: &Program,
    graph: &mut Graph,
    sources: &mut Sources,
) -> Outcome<Option<(SearchResult, Dtype)>> {
    let own = graph.place.clone();
    let searches = args.plan.plan.as_deref() == Some(Path::new(placement::AUTO));
    let given = if !searches && (args.plan.layout.is_some() || args.plan.plan.is_some()) {
        let chosen = placement::choose(&args.plan, DeviceType::Cpu, None, program, graph, sources)?;
        report::print(Format::Human, sources, &chosen.diagnostics);
        let Some(placement) = chosen.placement else {
            return Ok(None);
        };
        Some(placement)
    } else {
        None
    };
    let ranks = given.as_ref().map(|p| p.ranks).or(args.plan.ranks);
    let cluster = devices(args, graph, ranks)?;
    let say = |text: &str| output::err(&format!("{text}\n"));
    let mut dtype = dtypes::planned(&cluster);
    if dtype != Dtype::F32 && args.plan.plan.as_deref().is_some_and(dtypes::is_f32_plan) {
        dtype = Dtype::F32;
        dtypes::declare(graph, dtype);
        say(
            "this plan was written for f32, which models without a `dtype:` keep under it; a new one has bf16",
        );
    }
    let shapes = planning::shapes(graph, &program.folder, &say)?;
    let expected = Expected::said(graph, &program.folder, args)?;
    let calls = planning::calls(graph, &shapes, &expected, &cluster);
    report::print(Format::Human, sources, &planning::too_long(&calls));
    if let Some(mut placement) = given {
        if args.plan.layout.is_some() {
            // A layout says nothing of machines.
            placement.machine = cluster.devices;
        }
        let mut problems = placement.check(graph, &shapes);
        let sound = |problems: &[Diagnostic]| problems.iter().all(|d| d.level != Level::Error);
        let best = sound(&problems).then(|| Forecast::new(&calls, &placement));
        if let Some(best) = &best {
            problems.extend(advice::check(&calls, &placement, best));
        }
        report::print(Format::Human, sources, &problems);
        return Ok(best.filter(|_| sound(&problems)).map(|best| {
            (
                SearchResult {
                    best,
                    placement,
                    runners_up: vec![],
                    left: f64::NAN,
                },
                dtype,
            )
        }));
    }
    let own = own.filter(|own| own.cluster.devices() == cluster.ranks());
    let own = own.and_then(|place| Placement::of(graph, &place).ok());
    let known: Vec<Placement> = own.into_iter().collect();
    let budget = SearchBudget {
        seed: args.seed,
        ..SearchBudget::default()
    };
    let waiting = ProgressBar::new_spinner();
    waiting.set_message(format!("looking for the fastest plan on {cluster}"));
    waiting.enable_steady_tick(Duration::from_millis(200));
    let found = search(&calls, &known, &budget);
    waiting.finish_and_clear();
    let found = found.map_err(|least| Stop::from(advice::too_small(graph, &least)))?;
    report::print(Format::Human, sources, &advice::rewards(&calls, &found));
    Ok(Some((found, dtype)))
}

/// The devices of `--on`, else those that the plan names, else this machine.
fn devices(args: &PlanFor, graph: &Graph, ranks: Option<usize>) -> Outcome<Cluster> {
    let place = graph.place.as_ref().filter(|_| args.plan.ranks.is_none());
    let cluster = match (&args.on, place) {
        (Some(on), _) => cluster::read(on, ranks.unwrap_or(1))?,
        (None, Some(place)) => match cluster::named(&place.cluster) {
            Ok(Some(cluster)) => cluster,
            Ok(None) => cluster::local(place.cluster.devices(), DeviceType::Cpu)?,
            Err(kind) => {
                let mut unknown = placement::unknown(kind, place.cluster.span);
                unknown.level = Level::Error;
                return Err(Stop::from(unknown));
            }
        },
        (None, None) => cluster::local(ranks.unwrap_or(1), DeviceType::Cpu)?,
    };
    match ranks.filter(|ranks| *ranks != cluster.ranks()) {
        Some(ranks) => Err(Stop::usage(
            format!(
                "the plan is for {ranks} devices, and `{}` has {}",
                args.on.as_deref().unwrap_or("local"),
                cluster.ranks()
            ),
            "`--on` names as many devices as the plan has",
        )),
        None => Ok(cluster),
    }
}

/// Writes the files that were asked for, and the plan to the terminal.
fn tell(args: &PlanFor, graph: &Graph, found: &SearchResult, dtype: Dtype) -> Outcome<u8> {
    let best = &found.best;
    let source = format!(
        "// Written by `rlhf plan` for {}: {}.\n// Edit freely: `rlhf plan --plan` says what a change does.\n{}{}{}",
        best.cluster,
        headline(best),
        plan_fingerprint::line(graph),
        dtypes::plan_line(dtype),
        best.place
    );
    if let Some(path) = &args.html {
        let graph = show::svg(graph);
        let page = PlanPage {
            forecast: best,
            runners_up: &found.runners_up,
            graph: &graph,
        };
        outfile::write(path, &plan_page(&page))?;
    }
    if let Some(path) = &args.svg {
        outfile::write(path, &svg(best))?;
    }
    let mut changed = None;
    if let Some(path) = &args.output {
        let before = std::fs::read_to_string(path).unwrap_or_default();
        changed = (!before.is_empty()).then(|| differences(&before, &source));
        outfile::write(path, &source)?;
    }
    if args.json {
        let answer = Answer {
            forecast: best,
            runners_up: &found.runners_up,
            left: Some(found.left).filter(|left| left.is_finite()),
        };
        let text = serde_json::to_string_pretty(&answer)
            .map_err(|e| Stop::failed(format!("the plan cannot be written: {e}"), "try again"))?;
        output::exact(&format!("{text}\n"));
    } else {
        output::out(&told(found, changed.as_deref()));
    }
    let differs = changed.is_some_and(|changed| !changed.is_empty());
    Ok(if args.detailed_exitcode && differs {
        CHANGED
    } else {
        0
    })
}

/// Whether a text is a `place` item and nothing else.
fn is_plan(text: &str) -> bool {
    let is_inside = |line: &&str| line.starts_with([' ', '\t', '}']);
    let lines = text
        .lines()
        .filter(|l| !l.trim().is_empty() && !l.starts_with("//"));
    let mut items = lines.filter(|line| !is_inside(line));
    items.next().is_some_and(|item| item.starts_with("place ")) && items.next().is_none()
}

/// The plan for people, its headline last.
fn told(found: &SearchResult, changed: Option<&str>) -> String {
    let best = &found.best;
    let width = console::Term::stdout().size_checked();
    let width = width.map_or(100, |(_, columns)| usize::from(columns).min(120));
    let mut text = format!("{}\n{}\n", timeline(best, width), best.place);
    if !found.runners_up.is_empty() {
        text += "also tried\n";
    }
    for other in &found.runners_up {
        let seconds = other.seconds;
        let seconds = seconds.map_or("-".into(), |s| format!("{} s", number::number(s)));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {seconds:>10}  {}: {}", other.plan, other.why);
    }
    if found.left > 0.0 {
        let _ = writeln!(
            text,
            "  no plan can be more than {:.0} % faster than the one above",
            (100.0 * found.left).ceil()
        );
    }
    match changed {
        Some("") => text += "\nthe saved plan is the same\n",
        Some(changed) => text = format!("{text}\n{changed}"),
        None => {}
    }
    text + &format!("\n{}\n", headline(best))
}

/// The lines that went and came between two plans; comments, which name times, do not count.
fn differences(before: &str, after: &str) -> String {
    let lines = |text: &str| -> Vec<String> {
        let lines = text.lines().filter(|l| !l.starts_with("//"));
        lines.map(str::to_string).collect()
    };
    let (before, after) = (lines(before), lines(after));
    let gone = before.iter().filter(|l| !after.contains(l));
    let new = after.iter().filter(|l| !before.contains(l));
    let gone = gone.map(|l| format!("- {l}\n"));
    let new = new.map(|l| format!("+ {l}\n"));
    gone.chain(new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_the_plan_differ() {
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
