//! Limits the number of an environment's worker processes, once the machine has run out of resources for them.
//!
//! Each open episode has a numbered *slot*, which needs a worker. At first there is no limit. When processes, files or
//! memory run out, the limit drops below the current number of workers, and further slots wait. It grows again while no
//! such failure occurs.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// The wait before a slot asks again for a worker. Failures within it lower the limit once.
pub(super) const BACKOFF: Duration = Duration::from_millis(500);
/// Batches without exhaustion after which the limit doubles, since other processes may have ended.
const CALM_BATCHES: usize = 8;

/// The slots that have a worker, and those that wait for one.
#[derive(Default)]
pub(super) struct Admission {
    pub live: BTreeSet<usize>,
    pub waiting: VecDeque<usize>,
    limit: Option<usize>,
    calm_batches: usize,
    shrunk_at: Option<Instant>,
}

impl Admission {
    pub fn has_room(&self) -> bool {
        self.limit.is_none_or(|limit| self.live.len() < limit)
    }

    /// Lowers the limit to three quarters of the workers, which leaves room for tools and rewards.
    /// Returns whether there was no limit yet.
    pub fn shrink(&mut self) -> bool {
        self.calm_batches = 0;
        if self.shrunk_at.is_some_and(|time| time.elapsed() < BACKOFF) {
            return false;
        }

        self.shrunk_at = Some(Instant::now());
        // Count the worker that has just failed, which is no longer in `live`.
        let workers = (self.live.len() + 1).min(self.limit.unwrap_or(usize::MAX));
        let was_unlimited = self.limit.is_none();
        self.limit = Some((workers * 3 / 4).max(1));
        was_unlimited
    }

    pub fn end_batch(&mut self) {
        self.calm_batches += 1;
        if self.calm_batches.is_multiple_of(CALM_BATCHES) {
            self.limit = self.limit.map(|limit| limit.saturating_mul(2));
        }
    }
}
