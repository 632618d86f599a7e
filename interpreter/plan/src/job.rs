//! The protocol between the command line and its ranks: the job of a run, and the events of a rank.
//!
//! A rank is started with the path of a [`Job`] as JSON. It writes one [`Event`] per line on standard output and leaves
//! standard error to libraries. The line `stop` on its standard input, or EOF, ends the run: calls that have changed no model
//! are cancelled, and the state is saved.
//!
//! With several ranks each gets the same job and its own [`RankArgs`], and `stop` reaches them one after another. Only rank 0's
//! iterations are shown, and after its [`Event::Done`] the others have a few seconds to exit. Of the others only errors count,
//! and [`Event::Progress`], which locates a failure. EOF on the input of one of several ranks means that its launcher is gone:
//! it exits within seconds.

use std::collections::BTreeMap;

use rlhf_formats::doctor::{Fallbacks, Finding, System};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::Span;
use rlhf_graph::{DataId, Dtype, Graph, RewardColumns, Rounding};
use serde::{Deserialize, Serialize};

use crate::estimate::machine::Measurement;
use crate::flops::PeakFlops;
use crate::inheritance::Inheritance;
use crate::kv_cache::CacheBudget;
use crate::logits::LogitsExchange;
use crate::memory_sizes::ReducedSizes;
use crate::micro_batch::Ceilings;
use crate::placement::Placement;

// The parts of the protocol that hold nothing of a plan.
pub use rlhf_formats::device::DeviceType;
pub use rlhf_formats::metrics::{
    FAILED, Flops, MetricsLine, Report, STANDARD_ERROR, TASK_REWARD, TRAINED_SHARE, failing_reward, is_shown,
};
pub use rlhf_formats::requests::{ChatJob, EvalJob, ExportJob, ProfileJob, RankArgs};
pub use rlhf_formats::run_files::*;

