//! What the engine asks of a device: prompts and steps, each followed by draws.

use std::sync::Arc;

use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample;
pub(super) use rlhf_kernels::sample::gpu::Request as DrawRequest;

use super::sampling::DrawResult;
use crate::fault::Result;

/// A model's part of decoding, with its cache. Only the last stage of a pipeline gives draws.
pub(super) trait Backend {
    fn limits(&self) -> BatchLimits;

    /// Computes prompts, each into its slot. The `line` of a draw is the prompt that it follows.
    fn prefill(
        &mut self,
        prompts: &[(usize, Arc<[u32]>)],
        draws: &[DrawRequest],
    ) -> Result<Vec<DrawResult>>;

    /// Gives the draws of the first repetition, then those of the next.
    fn step(&mut self, step: &DecodeStep) -> Result<Vec<DrawResult>>;

    /// Frees what a slot holds.
    fn release(&mut self, slot: usize);

    /// Positions that the pages of all slots have room for.
    fn allocated_tokens(&self) -> usize;
}

/// How much work a backend takes at a time.
#[derive(Clone, Copy)]
pub(super) struct BatchLimits {
    /// Tokens of a step.
    pub tokens: usize,
    /// Repetitions of a step.
    pub repeats: usize,
    /// Steps under way: one per stage keeps a pipeline busy.
    pub in_flight: usize,
}

/// New tokens of some sequences.
#[derive(Default)]
pub(super) struct DecodeStep<'a> {
    pub tokens: Vec<u32>,
    pub places: Vec<TokenSlot>,
    /// The `line` of each is the token that it follows; lines ascend.
    pub draws: Vec<DrawRequest<'a>>,
    /// How often it runs, each time on what was drawn. More than once only if a draw follows every token.
    pub repeats: usize,
}

/// A draw for the processor's sampler, whose logits begin at line `first`.
pub(super) fn cpu_request<'a>(
    next: &DrawRequest<'a>,
    first: usize,
    stream: Stream,
) -> sample::Request<'a> {
    sample::Request {
        row: next.line - first,
        banned: next.banned,
        u: stream.uniform(next.row, next.sample, next.position),
    }
}
