//! Counts failed calls or episodes, to stop a run that has fallen back to `otherwise:` for too long.

/// Failures without any success after which a reward or an environment counts as broken.
const MAX_INITIAL_FAILURES: usize = 8;

/// The streak after which a reward or an environment counts as broken. A small batch may fail entirely by chance.
const MAX_STREAK: Streak = Streak { batches: 5, calls: 64 };

/// Consecutive batches in which every call has failed.
#[derive(Debug, Default)]
struct Streak {
    batches: usize,
    calls: usize,
}

/// The failures of one reward or environment since the run started or resumed.
#[derive(Debug, Default)]
pub(crate) struct FailureCounts {
    pub has_succeeded: bool,
    failed: usize,
    streak: Streak,
    warnings: usize,
}

impl FailureCounts {
    /// Counts a batch. Calls that neither succeeded nor failed were left to other rewards.
    pub fn add(&mut self, calls: usize, succeeded: usize, failed: usize) {
        self.has_succeeded |= succeeded > 0;
        self.failed += failed;
        if failed < calls {
            self.streak = Streak::default();
        } else if calls > 0 {
            self.streak.batches += 1;
            self.streak.calls += calls;
        }
    }

    /// The number of failures, if there are too many and no success.
    pub fn without_success(&self) -> Option<usize> {
        (!self.has_succeeded && self.failed >= MAX_INITIAL_FAILURES).then_some(self.failed)
    }

    /// The number of consecutive failed batches, if there are too many.
    pub fn long_streak(&self) -> Option<usize> {
        (self.streak.batches >= MAX_STREAK.batches && self.streak.calls >= MAX_STREAK.calls)
            .then_some(self.streak.batches)
    }

    /// Counts a warning and returns whether to show it: the 1st, 2nd, 4th, 8th…
    pub fn is_warning_due(&mut self) -> bool {
        self.warnings += 1;
        self.warnings.is_power_of_two()
    }
}
