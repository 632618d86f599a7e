//! The end of a run, however it comes: the ranks compare where they are, and save what is consistent.
//!
//! A rank may have left its loop in the midst of a call, with its collectives aborted. Nothing here needs one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

use rlhf_base::progress;
use rlhf_comm::Traffic;
use rlhf_lang::graph::{ModelId, NodeId};
use rlhf_plan::program::CopyId;
use serde::{Deserialize, Serialize};
use tch::Device;

use super::snapshot::Boundary;
use super::writers::Writers;
use crate::exec::context::Context;
use crate::exec::iteration_end::OpenIteration;
use crate::exec::lost_ranks::guarded;
use crate::exec::messages::Parcel;
use crate::fault::{Fault, Result};
use crate::model::Replicas;
use crate::stop::{End, IS_ORPHANED};

/// A rank's answer in the roll call before a save.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// A save after which training goes on.
    MidRun,
    /// The state of a rank that has left its loop.
    Ended(Status),
}

/// The result of a roll call.
#[derive(Debug, Serialize, Deserialize)]
pub enum Decision {
    /// All ranks save in mid-run.
    Save,
    /// Some have ended and some have not: those skip their save, and the others ask again.
    Again,
    End(Verdict),
}

/// The state of a rank that has left its loop.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The last iteration that it has finished.
    done: usize,
    /// The earliest iteration at whose end it could resume: it has changed no model since, and knows that place in the data.
    earliest: usize,
    /// The changes that this start has made to each model that it holds; none for a model that it left in the midst of one.
    changes: BTreeMap<u32, Option<usize>>,
    /// The rollouts with `stale` that it has, as iteration and node.
    rollouts: Vec<(usize, u32)>,
    /// The code and the message of its own failure.
    failure: Option<(String, String)>,
    /// Whether it was asked to stop.
    is_asked: bool,
    is_early: bool,
}

/// The end on which all ranks agree.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The last iteration that all have finished.
    pub iteration: usize,
    /// Whether nothing of the program is left to do.
    pub is_complete: bool,
    /// Whether the run ends because a rank was asked to stop.
    pub is_stopped: bool,
    /// Whether it ends before its last iteration or evaluation.
    is_early: bool,
    /// Whether no model has changed since that iteration.
    is_resumable: bool,
    /// The first rank that failed, and its failure.
    failure: Option<(usize, (String, String))>,
    /// The models that are saved, and whether the resume state is.
    models: Vec<u32>,
    saves_state: bool,
    /// Whether the models may be the best so far. A resumed run does not evaluate them again, so they are saved before the state.
    is_scored: bool,
    /// The rank that stores each rollout of the next iteration, by node.
    rollouts: BTreeMap<u32, usize>,
}

/// One roll call. `end` is called on rank 0 when all ranks have ended.
pub fn roll_call(
    writers: &Writers,
    own: Answer,
    end: impl FnOnce(&[Status]) -> Option<Verdict>,
) -> Result<Decision> {
    writers.roll_call(own, |answers: Vec<Answer>| {
        let ranks = answers.len();
        let ended = answers.into_iter().filter_map(|answer| match answer {
            Answer::MidRun => None,
            Answer::Ended(status) => Some(status),
        });
        match ended.collect::<Vec<_>>() {
            ended if ended.is_empty() => Decision::Save,
            ended if ended.len() < ranks => Decision::Again,
            ended => end(&ended).map_or(Decision::Again, Decision::End),
        }
    })
}

