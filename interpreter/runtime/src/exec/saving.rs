//! Saves the models that a run changes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::files::BASE_SUFFIX;
use rlhf_inputs::files;
use rlhf_lang::graph::{Base, ModelId};
use rlhf_plan::job::Event;
use rlhf_plan::program::CopyId;

use super::context::Context;
use super::export;
use super::loading::continuation;
use super::lost_ranks::guarded;
use super::run_files::Record;
use crate::fault::{Fault, Result};
use crate::model::{AdapterMap, Adapters, Buffer, Model, Part};

/// The least time between two checkpoints that no evaluation asks for.
pub const APART: Duration = Duration::from_secs(60);
/// Saving takes at most this part of a run's time.
const SHARE: u32 = 20;

/// How often something is saved.
#[derive(Debug)]
pub struct Pace {
    /// The least time in between.
    apart: Duration,
    last: Instant,
    took: Duration,
    /// Whether the ranks were asked to save and have not done so yet.
    asked: bool,
    due: bool,
}

impl Pace {
    /// Nothing is saved yet, and the time counts from now.
    pub fn new(apart: Duration) -> Pace {
        Pace {
            apart,
            last: Instant::now(),
            took: Duration::ZERO,
            asked: false,
            due: false,
        }
    }

    /// Whether it is time to ask for a checkpoint. Clocks differ, so of several ranks one looks, and all are
    /// [told](Pace::told).
    pub fn asks(&mut self, now: Instant) -> bool {
        let asks = !self.asked && self.has_passed(now);
        self.asked |= asks;
        asks
    }

    /// Whether so much time has passed that a crash would cost more than saving does.
    fn has_passed(&self, now: Instant) -> bool {
        now.duration_since(self.last) >= self.apart.max(self.took * SHARE)
    }

    /// What the ranks have agreed on.
    pub fn told(&mut self, due: bool) {
        self.due |= due;
    }

    /// Whether all ranks save from now on.
    pub fn due(&self) -> bool {
        self.due
    }

    fn saved(&mut self, start: Instant) {
        self.took = start.elapsed();
        self.last = Instant::now();
        (self.asked, self.due) = (false, false);
    }
}

