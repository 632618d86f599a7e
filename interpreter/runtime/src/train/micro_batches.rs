//! The micro-batches of this data-parallel replica, and their order in a pipeline (1F1B).
//!
//! [`rlhf_plan::micro_batch`] decides the boundaries. The model computes exactly the rows that it is given here.

use std::ops::Range;

use rlhf_lang::graph::{Forward, ForwardOutput};
use rlhf_plan::layout::Layout;
use rlhf_plan::micro_batch::{Budget, Lengths, Schedule};
use tch::Tensor;

use super::outputs;
use crate::batch::TokenBatch;
use crate::fault::{Fault, Result};
use crate::frame::{ResponseIndex, per_token};
use crate::model::{Model, ProcessGroups};
use crate::sizes::SIZES;

/// The limits by which a call divides its rows into micro-batches.
#[derive(Clone, Copy, Debug)]
pub struct Batching {
    budget: Budget,
    /// Whether every pass has collectives among replicas (ZeRO-2, ZeRO-3, expert parallelism), so that all must run equally many.
    in_lockstep: bool,
}

impl Batching {
    /// For training, with at most `tokens` in a micro-batch. A trained copy has the layout of its `train`.
    pub fn training(model: &Model, tokens: usize) -> Batching {
        let layout = &model.groups.layout;
        Batching {
            budget: Budget {
                whole_groups: model.config.balance().is_some(),
                ..Budget::of(layout, tokens.min(SIZES.training_tokens))
            },
            in_lockstep: (layout.dp > 1 && layout.zero >= 2) || model.exchanges_tokens(),
        }
    }

    /// For a call without a gradient. `layout` is the call's own: its copy of the weights may have that of another call.
    pub fn scoring(model: &Model, layout: &Layout, rows: &TokenBatch) -> Batching {
        let longest_prompt = rows.prompts.iter().map(|p| p.len()).max().unwrap_or(0);
        Batching {
            budget: Budget::of_scoring(layout, SIZES.scoring_tokens, longest_prompt),
            in_lockstep: model.is_sharded() || model.exchanges_tokens(),
        }
    }
}

/// This replica's share of a batch, in micro-batches.
#[derive(Debug)]
pub struct ReplicaBatch {
    /// Indices of the replica's prompts in the minibatch, ascending.
    prompts: Vec<usize>,
    group: usize,
    /// Response tokens of the replica.
    pub tokens: usize,
    /// The index of its responses in the batch; none if it has all.
    index: Option<ResponseIndex>,
    /// The replica's micro-batches, then fillers.
    micro_batches: Vec<MicroBatch>,
    /// Micro-batches of the replica that has most.
    most: usize,
    /// Whether a prompt and all its responses are in one micro-batch, on every replica.
    pub has_whole_groups: bool,
}

/// The rows of one pass through the model.
#[derive(Debug)]
pub struct MicroBatch {
    pub rows: TokenBatch,
    /// Their range among the replica's rows. None for a filler: a pass over one token that keeps this replica's collectives in step
    /// with the others', and adds nothing to any loss.
    pub span: Option<MicroBatchSpan>,
    /// Tokens of its prompt, if an earlier micro-batch has computed that for other responses of the group; else 0.
    pub repeated: usize,
}

/// Consecutive responses of a replica.
#[derive(Clone, Debug)]
pub struct MicroBatchSpan {
    pub responses: Range<usize>,
    tokens: Range<usize>,
}

impl MicroBatchSpan {
    /// This micro-batch's slice of a tensor over all the replica's rows.
    pub fn of(&self, output: ForwardOutput, outputs: &Tensor) -> Result<Tensor> {
        let range = if per_token(output) {
            &self.tokens
        } else {
            &self.responses
        };
        Ok(outputs.f_narrow(0, range.start as i64, range.len() as i64)?)
    }
}