impl Verdict {
    /// The most that can be saved, given the states of all ranks.
    fn of(ranks: &[Status]) -> Verdict {
        let iteration = ranks.iter().map(|rank| rank.done).min().unwrap_or(0);
        let failure = ranks
            .iter()
            .enumerate()
            .find_map(|(number, rank)| Some((number, rank.failure.clone()?)));
        let is_early = ranks.iter().any(|rank| rank.is_early);
        let mut changes: BTreeMap<u32, Option<usize>> = BTreeMap::new();
        let mut rollouts = BTreeMap::new();
        for (number, rank) in ranks.iter().enumerate() {
            for (model, count) in &rank.changes {
                changes
                    .entry(*model)
                    .and_modify(|all| *all = all.filter(|all| Some(*all) == *count))
                    .or_insert(*count);
            }
            for (_, node) in rank.rollouts.iter().filter(|(of, _)| *of == iteration + 1) {
                rollouts.entry(*node).or_insert(number);
            }
        }
        let is_resumable = ranks.iter().all(|rank| rank.earliest <= iteration)
            && changes.values().all(Option::is_some);
        let is_updated = changes.values().any(|count| *count != Some(0));
        let is_saved =
            |(_, count): &(&u32, &Option<usize>)| count.is_some() && (is_updated || !is_early);
        Verdict {
            iteration,
            is_stopped: failure.is_none() && ranks.iter().any(|rank| rank.is_asked),
            is_early,
            is_resumable,
            failure,
            models: changes
                .iter()
                .filter(is_saved)
                .map(|(model, _)| *model)
                .collect(),
            saves_state: is_resumable && iteration > 0,
            rollouts,
            ..Verdict::default()
        }
    }
}

