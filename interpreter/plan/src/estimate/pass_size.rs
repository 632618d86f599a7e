//! The token budget of a run's micro-batches.
//!
//! A plan is made for small default passes. A run then takes the largest size whose activations fit in the *headroom*:
//! the memory that the fullest device has left beside weights, gradients, optimizer state and overhead.

use super::memory::{self, MICRO_TOKENS, Role, SCORING_TOKENS};
use super::simulate::{Calls, Occupancy};
use super::work::{Batch, Work};
use crate::layout::{Layout, Mesh, Offload};
use crate::placement::Placement;

const SIZES: [usize; 7] = [32768, 16384, 8192, 4096, 2048, 1024, 512];
/// Matmuls on a CPU are no faster in larger passes.
const MAX_CPU_TOKENS: usize = 4096;
/// Safety factor on the memory estimate of a pass that is larger than planned.
const MARGIN: f64 = 1.5;
/// The part of the free memory that a pass may fill before it recomputes its activations.
const FULL: f64 = 0.95;

impl Calls<'_> {
    /// The largest micro-batch, in tokens, that fits `free` bytes per device; the planner's default if none does.
    pub fn pass_tokens(&self, placement: &Placement, free: u64) -> usize {
        self.pass_tokens_of(&self.meshes(placement), &self.memory_of(placement), free)
    }

    /// The largest pass without a gradient, in tokens, that fits `free` bytes per device; the planner's default at least.
    pub fn scoring_tokens(&self, placement: &Placement, free: u64) -> usize {
        let headroom = headroom(&self.memory_of(placement), free);
        let fits = |tokens: &usize| {
            let mut workload = self.costs.workload;
            workload.limits.scoring = *tokens as f64;
            self.with_evals().all(|call| {
                let work = workload.rescoring(call.node, call.longest).unwrap_or(call.longest);
                let (Work::Score(batch, head), Some((model, Mesh { layout, .. }))) =
                    (work, call.model.zip(placement.mesh(call.node)))
                else {
                    return true;
                };

                // Assume enough prompts to fill the pass on every replica.
                let full = Work::Score(Batch { prompts: (tokens * layout.dp) as f64, ..batch }, head);
                let activations = memory::activation_bytes(&workload, model, full, layout, self.width(call))
                    .saturating_add(self.distribution_bytes(call, layout));
                let reloaded = match layout.offload {
                    Some(Offload::Host) => memory::static_memory(&workload, model, layout, Role::Read).weights,
                    _ => 0,
                };
                // Larger passes would leave the stages of a pipeline idle for longer.
                layout.pp == 1 && MARGIN * activations as f64 + reloaded as f64 <= headroom
            })
        };

        self.sizes().find(fits).unwrap_or(0).max(SCORING_TOKENS as usize)
    }

    /// The sizes that [`Calls::pass_tokens`] can choose where the planner's default fits, the largest first.
    pub(crate) fn pass_sizes(&self) -> impl Iterator<Item = usize> {
        self.sizes().filter(|tokens| *tokens >= MICRO_TOKENS)
    }

    /// [`Calls::pass_tokens`] for the meshes of the step's calls and their occupancy.
    pub(crate) fn pass_tokens_of(&self, meshes: &[Mesh], occupancy: &Occupancy, free: u64) -> usize {
        let headroom = headroom(occupancy, free);
        let fits = |tokens: &usize| {
            if *tokens <= MICRO_TOKENS {
                return self.training_bytes(meshes, *tokens, |batch, _| batch) <= headroom;
            }
            // Prompts may be longer than expected, so the pass counts as full.
            let full = |batch, layout: &Layout| Batch { prompts: (tokens * layout.dp) as f64, ..batch };
            MARGIN * self.training_bytes(meshes, *tokens, full) <= headroom
        };
        self.sizes().find(fits).unwrap_or(MICRO_TOKENS)
    }

    /// Tokens of the largest training pass whose activations fit in `free` bytes per device. A prompt much longer than those
    /// that the plan was made for can exceed it.
    pub fn recompute_above(&self, placement: &Placement, free: u64) -> usize {
        let headroom = FULL * headroom(&self.memory_of(placement), free);
        let meshes = self.meshes(placement);
        let fits = |tokens: usize| {
            let single_sequence = |_, layout: &Layout| Batch {
                prompts: 1.0,
                group: 1.0,
                prompt: 0.0,
                response: (tokens * layout.cp) as f64,
            };
            self.training_bytes(&meshes, tokens, single_sequence) <= headroom
        };

        // Binary search: set each bit of the result, from the highest down, if the pass still fits.
        let mut tokens = 0;
        for bit in (0..30).rev() {
            let candidate = tokens | (1 << bit);
            if fits(candidate) {
                tokens = candidate;
            }
        }
        tokens
    }

    fn sizes(&self) -> impl Iterator<Item = usize> {
        let is_host = self.costs.cluster.device.is_host();
        SIZES.into_iter().filter(move |tokens| !is_host || *tokens <= MAX_CPU_TOKENS)
    }

    /// Bytes of the largest training pass with a budget of `tokens`. `rows` gives a minibatch, from the program's and the layout.
    fn training_bytes(&self, meshes: &[Mesh], tokens: usize, rows: impl Fn(Batch, &Layout) -> Batch) -> f64 {
        let mut workload = self.costs.workload;
        workload.limits.training = tokens as f64;
        let calls = self.all().iter().zip(meshes);
        let needs = calls.filter_map(|(call, mesh)| {
            let Work::Train(batch, head, updates) = call.longest else {
                return None;
            };
            let work = Work::Train(rows(batch, &mesh.layout), head, updates);
            Some(
                memory::activation_bytes(&workload, call.model?, work, &mesh.layout, self.width(call))
                    .saturating_add(self.distribution_bytes(call, &mesh.layout)),
            )
        });
        needs.max().unwrap_or(0) as f64
    }
}

/// Bytes that the fullest device has left beside what is resident.
fn headroom(occupancy: &Occupancy, free: u64) -> f64 {
    let resident = occupancy
        .ranges
        .iter()
        .map(|range| (range.memory.total() - range.memory.activations).saturating_add(range.overhead));
    free.saturating_sub(resident.max().unwrap_or(0)) as f64
}