impl ReplicaBatch {
    /// Divides the rows of a forward call among the replicas, and those of this one into micro-batches.
    pub fn new(
        all: &TokenBatch,
        forward: &Forward,
        groups: &ProcessGroups,
        batching: Batching,
    ) -> Result<ReplicaBatch> {
        let has_output =
            |r: usize| outputs::has_output_per_response(forward) || !all.responses[r].is_empty();
        let replica = (&groups.layout, groups.data.place());
        let schedule = Schedule::new(all, has_output, replica, batching.budget);
        let own = all.select(&schedule.prompts);
        let offsets = own.offsets();
        let repeated = |first: usize| {
            let (prompt, member) = (first / own.group, first % own.group);
            let start = schedule.prompts[prompt] * own.group;
            let is_computed = (start..start + member).any(has_output);
            if is_computed {
                own.prompts[prompt].len()
            } else {
                0
            }
        };
        let micro_batch = |responses: Range<usize>| MicroBatch {
            repeated: repeated(responses.start),
            rows: own.select_part(responses.clone()),
            span: Some(MicroBatchSpan {
                tokens: offsets[responses.start]..offsets[responses.end],
                responses,
            }),
        };
        let ranges = schedule.micro_batches.into_iter();
        let mut micro_batches: Vec<_> = ranges.map(micro_batch).collect();
        if batching.in_lockstep {
            micro_batches.resize_with(schedule.most, MicroBatch::filler);
        }
        micro_batches
            .iter()
            .try_for_each(|micro_batch| micro_batch.check(batching.budget))?;
        let index = (groups.layout.dp > 1)
            .then(|| ResponseIndex::of(all, all.responses_of(&schedule.prompts)));
        Ok(ReplicaBatch {
            index: index.transpose()?,
            prompts: schedule.prompts,
            group: all.group,
            tokens: own.tokens(),
            micro_batches,
            most: schedule.most,
            has_whole_groups: schedule.has_whole_groups,
        })
    }

    /// Whether no replica has more than one micro-batch.
    pub fn is_single(&self) -> bool {
        self.most <= 1
    }

    /// The micro-batches of this replica, in their order.
    pub fn micro_batches(&self) -> &[MicroBatch] {
        &self.micro_batches
    }

    /// The index in the batch of the prompt of one of the replica's responses, and the response's index in its group.
    pub fn locate(&self, response: usize) -> (usize, usize) {
        (self.prompts[response / self.group], response % self.group)
    }

    /// Scatters this replica's output over the whole batch, with 0 for other replicas' rows.
    pub fn scatter(&self, output: ForwardOutput, outputs: &Tensor) -> Result<Tensor> {
        match &self.index {
            Some(index) => index.scatter(output, outputs),
            None => Ok(outputs.shallow_clone()),
        }
    }

    /// Gathers this replica's part of an output over the whole batch.
    pub fn gather(&self, output: ForwardOutput, outputs: &Tensor) -> Result<Tensor> {
        match &self.index {
            Some(index) => index.gather(output, outputs),
            None => Ok(outputs.shallow_clone()),
        }
    }
}

impl MicroBatch {
    fn filler() -> MicroBatch {
        let rows = TokenBatch {
            responses: vec![vec![0]],
            ..TokenBatch::unanswered(vec![[0].into()])
        };
        MicroBatch {
            rows,
            span: None,
            repeated: 0,
        }
    }

    /// Refuses a pass larger than the memory forecast counts on. On a small model nothing else would notice it.
    fn check(&self, budget: Budget) -> Result<()> {
        let (rows, tokens) = (&self.rows, self.rows.total());
        let fits = match budget.prompts.filter(|_| self.span.is_some()) {
            Some(most) => rows.prompts.len() <= most,
            None => {
                let is_one_group =
                    budget.whole_groups && self.span.is_some() && rows.prompts.len() == 1;
                tokens <= budget.tokens.max(rows.prompt(0))
                    || rows.responses.len() == 1
                    || is_one_group
            }
        };
        if fits {
            return Ok(());
        }
        let message = format!(
            "a micro-batch of {tokens} tokens exceeds its budget of {}",
            budget.tokens
        );
        Err(Fault::new(message)
            .help("this is a bug in rlhf; please report it with the program and the plan"))
    }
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
pub fn one_forward_one_backward(
    stage: usize,
    stages: usize,
    batches: usize,
) -> Vec<PipelineAction> {
    let warm_up = (stages - 1 - stage).min(batches);
    let mut actions: Vec<PipelineAction> = (0..warm_up).map(PipelineAction::Forward).collect();
    for i in warm_up..batches {
        actions.extend([
            PipelineAction::Forward(i),
            PipelineAction::Backward(i - warm_up),
        ]);
    }
    actions.extend((batches - warm_up..batches).map(PipelineAction::Backward));
    actions
}

#[cfg(test)]
mod tests {
    use super::*;
    use PipelineAction::{Backward as B, Forward as F};

    #[test]
    fn a_stage_runs_ahead_by_as_many_as_come_after_it() {
        assert_eq!(one_forward_one_backward(0, 1, 2), [F(0), B(0), F(1), B(1)]);
        let first = [F(0), F(1), F(2), B(0), F(3), B(1), B(2), B(3)];
        assert_eq!(one_forward_one_backward(0, 3, 4), first);
        assert_eq!(one_forward_one_backward(2, 3, 2), [F(0), B(0), F(1), B(1)]);
        assert_eq!(one_forward_one_backward(0, 4, 2), [F(0), F(1), B(0), B(1)]);
    }
}
