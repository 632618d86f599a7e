//! Counts of failed calls or episodes, which decide when `otherwise:` has stood in for too long.

/// Failures before the first success after which a reward or an environment is broken.
const HOPELESS: usize = 8;

/// Batches in a row without a success, and the calls in them, after which it is broken too. Small batches fail whole by chance.
const STREAK: (usize, usize) = (5, 64);

/// The failures of one reward or environment in this start of the run.
#[derive(Debug, Default)]
pub(crate) struct FailureCounts {
    pub has_succeeded: bool,
    failed: usize,
    /// The latest batches in which every call failed, and their calls.
    streak: (usize, usize),
    warnings: usize,
}

impl FailureCounts {
    /// Counts a batch. Calls that neither succeeded nor failed were left to other rewards.
    pub fn add(&mut self, calls: usize, succeeded: usize, failed: usize) {
        self.has_succeeded |= succeeded > 0;
        self.failed += failed;
        if failed < calls {
            self.streak = (0, 0);
        } else if calls > 0 {
            self.streak = (self.streak.0 + 1, self.streak.1 + calls);
        }
    }

    /// The number of failures, if there are enough and nothing else.
    pub fn without_success(&self) -> Option<usize> {
        (!self.has_succeeded && self.failed >= HOPELESS).then_some(self.failed)
    }

    /// The number of batches in a row that failed whole, if that is too many.
    pub fn long_streak(&self) -> Option<usize> {
        (self.streak.0 >= STREAK.0 && self.streak.1 >= STREAK.1).then_some(self.streak.0)
    }

    /// Counts a warning and says whether to show it: the first, the second, the fourth, the eighth…
    pub fn is_warning_due(&mut self) -> bool {
        self.warnings += 1;
        self.warnings.is_power_of_two()
    }
}
