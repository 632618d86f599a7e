//! Saves the models that a run changes, and its resume state.
//!
//! Each rank writes the numbers that it owns. A save in mid-run copies them to the host and writes them in a thread, beside the
//! next iterations; one save is under way at most.

mod contents;
mod directory;
mod last;
mod pace;
mod retention;
mod snapshot;
mod writers;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::files::BASE_SUFFIX;
use rlhf_lang::graph::{Base, ModelId};
use rlhf_plan::job::{Job, Report};
use rlhf_plan::program::CopyId;

use super::context::Context;
use super::export::{self, Export, Source};
use super::loading::continuation;
use super::lost_ranks::guarded;
use super::resume_state::Beginning;
use super::run_files::Record;
use crate::events;
use crate::fault::{Fault, Result};
use crate::model::{ModelPart, Replicas};
use last::Answer;
use pace::{Cost, Pace};
use retention::Score;
use snapshot::{Boundary, Snapshot};
use writers::{Numbers, Save, Writers};

/// One rank's state of saving.
pub struct Saving {
    writers: Arc<Writers>,
    /// The files of each model that is saved, and the base of its adapters.
    exports: HashMap<ModelId, Arc<Export>>,
    adapter_bases: HashMap<ModelId, (String, Base)>,
    /// The pace of the models beside evaluations, and that of the resume state along with them.
    pub models: Pace,
    pub state: Pace,
    underway: Option<Underway>,
    /// The iteration of the models on disk, as far as this start has saved them.
    saved_models: Option<usize>,
    /// The iteration of the resume state on disk, and whether its evaluations have run.
    saved_state: Option<(usize, bool)>,
    /// The latest evaluation, on rank 0.
    score: Option<Score>,
}

/// A save in mid-run.
struct Underway {
    iteration: usize,
    /// Whether the iteration's evaluations have run, if the resume state is saved too.
    state: Option<bool>,
    blocked: Duration,
    /// Gives whether all was saved, and the time that this took.
    thread: JoinHandle<(bool, Duration)>,
}

impl Saving {
    /// Connects the ranks for saving.
    pub fn new(job: &Job, world: &dyn rlhf_comm::World, beginning: &Beginning) -> Result<Saving> {
        let now = Instant::now();
        Ok(Saving {
            writers: Arc::new(Writers::connect(job, world)?),
            exports: HashMap::new(),
            adapter_bases: HashMap::new(),
            models: Pace::new(pace::APART, now),
            state: Pace::new(Duration::ZERO, now),
            underway: None,
            saved_models: None,
            saved_state: Some((beginning.iteration, beginning.evaluated)),
            score: None,
        })
    }

    /// Takes in an evaluation, which may make its models the best ones.
    pub fn evaluated(&mut self, job: &Job, report: &Report) {
        self.score = Score::of(job, report);
    }

    /// Takes in the end of the save that is under way, if it has ended.
    pub fn poll(&mut self) {
        if self
            .underway
            .as_ref()
            .is_some_and(|underway| underway.thread.is_finished())
        {
            self.join();
        }
    }

    /// Waits for the save that is under way.
    fn join(&mut self) {
        if let Some(Underway {
            iteration,
            state,
            blocked,
            thread,
        }) = self.underway.take()
        {
            // The thread reports its failures itself.
            let (is_saved, writing) = thread.join().unwrap_or_default();
            self.ended(iteration, state, is_saved, Cost { blocked, writing });
        }
    }

    fn ended(&mut self, iteration: usize, state: Option<bool>, is_saved: bool, cost: Cost) {
        let now = Instant::now();
        self.models.saved(cost, now);
        self.saved_models = is_saved.then_some(iteration);
        if let Some(evaluated) = state {
            self.state.saved(cost, now);
            self.saved_state = is_saved.then_some((iteration, evaluated));
        }
    }

    fn snapshot<'m>(&self, iteration: usize) -> Snapshot<'m> {
        let score = self
            .score
            .clone()
            .filter(|score| score.iteration == iteration);
        Snapshot {
            save: Save {
                iteration,
                score,
                directories: vec![],
            },
            numbers: vec![],
        }
    }
}

