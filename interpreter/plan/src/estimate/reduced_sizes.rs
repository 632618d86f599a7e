//! Sizes of passes and KV caches for each shortfall of GPU memory.
//!
//! A *shortfall* is the number of bytes by which a GPU's free memory is less than the plan expected. Ranks have no cost
//! model, so the sizes are computed in advance for a series of shortfalls, and a rank looks up its own.

use std::collections::BTreeMap;

use super::cost::Costs;
use super::simulate::{Calls, Occupancy};
use crate::memory_sizes::{MemorySizes, ReducedSizes, TOLERATED};
use crate::placement::Placement;

impl ReducedSizes {
    /// Computes the table of sizes for a placement and its `occupancy`. If a model uses the fused gated DeltaNet
    /// kernels, a second table covers their fallback, which needs more memory.
    pub fn new(calls: &Calls, placement: &Placement, occupancy: &Occupancy) -> ReducedSizes {
        let mut shapes = calls.costs.workload.shapes.to_vec();
        shapes.iter_mut().for_each(|shape| shape.passes.fused_delta = None);
        let unfused = (shapes != calls.costs.workload.shapes).then(|| {
            let mut costs = calls.costs;
            costs.workload.shapes = &shapes;
            let calls = Calls::new(costs).with_logits(occupancy.logits);
            Box::new(ReducedSizes::from_shortfall(0, &calls, placement, &calls.memory_of(placement)))
        });
        ReducedSizes { unfused, ..ReducedSizes::from_shortfall(TOLERATED, calls, placement, occupancy) }
    }

    /// Computes the sizes for shortfalls from `first` up to the whole memory, by repeating the memory estimate on ever
    /// smaller devices. Each shortfall exceeds the previous one by a quarter, but by at most 3 % of the memory.
    fn from_shortfall(first: u64, calls: &Calls, placement: &Placement, planned: &Occupancy) -> ReducedSizes {
        let memory = calls.costs.cluster.device.memory;
        let mut by_shortfall = BTreeMap::new();
        let meshes = calls.meshes(placement);
        let mut pass_tokens = calls.pass_tokens_of(&meshes, planned, memory);

        let next = |bytes: &u64| (*bytes < memory).then(|| TOLERATED.max(bytes + (bytes / 4).min(memory / 32)));
        for shortfall in std::iter::successors(Some(first), next) {
            let free = memory.saturating_sub(shortfall);
            let mut cluster = calls.costs.cluster.clone();
            cluster.device.memory = free;
            // Keep the planned exchange of logits: NCCL has allocated its buffers before a rank learns of a shortfall.
            let calls = Calls::new(Costs { cluster: &cluster, ..calls.costs }).with_logits(planned.logits);
            let occupancy = calls.memory_of(placement);

            // If no size fits, `pass_tokens_of` returns its default. The minimum keeps the size from growing again.
            pass_tokens = pass_tokens.min(calls.pass_tokens_of(&meshes, &occupancy, free));
            let sizes = MemorySizes {
                pass_tokens,
                scoring_tokens: calls.scoring_tokens(placement, free),
                recompute_above: calls.recompute_above(placement, free),
                ceilings: calls.ceilings(placement, free),
                kv_caches: occupancy.caches,
            };
            by_shortfall.insert(shortfall, sizes);
        }

        let ranges = planned.ranges.iter();
        let expected =
            ranges.flat_map(|range| range.devices.clone().map(move |_| memory.saturating_sub(range.startup)));
        ReducedSizes { expected_free: expected.collect(), by_shortfall, unfused: None }
    }
}
