//! The stop protocol: the ranks' agreement on the iteration after which a run ends early.
//!
//! A resume state can be saved only between iterations. So before a rank changes a model, it *commits* to the current
//! iteration, in a key-value store that all ranks share. A signal or a failure *closes* the run: all ranks still finish
//! the committed iteration, but no later one can be committed.
//!
//! A rank may already be working on a later iteration, but that work cannot have changed a model. So once all ranks
//! have finished the committed iteration, their calls are cancelled and their collectives are aborted.
//!
//! A signal to any process of the run closes it. A second Ctrl-C exits without saving, whereas a second SIGTERM is
//! ignored. If a failed iteration has already updated a model, the saved model includes that update, but the resume
//! state does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rlhf_base::progress;
use rlhf_comm::{Control, Traffic, World};
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Result};

/// The key of the [`Commitment`].
const COMMITMENT: &str = "commitment";

/// Set when the `rlhf` process that started this rank is gone. The other ranks treat that as a failure, not as a stop
/// request.
pub static IS_ORPHANED: AtomicBool = AtomicBool::new(false);

/// One rank's part in the stop protocol, shared by its main thread and its watchdog.
#[derive(Debug)]
pub struct Stop {
    control: Arc<dyn Control>,
    ranks: usize,
    /// Raised by a signal, or by the command line.
    asked: Arc<AtomicBool>,
    /// The last iteration that this rank has finished.
    done: AtomicUsize,
}

/// The value that all ranks share, as JSON in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Commitment {
    /// The latest iteration that a rank has committed to.
    iteration: usize,
    /// Set once the run is closed.
    end: Option<StopTime>,
}

/// The time at which ranks cancel their calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StopTime {
    /// When all have finished the committed iteration.
    AfterIteration,
    /// Now: a rank is lost, so they may never finish it.
    AtOnce,
}

impl Stop {
    pub fn new(world: &dyn World, asked: Arc<AtomicBool>) -> Stop {
        Stop { control: world.control(), ranks: world.size(), asked, done: AtomicUsize::new(0) }
    }

    /// Whether this rank was asked to stop.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::SeqCst)
    }

    /// The last iteration that this rank has finished.
    pub fn done(&self) -> usize {
        self.done.load(Ordering::SeqCst)
    }

    /// Notes that this rank has run all calls of an iteration.
    pub fn finished(&self, iteration: usize) {
        self.done.fetch_max(iteration, Ordering::SeqCst);
    }

    /// Obliges all ranks to finish an iteration. It fails if the run ends before that one.
    pub fn commit(&self, iteration: usize) -> Result<()> {
        let commitment = self.update(|commitment| match commitment.end {
            Some(_) => commitment,
            None if self.is_asked() => commitment.closed(StopTime::AfterIteration),
            None => Commitment { iteration: commitment.iteration.max(iteration), end: None },
        })?;
        if iteration <= commitment.iteration { Ok(()) } else { Err(Fault::cancelled()) }
    }

    /// Fails if the run is known to end before `iteration`, so that the caller does not start it.
    pub fn reaches(&self, iteration: usize) -> Result<()> {
        if self.is_asked() || progress::is_cancelled() { self.commit(iteration) } else { Ok(()) }
    }

    /// Closes the run for a rank that runs no more calls: it ends after this rank's last iteration at the latest.
    pub fn leave(&self, end: StopTime) {
        let done = self.done();
        let closed = self
            .update(|commitment| Commitment { iteration: commitment.iteration.min(done), ..commitment.closed(end) });
        if closed.is_err() || end == StopTime::AtOnce {
            self.cancel();
        }
    }

    /// Cancels this rank's calls, and aborts the collectives that it is part of.
    pub fn cancel(&self) {
        progress::cancel();
        self.control.abort(Traffic::Collectives);
    }

    /// One poll of the watchdog: closes the run if a stop was requested, and cancels calls once that is due. `reported` is the
    /// iteration that this rank has already reported as finished. Returns the end of a run that is closed.
    pub(crate) fn poll(&self, reported: &mut Option<usize>) -> Result<Option<StopTime>> {
        let commitment =
            self.update(
                |commitment| {
                    if self.is_asked() { commitment.closed(StopTime::AfterIteration) } else { commitment }
                },
            )?;

        let is_due = match commitment.end {
            Some(StopTime::AtOnce) => true,
            Some(StopTime::AfterIteration) if self.done() >= commitment.iteration => {
                // Each rank adds 1 to a shared counter once. Its later polls add 0, which only reads the counter.
                let is_new = reported.replace(commitment.iteration) != Some(commitment.iteration);
                let finished_ranks = self.control.add(&format!("finished/{}", commitment.iteration), is_new.into())?;
                finished_ranks == self.ranks as i64
            }
            Some(StopTime::AfterIteration) | None => false,
        };
        if is_due {
            self.cancel();
        }
        Ok(commitment.end)
    }

    /// Changes the commitment by compare-and-swap, and returns its new value.
    fn update(&self, change: impl Fn(Commitment) -> Commitment) -> Result<Commitment> {
        let mut text = self.control.get(COMMITMENT)?;
        loop {
            // Before the first commit there is no text.
            let commitment: Commitment = serde_json::from_str(&text).unwrap_or_default();
            let changed = change(commitment);
            if changed == commitment {
                return Ok(commitment);
            }
            text = self.control.exchange(COMMITMENT, &text, &serde_json::json!(changed).to_string())?;
        }
    }
}

impl Commitment {
    fn closed(self, end: StopTime) -> Commitment {
        Commitment { end: self.end.max(Some(end)), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_comm::alone::Alone;

    #[test]
    fn commit_refuses_later_iterations_after_a_stop_request() {
        let world = Alone::default();
        let asked = Arc::new(AtomicBool::new(false));
        let trainer = Stop::new(&world, Arc::default());
        let signalled = Stop::new(&world, asked.clone());

        assert!(trainer.commit(3).is_ok());
        asked.store(true, Ordering::SeqCst);
        assert!(signalled.reaches(3).is_ok());
        assert!(signalled.reaches(4).is_err());
        assert!(trainer.commit(3).is_ok() && trainer.commit(4).is_err());
    }

    #[test]
    fn leaving_rank_prevents_commits_of_its_unfinished_iteration() {
        let world = Alone::default();
        let trainer = Stop::new(&world, Arc::default());
        let failing = Stop::new(&world, Arc::default());

        failing.finished(2);
        assert!(trainer.commit(3).is_ok());
        failing.leave(StopTime::AfterIteration);
        assert!(trainer.commit(2).is_ok() && trainer.commit(3).is_err());
    }
}
