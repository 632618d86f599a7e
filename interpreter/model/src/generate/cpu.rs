//! The generation backend on a CPU: prefill with a shared prefix, decode steps, and sampling.

use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::panel::{LANES, Panels};
use rlhf_kernels::parallel;
use rlhf_kernels::sample::{self, Request, Rule};
use tch::Tensor;

use super::GenerationRequest;
use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest, cpu_request};
use super::prefix_cache::{PrefixCache, SharingStep};
use super::sampling::{DrawResult, VocabParallelLogits};
use crate::Model;
use crate::executors::cpu_decode::{CpuExecutor, CpuHead};
use crate::executors::{PrefillChunk, SlotPrompts, image_rows};
use crate::fault::Result;
use crate::sizes::SIZES;
use crate::vision::ImageRows;

/// This rank's shard of a model, with its KV cache.
pub(super) struct CpuBackend<'m> {
    model: &'m Model,
    executor: CpuExecutor<'m>,
    prefixes: PrefixCache,
    /// None on earlier pipeline stages, which sample nothing.
    head: Option<CpuHead<'m>>,
    rule: Rule,
    logits: Vec<f32>,
}

impl<'m> CpuBackend<'m> {
    pub(super) fn new(model: &'m Model, request: &GenerationRequest) -> Result<Self> {
        Ok(CpuBackend {
            model,
            executor: CpuExecutor::new(model)?,
            prefixes: PrefixCache::new(model, 1),
            head: CpuHead::new(model)?,
            rule: request.rule(),
            logits: Vec::new(),
        })
    }

    fn forward(&mut self, tokens: &[u32], places: &[TokenSlot], images: &ImageRows) -> Result<()> {
        crate::fault::heartbeat();
        crate::counts::computed(&self.model.config, places.iter().map(|place| place.position));
        self.executor.forward(tokens, places, images)
    }

    /// Prefills chunks of distinct slots, and returns the residual at the last token of each, `[chunks, hidden]`.
    fn prefill_together(&mut self, chunks: &[PrefillChunk]) -> Result<Vec<f32>> {
        let mut tokens = vec![];
        let mut places = vec![];
        let mut ends = vec![];
        for chunk in chunks {
            if let Some(source) = chunk.source {
                self.executor.fork(source, chunk.slot, chunk.start);
            }
            tokens.extend_from_slice(chunk.tokens);
            places.extend(chunk.places());
            ends.push(tokens.len() - 1);
        }

        // At least a pass per pipeline stage.
        let pass_tokens = tokens.len().div_ceil(self.model.shard.pp.count);
        let pass_tokens = pass_tokens.next_multiple_of(LANES).min(SIZES.cpu_prefill_tokens);

        let mut residuals = vec![];
        let mut images = image_rows(chunks).into_iter().peekable();
        for (pass, (tokens, places)) in tokens.chunks(pass_tokens).zip(places.chunks(pass_tokens)).enumerate() {
            let pass_images = std::iter::from_fn(|| images.next_if(|(row, _)| row / pass_tokens == pass));
            self.forward(tokens, places, &Vec::from_iter(pass_images.map(|(row, token)| (row % pass_tokens, token))))?;

            let ends_in_pass = ends.iter().filter(|end| *end / pass_tokens == pass);
            let last_rows: Vec<usize> = ends_in_pass.map(|end| end % pass_tokens).collect();
            residuals.extend(self.executor.residual().gather(&last_rows).to_rows());
        }
        Ok(residuals)
    }

    /// Samples from rows of the residual, a few rows' logits at a time.
    fn sample(&mut self, residual: &Panels, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let (Some(head), logits, rule) = (&mut self.head, &mut self.logits, &self.rule) else {
            return Ok(vec![]);
        };

        let model = self.model;
        let mut sampled = Vec::with_capacity(draws.len());
        for chunk in draws.chunk_by(|a, b| a.logits_row / SIZES.sampled_rows == b.logits_row / SIZES.sampled_rows) {
            let rows: Vec<usize> = (chunk[0].logits_row..=chunk[chunk.len() - 1].logits_row).collect();
            let requests: Vec<Request> = chunk.iter().map(|draw| cpu_request(draw, rows[0])).collect();
            if model.shard.tp.count == 1 {
                sampled.extend(parallel::run(|| {
                    head.logits(&residual.gather(&rows), logits);
                    sample::sample_rows(logits, head.tokens(), rule, &requests)
                }));
                continue;
            }

            parallel::run(|| head.logits(&residual.gather(&rows), logits));
            let sharded = VocabParallelLogits {
                logits,
                tokens: model.shard.vocabulary(&model.config),
                vocabulary: model.config.vocab,
                group: &*model.groups.tensor,
            };
            sampled.extend(sharded.draw(rule, &requests)?);
        }
        Ok(sampled)
    }
}

impl Backend for CpuBackend<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: SIZES.cpu_prefill_tokens,
            repeats: 1,
            in_flight: self.model.shard.pp.count,
            chunk_tokens: SIZES.cpu_prefill_tokens,
            prefill_tokens: SIZES.cpu_prefill_tokens,
            rows_per_response: SIZES.cpu_prefill_tokens,
        }
    }

    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let (steps, suffixes) = self.prefixes.insert(prompts);
        for step in steps {
            match step {
                SharingStep::CopyState { from, to } => self.executor.copy_state(from, to),
                SharingStep::Prefill(chunks) => self.prefill_chunks(&chunks)?,
            }
        }
        let residuals = self.prefill_together(&suffixes)?;
        self.sample(&Panels::from_rows(&residuals, self.model.config.hidden), draws)
    }

    fn prefill_chunks(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        self.prefill_together(chunks).map(drop)
    }

    fn step(&mut self, step: &DecodeStep, selected: Option<&mut Vec<Tensor>>) -> Result<Vec<DrawResult>> {
        self.forward(&step.tokens, &step.places, &[])?;
        if let Some(selected) = selected {
            selected.push(self.executor.selected_experts().index_select(1, &step.drawn_rows()));
        }
        let rows: Vec<usize> = step.draws.iter().map(|draw| draw.logits_row).collect();
        let residual = self.executor.residual().gather(&rows);
        self.sample(&residual, &step.compact_draws())
    }

    fn release(&mut self, slot: usize) {
        self.prefixes.release(slot);
        self.executor.release(slot);
    }

    fn allocated_tokens(&self) -> usize {
        self.executor.allocated_tokens()
    }
}
