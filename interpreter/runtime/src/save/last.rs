//! The last save of a run, however it ends.
//!
//! A rank may have left its loop within a call, with its collectives aborted. Nothing here needs one.

use rlhf_graph::ModelId;
use rlhf_plan::program::CopyId;

use super::Saver;
use super::snapshot::TrainingState;
use super::verdict::{Decision, RankStatus, RollCallAnswer, Verdict, roll_call};
use crate::fault::Result;
use crate::model::Replicas;
use crate::ranks::WeightCopies;
use crate::watchdog::Watchdog;

impl Saver<'_> {
    /// Waits for all ranks to end, and agrees on what to save. Rank 0 leaves out what is on disk already.
    pub fn verdict(&self, own: &RankStatus) -> Result<Verdict> {
        let decide = |ranks: &[RankStatus]| {
            let mut verdict = Verdict::of(ranks);
            let iteration = verdict.iteration;
            let is_evaluated = self.is_evaluated(iteration);
            verdict.is_complete = iteration >= self.setup.scheduled && is_evaluated && verdict.failure.is_none();
            verdict.is_stopped &= !verdict.is_complete;
            verdict.is_scored = self.score_at(iteration).is_some();
            if verdict.is_scored && verdict.is_resumable && iteration > 0 {
                let changed = self.setup.changed_models();
                verdict.models = changed.iter().map(|(model, _)| model.0).collect();
            }
            if self.setup.job.no_save || (verdict.is_resumable && self.saved_models == Some(iteration)) {
                verdict.models.clear();
            }
            verdict.saves_state &= !self.setup.job.no_save
                && !verdict.is_complete
                && self.saved_state != Some((iteration, is_evaluated))
                && self.resumed.can_save_state_at(iteration);
            Some(verdict)
        };
        loop {
            if let Decision::End(verdict) = roll_call(&self.writers, RollCallAnswer::Ended(own.clone()), decide)? {
                return Ok(verdict);
            }
        }
    }

    /// Writes the last save. The outer error is one of the connection, the inner one of the disk.
    pub fn save_last(&mut self, verdict: &Verdict, training: &TrainingState) -> Result<Result<()>> {
        let (iteration, copies) = (verdict.iteration, training.copies);
        let mut models = self.setup.changed_models();
        models.retain(|(model, _)| verdict.models.contains(&model.0));
        let prepared = self.prepare_models(copies, iteration, &models);
        let logs = self.sync_logs();
        let mut snapshot = self.snapshot(iteration, copies, &models, Replicas::All)?;
        if verdict.saves_state {
            self.save_resume_state(&mut snapshot, training, logs.clone())?;
            // A scheduler may kill the job before all is written.
            if !verdict.is_scored {
                snapshot.save.directories.rotate_right(1);
            }
        }
        match snapshot.write(&self.writers) {
            Err(lost) if lost.lost.is_some() => Err(lost),
            Err(unwritten) => Ok(Err(unwritten)),
            Ok(()) => {
                for (model, copy) in self.setup.changed_models() {
                    let is_saved = verdict.models.contains(&model.0) || self.saved_models == Some(iteration);
                    // A run that was told to stop leaves without reading its source again.
                    if is_saved && verdict.failure.is_none() && !verdict.is_stopped {
                        self.warn_of_narrowing(copies, model, copy);
                    }
                }
                Ok(prepared.and(logs))
            }
        }
    }

    /// Saves the models that rank 0 holds unsharded, when other ranks are lost.
    pub fn save_alone(&self, own: &RankStatus, copies: &WeightCopies, watchdog: &Watchdog) {
        let is_whole = |(model, copy): &(ModelId, CopyId)| {
            let layout = self.setup.program.copy(*copy).mesh.layout;
            let is_changed = own.changes.get(&model.0).is_some_and(|n| *n > Some(0));
            layout.tp * layout.pp * layout.expert_replicas() == 1 && layout.zero == 0 && is_changed
        };
        let mut models = self.setup.changed_models();
        models.retain(is_whole);
        if self.setup.rank > 0 || self.setup.job.no_save || models.is_empty() {
            return;
        }
        watchdog.note_last_save();
        let save = || {
            self.prepare_models(copies, own.done, &models)?;
            let snapshot = self.snapshot(own.done, copies, &models, Replicas::OnlyThis)?;
            snapshot.write(&self.writers.alone()?)
        };
        if let Err(fault) = save() {
            self.setup.warn(fault);
        }
    }
}