/// Everything a rank needs to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// The checked program.
    pub graph: Graph,
    /// The mesh of every call. Each rank derives its own instructions from it.
    pub placement: Placement,
    /// The directory of each model's checkpoint, by model; a frozen model has its origin's.
    pub checkpoints: Vec<String>,
    /// The directory of the PEFT adapter on each model's checkpoint, where there is one; a frozen model
    /// has its origin's weights.
    #[serde(default)]
    pub adapters: Vec<Option<String>>,
    /// The program's folder: paths in it are relative to this, then to the working directory.
    pub base: String,
    /// The run directory; it exists.
    pub out: String,
    /// Seeds sampling and shuffling.
    pub seed: u64,
    /// The directory of the resume state; none for a new run.
    #[serde(default)]
    pub resume: Option<String>,
    /// Stops after so many iterations, whatever the program says. The schedules do not change.
    pub iterations: Option<usize>,
    /// The device of all models.
    #[serde(default)]
    pub device: DeviceType,
    /// Bytes that the plan expects, by rank, for out-of-memory messages.
    #[serde(default)]
    pub counted: Vec<u64>,
    /// Tokens of a training micro-batch. Ranks use the minimum over all jobs.
    #[serde(default = "pass_tokens")]
    pub pass_tokens: usize,
    /// Tokens of a pass without a gradient, if not the default. Ranks use the minimum over all jobs.
    #[serde(default)]
    pub scoring_tokens: Option<usize>,
    /// Tokens above which a training pass recomputes its activations whatever its layout says, since they would not fit. Ranks
    /// use the minimum over all jobs.
    #[serde(default)]
    pub recompute_above: Option<usize>,
    /// The tokens to which a pass can grow. Ranks use the minimum over all jobs.
    #[serde(default)]
    pub ceilings: Ceilings,
    /// Capacity of the KV cache of each `generate` call, by node; unlimited if absent. Ranks use the minimum over all jobs.
    #[serde(default)]
    pub kv_caches: BTreeMap<u32, CacheBudget>,
    /// Replacements for the sizes above, on GPUs with less free memory than was planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reduced_sizes: Option<ReducedSizes>,
    /// The exchange of logits whose buffers these sizes leave room for.
    #[serde(default)]
    pub logits_exchange: LogitsExchange,
    /// Threads of libtorch and of the kernels.
    pub threads: usize,
    /// Parameter dtype of models that declare none.
    pub dtype: Dtype,
    /// Rounding of models that declare none. Runs that were stored without it rounded to nearest.
    #[serde(default = "nearest")]
    pub rounding: Rounding,
    /// The Python that runs rewards.
    pub python: String,
    /// Seconds without progress on any rank after which the run ends.
    #[serde(default = "patience")]
    pub patience: f64,
    /// Computes in f64, whatever the program says: for tests that compare plans, which differ only in the order of sums.
    #[serde(default)]
    pub exact: bool,
    /// Whether the run writes neither models nor a resume state.
    #[serde(default)]
    pub no_save: bool,
    /// The only rank that runs, against fake peers. Its numbers mean nothing, so its saves are discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_rank: Option<usize>,
    /// Bytes of host memory that a rank may take for a copy of what it saves. With more to save, training waits for the disk.
    #[serde(default)]
    pub snapshot_memory: u64,
    /// Updates of each model that may be skipped because their loss or gradient is not finite.
    #[serde(default)]
    pub skip_non_finite: usize,
    /// Whether the run resumes although a checkpoint that it reads has other weights than before.
    #[serde(default)]
    pub allows_other_weights: bool,
    /// The held-out datasets for which the program says `allow(M118)`, so that they keep the rows that are trained on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub may_evaluate_trained: Vec<DataId>,
    /// The codes of rows' errors that the program allows, each with the span of a call or a dataset.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_row_faults: Vec<(String, Span)>,
    /// The parts of the resume state that edited files have made outdated. Ranks use that of rank 0.
    #[serde(default)]
    pub outdated: Inheritance,
    /// The undeclared columns that rewards read, by dataset.
    #[serde(default)]
    pub reward_columns: Vec<RewardColumns>,
    /// Checkpoint retention.
    #[serde(default)]
    pub keep: Keep,
    /// The experiment trackers that the command line feeds, by name. Ranks store them in the resume state.
    #[serde(default)]
    pub trackers: Vec<String>,
    /// Whether the trackers get prompts and responses.
    #[serde(default)]
    pub tracks_samples: bool,
    /// The time that chat templates read, in seconds on the local clock of the run's first start. Ranks use that of rank 0.
    #[serde(default)]
    pub template_time: Option<i64>,
    /// The text of each `template:` at the first start, by its path in the program.
    #[serde(default)]
    pub templates: BTreeMap<String, String>,
    /// Whether reward models render conversations themselves. In runs that were stored without it, they read a rollout's tokens.
    #[serde(default)]
    pub renders_for_scores: bool,
    /// The id under which the launch has locked the run directory; only in the job of rank 0's process.
    #[serde(default)]
    pub owner: Option<String>,
    /// The iterations whose batches are recorded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inspect: Vec<usize>,
    /// The value of `--on`, with an absolute path for a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// The inputs on this machine, if several processes start the ranks. Ranks compare them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_inputs: Option<MachineInputs>,
    /// The origin of `placement`, on GPUs. Runs that were stored without it never searched unasked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan_origin: Option<PlanOrigin>,
    /// The peak of a rank's device, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peak_flops: Option<PeakFlops>,
}

/// The variable that makes NCCL send data through the host, instead of directly between GPUs.
pub const P2P_DISABLE: &str = "NCCL_P2P_DISABLE";

/// The part of a plan that the user has fixed. A resumed run may change the rest if the plan no longer fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanOrigin {
    /// A layout, a plan file or a `place` item.
    Given,
    /// Only the number of ranks.
    GivenRanks,
    /// Nothing.
    Automatic,
}

fn nearest() -> Rounding {
    Rounding::Nearest
}

/// The software and the files that one machine of a run has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineInputs {
    /// The version of rlhf.
    pub version: String,
    pub inputs: Vec<InputDigests>,
}

/// The digests of one input, such as a dataset or the weights of a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InputDigests {
    /// The input as messages name it. The path in it may differ between machines.
    pub label: String,
    pub files: Vec<FileDigest>,
}

/// One file of an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileDigest {
    /// The name, without folders.
    pub name: String,
    /// The digest of the input from its beginning to the end of this file.
    pub digest: String,
}

