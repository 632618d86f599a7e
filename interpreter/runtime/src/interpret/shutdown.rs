//! Shutdown after success, a stop or a failure: the ranks compare their progress, save what is consistent, and agree on
//! the error to report.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use rlhf_base::progress;
use rlhf_comm::Traffic;
use rlhf_graph::NodeId;
use rlhf_graph::diag::Code;
use tch::Device;

use super::Rank;
use super::iteration_end::OpenIteration;
use crate::fault::{Fault, FaultKind, Result, guarded};
use crate::save::{RankStatus, TrainingState, Verdict};
use crate::stop::{IS_ORPHANED, StopTime};

impl Rank<'_> {
    /// Ends the run with all other ranks, after this rank's loop has ended or has failed with `fault`.
    pub fn shut_down(&mut self, fault: Option<Fault>, mut open: VecDeque<OpenIteration>) -> Result<Verdict> {
        let stop = self.watchdog.stop();

        // A lost connection or a cancellation only follows from a cause elsewhere.
        let is_consequence = |fault: &Fault| fault.lost.is_some() || progress::is_cancelled();
        let stall = if fault.is_some() { self.watchdog.failure() } else { None };
        let local_cause = stall.or(fault.clone().filter(|fault| !is_consequence(fault)));

        if let Some(fault) = &fault {
            if self.setup.program.overlaps && !is_consequence(fault) {
                // A rank that fails ahead of the others lets them finish its last iteration, unless the run already ends earlier.
                let _ = stop.commit(stop.done());
            }
            let has_lost_a_rank =
                fault.lost.is_some() && fault.kind != FaultKind::Cancelled && !progress::is_cancelled();
            stop.leave(if has_lost_a_rank { StopTime::AtOnce } else { StopTime::AfterIteration });
            self.comm.messages().leave();
            // On a GPU an update may have read a collective that failed.
            if self.setup.device != Device::Cpu && is_consequence(fault) {
                self.trainer.changes.distrust_call();
            }
        }

        let is_orphaned = fault.is_some() && IS_ORPHANED.load(Ordering::SeqCst);
        let orphaned =
            is_orphaned.then(|| Fault::code(Code::RankLost, "the `rlhf` process that started it has exited"));
        // After a stop request, a local error does not count as a failure: the same signal may have killed a
        // subprocess of a reward.
        let local_failure = if stop.is_asked() { None } else { local_cause.as_ref() };
        let failure = orphaned.as_ref().or(local_failure);
        let status = self.status(&open, fault.is_some(), failure);

        // Agree on what can be saved, and save it.
        self.saver.join();
        let verdict = self
            .saver
            .verdict(&status)
            .and_then(|verdict| self.save_last(&verdict, &mut open).map(|saved| (verdict, saved)));
        let (verdict, saved) = match verdict {
            Ok(ended) => {
                // Unreceived messages would block the exit.
                self.comm.abort(Traffic::Messages);
                ended
            }
            Err(lost) => {
                self.comm.abort(Traffic::Checkpoints);
                self.saver.save_alone(&status, &self.copies, self.watchdog);
                return Err(self.watchdog.explain(local_cause.unwrap_or(lost)));
            }
        };

        // Choose the error to report. This rank's own has more detail than another's.
        let failure = match (&verdict.failure, local_cause) {
            (Some(_), Some(local_cause)) => Some(local_cause),
            (Some((rank, failure)), None) => {
                Some(Fault::of_other_rank(&self.watchdog.hosts().describe(*rank), failure))
            }
            (None, _) if verdict.is_complete || !verdict.is_early || (verdict.is_stopped && verdict.is_resumable) => {
                None
            }
            (None, local_cause) => {
                Some(local_cause.or(fault.filter(|fault| fault.lost.is_some())).unwrap_or_else(Fault::cancelled))
            }
        };
        let Some(failure) = failure else {
            return saved.map(|()| verdict);
        };

        if let Err(save_error) = saved {
            self.setup.warn(save_error);
        } else if !verdict.is_resumable && !verdict.models.is_empty() && !self.setup.job.no_save {
            let message = format!(
                "the saved models may have some updates of iteration {}, which did not finish",
                verdict.iteration + 1
            );
            self.setup.warn(
                Fault::new(message)
                    .help("no resume state is saved within an iteration; resuming needs an earlier save"),
            );
        }
        Err(failure)
    }

    /// This rank's progress, from which the ranks decide what can be saved. `is_early` says that its loop did not reach
    /// the end.
    fn status(&self, open: &VecDeque<OpenIteration>, is_early: bool, failure: Option<&Fault>) -> RankStatus {
        let stop = self.watchdog.stop();
        let changes = &self.trainer.changes;
        let changed = self.setup.changed_models().into_iter();
        let held = changed.filter(|(_, copy)| self.copies.get(*copy).is_ok());

        // List the rollouts of `stale` calls that exist already, as (iteration, node): those of the resume state, and
        // those of open iterations.
        let next = self.saver.resumed().iteration + 1;
        let mut rollouts = Vec::from_iter(self.saver.resumed_rollouts().into_iter().map(|node| (next, node)));
        for (node, _) in self.setup.stale_calls() {
            let id = self.setup.graph.dag.node(NodeId(node)).kind.rollout();
            let sampled = open.iter().filter(|open| id.is_some_and(|id| open.frame.rollouts.contains_key(&id)));
            rollouts.extend(sampled.map(|open| (open.frame.iteration, node)));
        }

        let last_closed = open.front().map_or(stop.done(), |oldest| oldest.frame.iteration - 1);
        RankStatus {
            done: stop.done(),
            earliest: last_closed.max(changes.latest_iteration()),
            changes: held.map(|(id, _)| (id.0, changes.count(id))).collect(),
            rollouts,
            failure: failure.map(|fault| (fault.diagnostic.code.clone(), fault.diagnostic.message.clone())),
            is_asked: stop.is_asked(),
            is_early,
        }
    }

    /// Writes the last save. The outer error is a broken connection, the inner one a failed write.
    fn save_last(&mut self, verdict: &Verdict, open: &mut VecDeque<OpenIteration>) -> Result<Result<()>> {
        self.watchdog.note_last_save();
        let iteration = verdict.iteration;

        // If iterations overlap, the last one that all have finished may not be reported yet.
        let is_unreported = open.front().is_some_and(|oldest| oldest.frame.iteration <= iteration);
        let unreported = if is_unreported { open.pop_front() } else { None };
        if let Some(last) = unreported
            && self.setup.rank == 0
            && let Err(fault) = guarded(|| self.report(last, open.front()))
        {
            self.setup.warn(fault);
        }

        let training = TrainingState {
            copies: &self.copies,
            position: open.front().map_or(self.schedule.position(), |next| &next.before),
            skipped: self.trainer.skipped(),
            sampled_ahead: verdict.rollouts.iter().copied().collect(),
            responses: self.generator.stored_responses(iteration)?,
        };
        self.saver.save_last(verdict, &training, self.watchdog.stop())
    }
}
