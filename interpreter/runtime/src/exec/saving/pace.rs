//! The time between two saves that no evaluation asks for.

use std::time::{Duration, Instant};

/// The least time between two saves of the models.
pub const APART: Duration = Duration::from_secs(60);
/// Training runs at least this many times as long as a save has held it up.
const PER_BLOCKED: u32 = 20;
/// The disk rests at least this many times as long as a save has written.
const PER_WRITING: u32 = 2;

/// The schedule of one kind of save.
#[derive(Debug)]
pub struct Pace {
    /// The least time in between.
    apart: Duration,
    /// The earliest time of the next save; none while one is asked for or under way.
    next: Option<Instant>,
    due: bool,
}

/// The cost of a save.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The time for which training stood still.
    pub blocked: Duration,
    pub writing: Duration,
}

impl Pace {
    /// Nothing is saved yet, and the time counts from `now`.
    pub fn new(apart: Duration, now: Instant) -> Pace {
        Pace {
            apart,
            next: Some(now + apart),
            due: false,
        }
    }

    /// Whether it is time to ask for a save. Clocks differ, so of several ranks one looks, and all are [told](Pace::told).
    pub fn asks(&mut self, now: Instant) -> bool {
        self.next.take_if(|next| *next <= now).is_some()
    }

    /// Takes in the ranks' agreement.
    pub fn told(&mut self, due: bool) {
        self.due |= due;
    }

    /// Whether all ranks save at the end of this iteration.
    pub fn due(&self) -> bool {
        self.due
    }

    pub(super) fn begun(&mut self) {
        (self.next, self.due) = (None, false);
    }

    pub(super) fn saved(&mut self, cost: Cost, now: Instant) {
        self.next = Some(
            now + self
                .apart
                .max(cost.blocked * PER_BLOCKED)
                .max(cost.writing * PER_WRITING),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saves_are_a_minute_apart_and_further_where_they_take_long() {
        let now = Instant::now();
        let after = |blocked, writing, seconds| {
            let [blocked, writing, later] = [blocked, writing, seconds].map(Duration::from_secs);
            let mut pace = Pace::new(APART, now);
            pace.saved(Cost { blocked, writing }, now);
            pace.asks(now + later)
        };
        assert!(!after(1, 1, 59) && after(1, 1, 60));
        assert!(!after(30, 30, 599) && after(30, 30, 600));
        assert!(!after(1, 100, 199) && after(1, 100, 200));
    }
}
