//! Checkpoint saving: the models that a run changes, its resume state, and its logs.
//!
//! A save is sharded: each rank writes the parameters that it owns. A save in mid-run is asynchronous: it copies them to the host
//! and writes them in a thread, beside the next iterations. At most one save is under way.
//!
//! A *start* is one launch of a run: each resumption is a new start.
//!
//! If the copy would take more than half of a rank's free host memory, training pauses until the shard is on disk
//! instead. A model is one `model.safetensors`, or an index and files of at most 5 GB. Several ranks write separate
//! files if it exceeds 8 MB.

mod changed_inputs;
mod contents;
mod directory;
mod disk_wait;
mod earlier_states;
mod evaluation;
pub mod export;
mod export_config;
mod last;
mod lengths;
pub mod live_export;
mod logs;
mod pools;
mod resume_state;
mod retention;
mod rounding_warnings;
mod samples;
mod snapshot;
mod stored_rows;
mod timer;
pub mod token_words;
mod verdict;
mod writers;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rlhf_base::user_files::FolderKind;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::files::BASE_SUFFIX;
use rlhf_graph::ModelId;
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::estimate::lengths::RunLengths;
use rlhf_plan::job::{Report, Score};
use rlhf_plan::program::CopyId;

use crate::events;
use crate::fault::{Fault, Result, guarded};
use crate::model::{AdapterBase, Dtype, ModelPart, Replicas};
use crate::ranks::{WeightCopies, read_model};
use crate::setup::{Setup, continuation};
pub use evaluation::{EvaluatedRows, JoinedBatches, add_source_means, write_responses};
use export::{Export, SourceCheckpoint};
pub use lengths::run_lengths;
pub use logs::RunLogs;
pub use resume_state::{DataProgress, LeftOutRows, Position, ResumeState, StoredResponses};
pub use samples::{rewards_by_source, sample_lines};
use snapshot::StateKind;
pub use snapshot::TrainingState;
pub use stored_rows::StoredRows;
use timer::{SaveCost, SaveTimer};
use verdict::{Decision, RollCallAnswer, roll_call};
pub use verdict::{RankStatus, Verdict};
pub use writers::Writers;
use writers::{FetchPart, Save};

/// Decides when this rank saves, and writes its part of the run directory.
pub struct Saver<'a> {
    setup: &'a Setup<'a>,
    writers: Arc<Writers>,
    /// Present on rank 0.
    logs: Option<RunLogs>,
    /// The state that this start resumed from; the default for a new run.
    resumed: ResumeState,
    /// Fingerprints of the checkpoints as this start found them, by model; on rank 0.
    weights: BTreeMap<String, u32>,
    /// The files of each model that is saved, and the base of its adapters.
    exports: HashMap<ModelId, Arc<Export>>,
    adapter_bases: HashMap<ModelId, AdapterBase>,
    /// Timers for saves of the models between evaluations, and for the resume state along with them.
    model_timer: SaveTimer,
    state_timer: SaveTimer,
    pending: Option<PendingSave>,
    /// The iteration of the models on disk, if this start has saved them.
    saved_models: Option<usize>,
    /// The iteration of the resume state on disk, and whether its evaluations have run.
    saved_state: Option<(usize, bool)>,
    /// The last iteration whose evaluations have run to their end.
    evaluated: Option<usize>,
    /// The latest evaluation's score, on rank 0.
    score: Option<Score>,
}

/// An asynchronous save.
struct PendingSave {
    iteration: usize,
    /// Whether the iteration's evaluations have run, if the resume state is saved too.
    state_evaluated: Option<bool>,
    blocked: Duration,
    /// Returns whether all was saved, and the time that this took.
    thread: JoinHandle<(bool, Duration)>,
}

impl<'a> Saver<'a> {
    /// Takes the checksums of the run's inputs. `logs` are present on rank 0.
    pub fn new(setup: &'a Setup, writers: Arc<Writers>, logs: Option<RunLogs>, resumed: ResumeState) -> Result<Self> {
        let now = Instant::now();
        Ok(Saver {
            setup,
            writers,
            logs,
            weights: match setup.rank {
                0 => changed_inputs::fingerprints(setup)?,
                _ => BTreeMap::new(),
            },
            exports: HashMap::new(),
            adapter_bases: HashMap::new(),
            model_timer: SaveTimer::new(timer::MIN_INTERVAL, now),
            state_timer: SaveTimer::new(Duration::ZERO, now),
            pending: None,
            saved_models: None,
            saved_state: Some((resumed.iteration, resumed.evaluated)),
            evaluated: resumed.evaluated.then_some(resumed.iteration),
            score: None,
            resumed,
        })
    }

    /// The state that this start resumed from; at iteration 0 for a new run.
    pub fn resumed(&self) -> &ResumeState {
        &self.resumed
    }

