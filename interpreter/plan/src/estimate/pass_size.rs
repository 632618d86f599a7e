//! The token budget of a run's micro-batches.
//!
//! A plan is made for small default passes. A run then takes the largest size whose activations fit in the *headroom*:
//! the memory that the fullest device has left beside weights, gradients, optimizer state and overhead.

use super::memory::{self, MICRO_TOKENS, SCORING_TOKENS};
use super::simulate::{Call, Calls, Occupancy, RangeMemory};
use super::work::{Batch, Work};
use crate::layout::{Layout, Mesh};
use crate::micro_batch::Ceilings;
use crate::placement::Placement;

const SIZES: [usize; 7] = [32768, 16384, 8192, 4096, 2048, 1024, 512];
/// Matmuls on a CPU are no faster in larger passes.
const MAX_CPU_TOKENS: usize = 4096;
/// Safety factor on the memory estimate of a pass that is larger than planned.
const MARGIN: f64 = 1.5;
/// The part of the free memory that a pass may fill before it recomputes its activations.
const FULL: f64 = 0.95;

/// The token budgets of a run's passes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PassTokens {
    pub training: usize,
    /// `None` stands for the workload's limit.
    pub scoring: Option<usize>,
    pub ceilings: Ceilings,
}

impl PassTokens {
    pub fn of_training(training: usize) -> PassTokens {
        PassTokens { training, scoring: None, ceilings: Ceilings::UNLIMITED }
    }
}

impl Calls<'_> {
    /// The largest micro-batch, in tokens, that fits `free` bytes per device; the planner's default if none does.
    pub fn pass_tokens(&self, placement: &Placement, free: u64) -> usize {
        self.pass_tokens_of(&self.meshes(placement), &self.memory_of(placement), free)
    }

    /// The largest pass without a gradient, in tokens, that fits `free` bytes per device; the planner's default at least.
    pub fn scoring_tokens(&self, placement: &Placement, free: u64) -> usize {
        self.scoring_tokens_within(&self.placed(placement), &self.memory_of(placement), free)
    }

    /// The budgets that a run chooses for the meshes of the step's calls, if it has all of each device's memory.
    pub(crate) fn budgets(&self, meshes: &[Mesh], occupancy: &Occupancy) -> PassTokens {
        let memory = self.costs.cluster.device.memory;
        let placed = Vec::from_iter(self.with_evals().zip(meshes.iter().copied().chain(self.eval_meshes(meshes))));
        let scoring = self.chooses_scoring_tokens().then(|| self.scoring_tokens_within(&placed, occupancy, memory));
        let training = self.pass_tokens_of(meshes, occupancy, memory);

        // Ceilings that no pass reaches are not computed, which keeps a search fast.
        let grows = |(call, mesh): (usize, &Mesh)| self.grown_tokens(call, &mesh.layout, training).is_some();
        let may_grow = meshes.iter().enumerate().any(grows);
        let ceilings = if may_grow { self.ceilings_within(&placed, occupancy, memory) } else { Ceilings::UNLIMITED };
        PassTokens { training, scoring, ceilings }
    }

    /// Whether the workload's limit on scoring passes is still the default, which a run raises if it can.
    pub(crate) fn chooses_scoring_tokens(&self) -> bool {
        self.costs.workload.limits.scoring == SCORING_TOKENS as f64
    }

    fn scoring_tokens_within(&self, placed: &[(&Call, Mesh)], occupancy: &Occupancy, free: u64) -> usize {
        let headroom = headroom(occupancy, free, |range| range.held_in_scoring);
        let fits = |tokens: &usize| {
            let mut workload = self.costs.workload;
            workload.limits.scoring = *tokens as f64;
            placed.iter().all(|(call, Mesh { layout, .. })| {
                let work = workload.rescoring(call.node, call.longest).unwrap_or(call.longest);
                let (Work::Score(batch, head), Some(model)) = (work, call.model) else {
                    return true;
                };

                // Assume enough prompts to fill the pass on every replica.
                let full = Work::Score(Batch { prompts: (tokens * layout.dp) as f64, ..batch }, head);
                let activations = memory::activation_bytes(&workload, model, full, layout, self.width(call))
                    .saturating_add(self.distribution_bytes(call, layout));
                // Larger passes would leave the stages of a pipeline idle for longer.
                layout.pp == 1 && MARGIN * activations as f64 <= headroom
            })
        };

        let default = SCORING_TOKENS as usize;
        self.sizes().take_while(|tokens| *tokens > default).find(fits).unwrap_or(default)
    }

    /// The sizes that [`Calls::pass_tokens`] can choose where the planner's default fits, the largest first.
    pub(crate) fn pass_sizes(&self) -> impl Iterator<Item = usize> {
        self.sizes().filter(|tokens| *tokens >= MICRO_TOKENS)
    }

    /// [`Calls::pass_tokens`] for the meshes of the step's calls and their occupancy.
    pub(crate) fn pass_tokens_of(&self, meshes: &[Mesh], occupancy: &Occupancy, free: u64) -> usize {
        let headroom = headroom(occupancy, free, |range| range.held_in_training);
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
        let headroom = FULL * headroom(&self.memory_of(placement), free, |range| range.held_in_training);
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

/// Bytes that the fullest device has left beside what it has `held`.
pub(super) fn headroom(occupancy: &Occupancy, free: u64, held: fn(&RangeMemory) -> u64) -> f64 {
    let resident = occupancy.ranges.iter().map(|range| held(range).saturating_add(range.overhead));
    free.saturating_sub(resident.max().unwrap_or(0)) as f64
}
