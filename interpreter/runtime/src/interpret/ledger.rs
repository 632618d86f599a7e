//! This rank's performance counters (tokens, passes, bytes sent) by call, and the file that reports them.

use std::path::Path;

use rlhf_base::{disk, untrusted};
use rlhf_plan::counts::{Counts, RankCounts, START};
use rlhf_plan::job::{RANKS, rank_counts};

use crate::{counts, device};

/// Attributes the running [`counts`] to calls.
pub struct Ledger {
    rank: RankCounts,
    /// The running counts at the last [`Ledger::attribute`].
    attributed: Counts,
}

impl Ledger {
    /// The ledger of a rank that has just loaded its models.
    pub fn after_loading(rank: usize) -> Ledger {
        let mut ledger = Ledger {
            rank: RankCounts {
                rank,
                loading_memory: device::peak_memory(),
                idle_memory: device::resident_memory(),
                ..RankCounts::default()
            },
            attributed: Counts::default(),
        };
        ledger.attribute(START);
        ledger
    }

    /// Attributes to `name` all counts that are not yet attributed.
    pub fn attribute(&mut self, name: &str) {
        let total = Counts { text_tokens: rlhf_text::decoded_tokens(), ..counts::total() };
        let new = total - std::mem::replace(&mut self.attributed, total);
        if new != Counts::default() {
            *self.rank.calls.entry(name.into()).or_default() += new;
        }
    }

    /// Writes the counts into a run directory.
    pub fn write(mut self, out: &Path, saved_bytes: u64) -> std::io::Result<()> {
        self.rank.peak_memory = device::peak_memory();
        self.rank.saved_bytes = saved_bytes;

        untrusted::folder(&out.join(RANKS))?;
        let json = serde_json::to_vec(&self.rank)?;
        disk::put(&out.join(rank_counts(self.rank.rank)), &json)
    }
}
