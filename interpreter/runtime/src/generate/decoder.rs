//! A model that decodes, whole or cut: its network here and the ranks that have the rest.
//!
//! What ranks exchange is between the pieces of work for the compute threads, never inside: a thread that waited for
//! another rank would keep others from their work.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use rlhf_kernels::attention::{KvCache, Prefix, TokenSlot};
use rlhf_kernels::panel::{LANES, Panels};
use rlhf_kernels::parallel;
use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample::{self, Request, Rule};

use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest, cpu_request};
use super::ends::{Entry, Exit};
use super::mixer::{self, Past};
use super::network::Network;
use super::sampling::{DrawResult, VocabParallelLogits};
use crate::fault::Result;
use crate::model::Model;
use crate::sizes::SIZES;

/// A model's part of decoding and its peers.
pub(super) struct Decoder<'m> {
    model: &'m Model,
    entry: Option<Entry<'m>>,
    network: Network<'m>,
    exit: Option<Exit<'m>>,
    past: Past,
    rule: Rule,
    stream: Stream,
    logits: Vec<f32>,
    /// The other parts of the layers here.
    tensor: &'m dyn Group,
    /// The other layers.
    stages: &'m dyn Group,
}

impl<'m> Decoder<'m> {
    pub(super) fn new(model: &'m Model, request: &super::GenerationRequest) -> Result<Self> {
        let network = Network::new(model)?;
        Ok(Decoder {
            model,
            entry: Entry::new(model)?,
            past: Past {
                cache: KvCache::new(mixer::shape(&model.config), []),
                states: mixer::states(model),
            },
            network,
            exit: Exit::new(model)?,
            rule: request.rule(),
            stream: request.stream(),
            logits: Vec::new(),
            tensor: &*model.groups.tensor,
            stages: &*model.groups.stages,
        })
    }

    /// Runs the layers here on one token for each place. The last stage has their hidden states after it.
    fn forward(&mut self, tokens: &[u32], places: &[TokenSlot]) -> Result<()> {
        crate::watchdog::step();
        let (network, entry, past) = (&mut self.network, &self.entry, &mut self.past);
        mixer::begin(&mut past.states, places);
        for place in places {
            past.cache.reserve(place.own.slot, place.own.len);
            network.reach(&self.model.config, place.position);
        }
        let place = self.stages.place();
        if self.tensor.members().len() == 1 {
            if entry.is_none() {
                network.receive(self.stages, places.len())?;
            }
            parallel::run(|| {
                if let Some(entry) = entry {
                    network.x.resize(tokens.len());
                    entry.embed(tokens, places, &mut network.x);
                }
                network.forward(past, places);
            });
        } else {
            match entry {
                None => network.receive(self.stages, places.len())?,
                Some(entry) => {
                    network.x.clear(tokens.len());
                    entry.embed(tokens, places, &mut network.x);
                    let sum = network.x.to_tensor();
                    self.tensor.all_reduce(&sum, Combine::Sum)?;
                    network.x.copy_tensor(&sum);
                }
            }
            network.forward_apart(past, places, self.tensor)?;
        }
        if self.exit.is_none() {
            // Dropped, the message goes on: this stage has other rows to work on.
            self.stages.send(&network.x.to_tensor(), place + 1)?;
        }
        Ok(())
    }

    /// Computes once what all prompts begin with, as a system message, and gives each a copy. Says how many tokens that is.
    fn prefill_common(&mut self, prompts: &[(usize, Arc<[u32]>)]) -> Result<usize> {
        let [(slot, first), others @ ..] = prompts else {
            return Ok(0);
        };
        // A prompt's last token is its own: a draw follows it.
        let alike = |other: &[u32]| {
            first[..first.len() - 1]
                .iter()
                .zip(&other[..other.len() - 1])
                .take_while(|(a, b)| a == b)
                .count()
        };
        let common = others
            .iter()
            .map(|(_, other)| alike(other))
            .min()
            .unwrap_or(0);
        for (tokens, places) in first[..common]
            .chunks(SIZES.cpu_prefill_tokens)
            .zip(prompt_places(*slot, 0..common).chunks(SIZES.cpu_prefill_tokens))
        {
            self.forward(tokens, places)?;
        }
        for (other, _) in others {
            self.past.cache.copy(*slot, *other, common);
            if let Some(states) = self.past.states.as_mut().filter(|_| common > 0) {
                states.begin(*other, Some(*slot));
            }
        }
        Ok(common)
    }