impl Context<'_> {
    /// Ends the run with all other ranks, after this rank's loop has ended or has failed with `fault`.
    pub fn end(
        &mut self,
        fault: Option<Fault>,
        mut open: VecDeque<OpenIteration>,
    ) -> Result<Verdict> {
        let stop = self.watchdog.stop();
        let is_consequence = |fault: &Fault| fault.lost.is_some() || progress::is_given_up();
        let stall = self.watchdog.failure().filter(|_| fault.is_some());
        let own = stall.or(fault.clone().filter(|fault| !is_consequence(fault)));
        if let Some(fault) = &fault {
            let has_lost_a_rank =
                fault.lost.is_some() && !fault.is_given_up && !progress::is_given_up();
            stop.leave(if has_lost_a_rank {
                End::AtOnce
            } else {
                End::AfterIteration
            });
            self.messages.leave();
            // On a GPU an update may have read a collective that failed.
            if self.device != Device::Cpu && is_consequence(fault) {
                self.changes.distrust_call();
            }
        }
        let orphaned = fault
            .as_ref()
            .filter(|_| IS_ORPHANED.load(Ordering::SeqCst));
        let orphaned =
            orphaned.map(|_| Fault::code("R402", "the `rlhf` process that started it is gone"));
        // The signal that stops a rank may have ended a program that its reward had started.
        let failure = orphaned
            .as_ref()
            .or(own.as_ref().filter(|_| !stop.is_asked()));
        let status = self.status(&open, fault.is_some(), failure);
        self.saving.join();
        let verdict = self.verdict(&status).and_then(|verdict| {
            self.save_last(&verdict, &mut open)
                .map(|saved| (verdict, saved))
        });
        let (verdict, saved) = match verdict {
            Ok(ended) => {
                // Messages that nobody takes would hold up the exit.
                self.world.control().abort(Traffic::Messages);
                ended
            }
            Err(lost) => {
                self.world.control().abort(Traffic::Checkpoints);
                self.save_alone(&status);
                return Err(self.watchdog.failure().or(own).unwrap_or(lost));
            }
        };
        let failure = match (&verdict.failure, own) {
            (Some(_), Some(own)) => Some(own),
            (Some((rank, failure)), None) => Some(Fault::of_other_rank(*rank, failure)),
            (None, _)
                if verdict.is_complete
                    || !verdict.is_early
                    || (verdict.is_stopped && verdict.is_resumable) =>
            {
                None
            }
            (None, own) => Some(
                own.or(fault.filter(|fault| fault.lost.is_some()))
                    .unwrap_or_else(Fault::given_up),
            ),
        };
        let Some(failure) = failure else {
            return saved.map(|()| verdict);
        };
        if let Err(unsaved) = saved {
            self.warn(unsaved);
        }
        Err(failure)
    }

    fn status(
        &self,
        open: &VecDeque<OpenIteration>,
        is_early: bool,
        failure: Option<&Fault>,
    ) -> Status {
        let stop = self.watchdog.stop();
        let held = self
            .changed()
            .into_iter()
            .filter(|(_, copy)| self.copies.get(*copy).is_ok());
        let iterations = open
            .iter()
            .map(|open| open.pass.iteration)
            .chain([self.beginning.iteration + 1]);
        let rollouts = iterations.flat_map(|iteration| {
            self.stale_calls()
                .into_iter()
                .map(move |(node, _)| (iteration, node))
        });
        Status {
            done: stop.done(),
            earliest: open
                .front()
                .map_or(stop.done(), |first| first.pass.iteration - 1)
                .max(self.changes.latest_iteration()),
            changes: held
                .map(|(model, _)| (model.0, self.changes.count(model)))
                .collect(),
            rollouts: rollouts
                .filter(|(iteration, node)| self.stale_rollout(*iteration, *node, open).is_some())
                .collect(),
            failure: failure.map(|fault| {
                (
                    fault.diagnostic.code.clone(),
                    fault.diagnostic.message.clone(),
                )
            }),
            is_asked: stop.is_asked(),
            is_early,
        }
    }

    /// The parcel of a call with `stale` in an iteration, if this rank has its rollout.
    fn stale_rollout(
        &self,
        iteration: usize,
        node: u32,
        open: &VecDeque<OpenIteration>,
    ) -> Option<Parcel> {
        let pass = open
            .iter()
            .map(|open| &open.pass)
            .find(|pass| pass.iteration == iteration);
        let sampled = pass.and_then(|pass| {
            self.parcel(self.job.graph.dag.node(NodeId(node)), pass)
                .ok()
        });
        sampled.or_else(|| self.stored_rollout(iteration, NodeId(node)))
    }

    /// Waits for all ranks to end. Rank 0 leaves out what is on disk already.
    fn verdict(&self, own: &Status) -> Result<Verdict> {
        let decide = |ranks: &[Status]| {
            let mut verdict = Verdict::of(ranks);
            let (iteration, saving) = (verdict.iteration, &self.saving);
            let is_evaluated = self.is_evaluated(iteration);
            verdict.is_complete =
                iteration >= self.scheduled && is_evaluated && verdict.failure.is_none();
            verdict.is_stopped &= !verdict.is_complete;
            verdict.is_scored = saving
                .score
                .as_ref()
                .is_some_and(|score| score.iteration == iteration);
            if verdict.is_scored && verdict.is_resumable && iteration > 0 {
                verdict.models = self.changed().iter().map(|(model, _)| model.0).collect();
            }
            if self.job.no_save || (verdict.is_resumable && saving.saved_models == Some(iteration))
            {
                verdict.models.clear();
            }
            verdict.saves_state &= !self.job.no_save
                && !verdict.is_complete
                && saving.saved_state != Some((iteration, is_evaluated))
                && self.beginning.can_be_followed_at(iteration);
            Some(verdict)
        };
        loop {
            if let Decision::End(verdict) =
                roll_call(&self.saving.writers, Answer::Ended(own.clone()), decide)?
            {
                return Ok(verdict);
            }
        }
    }

    /// Writes the last save. The outer error is one of the connection, the inner one of the disk.
    fn save_last(
        &mut self,
        verdict: &Verdict,
        open: &mut VecDeque<OpenIteration>,
    ) -> Result<Result<()>> {
        self.watchdog.note_last_save();
        let iteration = verdict.iteration;
        // Where iterations overlap, the last one that all have finished may not be reported yet.
        let is_unreported = open
            .front()
            .is_some_and(|first| first.pass.iteration <= iteration);
        if let Some(last) = is_unreported.then(|| open.pop_front()).flatten()
            && self.world.rank() == 0
            && let Err(fault) = guarded(|| self.report(last))
        {
            self.warn(fault);
        }
        let models: Vec<(ModelId, CopyId)> = self
            .changed()
            .into_iter()
            .filter(|(model, _)| verdict.models.contains(&model.0))
            .collect();
        let (prepared, logs) = (self.prepare_models(iteration, &models), self.sync_logs());
        let mut snapshot = self.saving.snapshot(iteration);
        for model in models {
            self.add_model(&mut snapshot, model, Replicas::All)?;
        }
        if verdict.saves_state {
            let own = |node: u32, rank: usize| {
                self.stale_rollout(iteration + 1, node, open)
                    .filter(|_| rank == self.world.rank())
            };
            let boundary = Boundary {
                logs: logs.clone(),
                iteration,
                position: open
                    .front()
                    .map_or_else(|| self.position(), |next| next.before.clone()),
                rollouts: verdict
                    .rollouts
                    .iter()
                    .map(|(node, rank)| (*node, own(*node, *rank)))
                    .collect(),
            };
            self.add_state(&mut snapshot, boundary)?;
            // A scheduler may kill the job before all is written.
            if !verdict.is_scored {
                snapshot.save.directories.rotate_right(1);
            }
        }
        match self
            .saving
            .writers
            .write(&snapshot.save, &|index| snapshot.numbers[index]())
        {
            Err(lost) if lost.lost.is_some() => Err(lost),
            written => Ok(written.and(prepared).and(logs)),
        }
    }

    /// Saves the models that are whole on rank 0, when other ranks are lost.
    fn save_alone(&mut self, own: &Status) {
        let is_whole = |(model, copy): &(ModelId, CopyId)| {
            let layout = self.program.copy(*copy).mesh.layout;
            layout.tp * layout.pp == 1
                && layout.zero == 0
                && own
                    .changes
                    .get(&model.0)
                    .is_some_and(|count| *count > Some(0))
        };
        let models: Vec<_> = self.changed().into_iter().filter(is_whole).collect();
        if self.world.rank() > 0 || self.job.no_save || models.is_empty() {
            return;
        }
        self.watchdog.note_last_save();
        let saved = self.prepare_models(own.done, &models).and_then(|()| {
            let mut snapshot = self.saving.snapshot(own.done);
            for model in models {
                self.add_model(&mut snapshot, model, Replicas::OnlyThis)?;
            }
            self.saving
                .writers
                .alone()?
                .write(&snapshot.save, &|index| snapshot.numbers[index]())
        });
        if let Err(fault) = saved {
            self.warn(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rank that has left its loop after an iteration, with so many updates of model 0.
    fn trainer(done: usize, updates: Option<usize>) -> Status {
        Status {
            done,
            earliest: done,
            changes: [(0, updates)].into(),
            is_early: true,
            ..Status::default()
        }
    }

    #[test]
    fn a_sampler_that_is_ahead_stores_its_rollout_with_the_state_of_the_trainer() {
        let sampler = Status {
            done: 4,
            earliest: 3,
            rollouts: vec![(4, 7), (5, 7)],
            is_early: true,
            ..Status::default()
        };
        let verdict = Verdict::of(&[trainer(3, Some(3)), sampler]);
        assert_eq!(
            (verdict.iteration, verdict.saves_state, verdict.models),
            (3, true, vec![0])
        );
        assert_eq!(verdict.rollouts, [(7, 1)].into());
    }

    #[test]
    fn after_an_update_in_an_unfinished_iteration_only_the_model_is_saved() {
        let updated = Status {
            earliest: 4,
            ..trainer(3, Some(4))
        };
        let verdict = Verdict::of(&[updated.clone(), updated]);
        assert_eq!((verdict.saves_state, verdict.models), (false, vec![0]));
    }

    #[test]
    fn shards_of_different_ages_are_never_saved() {
        for other in [Some(4), None] {
            let verdict = Verdict::of(&[trainer(3, Some(3)), trainer(3, other)]);
            assert_eq!((verdict.saves_state, verdict.models), (false, vec![]));
        }
    }
}
