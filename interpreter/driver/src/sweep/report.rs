//! The report of a sweep: its page, its image and `summary.json`. They hold no absolute path, and times only if
//! they compare programs.

use std::path::Path;

use indexmap::IndexMap;
use rlhf_formats::versions;
use rlhf_plan::job::CURVES;
use rlhf_reports::{Phase, Run, Sweep, Variant, short_name};
use serde_json::{Value, json};

use super::record::{self, RECORD, Record};
use super::{MAX_RUNS, RunState};
use crate::{DeviceType, Result, RunDir, verdict};

/// Maximum number of failure messages on the page; the summary has all.
const MAX_SHOWN_FAILURES: usize = 8;

/// The results of a sweep's complete runs.
#[derive(Clone, Debug)]
pub struct SweepReport {
    /// What the page and the image show.
    pub results: Sweep,
    /// Content of `summary.json`.
    pub summary: Value,
    /// Number of runs whose latest attempt failed.
    pub failed: usize,
    /// Number of the other runs that are not complete.
    pub unfinished: usize,
}

/// Whether a directory is that of a sweep.
pub fn is_sweep(dir: &Path) -> bool {
    dir.join(RECORD).exists()
}

/// Reads the results of a sweep, which may still be running.
pub fn report(dir: &Path) -> Result<SweepReport> {
    let record = Record::read(dir)?;
    let mut programs = Vec::from_iter(record.variants.iter().map(|variant| variant.program.clone()));
    programs.dedup();

    let mut variants = vec![];
    let mut summaries = vec![];
    let mut failures = vec![];
    let mut unfinished = 0;
    let mut cpu_run_counts = vec![];
    for stored in &record.variants {
        let name = if stored.name.is_empty() { &record.program } else { &stored.name };
        let mut variant = Variant { name: name.clone(), runs: vec![] };
        let mut runs = vec![];
        let mut seeds = vec![];
        let mut cpu_runs = 0;
        for &seed in &record.seeds {
            let run = RunDir::new(dir.join(stored.run_dir(seed)));
            let mut device = None;
            let (status, failure) = match (RunState::of(&run), stored.failures.get(&seed)) {
                (RunState::Complete, _) => {
                    variant.runs.push(relocatable(run.results()?));
                    seeds.push(seed);
                    device = run.manifest().ok().map(|manifest| manifest.device);
                    ("complete", None)
                }
                (_, Some(failure)) => {
                    failures.push(format!("`{name}` failed with seed {seed}: {failure}."));
                    ("failed", Some(failure))
                }
                _ => {
                    unfinished += 1;
                    ("unfinished", None)
                }
            };

            let mut entry = json!({ "seed": seed, "dir": stored.run_dir(seed), "status": status, "failure": failure });
            if let Some(device) = device {
                entry["device"] = json!(device);
                if device == DeviceType::Cpu {
                    cpu_runs += 1;
                }
            }
            runs.push(entry);
        }
        cpu_run_counts.push(cpu_runs);

        let metrics = |phase| IndexMap::<_, _>::from_iter(variant.summaries(phase));
        let mut summary = json!({
            "name": name,
            "params": stored.values,
            "runs": runs,
            "seeds": seeds,
            "evals": metrics(Phase::Evaluation),
            "steps": metrics(Phase::Training),
        });
        if programs.len() > 1 {
            summary["program"] = json!(stored.program);
            summary["cost"] = json!(variant.cost());
            summary["curve"] = json!(variant.cost_curve());
        }
        summaries.push(summary);
        variants.push(variant);
    }

    // Fewer seeds than were planned would drop runs from the report.
    let mut verdict = verdict::of(&variants);
    let most_seeds = MAX_RUNS / variants.len().max(1);
    verdict.next_seeds = verdict.next_seeds.map(|seeds| seeds.min(most_seeds).max(record.seeds.len()));
    let summary = json!({
        "format_version": versions::SWEEP_SUMMARY,
        "program": record.program,
        "verdict": verdict,
        "variants": summaries,
    });
    verdict.command = record.command.zip(verdict.next_seeds).map(|(command, seeds)| command.with_seeds(dir, seeds));

    let failed = failures.len();
    let total = variants.len() * record.seeds.len();
    let counts = [(failed, "failed"), (unfinished, "not finished")].into_iter().filter(|(count, _)| *count > 0);
    let counts = counts.map(|(count, reason)| format!("Left out, {reason}: {count} of {total} runs."));
    let notices = record.notices.into_iter().chain(mixed_devices(&variants, &cpu_run_counts));
    Ok(SweepReport {
        summary,
        results: Sweep {
            program: record.program,
            programs,
            variants,
            seeds: record.seeds.len(),
            omissions: notices.chain(counts).chain(failures.into_iter().take(MAX_SHOWN_FAILURES)).collect(),
            verdict,
        },
        failed,
        unfinished,
    })
}

impl SweepReport {
    /// Names of the page, the image and the summary in a sweep's directory.
    pub const FILES: [&str; 3] = ["report.html", CURVES, "summary.json"];

    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let [page, image, summary] = SweepReport::FILES.map(|name| dir.join(name));
        record::write(&page, &self.results.page())?;
        match self.results.svg() {
            Some(svg) => record::write(&image, &svg)?,
            // An earlier command's image would show other runs.
            None => drop(std::fs::remove_file(image)),
        }
        record::write(&summary, &format!("{:#}\n", self.summary))
    }
}

/// Returns a warning if only some complete runs have used the CPU. `cpu_run_counts` counts those of each variant.
fn mixed_devices(variants: &[Variant], cpu_run_counts: &[usize]) -> Option<String> {
    let counts = || variants.iter().zip(cpu_run_counts.iter().copied());
    let has_gpu_runs = counts().any(|(variant, count)| count < variant.runs.len());
    let describe = |(variant, count): (&Variant, usize)| match variant.runs.len() {
        runs if runs == count => format!("`{}`", variant.name),
        runs => format!("{count} of {runs} seeds of `{}`", variant.name),
    };

    let names = Vec::from_iter(counts().filter(|(_, count)| *count > 0).map(describe)).join(", ");
    (has_gpu_runs && !names.is_empty()).then(|| {
        format!("{names} ran on the CPU and the rest on GPUs: times are not comparable, and dtypes may differ.")
    })
}

/// Shortens the absolute paths among a complete run's models and params.
fn relocatable(mut run: Run) -> Run {
    for (_, value) in run.models.iter_mut().chain(&mut run.params) {
        if value.starts_with('/') {
            *value = format!("…/{}", short_name(value));
        }
    }
    run.end = None;
    run
}
