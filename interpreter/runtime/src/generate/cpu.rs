//! The generation backend on a CPU: prefill with a shared prefix, decode steps, and sampling.

use std::ops::Range;
use std::sync::Arc;

use rlhf_kernels::attention::{Prefix, TokenSlot};
use rlhf_kernels::panel::{LANES, Panels};
use rlhf_kernels::parallel;
use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample::{self, Request, Rule};

use super::GenerationRequest;
use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest, cpu_request};
use super::sampling::{DrawResult, VocabParallelLogits};
use crate::fault::Result;
use crate::model::Model;
use crate::model::executors::SlotPrompts;
use crate::model::executors::cpu_decode::{CpuExecutor, CpuHead};
use crate::sizes::SIZES;

/// This rank's shard of a model, with its KV cache.
pub(super) struct CpuBackend<'m> {
    model: &'m Model,
    executor: CpuExecutor<'m>,
    /// None on earlier pipeline stages, which sample nothing.
    head: Option<CpuHead<'m>>,
    rule: Rule,
    stream: Stream,
    logits: Vec<f32>,
}

impl<'m> CpuBackend<'m> {
    pub(super) fn new(model: &'m Model, request: &GenerationRequest) -> Result<Self> {
        Ok(CpuBackend {
            model,
            executor: CpuExecutor::new(model)?,
            head: CpuHead::new(model)?,
            rule: request.rule(),
            stream: request.stream(),
            logits: Vec::new(),
        })
    }

    fn forward(&mut self, tokens: &[u32], places: &[TokenSlot]) -> Result<()> {
        crate::watchdog::step();
        self.executor.forward(tokens, places)
    }

    /// Prefills the prefix of all prompts once, such as a system message, and copies its state to each. Returns its length.
    fn prefill_prefix(&mut self, prompts: SlotPrompts) -> Result<usize> {
        let [(slot, first), others @ ..] = prompts else {
            return Ok(0);
        };
        // A prompt's last token is never shared: its logits are needed.
        let shared = |(_, other): &(usize, Arc<[u32]>)| {
            let pairs = first[..first.len() - 1]
                .iter()
                .zip(&other[..other.len() - 1]);
            pairs.take_while(|(a, b)| a == b).count()
        };
        let prefix = others.iter().map(shared).min().unwrap_or(0);
        let chunk = SIZES.cpu_prefill_tokens;
        for (tokens, places) in first[..prefix]
            .chunks(chunk)
            .zip(prompt_places(*slot, 0..prefix).chunks(chunk))
        {
            self.forward(tokens, places)?;
        }
        for (other, _) in others {
            self.executor.fork(*slot, *other, prefix);
        }
        Ok(prefix)
    }

    /// Samples from rows of the residual, a few rows' logits at a time.
    fn sample(&mut self, residual: &Panels, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let (Some(head), logits, rule) = (&mut self.head, &mut self.logits, &self.rule) else {
            return Ok(vec![]);
        };
        let (model, mut sampled) = (self.model, Vec::with_capacity(draws.len()));
        for chunk in draws
            .chunk_by(|a, b| a.logits_row / SIZES.sampled_rows == b.logits_row / SIZES.sampled_rows)
        {
            let rows: Vec<usize> =
                (chunk[0].logits_row..=chunk[chunk.len() - 1].logits_row).collect();
            let requests: Vec<Request> = chunk
                .iter()
                .map(|draw| cpu_request(draw, rows[0], self.stream))
                .collect();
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

fn prompt_places(slot: usize, positions: Range<usize>) -> Vec<TokenSlot> {
    let place = |position| TokenSlot {
        position,
        context: None,
        own: Prefix {
            slot,
            len: position + 1,
        },
    };
    positions.map(place).collect()
}

impl Backend for CpuBackend<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: SIZES.cpu_prefill_tokens,
            repeats: 1,
            in_flight: self.model.shard.pp.count,
        }
    }

    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let (mut tokens, mut places, mut ends) = (vec![], vec![], vec![]);
        let prefix = self.prefill_prefix(prompts)?;
        for (slot, prompt) in prompts {
            tokens.extend_from_slice(&prompt[prefix..]);
            places.extend(prompt_places(*slot, prefix..prompt.len()));
            ends.push(tokens.len() - 1);
        }
        // Chunked prefill, with at least a chunk per pipeline stage.
        let each = tokens.len().div_ceil(self.model.shard.pp.count);
        let each = each.next_multiple_of(LANES).min(SIZES.cpu_prefill_tokens);
        let mut last = vec![];
        for (i, (tokens, places)) in tokens.chunks(each).zip(places.chunks(each)).enumerate() {
            self.forward(tokens, places)?;
            let here = ends.iter().filter(|end| *end / each == i);
            let here: Vec<usize> = here.map(|end| end % each).collect();
            last.extend(self.executor.residual().gather(&here).to_rows());
        }
        self.sample(&Panels::from_rows(&last, self.model.config.hidden), draws)
    }

    fn step(&mut self, step: &DecodeStep) -> Result<Vec<DrawResult>> {
        self.forward(&step.tokens, &step.places)?;
        let rows: Vec<usize> = step.draws.iter().map(|draw| draw.logits_row).collect();
        let residual = self.executor.residual().gather(&rows);
        self.sample(&residual, &step.compact_draws())
    }

    fn release(&mut self, slot: usize) {
        self.executor.release(slot);
    }

    fn allocated_tokens(&self) -> usize {
        self.executor.kv_cache().table().held()
    }
}
