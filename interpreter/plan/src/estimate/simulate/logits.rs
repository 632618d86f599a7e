//! The choice of a plan's exchange of logits: an all-to-all where its buffers fit, or else an all-gather.
//!
//! Tensor-parallel GPUs each compute a part of the vocabulary, and must exchange logits to sample. An all-to-all sends
//! fewer bytes than an all-gather, but its NCCL buffers take memory from the KV cache.

use super::{Call, Calls, Occupancy};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh};
use crate::logits::LogitsExchange;

/// The fraction of a GPU's memory up to which a plan with the all-to-all's buffers counts as fitting. It lies between
/// the 94 % that a KV cache fills and the 96 % that a search accepts.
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
            Work::Generate(batch) => batch.largest_share(layout.dp).responses() >= layout.tp as f64,
            _ => false,
        };
        let mut calls = self.with_evals().zip(meshes.iter().chain(evals));
        let may_gain =
            calls.any(|(call, mesh)| self.exchanges_logits(call, mesh) && has_rows_for_all(call, &mesh.layout));
        if self.logits.is_some() || !may_gain {
            return self.occupancy_with(meshes, evals, self.logits.unwrap_or_default());
        }

        let all_to_all = self.occupancy_with(meshes, evals, LogitsExchange::AllToAll);
        let fits = all_to_all.peak() as f64 <= FULL * self.costs.cluster.device.memory as f64;
        // `effective` differs from `meshes` where the KV cache limits the number of concurrent responses.
        let has_enough_cache = all_to_all.effective == meshes;
        if fits && has_enough_cache {
            return all_to_all;
        }

        let all_gather = self.occupancy_with(meshes, evals, LogitsExchange::AllGather);
        let concurrent =
            |mesh: &Mesh| mesh.layout.decode.map_or(self.costs.workload.limits.decoding, |rows| rows as f64);
        let mut pairs = all_to_all.effective.iter().zip(&all_gather.effective);
        let crowds_cache = pairs.any(|(with, without)| concurrent(with) < KEPT_RESPONSES * concurrent(without));
        if crowds_cache || (!fits && all_gather.peak() < all_to_all.peak()) { all_gather } else { all_to_all }
    }
}
