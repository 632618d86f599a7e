//! The scheduler's interface to a device, like vLLM's model runner: prefills and decoding steps, each followed by sampling.
//!
//! A *draw* is the sampling of one token. A *slot* is a sequence's entry in the KV cache. A step can be *repeated*: the
//! device feeds the sampled tokens back as the next input, without returning to the scheduler.

use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::sample;
pub(super) use rlhf_kernels::sample::gpu::StepRequest as DrawRequest;
use tch::Tensor;

use super::sampling::DrawResult;
use crate::executors::{PrefillChunk, SlotPrompts};
use crate::fault::Result;

/// A model shard with its KV cache. Only the last pipeline stage returns sampled tokens.
pub(super) trait Backend {
    fn limits(&self) -> BatchLimits;

    /// Prefills each prompt into its cache slot. The `logits_row` of a draw is the index of the prompt that it continues.
    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>>;

    /// Prefills further tokens of distinct responses, and samples nothing.
    fn prefill_chunks(&mut self, chunks: &[PrefillChunk]) -> Result<()>;

    /// Runs a decoding step; returns the draws of each repetition in turn. For each repetition, `selected` receives the experts of the
    /// draws' rows, i64 `[local MoE layers, draws, k]`.
    fn step(&mut self, step: &DecodeStep, selected: Option<&mut Vec<Tensor>>) -> Result<Vec<DrawResult>>;

    /// Frees the pages of a cache slot.
    fn release(&mut self, slot: usize);

    /// Token capacity of all allocated pages.
    fn allocated_tokens(&self) -> usize;

    /// Frees the KV cache, and leaves to the model what its next backend can use.
    fn finish(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

/// The limits of a backend's batches.
#[derive(Clone, Copy)]
pub(super) struct BatchLimits {
    /// Tokens per step.
    pub tokens: usize,
    /// Repetitions per step (multi-step decoding).
    pub repeats: usize,
    /// Steps in flight: one per stage keeps a pipeline busy.
    pub in_flight: usize,
    /// Tokens per prefill chunk of a response.
    pub chunk_tokens: usize,
    /// Tokens of all prefill chunks between two steps; at least `chunk_tokens`.
    pub prefill_tokens: usize,
    /// A response with at most this many uncached tokens computes them in a decode step, without a prefill chunk.
    pub rows_per_response: usize,
}

/// One batch of new tokens of running sequences.
#[derive(Default)]
pub(super) struct DecodeStep<'a> {
    pub tokens: Vec<u32>,
    pub places: Vec<TokenSlot>,
    /// The tokens to sample. The `logits_row` of each is the index of the token that it follows, ascending.
    pub draws: Vec<DrawRequest<'a>>,
    /// Repetitions, each fed with the tokens just sampled. More than 1 only if a draw follows every token.
    pub repeats: usize,
}

impl<'a> DecodeStep<'a> {
    /// The rows that the draws follow, i64 `[draws]`.
    pub fn drawn_rows(&self) -> Tensor {
        Tensor::from_slice(&Vec::from_iter(self.draws.iter().map(|draw| draw.logits_row as i64)))
    }

    /// The draws, renumbered for logits that have one row per draw.
    pub fn compact_draws(&self) -> Vec<DrawRequest<'a>> {
        let renumbered = |(logits_row, draw)| DrawRequest { logits_row, ..draw };
        let draws = self.draws.iter().copied();
        draws.enumerate().map(renumbered).collect()
    }
}

/// Converts a draw for the CPU sampler, whose logits begin at row `first_row`.
pub(super) fn cpu_request<'a>(draw: &DrawRequest<'a>, first_row: usize) -> sample::Request<'a> {
    sample::Request {
        row: draw.logits_row - first_row,
        banned: draw.banned,
        u: draw.stream.uniform(draw.row, draw.sample, draw.position),
    }
}
