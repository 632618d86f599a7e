//! The wait of a last save for a disk that is full or unreachable. The weights exist only in memory until it ends.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rlhf_base::progress::{self, PULSE};
use rlhf_graph::display::number;
use rustix::io::Errno;

use crate::fault::Fault;
use crate::setup::Setup;
use crate::stop::{IS_ORPHANED, Stop};

/// Errors that may pass without a change to the run.
const TRANSIENT: [Errno; 5] = [Errno::NOSPC, Errno::DQUOT, Errno::IO, Errno::STALE, Errno::TIMEDOUT];
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Rank 0's schedule of further attempts.
pub struct DiskWait<'a> {
    setup: &'a Setup<'a>,
    stop: &'a Stop,
    /// Whether the run was asked to stop before its last save. Only a later request ends the wait.
    was_stopped: bool,
    first_failure: Option<Instant>,
}

impl<'a> DiskWait<'a> {
    pub fn new(setup: &'a Setup, stop: &'a Stop) -> Self {
        DiskWait { setup, stop, was_stopped: stop.is_asked(), first_failure: None }
    }

    /// Pauses after a failed attempt, for `--patience` in all. Returns whether another is to follow.
    pub fn pause(&mut self, failures: &[Fault]) -> bool {
        let patience = Duration::from_secs_f64(self.setup.job.patience);
        let waited = self.first_failure.map_or(Duration::ZERO, |time| time.elapsed());
        let failure = failures.iter().find(|failure| is_transient(failure));
        let Some(failure) = failure.filter(|_| waited < patience && !self.is_cancelled()) else {
            return false;
        };
        if self.first_failure.is_none() {
            self.setup.warn(Fault::new(&failure.diagnostic.message).help(format!(
                "the weights are still in memory: free some space, and the run saves them. It waits for {} (`--patience`)",
                number::duration(patience.as_secs_f64())
            )));
        }
        let start = *self.first_failure.get_or_insert_with(Instant::now);
        let until = patience.min(waited + waited.clamp(FIRST_PAUSE, LONGEST_PAUSE));
        while start.elapsed() < until && !self.is_cancelled() {
            std::thread::sleep(PULSE);
            progress::advance();
        }
        true
    }

    fn is_cancelled(&self) -> bool {
        IS_ORPHANED.load(Ordering::SeqCst) || self.stop.is_asked() && !self.was_stopped
    }
}

/// The failures of other ranks arrive as text.
fn is_transient(failure: &Fault) -> bool {
    TRANSIENT.iter().any(|errno| failure.diagnostic.message.contains(&errno.to_string()))
}
