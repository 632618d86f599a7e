//! The memory of passes that [grow](crate::micro_batch) beyond their budget, so as not to compute a long prompt again.
//!
//! They take only memory that a plan leaves free, so they never decide whether it fits.

use super::memory;
use super::pass_size::headroom;
use super::simulate::{Call, Calls, Occupancy};
use super::work::{Batch, Work};
use crate::layout::{Layout, Mesh};
use crate::micro_batch::{Ceilings, NEW_PER_REPEATED};
use crate::placement::Placement;
use crate::prefixes::BLOCK;

/// The part of the headroom that a grown pass may fill.
const FILLED: f64 = 0.85;
/// The part that it may fill in a resumed run, which keeps its ceilings where it can.
const FILLED_ON_RESUMING: f64 = 0.95;
/// The powers of two between which ceilings lie.
const EXPONENTS: std::ops::Range<u32> = 9..20;
/// Ceilings between two powers of two on a GPU. A host has one: its free memory varies, and a ceiling changes the rounding.
const GPU_STEPS: usize = 8;

impl Calls<'_> {
    /// The tokens to which passes can grow with `free` bytes per device.
    pub fn ceilings(&self, placement: &Placement, free: u64) -> Ceilings {
        self.ceilings_within(&self.placed(placement), &self.memory_of(placement), free)
    }

    /// The `stored` ceilings of a run, lowered only where its passes no longer fit.
    pub fn resumed_ceilings(&self, placement: &Placement, free: u64, stored: Ceilings) -> Ceilings {
        self.ceilings_filling(FILLED_ON_RESUMING, &self.placed(placement), &self.memory_of(placement), free).min(stored)
    }

    pub(super) fn ceilings_within(&self, placed: &[(&Call, Mesh)], occupancy: &Occupancy, free: u64) -> Ceilings {
        self.ceilings_filling(FILLED, placed, occupancy, free)
    }

    /// The calls of the step and of the evaluations, with their meshes.
    pub(super) fn placed(&self, placement: &Placement) -> Vec<(&Call, Mesh)> {
        self.with_evals().filter_map(|call| Some((call, *placement.mesh(call.node)?))).collect()
    }

    fn ceilings_filling(&self, filled: f64, placed: &[(&Call, Mesh)], occupancy: &Occupancy, free: u64) -> Ceilings {
        let steps = if self.costs.cluster.device.is_host() { 1 } else { GPU_STEPS };
        let sizes = Vec::from_iter(EXPONENTS.flat_map(|bits| (steps..2 * steps).map(move |n| (n << bits) / steps)));
        let largest = |calls: &[(&Call, Layout)], headroom: f64| {
            let fits = |tokens: &usize| {
                calls.iter().all(|(call, layout)| self.pass_bytes(call, layout, *tokens) as f64 <= filled * headroom)
            };
            sizes[..sizes.partition_point(fits)].last().copied().unwrap_or(0)
        };

        let layouts = placed.iter().map(|(call, mesh)| (*call, mesh.layout));
        let (trained, scored): (Vec<_>, Vec<_>) = layouts.partition(|(call, _)| call.trains());
        let recomputing = trained.iter().map(|(call, layout)| (*call, Layout { recompute: true, ..*layout }));
        let in_training = headroom(occupancy, free, |range| range.held_in_training);
        self.costs.workload.limits.ceilings.min(Ceilings {
            kept: largest(&trained, in_training),
            recomputed: largest(&Vec::from_iter(recomputing), in_training),
            scoring: largest(&scored, headroom(occupancy, free, |range| range.held_in_scoring)),
        })
    }

    /// The tokens per rank to which a pass of the step's call `index` would grow without a ceiling; `None` if none grows.
    pub(super) fn grown_tokens(&self, index: usize, layout: &Layout, pass_tokens: usize) -> Option<usize> {
        self.grown_for_prompts(index, layout, pass_tokens).max(self.uncut_share_tokens(index, layout, pass_tokens))
    }

    /// [`Self::grown_tokens`] of a usual share that a loss needs in one pass.
    fn uncut_share_tokens(&self, index: usize, layout: &Layout, pass_tokens: usize) -> Option<usize> {
        let call = self.all().get(index).filter(|_| layout.micro.is_none())?;
        let Work::Train(batch, ..) = call.work else { return None };
        let rows = self.rows(index);
        let budget = rows.budget(&self.costs.workload, (call.work, call.model?), layout, pass_tokens);

        let share = batch.largest_share(layout.batch_shards());
        let tokens = (share.tokens() - (share.prompts - 1.0) * rows.prefix as f64) as usize;
        (budget.tokens < tokens && tokens <= budget.uncut_share).then(|| tokens.div_ceil(layout.cp))
    }

    /// [`Self::grown_tokens`] of a pass that would otherwise repeat a prompt or a prefix.
    fn grown_for_prompts(&self, index: usize, layout: &Layout, pass_tokens: usize) -> Option<usize> {
        let call = self.all().get(index).filter(|_| layout.micro.is_none())?;
        let (Work::Train(batch, ..) | Work::Score(batch, _)) = call.longest else { return None };
        let rows = self.rows(index);
        let budget = rows.budget(&self.costs.workload, (call.work, call.model?), layout, pass_tokens);

        let share = batch.largest_share(layout.batch_shards());
        let prompt = rows.longest_prompt as f64;
        let group = prompt + share.group * share.response;
        let distinct = share.prompts * (group - rows.prefix as f64) + rows.prefix as f64;
        let to_save = |repeated: usize, step: f64, most: f64| {
            let enough = repeated.saturating_mul(NEW_PER_REPEATED + 1) as f64 + step;
            if budget.grows_for(repeated) { enough.min(most) } else { 0.0 }
        };

        let for_group = if rows.has_whole_groups { group } else { to_save(rows.longest_prompt, share.response, group) };
        let tokens = for_group.max(to_save(rows.prefix, prompt + share.response, distinct)) as usize;
        (tokens > budget.tokens).then(|| tokens.div_ceil(layout.cp))
    }

    /// Bytes of the activations in the largest grown pass of the step's call `index`; 0 if none grows.
    pub(super) fn grown_pass_bytes(&self, index: usize, layout: &Layout, headroom: impl FnOnce() -> u64) -> u64 {
        let pass_tokens = self.costs.workload.limits.training as usize;
        let bytes =
            |tokens: Option<usize>| tokens.map_or(0, |tokens| self.pass_bytes(&self.all()[index], layout, tokens));
        let for_prompts = bytes(self.grown_for_prompts(index, layout, pass_tokens));
        let uncut = bytes(self.uncut_share_tokens(index, layout, pass_tokens));
        if for_prompts == 0 && uncut == 0 {
            return 0;
        }

        // A pass grows for its prompts as far as it can, but to a whole share only if that fits.
        let room = (FILLED * headroom() as f64) as u64;
        for_prompts.min(room).max(if uncut <= room { uncut } else { 0 })
    }

    /// Bytes of a call's activations in a pass with these tokens per rank.
    fn pass_bytes(&self, call: &Call, layout: &Layout, tokens: usize) -> u64 {
        let workload = &self.costs.workload;
        let pass = Batch { prompts: 1.0, group: 1.0, prompt: 0.0, response: tokens as f64 * layout.cp as f64 };
        let work = match workload.rescoring(call.node, call.longest).unwrap_or(call.longest) {
            Work::Score(_, head) => Work::Score(pass, head),
            Work::Train(_, head, updates) => Work::Train(pass, head, updates),
            Work::Generate(_) | Work::Reward(_) => return 0,
        };
        let bytes = |model| memory::activation_bytes(workload, model, work, layout, self.width(call));
        let activations = call.model.map_or(0, bytes).saturating_add(self.padding_bytes(call, layout, tokens));
        activations.saturating_add(self.distribution_bytes(call, layout))
    }

    /// Bytes that a gated DeltaNet needs to pad the prompts and responses of such a pass to whole chunks, at their expected lengths.
    fn padding_bytes(&self, call: &Call, layout: &Layout, tokens: usize) -> u64 {
        let work = self.costs.workload.rescoring(call.node, call.work).unwrap_or(call.work);
        let (Some(model), Work::Train(batch, ..) | Work::Score(batch, _)) = (call.model, work) else { return 0 };
        let share = batch.largest_share(layout.batch_shards());
        let own_prompt = (share.prompt - self.costs.workload.lengths.prefix as f64).max(0.0);
        let per_response = share.response + own_prompt / share.group.max(1.0);
        let responses = (tokens as f64 / per_response.max(1.0)).min(share.prompts * share.group);
        let padding = (responses + responses / share.group.max(1.0)) * BLOCK as f64;

        let shape = &self.costs.workload.shapes[model.0 as usize];
        let [forward, backward] = memory::delta_transient(shape, self.width(call));
        (padding as u64).saturating_mul(if call.trains() { backward } else { forward }) / layout.tp as u64
    }
}
