//! The choice of a plan's exchange of logits: an all-to-all where its buffers fit, or else an all-gather.

use super::{Call, Calls, Occupancy};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh};
use crate::logits::LogitsExchange;

/// Maximum fraction of a GPU's memory in use with the all-to-all's buffers: above the limit for KV caches, below that for searches.
const FULL: f64 = 0.95;
/// The part of the concurrent responses that a KV cache must keep beside the buffers.
const KEPT_RESPONSES: f64 = 0.95;

impl<'w> Calls<'w> {
    /// These calls with one exchange of logits, whatever memory is left.
    pub fn with_logits(self, logits: LogitsExchange) -> Calls<'w> {
        Calls { logits: Some(logits), ..self }
    }

    /// Whether a call's time and memory on a mesh depend on the exchange.
    pub(crate) fn exchanges_logits(&self, call: &Call, mesh: &Mesh) -> bool {
        matches!(call.work, Work::Generate(_)) && mesh.layout.tp > 1 && !self.costs.cluster.device.is_host()
    }

    /// Peak memory with the better exchange, given the meshes of the step's calls and of the evaluations'.
    pub(super) fn occupancy(&self, meshes: &[Mesh], evals: &[Mesh]) -> Occupancy {
        let has_rows_for_all = |call: &Call, layout: &Layout| match call.work {
            Work::Generate(batch) => batch.own(layout.dp).responses() >= layout.tp as f64,
            _ => false,
        };
        let mut calls = self.with_evals().zip(meshes.iter().chain(evals));
        let may_gain =
            calls.any(|(call, mesh)| self.exchanges_logits(call, mesh) && has_rows_for_all(call, &mesh.layout));
        if self.logits.is_some() || !may_gain {
            return self.occupancy_with(meshes, evals, self.logits.unwrap_or_default());
        }

        let by_rows = self.occupancy_with(meshes, evals, LogitsExchange::AllToAll);
        let fits = by_rows.peak() as f64 <= FULL * self.costs.cluster.device.memory as f64;
        if fits && by_rows.effective == meshes {
            return by_rows;
        }

        let gathered = self.occupancy_with(meshes, evals, LogitsExchange::AllGather);
        let concurrent =
            |mesh: &Mesh| mesh.layout.decode.map_or(self.costs.workload.limits.decoding, |rows| rows as f64);
        let mut pairs = by_rows.effective.iter().zip(&gathered.effective);
        let crowds_cache = pairs.any(|(with, without)| concurrent(with) < KEPT_RESPONSES * concurrent(without));
        if crowds_cache || (!fits && gathered.peak() < by_rows.peak()) { gathered } else { by_rows }
    }
}
