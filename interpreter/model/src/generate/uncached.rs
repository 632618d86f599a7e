//! Decoding without a KV cache: every step recomputes all sequences from their first token.
//!
//! It is slow, but runs the scoring pass and so supports every dtype and parallel layout. It is the reference for the cached
//! decoders.

use std::collections::HashMap;
use std::sync::Arc;

use rlhf_kernels::sample::{self, Rule};
use tch::{Kind, Tensor};

use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest, cpu_request};
use super::sampling::DrawResult;
use super::{GenerationRequest, logits_exchange};
use crate::Model;
use crate::batch::TokenBatch;
use crate::executors::{PrefillChunk, SlotPrompts};
use crate::fault::Result;

/// A model with the tokens of each slot.
pub(super) struct Uncached<'a> {
    model: &'a Model,
    rule: Rule,
    slots: HashMap<usize, Vec<u32>>,
}

impl<'a> Uncached<'a> {
    pub(super) fn new(model: &'a Model, request: &GenerationRequest) -> Self {
        Uncached { model, rule: request.rule(), slots: HashMap::new() }
    }

    /// Samples next tokens. The `logits_row` of a draw is the index of the sequence that it continues.
    fn draw(
        &self,
        sequences: Vec<Arc<[u32]>>,
        draws: &[DrawRequest],
        selected: Option<&mut Vec<Tensor>>,
    ) -> Result<Vec<DrawResult>> {
        let Some(local_logits) = self.model.last_logits(&TokenBatch::unanswered(sequences), selected) else {
            return Ok(vec![]);
        };

        let logits = logits_exchange::all_gather(&*self.model.groups.tensor, &local_logits, self.model.config.vocab)?;
        let vocabulary = logits.size()[1] as usize;
        let logits = Vec::<f32>::try_from(logits.to_kind(Kind::Float).contiguous().view(-1))?;

        let requests: Vec<_> = draws.iter().map(|draw| cpu_request(draw, 0)).collect();
        Ok(sample::sample_rows(&logits, vocabulary, &self.rule, &requests))
    }
}

impl Backend for Uncached<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: usize::MAX,
            repeats: 1,
            in_flight: 1,
            chunk_tokens: usize::MAX,
            prefill_tokens: usize::MAX,
            rows_per_response: usize::MAX,
        }
    }

    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        for (slot, tokens) in prompts {
            self.slots.insert(*slot, tokens.to_vec());
        }
        let sequences = prompts.iter().map(|(_, tokens)| tokens.clone());
        self.draw(sequences.collect(), draws, None)
    }

    fn prefill_chunks(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        for chunk in chunks {
            self.slots.entry(chunk.slot).or_default().extend(chunk.tokens);
        }
        Ok(())
    }

    fn step(&mut self, step: &DecodeStep, selected: Option<&mut Vec<Tensor>>) -> Result<Vec<DrawResult>> {
        for (token, place) in step.tokens.iter().zip(&step.places) {
            self.slots.entry(place.own.slot).or_default().push(*token);
        }
        let sequences = step.draws.iter().map(|draw| {
            let place = step.places[draw.logits_row];
            let spans = place.context.into_iter().chain([place.own]);
            let tokens = spans.flat_map(|span| &self.slots[&span.slot]);
            tokens.copied().collect()
        });
        self.draw(sequences.collect(), &step.compact_draws(), selected)
    }

    fn release(&mut self, slot: usize) {
        self.slots.remove(&slot);
    }

    fn allocated_tokens(&self) -> usize {
        0
    }
}
