//! `rlhf report`

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_reports::{Run, comparison_page, report_page};
use rlhf_workers::process::environment::without_credentials;
use serde_json::{Value, json};

use crate::args::Report;
use crate::manifest::{Manifest, RunOutcome};
use crate::outcome::{Outcome, Stop};
use crate::outfile;
use crate::output;
use crate::rundir;
use crate::trained;

/// Writes the page of a run, or one that compares several.
pub fn report(args: &Report) -> Outcome<u8> {
    let runs: Vec<Run> = args
        .runs
        .iter()
        .map(|run| read(run))
        .collect::<Outcome<_>>()?;
    let (page, usual) = match &runs[..] {
        [run] => (report_page(run), args.runs[0].join("report.html")),
        runs => (comparison_page(runs), "comparison.html".into()),
    };
    if args.output.is_none() && usual.symlink_metadata().is_ok_and(|facts| !facts.is_file()) {
        // Nobody has asked for the link or the pipe that a stranger's run has there. If it stays, writing says why.
        let _ = std::fs::remove_file(&usual);
    }
    let path = args.output.clone().unwrap_or(usual);
    outfile::spare(Some(&path), "a page", outfile::is_drawn)?;
    outfile::write(&path, &page)?;
    output::out(&format!("{}\n", path.display()));
    Ok(0)
}

fn read(run: &Path) -> Outcome<Run> {
    let lines = |name: &str| untrusted::read(&run.join(name));
    let metrics = lines("metrics.jsonl").map_err(|e| {
        Stop::failed(
            format!(
                "`{}` is no run that has begun: metrics.jsonl: {e}",
                run.display()
            ),
            "name a run's directory, such as runs/grpo-1",
        )
    })?;
    // Not every program samples.
    let samples = lines("samples.jsonl").unwrap_or_default();
    let name = run.display().to_string();
    let mut read = Run::read(&name, metrics.lines(), samples.lines());
    read.forecast = lines(rundir::FORECAST)
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok())
        .filter(Forecast::is_sound);
    read.graph = trained::graph(run)
        .as_ref()
        .map(rlhf_lang::graph::show::svg)
        .unwrap_or_default();
    read.scores = trained::scores(run);
    if let Ok(manifest) = Manifest::read(run) {
        read.settings = settings(&manifest);
        read.since = manifest.resumed.last().map_or(0, |r| r.after_iteration);
        read.end = end(manifest.outcome);
    }
    Ok(read)
}

/// What decides the numbers of a run. Texts go by their name and the beginning of their digest.
pub fn settings(manifest: &Manifest) -> Vec<(String, String)> {
    let text = |value: Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), without_credentials)
    };
    let program = &manifest.program;
    let mut all = vec![(
        "the program".into(),
        format!("{} ({:.8})", program.name, program.sha256),
    )];
    for library in &manifest.libraries {
        all.push((library.file.clone(), format!("{:.8}", library.sha256)));
    }
    for (name, value) in &manifest.params {
        all.push((name.clone(), text(json!(value))));
    }
    all.extend([
        ("--seed".into(), manifest.seed.to_string()),
        ("--device".into(), text(json!(manifest.device))),
        ("default dtype".into(), manifest.dtype.name().into()),
        ("version of rlhf".into(), manifest.versions.rlhf.clone()),
    ]);
    all
}

/// How a run ended that has not done all it was to do.
fn end(outcome: Option<RunOutcome>) -> Option<String> {
    let Some(outcome) = outcome else {
        return Some("It is still running, or was killed.".into());
    };
    let after = outcome.iteration;
    match outcome.failure {
        Some(failure) => Some(format!("It failed after iteration {after}: {failure}.")),
        None if !outcome.completed => Some(format!("It was stopped after iteration {after}.")),
        None => None,
    }
}
