//! The limit of `workers:` on the concurrent calls of one rank, for all batches that are scored at the same time.

use std::sync::{Condvar, Mutex, PoisonError};

use crate::lock;

/// A counting semaphore.
#[derive(Default)]
pub(crate) struct CallLimit {
    running: Mutex<usize>,
    ended: Condvar,
}

/// Calls that count towards a limit until this is dropped.
pub(super) struct RunningCalls<'l> {
    limit: &'l CallLimit,
    count: usize,
}

impl CallLimit {
    /// Waits until a batch of `calls` can run, of which at most `most` run at a time, without exceeding `most` in all.
    pub(super) fn admit(&self, calls: usize, most: usize) -> RunningCalls<'_> {
        let count = calls.min(most);
        let running = self.ended.wait_while(lock(&self.running), |running| *running + count > most);
        *running.unwrap_or_else(PoisonError::into_inner) += count;
        RunningCalls { limit: self, count }
    }
}

impl RunningCalls<'_> {
    /// The calls that may run at a time.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Gives back the part of the limit that the batch no longer needs for its `unanswered` calls.
    pub(super) fn shrink_to(&mut self, unanswered: usize) {
        let ended = self.count.saturating_sub(unanswered);
        self.count -= ended;
        *lock(&self.limit.running) -= ended;
        self.limit.ended.notify_all();
    }
}

impl Drop for RunningCalls<'_> {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
