//! Retries of the last save while the disk is full or unreachable. Until it succeeds, the weights exist only in memory.
//!
//! Ctrl-C or SIGTERM ends the retries. If such a signal had already stopped the run, only a second Ctrl-C does.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rlhf_base::progress::{self, PULSE};
use rlhf_graph::display::number;
use rustix::io::Errno;

use crate::fault::{Fault, FaultKind};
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

    /// Pauses after a failed attempt, up to a total of `--patience`. Returns whether to try again.
    pub fn pause(&mut self, failures: &[Fault]) -> bool {
        let patience = Duration::from_secs_f64(self.setup.job.patience);
        let waited = self.first_failure.map_or(Duration::ZERO, |time| time.elapsed());
        let failure = failures.iter().find(|failure| is_transient(failure));
        let Some(failure) = failure else {
            return false;
        };
        if waited >= patience || self.is_cancelled() {
            return false;
        }

        if self.first_failure.is_none() {
            self.setup.warn(Fault::new(&failure.diagnostic.message).help(format!(
                "the weights are still in memory: free some space, and the run saves them. It waits for {} (`--patience`)",
                number::duration(patience.as_secs_f64())
            )));
        }

        // Exponential backoff: pause for as long as has been waited so far.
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

fn is_transient(failure: &Fault) -> bool {
    TRANSIENT.iter().any(|errno| failure.kind == FaultKind::Io(errno.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Result;
    use crate::ranks::{pack_json, unpack_json};

    #[test]
    fn is_transient_reads_the_errno_that_another_rank_sent() -> Result<()> {
        let full = Fault::io("cannot write", &Errno::NOSPC.into());
        let denied = Fault::io(format!("cannot write `{}`", Errno::NOSPC), &Errno::ACCESS.into());

        let received: Vec<Fault> = unpack_json(&pack_json(&[full, denied])?)?;
        assert!(is_transient(&received[0]));
        assert!(!is_transient(&received[1]));
        Ok(())
    }

    #[test]
    fn atomic_write_keeps_the_errno_of_a_failed_creation() {
        let error = rlhf_base::disk::put("/dev/null/index.json".as_ref(), b"{}").unwrap_err();
        assert_eq!(Fault::from(error).kind, FaultKind::Io(Errno::NOTDIR.raw_os_error()));
    }
}