/// Checkpoint retention: the checkpoints that stay when newer ones are saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    /// Number of latest checkpoints, kept as `checkpoint-<iteration>`.
    pub last: usize,
    /// The criterion for [`BEST`] that `--keep-best` names.
    pub best: Option<Criterion>,
    /// The criterion that this launch has chosen instead, if none is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_best: Option<Criterion>,
    /// Whether `--keep-best none` was given.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_best: bool,
    /// Whether [`END_STATE`] has the master weights and moments of fully trained models.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optimizer: bool,
    /// Iterations between kept resume states, or 0 for none. By default a long run keeps a few.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<usize>,
    /// Whether this launch sets [`BEST`] aside, since its evaluations measure something else.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts_best: bool,
}

/// The criterion for the best checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Criterion {
    /// A higher value of this metric of an evaluation.
    Max(String),
    /// A lower value of this metric of an evaluation.
    Min(String),
    /// A higher mean of several metrics, one for each task of a mixture. Those that should fall count negatively.
    Mean(Vec<Criterion>),
}

impl Criterion {
    /// The names of the metrics that it reads.
    pub fn metrics(&self) -> Vec<&str> {
        match self {
            Criterion::Max(metric) | Criterion::Min(metric) => vec![metric],
            Criterion::Mean(parts) => parts.iter().flat_map(Criterion::metrics).collect(),
        }
    }

    /// The value in an evaluation that has all its metrics.
    fn value(&self, report: &Report) -> Option<f64> {
        match self {
            Criterion::Max(metric) | Criterion::Min(metric) => *report.metrics.get(metric)?,
            Criterion::Mean(parts) => {
                let terms = parts.iter().map(|part| Some(part.sign() * part.value(report)?));
                Some(terms.sum::<Option<f64>>()? / parts.len() as f64)
            }
        }
    }

    fn sign(&self) -> f64 {
        if matches!(self, Criterion::Min(_)) { -1.0 } else { 1.0 }
    }
}

impl std::fmt::Display for Criterion {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        match self {
            Criterion::Max(metric) => write!(f, "the highest `{metric}`"),
            Criterion::Min(metric) => write!(f, "the lowest `{metric}`"),
            Criterion::Mean(_) => write!(f, "the best mean of `{}`", self.metrics().join("`, `")),
        }
    }
}

/// The value of an evaluation by which checkpoints are compared: the contents of [`SCORE`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Score {
    /// The metric that is compared.
    pub criterion: Criterion,
    /// The criterion's value.
    pub value: f64,
    /// The iteration after which the models were evaluated.
    pub iteration: usize,
}

impl Score {
    /// The score in an evaluation's report, if the best checkpoint is kept.
    pub fn of(keep: &Keep, report: &Report) -> Option<Score> {
        let criterion = keep.best.as_ref().or(keep.default_best.as_ref())?.clone();
        let value = criterion.value(report).filter(|value| value.is_finite())?;
        Some(Score { criterion, value, iteration: report.iteration })
    }

    /// Whether it is strictly better.
    pub fn beats(&self, other: &Score) -> bool {
        self.criterion.sign() * (self.value - other.value) > 0.0
    }
}

/// The fields of a line of [`METRICS`] or [`SAMPLES`] that date it.
///
/// It parses whole logs, so it is in a crate that the profile `quick` optimises.
#[derive(Debug, Deserialize)]
pub struct LineStamp {
    /// Iteration that logged the line.
    pub iteration: usize,
    /// `eval` for a line of an evaluation.
    #[serde(default)]
    pub kind: String,
}

impl LineStamp {
    /// Parses a line; `None` if it is truncated.
    pub fn of(line: &str) -> Option<LineStamp> {
        serde_json::from_str(line).ok()
    }
}

/// The default of [`Job::pass_tokens`], for jobs stored without it.
pub fn pass_tokens() -> usize {
    crate::estimate::memory::MICRO_TOKENS
}

/// The default of [`Job::patience`].
pub fn patience() -> f64 {
    1800.0
}

/// The seconds without progress after which a stalled rank is named, given the patience.
pub fn stall_warning(patience: f64) -> f64 {
    (patience / 2.0).min(60.0)
}