    /// The draws that follow lines of `hidden`; none but on the last stage.
    fn draw(&mut self, hidden: &Panels, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let mut drawn = Vec::with_capacity(draws.len());
        for chunk in draws
            .chunk_by(|a, b| a.logits_row / SIZES.sampled_rows == b.logits_row / SIZES.sampled_rows)
        {
            let rows: Vec<usize> =
                (chunk[0].logits_row..=chunk[chunk.len() - 1].logits_row).collect();
            let requests: Vec<Request> = chunk
                .iter()
                .map(|next| cpu_request(next, rows[0], self.stream))
                .collect();
            drawn.extend(self.draw_rows(&hidden.gather(&rows), &requests)?);
        }
        Ok(drawn)
    }

    /// A draw for each request, whose row is one of `hidden`; none but on the last stage.
    fn draw_rows(&mut self, hidden: &Panels, requests: &[Request]) -> Result<Vec<DrawResult>> {
        let (Some(exit), logits, rule) = (&mut self.exit, &mut self.logits, &self.rule) else {
            return Ok(Vec::new());
        };
        if self.tensor.members().len() == 1 {
            return Ok(parallel::run(|| {
                exit.logits(hidden, logits);
                sample::sample_rows(logits, exit.tokens(), rule, requests)
            }));
        }
        parallel::run(|| exit.logits(hidden, logits));
        let config = &self.model.config;
        let apart = VocabParallelLogits {
            logits,
            tokens: self.model.shard.vocabulary(config),
            vocabulary: config.vocab,
            group: self.tensor,
        };
        apart.draw(rule, requests)
    }
}

fn prompt_places(slot: usize, positions: Range<usize>) -> Vec<TokenSlot> {
    positions
        .map(|position| TokenSlot {
            position,
            context: None,
            own: Prefix {
                slot,
                len: position + 1,
            },
        })
        .collect()
}

impl Backend for Decoder<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: SIZES.cpu_prefill_tokens,
            repeats: 1,
            in_flight: self.stages.members().len(),
        }
    }

    fn prefill(
        &mut self,
        prompts: &[(usize, Arc<[u32]>)],
        draws: &[DrawRequest],
    ) -> Result<Vec<DrawResult>> {
        let (mut tokens, mut places, mut ends) = (vec![], vec![], vec![]);
        let common = self.prefill_common(prompts)?;
        for (slot, prompt) in prompts {
            tokens.extend_from_slice(&prompt[common..]);
            places.extend(prompt_places(*slot, common..prompt.len()));
            ends.push(tokens.len() - 1);
        }
        // Each stage has some to compute while the others are at theirs.
        let each = tokens.len().div_ceil(self.stages.members().len());
        let each = each.next_multiple_of(LANES).min(SIZES.cpu_prefill_tokens);
        let mut last = vec![];
        for (i, (tokens, places)) in tokens.chunks(each).zip(places.chunks(each)).enumerate() {
            self.forward(tokens, places)?;
            let here = ends.iter().filter(|end| *end / each == i);
            let here: Vec<usize> = here.map(|end| end % each).collect();
            last.extend(self.network.x.gather(&here).to_rows());
        }
        self.draw(&Panels::from_rows(&last, self.model.config.hidden), draws)
    }

    fn step(&mut self, step: &DecodeStep) -> Result<Vec<DrawResult>> {
        self.forward(&step.tokens, &step.places)?;
        let lines: Vec<usize> = step.draws.iter().map(|next| next.logits_row).collect();
        let draws = step.draws.iter().enumerate();
        let draws: Vec<DrawRequest> = draws
            .map(|(line, next)| DrawRequest {
                logits_row: line,
                ..*next
            })
            .collect();
        self.draw(&self.network.x.gather(&lines), &draws)
    }

    fn release(&mut self, slot: usize) {
        self.past.cache.release(slot);
        if let Some(states) = &mut self.past.states {
            states.release(slot);
        }
    }

    fn allocated_tokens(&self) -> usize {
        self.past.cache.table().held()
    }
}
