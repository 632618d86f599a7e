//! The names of the files and folders in a run directory.
//!
//! A run directory has some further files, whose names are defined where they are written. `out-of-memory.json` has the
//! last plan that ran out of GPU memory, so that later launches use less. `first-row.json` has the first row for the
//! report, and `prompting.json` says how each trained model is prompted. `earlier-1/` holds an attempt that
//! `--continue` could not resume. In a job of `rlhf launch`, `ranks/failures-*/` records what was at fault in each
//! failed attempt, and `ranks/requeue-*/` counts SLURM's requeues. A saved model's `.rlhf-files.json` lists the files
//! that the run wrote there. `forecast-inputs.json`, `.lock`, `.owner` and `.imports` are internal too.

/// The folder in a run directory with the models that were evaluated best.
pub const BEST: &str = "checkpoint-best";
/// Name prefix of the folders that were [`BEST`] under an earlier measure.
pub const EARLIER_BEST: &str = "checkpoint-best-earlier";
/// The file in [`BEST`] with its metric value and iteration.
pub const SCORE: &str = "score.json";
/// The file in a run directory with the best score if [`BEST`] lacks those models, as it lacks the starting ones.
pub const UNKEPT_SCORE: &str = "best-score.json";
/// The file in a saved model's folder with the iteration after which it was saved: `{"iteration": 30}`.
pub const ITERATION: &str = "iteration.json";

/// Name prefix of kept checkpoints. No model's name has a hyphen.
pub const KEPT: &str = "checkpoint-";
/// Name prefix of the checkpoints with the models of a complete run that was then extended. They never expire.
pub const KEPT_END: &str = "checkpoint-end-";

/// The folder in a run directory with the resume state; a run that has done all iterations has none. No model can have this
/// name.
pub const RESUME: &str = "resume-state";

/// The directory with the state of a complete run. It becomes [`RESUME`] if the run is extended.
pub const END_STATE: &str = "end-state";

/// The file in [`RESUME`] with everything but tensors.
pub const STATE: &str = "state.json";

/// Name prefix of directories in a run directory that are being written or removed.
pub const STAGING: &str = ".saving-";

/// The extension that a directory has while another one takes its place, on a file system that cannot exchange two names.
pub const REPLACED: &str = "replaced";

/// The file with the `Job`: in the run directory, and in [`RESUME`] as of that save.
pub const JOB: &str = "job.json";
/// File in a run directory with one [`MetricsLine`](crate::metrics::MetricsLine) per iteration and evaluation.
pub const METRICS: &str = "metrics.jsonl";
/// File in the directory of a branch with the [`METRICS`] of its parent and of that run's ancestors.
pub const PARENT_METRICS: &str = "parent-metrics.jsonl";
/// File in a run directory with the logged responses.
pub const SAMPLES: &str = "samples.jsonl";
/// File in the directory of a run that only evaluates, with every sampled response as a row for `sft`.
pub const RESPONSES: &str = "responses.jsonl";
/// File beside [`RESPONSES`] with the best and the worst response to each prompt, as a row for `dpo`.
pub const PAIRS: &str = "pairs.jsonl";
/// File in a run directory with its warnings and errors.
pub const DIAGNOSTICS: &str = "diagnostics.jsonl";

/// File in a run directory that records how the run was started and how it ended.
pub const MANIFEST: &str = "manifest.json";
/// Copy of the program in a run directory.
pub const PROGRAM: &str = "program.rlhf";
/// Plan file in the directory of a multi-rank run.
pub const PLAN: &str = "plan.rlhf";
/// File in a run directory with the planner's forecast.
pub const FORECAST: &str = "forecast.json";
/// File in a run directory with the `RunLengths` of its last iteration.
pub const LENGTHS: &str = "lengths.json";
/// Plot of the metrics in a run directory.
pub const CURVES: &str = "curves.svg";
/// File in a run directory with the results of `rlhf benchmark`.
pub const BENCHMARKS: &str = "benchmarks.json";
/// Folder in a run directory for the logs and jobs of ranks other than 0.
pub const RANKS: &str = "ranks";

/// Returns the path of a rank's standard error, relative to the run directory.
pub fn rank_log(rank: usize) -> String {
    match rank {
        0 => "rank.log".into(),
        _ => format!("{RANKS}/{rank}.log"),
    }
}

/// Returns the path of a rank's `RankCounts`, relative to the directory of a multi-rank run.
pub fn rank_counts(rank: usize) -> String {
    format!("{RANKS}/{rank}.counts.json")
}