impl Context<'_> {
    /// Plans the files of every model that is saved, so that a save cannot fail on one rank before it meets the others.
    pub fn plan_exports(&mut self) -> Result<()> {
        if let Some(rank) = self
            .saving
            .writers
            .can_write
            .iter()
            .position(|can| !can)
            .filter(|_| !self.job.no_save)
        {
            self.warn(Fault::new(format!("rank {rank} does not see the run directory, so rank 0 writes its shards")).help(
                "that is slow, and resuming needs the directory on every machine: name one on a shared file system with `--out`",
            ));
        }
        for (id, copy) in self.changed().into_iter().filter(|_| !self.job.no_save) {
            let holders = self.program.copy(copy).mesh.ranks();
            let writers = holders
                .filter(|rank| self.saving.writers.can_write[*rank])
                .count();
            let source = Source::of(self.job, id, &self.tokens[id.0 as usize]);
            let export = Export::new(&self.shape(id), self.copies.dtype(copy), source, writers)?;
            self.saving.exports.insert(id, Arc::new(export));
            self.saving
                .adapter_bases
                .insert(id, snapshot::adapters_base(self.job, id)?);
        }
        Ok(())
    }

    /// Saves the models after an iteration, and the resume state if it is due. All ranks take part. A failure is a warning: a full
    /// disk must not end training that may still be saved later.
    pub fn save_in_background(&mut self, iteration: usize) -> Result<()> {
        self.watchdog
            .note(format!("the save after iteration {iteration}"));
        let start = Instant::now();
        self.saving.join();
        let state = self
            .saving
            .state
            .due()
            .then_some(self.is_evaluated(iteration));
        self.saving.models.begun();
        if state.is_some() {
            self.saving.state.begun();
        }
        let changed = self.changed();
        if let Err(fault) = self.prepare_models(iteration, &changed) {
            self.warn(fault);
        }
        let logs = state.map_or(Ok(()), |_| self.sync_logs());
        let mut snapshot = self.saving.snapshot(iteration);
        for model in changed {
            self.add_model(&mut snapshot, model, Replicas::All)?;
        }
        if state.is_some() {
            self.add_state(
                &mut snapshot,
                Boundary {
                    iteration,
                    position: self.position(),
                    logs,
                    rollouts: vec![],
                },
            )?;
        }
        let (writers, rank) = (self.saving.writers.clone(), self.world.rank());
        if snapshot.bytes() > self.job.snapshot_memory {
            let (is_saved, writing) = write_in_mid_run(&writers, rank, &snapshot.save, &|index| {
                snapshot.numbers[index]()
            });
            drop(snapshot);
            self.saving.ended(
                iteration,
                state,
                is_saved,
                Cost {
                    blocked: start.elapsed(),
                    writing,
                },
            );
            return Ok(());
        }
        let (save, copies) = snapshot.copied();
        let thread = thread::spawn(move || {
            write_in_mid_run(&writers, rank, &save, &|index| {
                copies[index].shallow_clone()
            })
        });
        self.saving.underway = Some(Underway {
            iteration,
            state,
            blocked: start.elapsed(),
            thread,
        });
        Ok(())
    }

    /// The models that the program changes, each with the copy that changes first.
    pub fn changed(&self) -> Vec<(ModelId, CopyId)> {
        let graph = &self.job.graph;
        let nodes = graph.dag.order().filter_map(|id| {
            let model = graph.dag.node(id).kind.changes()?;
            Some((model, *self.program.copy_of.get(&id.0)?))
        });
        let mut changed: Vec<(ModelId, CopyId)> = nodes.collect();
        changed.sort();
        changed.dedup();
        changed
    }

    /// Warns if rounding takes much of the adapters' change from the merged model: the first time, and at the end of the run.
    fn warn_of_merging(&mut self, iteration: usize, id: ModelId, copy: CopyId) {
        let declared = self.job.graph.model(id);
        let name = &declared.name;
        let key = format!("merging {name}, last: {}", iteration >= self.last);
        if self.world.rank() != self.program.copy(copy).mesh.first || self.said.contains(&key) {
            return;
        }
        let Some(lost) = self
            .copies
            .get(copy)
            .ok()
            .and_then(|held| held.model.merge_loss())
        else {
            return;
        };
        let percent = 100.0 * lost;
        let message = format!(
            "iteration {iteration}: merging the adapters into bf16 rounds away {percent:.0} % of their change in the saved `{name}`"
        );
        let help = format!(
            "`{name}-adapter` has all of it: load that with PEFT, or as a checkpoint with the same `lora:`"
        );
        self.warn_once_on_rank(key, Fault::new(message).at(declared.span).help(help));
    }

    fn sync_logs(&mut self) -> Result<()> {
        self.record.as_mut().map_or(Ok(()), Record::sync)
    }

    /// The work before models are saved that needs no other rank.
    fn prepare_models(&mut self, iteration: usize, models: &[(ModelId, CopyId)]) -> Result<()> {
        models.iter().try_for_each(|(model, copy)| {
            self.warn_of_merging(iteration, *model, *copy);
            guarded(|| self.write_merged_base(*model, *copy))
        })
    }

    /// Writes `<run>/<model>-base` once, on rank 0, for new adapters on a merged one: no other checkpoint has their base.
    fn write_merged_base(&mut self, id: ModelId, copy: CopyId) -> Result<()> {
        let (out, name) = (
            Path::new(&self.job.out),
            base_folder(&self.job.graph.model(id).name),
        );
        if self.world.rank() > 0
            || out.join(&name).is_dir()
            || !matches!(
                continuation(self.job, id)?,
                Some((_, Continuation::Merged(_)))
            )
        {
            return Ok(());
        }
        let base = self.read(id, self.copies.dtype(copy), &ModelPart::whole())?;
        let source = Source::of(self.job, id, &self.tokens[id.0 as usize]);
        directory::write_whole(out, &name, |dir| export::write(dir, &base, source)).map(drop)
    }
}

/// Writes a save unless some rank has left the loop before it. Gives whether all was saved, and the time that this took.
fn write_in_mid_run(
    writers: &Writers,
    rank: usize,
    save: &Save,
    numbers: Numbers,
) -> (bool, Duration) {
    let start = Instant::now();
    let saved =
        last::roll_call(writers, Answer::MidRun, |_| None).and_then(|decision| match decision {
            last::Decision::Save => writers.write(save, numbers).map(|()| true),
            last::Decision::Again | last::Decision::End(_) => Ok(false),
        });
    // The main thread reports a lost rank.
    if let Some(fault) = saved
        .as_ref()
        .err()
        .filter(|fault| rank == 0 && fault.lost.is_none())
    {
        events::emit(fault.clone().warning());
    }
    (saved.unwrap_or(false), start.elapsed())
}

fn base_folder(model: &str) -> String {
    format!("{model}{BASE_SUFFIX}")
}