    /// Bytes of the tensors in the files that this rank has written.
    pub fn saved_bytes(&self) -> u64 {
        self.writers.saved_bytes.load(Ordering::Relaxed)
    }

    /// Logs an iteration's lengths, and its samples for the next [`Saver::log_metrics`] to write.
    pub fn log_samples(&mut self, lines: &[String], lengths: &RunLengths) {
        if let Some(logs) = &mut self.logs {
            lengths::write(self.setup, lengths);
            logs.samples(lines);
        }
    }

    /// Appends to `metrics.jsonl`. A failure is a warning: a full disk must not end training that may still be saved.
    pub fn log_metrics(&mut self, kind: &str, report: &Report) {
        self.writers.exit_if_replaced();
        if let Some(Err(fault)) = self.logs.as_mut().map(|logs| logs.metrics(kind, report)) {
            self.setup.warn_once(fault);
        }
    }

    /// Records that the evaluations after an iteration are done. Their `report`, if any, is logged and gives the score
    /// for the best checkpoint, unless its reward failed on all `rows`: their substitute is 0, which may beat every real score.
    pub fn evaluated(&mut self, iteration: usize, report: Option<&Report>, rows: &[EvaluatedRows]) {
        self.evaluated = Some(iteration);
        let Some(report) = report else { return };
        let has_failed = |metric: &&str| rows.iter().any(|of_eval| of_eval.all_failed(metric));
        self.score =
            Score::of(&self.setup.job.keep, report).filter(|score| !score.criterion.metrics().iter().any(has_failed));
        self.log_metrics("eval", report);

        if let Some(Err(fault)) = self.score_at(0).map(|score| self.writers.retention.started(&score)) {
            self.setup.warn(fault);
        }
    }

    /// Whether no evaluation is left to run after an iteration that is finished.
    fn is_evaluated(&self, iteration: usize) -> bool {
        self.evaluated >= Some(iteration) || !self.setup.evaluates_after(iteration)
    }

    /// Whether this rank asks to save `[the models, the resume state]`. The ranks' clocks differ, so only rank 0 ever
    /// asks. A rank with fake peers asks after every iteration.
    pub fn requests(&mut self) -> [bool; 2] {
        if self.setup.job.only_rank.is_some() {
            return [true; 2];
        }
        if self.setup.rank > 0 {
            return [false; 2];
        }

        if matches!(&self.pending, Some(save) if save.thread.is_finished()) {
            self.join();
        }
        let now = Instant::now();
        [&mut self.model_timer, &mut self.state_timer].map(|timer| timer.expire(now))
    }

    /// Takes in the [`Saver::requests`] that the ranks have agreed on.
    pub fn agreed(&mut self, [models, state]: [bool; 2]) {
        self.model_timer.set_due(models);
        self.state_timer.set_due(state);
    }

    /// Whether all ranks save at the end of this iteration.
    pub fn is_due(&self, iteration: usize) -> bool {
        self.model_timer.due() || self.keeps_state_of(iteration)
    }

    /// Whether `--keep-every` asks for the state after an iteration.
    fn keeps_state_of(&self, iteration: usize) -> bool {
        iteration > self.resumed.iteration
            && self.setup.job.keep.every.is_some_and(|every| iteration.is_multiple_of(every))
    }

    /// Waits for the save that is under way.
    pub fn join(&mut self) {
        if let Some(save) = self.pending.take() {
            // The thread reports its failures itself.
            let written = save.thread.join().unwrap_or_default();
            self.record_end(save.iteration, save.state_evaluated, save.blocked, written);
        }
    }

    fn record_end(
        &mut self,
        iteration: usize,
        state_evaluated: Option<bool>,
        blocked: Duration,
        (is_saved, writing): (bool, Duration),
    ) {
        let cost = SaveCost { blocked, writing };
        let now = Instant::now();
        self.model_timer.record_end(cost, now);
        self.saved_models = is_saved.then_some(iteration);
        if let Some(evaluated) = state_evaluated {
            self.state_timer.record_end(cost, now);
            self.saved_state = is_saved.then_some((iteration, evaluated));
        }
    }

    /// Plans the files of every model that is saved, so that a save cannot fail on one rank before it meets the others.
    pub fn plan_exports(&mut self, copies: &WeightCopies) -> Result<()> {
        if self.setup.job.no_save {
            return Ok(());
        }
        if let Some(rank) = self.writers.can_write.iter().position(|can| !can) {
            self.setup.warn(Fault::new(format!("rank {rank} does not see the run directory, so rank 0 writes its shards")).help(
                "that is slow, and resuming needs the directory on every machine: name one on a shared file system with `--out`",
            ));
        }

        for (id, copy) in self.setup.changed_models() {
            let holders = self.setup.program.copy(copy).mesh.ranks();
            let writers = holders.filter(|rank| self.writers.can_write[*rank]).count();
            let source = SourceCheckpoint::of(self.setup, id);
            let config = self.setup.model_shape(id);
            let dtype = copies.dtype(copy);
            let export = Export::new(&config, dtype, source, writers)?;
            self.exports.insert(id, Arc::new(export));
            self.adapter_bases.insert(id, snapshot::adapters_base(self.setup, id)?);
        }
        Ok(())
    }

