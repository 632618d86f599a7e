//! The cost of bringing a call's inference servers up to date.

use serde::{Deserialize, Serialize};

use super::Frame;

/// Seconds by phase, and the bytes of the weights that were written or broadcast.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct WeightSyncCost {
    pub write: f64,
    pub load: f64,
    pub probe: f64,
    pub bytes: u64,
}

impl WeightSyncCost {
    /// Seconds of all phases.
    pub fn seconds(&self) -> f64 {
        self.write + self.load + self.probe
    }
}

impl Frame {
    /// Records the weight sync of a call. Its phases are timed like calls, as `roll/write`, `roll/load` and `roll/probe`.
    pub fn record_weight_sync(&mut self, call: &str, cost: WeightSyncCost) {
        for (phase, seconds) in [("write", cost.write), ("load", cost.load), ("probe", cost.probe)] {
            self.seconds.insert(format!("{call}/{phase}"), seconds);
        }
        self.weight_syncs.push((call.into(), cost));
    }

    /// The weight sync of a call that has an engine.
    pub fn weight_sync(&self, call: &str) -> Option<WeightSyncCost> {
        self.weight_syncs.iter().find(|(name, _)| name == call).map(|(_, cost)| *cost)
    }
}