impl Context<'_> {
    /// Saves every model that was trained or that follows one as `<run>/<model>`, and its adapters as
    /// `<run>/<model>-adapter`. All ranks take part; rank 0 writes.
    pub fn save(&mut self, iteration: usize) -> Result<()> {
        // What others send is taken even where an earlier model could not be written.
        let mut written = vec![];
        for (model, copy) in self.changed() {
            self.warn_of_merging(iteration, model, copy);
            // Before the trained weights are gathered, so that the host holds one whole model at a time.
            written.push(self.write_merged_base(model, copy).map(|()| vec![]));
            if self.copies.is_whole_on_rank_0(copy, Buffer::Weights) {
                if self.world.rank() == 0 {
                    written.push(self.write(iteration, model, copy, None));
                }
                continue;
            }
            let shape = self.shape(model);
            let from = (copy, Buffer::Weights);
            let all = self.copies.whole(from, &shape, &mut self.messages)?;
            let declared = self.job.graph.model(model);
            let mut adapters = None;
            if let Some(lora) = &declared.lora
                && let Some(numbers) =
                    self.of_first(copy, |held| vec![held.model.trained().shallow_clone()])?
            {
                adapters = Some(
                    AdapterMap::new(&shape, lora, &declared.name)?.over(numbers[0].shallow_clone()),
                );
            }
            if let Some(all) = all {
                written.push(self.write(iteration, model, copy, Some((all, adapters))));
            }
        }
        let models = written.into_iter().collect::<Result<Vec<_>>>()?.concat();
        match &self.record {
            Some(record) => self.retention.saved(record, iteration, &models),
            None => Ok(()),
        }
    }

    /// Saves in mid-run: a full disk must not end training that may still be saved later.
    pub fn save_or_warn(&mut self, iteration: usize) {
        let start = Instant::now();
        let mut saved = guarded(|| self.save(iteration));
        self.pace.saved(start);
        if self.keeping.due() {
            let start = Instant::now();
            saved = saved.and(guarded(|| self.keep(iteration)));
            self.keeping.saved(start);
        }
        if let Err(fault) = saved {
            self.warn(fault);
        }
    }

    /// Saves at the end of a run, with what it needs to go on unless it has done all.
    pub fn save_last(&mut self, iteration: usize) -> Result<()> {
        if self.job.no_save {
            return Ok(());
        }
        let saved = self.save(iteration);
        if self.is_complete(iteration) {
            saved?;
            return self.record.as_ref().map_or(Ok(()), Record::clear);
        }
        // One that ends in the midst of an iteration goes on from where it was saved last.
        saved.and(self.keep_end(iteration))
    }

    /// Whether nothing of the program is left to do after an iteration.
    pub fn is_complete(&self, iteration: usize) -> bool {
        iteration >= self.scheduled && self.evaluated == Some(iteration)
    }

    /// Keeps what the run needs to go on after an iteration, if nothing has changed since.
    fn keep_end(&mut self, iteration: usize) -> Result<()> {
        if iteration > 0 && self.interrupt.is_at_end_of(iteration) {
            self.keep(iteration)
        } else {
            Ok(())
        }
    }

    /// Saves what can be saved without the other ranks.
    pub fn save_own(&mut self, iteration: usize) {
        if self.world.rank() > 0 || self.job.no_save {
            return;
        }
        for (model, copy) in self.changed() {
            // Where replicas share an update, one that was interrupted leaves weights of two ages.
            let is_even = self.program.copy(copy).mesh.layout.zero == 0;
            if is_even
                && self.copies.is_whole_on_rank_0(copy, Buffer::Weights)
                && let Err(fault) = self
                    .write_merged_base(model, copy)
                    .and_then(|()| self.write(iteration, model, copy, None))
            {
                self.warn(fault);
            }
        }
        if self.world.size() == 1
            && let Err(fault) = guarded(|| self.keep_end(iteration))
        {
            self.warn(fault);
        }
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

    /// Writes `<run>/<model>-base` once, on rank 0, for new adapters on a merged one: no other checkpoint has their base.
    fn write_merged_base(&mut self, id: ModelId, copy: CopyId) -> Result<()> {
        let name = base_folder(&self.job.graph.model(id).name);
        if self.record.is_none()
            || Path::new(&self.job.out).join(&name).is_dir()
            || !matches!(
                continuation(self.job, id)?,
                Some((_, Continuation::Merged(_)))
            )
        {
            return Ok(());
        }
        let base = self.read(id, self.copies.dtype(copy), &Part::whole())?;
        let source = export::Source::of(self.job, id, &self.tokens[id.0 as usize]);
        let write =
            |record: &Record| record.checkpoint(&name, |dir| export::write(dir, &base, source));
        self.record.as_ref().map(write).transpose().map(drop)
    }

    /// The name of the checkpoint under a model's adapters, and how its matrices are held.
    fn adapters_base(&self, id: ModelId) -> Result<(String, Base)> {
        let declared = self.job.graph.model(id);
        let absolute =
            |dir: &Path| -> Result<String> { Ok(std::path::absolute(dir)?.display().to_string()) };
        let mut held = declared
            .lora
            .as_ref()
            .map(|lora| lora.base)
            .unwrap_or_default();
        let mut name = declared.kind.checkpoint().unwrap_or_default().to_string();
        let mut is_local = false;
        match continuation(self.job, id)? {
            None => {}
            Some((_, Continuation::Merged(_))) => {
                let dir = Path::new(&self.job.out).join(base_folder(&declared.name));
                return Ok((absolute(&dir)?, Base::Full));
            }
            Some((dir, Continuation::Continued)) => {
                let first = Adapter::load(dir)?;
                if first.is_on_nf4() {
                    held = Base::Nf4;
                }
                name = first.base.unwrap_or_default();
                is_local = dir.join(&name).is_dir();
            }
        }
        // A hub id means the same everywhere; a path does only when it is absolute.
        if is_local
            || name.starts_with('~')
            || files::find(Path::new(&self.job.base), &name).is_some()
        {
            name = absolute(Path::new(&self.job.checkpoints[id.0 as usize]))?;
        }
        Ok((name, held))
    }

    /// Writes a model that is here, or `all` of one, merged, with its adapters; gives its directories.
    fn write(
        &mut self,
        iteration: usize,
        id: ModelId,
        copy: CopyId,
        all: Option<(Model, Option<Adapters>)>,
    ) -> Result<Vec<PathBuf>> {
        let model = self.job.graph.model(id);
        let (weights, adapters) = match &all {
            Some((all, adapters)) => (all, adapters.as_ref()),
            None => {
                let here = &self.copies.get(copy)?.model;
                (here, here.adapters())
            }
        };
        export::check_finite(&model.name, weights)?;
        let Some(record) = &self.record else {
            return Ok(vec![]);
        };
        let source = export::Source::of(self.job, id, &self.tokens[id.0 as usize]);
        let write = |dir: &Path| export::write(dir, weights, source);
        let mut saved = vec![record.checkpoint(&model.name, write)?];
        if let Some(adapters) = adapters {
            let base = self.adapters_base(id)?;
            let write = |dir: &Path| export::write_adapter(dir, (weights, adapters), &base, source);
            let name = format!("{}-adapter", model.name);
            saved.push(record.checkpoint(&name, write)?);
        }
        for path in &saved {
            (self.emit)(Event::Saved {
                iteration,
                path: path.display().to_string(),
            });
        }
        Ok(saved)
    }
}

fn base_folder(model: &str) -> String {
    format!("{model}{BASE_SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_a_minute_apart_and_further_where_saving_takes_long() {
        let last = Instant::now();
        let after = |took, seconds| {
            let pace = Pace {
                last,
                took: Duration::from_secs(took),
                ..Pace::new(APART)
            };
            pace.has_passed(last + Duration::from_secs(seconds))
        };
        assert!(!after(1, 59) && after(1, 60));
        assert!(!after(30, 599) && after(30, 600));
    }
}
