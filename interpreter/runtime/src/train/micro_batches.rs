//! The micro-batches of this data-parallel replica, and their order in a pipeline (1F1B).
//!
//! [`rlhf_plan::micro_batch`] decides the boundaries. The model computes exactly the rows that it is given here.

use rlhf_plan::coupling::Coupling;
use rlhf_plan::layout::Layout;
use rlhf_plan::memory_sizes::MemorySizes;
use rlhf_plan::micro_batch::{self, Budget, Ceilings, Lengths, Schedule};
use rlhf_plan::partition::Unit;

use super::merged_batch::MergedBatch;
use crate::batch::TokenBatch;
use crate::fault::{Fault, Result};
use crate::frame::{ResponseIndex, Rollout};
use crate::model::{Model, PrefixSharing, ProcessGroups};
use crate::sizes::SIZES;

/// The limits by which a call divides its rows into micro-batches.
#[derive(Clone, Copy, Debug)]
pub struct Batching {
    budget: Budget,
    sharing: PrefixSharing,
    /// Whether every pass has collectives among replicas (ZeRO-2, ZeRO-3, expert parallelism), so that all must run equally many.
    in_lockstep: bool,
}

impl Batching {
    /// For training, with a budget of `tokens`. A trained copy has the layout of its `train`.
    pub fn training(model: &Model, tokens: usize, ceilings: Ceilings, coupling: Coupling) -> Batching {
        let layout = &model.groups.layout;
        Batching {
            budget: Budget {
                whole_groups: model.config.balance().is_some(),
                ..Budget::of_training(layout, tokens.min(SIZES.training_tokens), ceilings, coupling)
            },
            sharing: model.sharing(),
            in_lockstep: model.trains_in_lockstep(),
        }
    }

    /// For a call without a gradient.
    pub fn scoring(model: &Model, layout: &Layout, rows: &impl Lengths, sizes: &MemorySizes) -> Batching {
        let longest_prompt = (0..rows.prompts()).map(|p| rows.prompt(p)).max().unwrap_or(0);
        Batching {
            budget: Budget::of_scoring(
                layout,
                sizes.scoring_tokens.min(SIZES.scoring_tokens),
                sizes.ceilings,
                longest_prompt,
            ),
            sharing: model.sharing(),
            in_lockstep: model.is_sharded() || model.exchanges_tokens(),
        }
    }

    /// The smallest part of a batch that goes to a replica.
    pub fn unit(&self) -> Unit {
        self.budget.unit()
    }
}

/// This replica's share of a batch, in micro-batches.
#[derive(Debug)]
pub struct ReplicaBatch {
    /// The replica's micro-batches, then fillers.
    pub micro_batches: Vec<MicroBatch>,
    /// The largest number of micro-batches on any replica.
    max_micro_batches: usize,
    /// Whether a prompt and all its responses are in one micro-batch, on every replica.
    pub has_whole_groups: bool,
    /// Whether a pass of any replica exceeds its budget. It may then take all free memory.
    pub has_grown: bool,
}

/// The rows of one pass through the model.
#[derive(Debug)]
pub struct MicroBatch {
    /// Prompts with fewer responses than others here are padded with empty ones.
    pub rows: TokenBatch,
    /// The micro-batch's responses, by call. A filler has none: it is a dummy pass over one token, so that all replicas issue the
    /// same collectives, and adds nothing to any loss.
    pub slices: Vec<CallSlice>,
    /// For each prompt, whether it is a repeat: its group is split, and another micro-batch has the first responses.
    pub repeated: Vec<bool>,
}

/// The responses of one forward call in a micro-batch.
#[derive(Debug)]
pub struct CallSlice {
    /// The index of the call.
    pub call: usize,
    /// Indices in the call's rollout, ascending.
    pub responses: Vec<usize>,
    pub in_micro_batch: ResponseIndex,
    /// The position of the responses within the whole call, and within its tokens on this replica.
    pub in_call: ResponseIndex,
}

impl ReplicaBatch {
    /// Divides this replica's share of a batch into micro-batches. `assigned` has the share of each response.
    pub fn new(
        (batch, assigned): (&MergedBatch, &[usize]),
        rollouts: &[Rollout],
        groups: &ProcessGroups,
        batching: Batching,
    ) -> Result<ReplicaBatch> {
        let has_output = |r: usize| batch.responses[r].has_output;
        let mut schedules = Schedule::of_shares(batch, assigned, has_output, &groups.layout, batching.budget);
        let is_grown =
            |pass: &Vec<usize>| pass.len() > 1 && micro_batch::distinct_tokens(batch, pass) > batching.budget.tokens;
        let has_grown = schedules.iter().flat_map(|schedule| &schedule.micro_batches).any(is_grown);
        let schedule = schedules.swap_remove(groups.batch.group_rank());

        let offsets = Vec::from_iter(rollouts.iter().map(Rollout::offsets));
        let micro_batch = |responses: &Vec<usize>| MicroBatch::new(batch, responses, rollouts, &offsets);
        let mut micro_batches: Vec<_> = schedule.micro_batches.iter().map(micro_batch).collect::<Result<_>>()?;
        if batching.in_lockstep {
            micro_batches.resize_with(schedule.most, MicroBatch::filler);
        }

        micro_batches.iter().try_for_each(|micro_batch| check_size(micro_batch, batching))?;
        Ok(ReplicaBatch {
            micro_batches,
            max_micro_batches: schedule.most,
            has_whole_groups: schedule.has_whole_groups,
            has_grown,
        })
    }

    /// Whether no replica has more than one micro-batch.
    pub fn is_single(&self) -> bool {
        self.max_micro_batches <= 1
    }
}