/// The pause between two [`Event::Alive`], in milliseconds.
pub const HEARTBEAT_MILLIS: u64 = 500;

/// An event of a rank, one JSON object per line.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// Something slow begins, such as loading a model.
    Note {
        /// One line.
        text: String,
    },
    /// A heartbeat: the rank's process is not frozen.
    Alive,
    /// The evaluations of a resumed run have other rows than before. It precedes [`Event::Ready`].
    OtherHeldOutRows,
    /// Loading is over.
    Ready {
        /// Iterations that will run.
        iterations: usize,
        /// The iteration the run starts after; 0 for a new run.
        done: usize,
    },
    /// The run has read its epochs, so it ends earlier than [`Event::Ready`] has said.
    Shortened {
        /// The last iteration.
        iterations: usize,
    },
    /// The run has left out rows that it cannot use. It precedes [`Event::Done`].
    LeftOut {
        /// The dataset and the counts, in one line.
        text: String,
    },
    /// A call advances.
    Progress {
        /// Iteration, from 1.
        iteration: usize,
        /// The call's name.
        call: String,
        /// Units done, such as tokens.
        done: usize,
        /// Units in all.
        total: usize,
    },
    /// An iteration ended.
    Iteration(Report),
    /// An evaluation ended.
    Eval(Report),
    /// A checkpoint is complete.
    Saved {
        /// The iteration it holds.
        iteration: usize,
        /// The checkpoint's directory.
        path: String,
    },
    /// Rounding a saved f32 model to the nearest bf16 would lose much of its training. Any rank may send it.
    LossInBf16 {
        /// The checkpoint's directory.
        path: String,
        /// The share of the model's change that would be lost.
        share: f64,
    },
    /// A batch was recorded. Any rank may send it.
    Recorded {
        /// The iteration of the batch.
        iteration: usize,
        /// The file with its [`BatchRecord`](rlhf_formats::batch_record::BatchRecord).
        path: String,
    },
    /// A warning, or the error that ended the run.
    Diagnostic(Diagnostic),
    /// Other ranks do not answer. Later errors of this rank follow from their failure, and are shown only if its cause is
    /// unknown.
    Lost {
        /// The communication error, in one line.
        text: String,
    },
    /// The error that ends this rank is a fault of the cluster, not of the program.
    ClusterFault {
        /// The rank that is frozen or unreachable, if known.
        silent_rank: Option<usize>,
    },
    /// The error that ends this rank may not occur on another device. It precedes that error.
    DeviceFault,
    /// The error that ends this rank is a failed allocation. It precedes that error.
    OutOfMemory,
    /// The result of an [`EvalJob`].
    Value {
        /// The value as nested lists.
        value: serde_json::Value,
        /// The gradient, shaped like its input; of several inputs, an object by name.
        #[serde(skip_serializing_if = "Option::is_none")]
        grad: Option<serde_json::Value>,
    },
    /// The next piece of an answer in a [`ChatJob`].
    Text {
        /// Whole characters.
        text: String,
    },
    /// The answer in a [`ChatJob`] is complete.
    Answered {
        /// Ended by the model rather than truncated.
        finished: bool,
    },
    /// The result of a [`ProfileJob`], over all ranks. The first rank of each machine reports it.
    Measured(Measurement),
    /// The machine's software and GPUs, for `rlhf doctor`.
    System(System),
    /// A part of a check begins. The finding is provisional: it holds if the process dies or hangs before the next event.
    Checking(Finding),
    /// A check has ended.
    Checked(Finding),
    /// The last check has ended.
    AllChecked,
    /// All ranks of a run on GPUs have agreed on their kernels.
    Fallbacks {
        /// The fast paths that are switched off.
        fallbacks: Fallbacks,
    },
    /// The run is over, in good order.
    Done {
        /// Iterations completed.
        iteration: usize,
        /// Stopped by the user rather than by its schedule.
        stopped: bool,
        /// Nothing of the program is left to do, so the resume state is no longer needed.
        #[serde(default)]
        complete: bool,
        /// Peak resident memory, in bytes.
        peak_memory: u64,
    },
}
