//! `rlhf sweep`

use std::path::Path;

use rlhf_driver::params::Params;
use rlhf_driver::sweep::{RunState, Sweep, SweepEvent, SweepReport, SweepRun};
use rlhf_driver::{Error, ErrorKind, Program, Result, RunOptions, Trust};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::source::Sources;
use rlhf_reports::{Variant, Verdict, results_table};
use serde_json::{Value, json};

use super::report::verdict_text;
use crate::args;
use crate::report::{self, Format};
use crate::signals::{self, INTERRUPTED};
use crate::terminal::{Mode, Terminal};
use crate::{output, words};

/// Checks all variants, executes the incomplete runs, and prints the results. The exit code is 1 if a run failed.
pub fn sweep(args: &args::Sweep, arguments: &[String]) -> Result<u8> {
    let (programs, params) = programs_and_params(args)?;
    let mode = Mode::of(&args.output);
    let mut sweep =
        Sweep::of_programs(&programs, &params, args.seeds.into(), &options(args, mode))?.with_arguments(arguments);
    for notice in sweep.notices() {
        output::err(&format!("{notice}\n"));
    }

    if !args.dry_run {
        sweep.lock()?;
    }
    let (warnings, sources) = sweep.check(if args.dry_run && !args.scripts { Trust::Named } else { Trust::All })?;
    print_diagnostics(args, &sources, &warnings);
    let runs = sweep.runs();
    let dir = sweep.dir().to_path_buf();
    if args.dry_run {
        list(args, &runs);
        return Ok(0);
    }

    let interrupter = sweep.interrupter();
    let handle = sweep.interrupter();
    signals::on_interrupt(move || handle.interrupt())?;
    let mut terminal = Terminal::new(mode);
    let report = sweep.run(|event| match event {
        SweepEvent::Turn(number, run) => {
            terminal = Terminal::new(mode);
            print_event(args, "run", json!(run));
            terminal.print(&heading(number, runs.len(), &run));
        }
        SweepEvent::Run(event) => terminal.show(event),
        SweepEvent::Failed(error) => show(&error, args),
    })?;

    terminal.print(&results(&report, &dir));
    let mut summary = report.summary;
    summary["verdict"] = json!(report.results.verdict);
    print_event(args, "summary", summary);
    Ok(match (report.unfinished, report.failed) {
        (0, 0) => 0,
        (1.., _) if interrupter.is_interrupted() => INTERRUPTED,
        _ => 1,
    })
}

/// Prints an error that was not an event already.
pub fn show(error: &Error, args: &args::Sweep) {
    if error.kind != ErrorKind::Run {
        print_diagnostics(args, &error.sources, &error.diagnostics);
    }
}

/// Parses the positional arguments and reads the params files. An argument is a list of programs (`grpo,mine.rlhf`),
/// the values of a param (`lr=1e-5,1e-6`), or such values for one program only (`grpo:lr=1e-5,1e-6`).
fn programs_and_params(args: &args::Sweep) -> Result<(Vec<Program>, Params)> {
    let (others, mut lists) = words::split(&args.words)?;
    let mut names = vec![];
    for word in others {
        // A file may have any of the separators in its name.
        if Path::new(word).is_file() {
            names.push(word);
        } else if let Some((key, list)) = word.split_once('=').filter(|(key, _)| key.contains(':')) {
            if lists.iter().any(|(known, _)| known == key) {
                return Err(Error::usage(
                    format!("`{key}` is given twice"),
                    format!("list its values, as in `{key}=A,B`"),
                ));
            }
            lists.push((key.into(), list.into()));
        } else {
            names.extend(word.split(',').filter(|name| !name.is_empty()));
        }
    }
    let programs = names.into_iter().map(Program::open).collect::<Result<_>>()?;

    let mut params = Params::read(&args.params.files)?;
    for (name, list) in &lists {
        params.set_list(name, list)?;
    }
    Ok((programs, params))
}

fn print_diagnostics(args: &args::Sweep, sources: &Sources, diagnostics: &[Diagnostic]) {
    report::print(Format::Human, sources, diagnostics);
    if args.output.json {
        for diagnostic in diagnostics {
            output::object(&report::event(sources, diagnostic));
        }
    }
}

/// Prints an object as an event, with `--json`.
fn print_event(args: &args::Sweep, event: &str, mut object: Value) {
    if args.output.json {
        object["event"] = event.into();
        output::object(&object);
    }
}

fn options(args: &args::Sweep, mode: Mode) -> RunOptions {
    RunOptions {
        out: args.out.clone(),
        iterations: args.iterations,
        seed: args.seed,
        device: args.device.map(Into::into),
        dtype: args.dtype.map(Into::into),
        threads: args.threads,
        placement: args.plan.options(),
        track: args.track.clone(),
        track_samples: args.track_samples,
        no_save: args.no_save,
        keep: args.keep,
        keep_best: args.keep_best.clone(),
        skip_non_finite: args.skip_non_finite,
        patience: Some(args.patience),
        restarts: args.restarts,
        observer: mode.observer(),
        ..RunOptions::default()
    }
}

fn state(run: &SweepRun) -> &'static str {
    match run.state {
        RunState::New => "new",
        RunState::Saved => "saved",
        RunState::Complete => "complete",
    }
}

/// Prints the runs of `--dry-run`.
fn list(args: &args::Sweep, runs: &[SweepRun]) {
    if args.output.json {
        return runs.iter().for_each(|run| print_event(args, "run", json!(run)));
    }
    let row = |run: &SweepRun| {
        let dir = run.dir.display().to_string();
        vec![run.variant.clone(), run.seed.to_string(), state(run).into(), dir]
    };
    let header = ["variant", "seed", "state", "directory"].map(String::from).into();
    let rows: Vec<_> = std::iter::once(header).chain(runs.iter().map(row)).collect();
    output::out(&output::aligned(&rows));
}

/// Formats the line above a run's output.
fn heading(number: usize, total: usize, run: &SweepRun) -> String {
    let name = format!("{} seed {}", run.variant, run.seed);
    let heading = format!("sweep {number}/{total}  {}", name.trim_start());
    match run.state {
        RunState::New => format!("\n{heading}"),
        RunState::Saved => format!("\n{heading}, from its last save"),
        RunState::Complete => format!("{heading} is complete"),
    }
}

/// Formats the verdict, the table of results, what it leaves out, and the files of the report.
fn results(report: &SweepReport, dir: &Path) -> String {
    let variants = &report.results.variants;
    let mut text = verdict_text(&report.results.verdict, Verdict::more_seeds);
    if !text.is_empty() {
        text.insert(0, '\n');
    }
    text += &format!("\n{}", output::aligned(&results_table(variants)));
    if variants.iter().any(|variant| variant.runs.len() > 1) {
        text += &format!("First → last. {}\n", Variant::SPREAD);
    }
    if let Some(costs) = report.results.cost_table() {
        text += &format!("\n{}{}\n", output::aligned(&costs.rows), costs.notes.join("\n"));
    }

    text.extend(report.results.notes().iter().map(|line| format!("{line}\n")));
    if report.failed + report.unfinished > 0 {
        text += "The same command continues the sweep, and tries failed runs again.\n";
    }

    let files = ["report", "curves", "summary"].into_iter().zip(SweepReport::FILES);
    let files = files.filter(|(_, name)| dir.join(name).exists());
    let files = files.map(|(label, name)| format!("\n  {label:7}  {}", dir.join(name).display()));
    text + &String::from_iter(files)
}
