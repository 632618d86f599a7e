//! The interval between periodic saves, which adapts to their cost.
//!
//! Saving may block training for at most 5 % of the time, and keep the disk busy for at most a third of it. Both limits
//! cover the models and the resume states together.

use std::time::{Duration, Instant};

/// The least time between two saves of the models.
pub const MIN_INTERVAL: Duration = Duration::from_secs(60);
/// Training runs at least this many times as long as a save has blocked it: at most 5 % of the time goes to saving.
const PER_BLOCKED: u32 = 20;
/// The disk rests at least this many times as long as a save has written.
const PER_WRITING: u32 = 2;

/// The schedule of one kind of save.
#[derive(Debug)]
pub struct SaveTimer {
    /// The shortest interval.
    min_interval: Duration,
    /// The earliest time of the next save; none while one is asked for or under way.
    next: Option<Instant>,
    due: bool,
}

/// The cost of a save.
#[derive(Clone, Copy, Debug)]
pub struct SaveCost {
    /// The time for which training was blocked.
    pub blocked: Duration,
    pub writing: Duration,
}

impl SaveTimer {
    /// Nothing is saved yet, and the time counts from `now`.
    pub fn new(min_interval: Duration, now: Instant) -> SaveTimer {
        SaveTimer { min_interval, next: Some(now + min_interval), due: false }
    }

    /// Whether it is time to request a save; true once per interval.
    pub fn expire(&mut self, now: Instant) -> bool {
        self.next.take_if(|next| *next <= now).is_some()
    }

    /// Marks a save as due if the ranks have agreed on one.
    pub fn set_due(&mut self, due: bool) {
        self.due |= due;
    }

    /// Whether all ranks save at the end of this iteration.
    pub fn due(&self) -> bool {
        self.due
    }

    pub fn record_start(&mut self) {
        self.next = None;
        self.due = false;
    }

    pub fn record_end(&mut self, cost: SaveCost, now: Instant) {
        let interval = (cost.blocked * PER_BLOCKED).max(cost.writing * PER_WRITING);
        self.next = Some(now + self.min_interval.max(interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn save_timer_waits_a_minute_or_longer_after_slow_saves() {
        let now = Instant::now();
        let after = |blocked, writing, seconds| {
            let [blocked, writing, later] = [blocked, writing, seconds].map(Duration::from_secs);
            let mut timer = SaveTimer::new(MIN_INTERVAL, now);
            timer.record_end(SaveCost { blocked, writing }, now);
            timer.expire(now + later)
        };
        assert!(!after(1, 1, 59) && after(1, 1, 60));
        assert!(!after(30, 30, 599) && after(30, 30, 600));
        assert!(!after(1, 100, 199) && after(1, 100, 200));
    }
}