    /// Saves the models after an iteration, and the resume state if it is due. All ranks take part. A failure is a warning: a full
    /// disk must not end training that may still be saved later.
    pub fn save_checkpoint(&mut self, iteration: usize, training: &TrainingState) -> Result<()> {
        let start = Instant::now();
        let _range = nvtx::range("save");
        self.join();

        let saves_state = self.state_timer.due() || self.keeps_state_of(iteration);
        let state_evaluated = saves_state.then(|| self.is_evaluated(iteration));
        self.model_timer.record_start();
        if saves_state {
            self.state_timer.record_start();
        }

        let changed = self.setup.changed_models();
        if let Err(fault) = self.prepare_models(training.copies, iteration, &changed) {
            self.setup.warn(fault);
        }
        let logs = if saves_state { self.sync_logs() } else { Ok(()) };
        let mut snapshot = self.snapshot(iteration, training.copies, &changed, Replicas::All)?;
        if saves_state {
            self.add_resume_state(&mut snapshot, training, StateKind::Resume, logs)?;
        }

        // If a host copy would be too large, write synchronously from the live models.
        let writers = self.writers.clone();
        let rank = self.setup.rank;
        if snapshot.bytes() > self.setup.job.snapshot_memory {
            let fetch = |index: usize| snapshot.fetchers[index]();
            let written = write_in_mid_run(&writers, rank, &snapshot.save, &fetch);
            drop(snapshot);
            self.record_end(iteration, state_evaluated, start.elapsed(), written);
            return Ok(());
        }

        let (save, copies) = snapshot.copied();
        let thread = thread::spawn(move || write_in_mid_run(&writers, rank, &save, &|i| copies[i].shallow_clone()));
        self.pending = Some(PendingSave { iteration, state_evaluated, blocked: start.elapsed(), thread });
        Ok(())
    }

    fn sync_logs(&mut self) -> Result<()> {
        self.logs.as_mut().map_or(Ok(()), RunLogs::sync)
    }

    /// The work before a save of models that needs no other rank.
    fn prepare_models(&self, copies: &WeightCopies, iteration: usize, models: &[(ModelId, CopyId)]) -> Result<()> {
        for (model, copy) in models {
            self.warn_of_merging(copies, iteration, *model, *copy);
        }
        self.write_merged_bases(copies, models)
    }

    fn write_merged_bases(&self, copies: &WeightCopies, models: &[(ModelId, CopyId)]) -> Result<()> {
        models.iter().try_for_each(|(model, copy)| guarded(|| self.write_merged_base(*model, copies.dtype(*copy))))
    }

    /// Writes `<run>/<model>-base` once, on rank 0, if new adapters are trained on top of a merged adapter. No other
    /// checkpoint has that base.
    fn write_merged_base(&self, id: ModelId, dtype: Dtype) -> Result<()> {
        let job = self.setup.job;
        let out = Path::new(&job.out);
        let name = base_folder(&job.graph.model(id).name);
        if self.setup.rank > 0
            || job.only_rank.is_some()
            || out.join(&name).is_dir()
            || !matches!(continuation(job, id)?, Some((_, Continuation::Merged(_))))
        {
            return Ok(());
        }

        let base = read_model(self.setup, id, dtype, &ModelPart::whole())?;
        let source = SourceCheckpoint::of(self.setup, id);
        directory::write_whole(out, &name, FolderKind::Model, |dir| export::write(dir, &base, source)).map(drop)
    }
}

/// Writes a save unless some rank has left the loop before it. Returns whether all was saved, and the time that this took.
fn write_in_mid_run(writers: &Writers, rank: usize, save: &Save, fetch: FetchPart) -> (bool, Duration) {
    let start = Instant::now();
    let saved = roll_call(writers, RollCallAnswer::MidRun, |_| None).and_then(|decision| match decision {
        Decision::Save => writers.write(save, fetch).map(|()| true),
        Decision::Again | Decision::End(_) => Ok(false),
    });

    // The main thread reports a lost rank.
    if let Err(fault @ Fault { lost: None, .. }) = &saved
        && rank == 0
    {
        events::emit(fault.clone().warning());
    }
    (saved.unwrap_or(false), start.elapsed())
}

fn base_folder(model: &str) -> String {
    format!("{model}{BASE_SUFFIX}")
}