impl MicroBatch {
    /// The micro-batch of some `responses` of a batch. `offsets` are those of the `rollouts`.
    fn new(
        batch: &MergedBatch,
        responses: &[usize],
        rollouts: &[Rollout],
        offsets: &[Vec<usize>],
    ) -> Result<MicroBatch> {
        let parts = Vec::from_iter(micro_batch::by_prompt(responses, batch.group()));
        let group = parts.iter().map(|part| part.len()).max().unwrap_or(1);
        let mut rows = TokenBatch {
            prompts: vec![],
            group,
            responses: vec![vec![]; parts.len() * group],
            env_tokens: vec![vec![]; parts.len() * group],
            routing: vec![Default::default(); parts.len() * group],
        };

        let mut placed = vec![];
        let mut repeated = vec![];
        for (prompt, part) in parts.iter().enumerate() {
            for (position, response) in (prompt * group..).zip(*part) {
                let response = batch.responses[*response];
                let held = rollouts[response.call].held(response.index)?;
                // This adds the prompt at its first response, and does nothing at the others.
                rows.prompts.resize(prompt + 1, held.prompt.clone());
                rows.responses[position] = held.tokens.clone();
                rows.env_tokens[position] = held.env_tokens.clone();
                rows.routing[position] = rollouts[response.call].routing(response.index)?;
                placed.push((position, response));
            }

            let group_start = part[0] / batch.group() * batch.group();
            let first_computed = (group_start..group_start + batch.group()).find(|r| batch.responses[*r].has_output);
            repeated.push(first_computed.is_some_and(|r| !part.contains(&r)));
        }

        let local_offsets = rows.offsets();
        let slice = |&call: &usize| {
            let of_call = placed.iter().filter(|(_, response)| response.call == call);
            let (positions, responses): (Vec<usize>, Vec<usize>) =
                of_call.map(|(position, response)| (*position, response.index)).unzip();
            (!positions.is_empty()).then(|| CallSlice {
                call,
                in_micro_batch: ResponseIndex::new(&local_offsets, &positions),
                in_call: ResponseIndex::new(&offsets[call], &responses),
                responses,
            })
        };
        Ok(MicroBatch { slices: batch.calls.iter().filter_map(slice).collect(), rows, repeated })
    }

    fn filler() -> MicroBatch {
        let rows = TokenBatch { responses: vec![vec![0]], ..TokenBatch::unanswered(vec![[0].into()]) };
        MicroBatch { rows, slices: vec![], repeated: vec![] }
    }

    pub fn is_filler(&self) -> bool {
        self.slices.is_empty()
    }

    /// The micro-batch's responses of a call, if it has any.
    pub fn slice(&self, call: usize) -> Option<&CallSlice> {
        self.slices.iter().find(|slice| slice.call == call)
    }
}

/// Refuses a pass larger than the memory forecast counts on. On a small model nothing else would notice it.
fn check_size(micro_batch: &MicroBatch, Batching { budget, sharing, .. }: Batching) -> Result<()> {
    let rows = &micro_batch.rows;
    let prompts = rows.prompts.len();
    let responses: usize = micro_batch.slices.iter().map(|slice| slice.responses.len()).sum();
    let tokens = rows.total() - if sharing.spans_prompts() { repeated_prefix_tokens(rows) } else { 0 };

    let limit = budget.tokens.max(budget.ceiling).max(budget.uncut_share);
    let fits = match budget.prompts {
        Some(max_prompts) => prompts <= max_prompts,
        None => tokens <= limit || responses <= 1 || (budget.whole_groups && prompts == 1),
    };
    if fits {
        Ok(())
    } else {
        Err(Fault::internal(format!("a micro-batch of {tokens} tokens exceeds its limit of {limit}")))
    }
}

/// The tokens that prompts have in common with earlier ones, by comparing the tokens themselves.
fn repeated_prefix_tokens(rows: &TokenBatch) -> usize {
    let mut prompts = Vec::from_iter(rows.prompts.iter().map(|prompt| &prompt[..]));
    prompts.sort_unstable();
    prompts.windows(2).map(|pair| pair[0].iter().zip(pair[1]).take_while(|(a, b)| a == b).count()).sum()
}

/// A pipeline stage's work on a micro-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineAction {
    /// The forward pass, which saves activations.
    Forward(usize),
    /// The backward pass.
    Backward(usize),
}

/// The 1F1B pipeline schedule (Narayanan et al., 2021, arXiv:2104.04473): a stage holds the activations of no more micro-batches
/// than there are stages after it, itself counted.
pub fn one_forward_one_backward(stage: usize, stages: usize, batches: usize) -> Vec<PipelineAction> {
    let warm_up = (stages - 1 - stage).min(batches);
    let mut actions: Vec<PipelineAction> = (0..warm_up).map(PipelineAction::Forward).collect();
    for i in warm_up..batches {
        actions.extend([PipelineAction::Forward(i), PipelineAction::Backward(i - warm_up)]);
    }
    actions.extend((batches - warm_up..batches).map(PipelineAction::Backward));
    actions
}

#[cfg(test)]
mod tests {
    use super::*;
    use PipelineAction::{Backward as B, Forward as F};

    #[test]
    fn one_forward_one_backward_warms_up_once_per_later_stage() {
        assert_eq!(one_forward_one_backward(0, 1, 2), [F(0), B(0), F(1), B(1)]);
        let first = [F(0), F(1), F(2), B(0), F(3), B(1), B(2), B(3)];
        assert_eq!(one_forward_one_backward(0, 3, 4), first);
        assert_eq!(one_forward_one_backward(2, 3, 2), [F(0), B(0), F(1), B(1)]);
        assert_eq!(one_forward_one_backward(0, 4, 2), [F(0), F(1), B(0), B(1)]);
    }
}
