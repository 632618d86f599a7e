//! Decoding on a GPU: rounds of a few steps, whose layers are one launch of a graph that was recorded once.
//!
//! The host reads what was drawn after a round only, so the GPU seldom waits for it. Rows that have ended in the meantime draw
//! on, and what they draw is dropped. Steps have all rows, half of them, half of those…, so few numbers of rows occur, and a
//! later call finds a recorded step for each of them.

mod cache;
mod network;
mod recorded_steps;
mod recording;

use std::sync::Arc;

use rlhf_kernels::attention::gpu::{LARGEST_PAGE, PagedLayout};
use rlhf_kernels::cuda::{self, Gpu, nvtx};
use rlhf_kernels::delta::States;
use rlhf_kernels::sample::gpu::drawn;
use rlhf_plan::kv_cache;
use tch::{Device, Kind, Tensor};

use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest};
use super::sampling::DrawResult;
use super::{GenerationRequest, mixer};
use crate::fault::{Fault, Result};
use crate::model::Model;
use network::{Network, Round};
use recorded_steps::{RecordedSteps, Recordings};

const _: () = assert!(
    kv_cache::LARGEST_PAGE <= LARGEST_PAGE,
    "the attention kernels read whole pages"
);

/// Steps of a round.
const ROUND: usize = 8;
/// Rows of any step at least. libtorch takes a single row for a bias, and its product for that allocates a workspace, which a CUDA
/// graph capture must not.
const FEWEST_ROWS: usize = 2;
/// Rows of a step at least, where the tokens of replies take rows too.
const READING_ROWS: usize = 32;

/// How many turns the responses of a call may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turns {
    One,
    Several,
}

/// A model on a GPU with its cache.
pub(super) struct Decoder<'a> {
    model: &'a Model,
    request: &'a GenerationRequest<'a>,
    turns: Turns,
    gpu: Gpu,
    slots: PagedLayout,
    /// Pages that have memory.
    pool: usize,
    states: Option<States>,
    recorded: RecordedSteps,
}

/// Whether the kernels are made for the model's heads.
pub(super) fn serves(model: &Model) -> bool {
    let dim = model.config.head_dim;
    let widest = model
        .config
        .delta
        .as_ref()
        .map(|delta| delta.shape.key_dim.max(delta.shape.value_dim));
    dim <= 256 && dim.is_multiple_of(4) && widest <= Some(States::WIDEST)
}

/// What a kernel's launcher refuses is a fault of ours, unless the device is full.
pub(super) fn kernel_fault<T>(result: std::result::Result<T, String>) -> Result<T> {
    result.map_err(|why| Fault::full(&why).unwrap_or_else(|| Fault::new(why)))
}

impl<'a> Decoder<'a> {
    /// A decoder with its pool of KV pages, each of `page` tokens.
    pub(super) fn new(
        model: &'a Model,
        request: &'a GenerationRequest<'a>,
        page: usize,
        turns: Turns,
    ) -> Result<Self> {
        let Device::Cuda(ordinal) = model.device() else {
            return Err(Fault::new("a model on the processor is decoded there"));
        };
        let longest = request.sampling.max_tokens;
        let positions = match turns {
            Turns::One => request.longest_prompt() + longest,
            Turns::Several => model.config.positions,
        };
        let mut decoder = Decoder {
            model,
            request,
            turns,
            gpu: kernel_fault(cuda::gpu(ordinal))?,
            slots: kernel_fault(PagedLayout::new(mixer::shape(&model.config), page, &[]))?,
            pool: 0,
            states: mixer::states(model),
            recorded: RecordedSteps::take(model, positions)?,
        };
        decoder.resize(request.cache.tokens.min(request.wanted(page)) / page)?;
        Ok(decoder)
    }

    /// Frees the cache, and leaves the recorded steps to the model's next call.
    pub(super) fn keep_recordings(self) -> Result<()> {
        self.recorded.keep(self.model)
    }

    /// Grows the pool where the reserved pages exceed it: for long replies, or for a response that exceeds the capacity alone.
    fn allocate(&mut self) -> Result<()> {
        if self.slots.pages.count() <= self.pool {
            return Ok(());
        }
        // Growing copies the cache, so it takes a quarter more where the capacity allows.
        let (needed, capacity) = (
            self.slots.pages.count(),
            self.request.cache.tokens / self.slots.pages.size(),
        );
        self.resize((needed + needed / 4).min(capacity).max(needed))
    }

    fn resize(&mut self, pages: usize) -> Result<()> {
        self.pool = pages;
        kernel_fault(
            self.recorded
                .layers
                .grow(self.slots.elements(pages), self.model.device()),
        )
    }

    fn network(&mut self) -> (Network<'_>, &mut Recordings) {
        let network = Network {
            model: self.model,
            request: self.request,
            gpu: self.gpu.clone(),
            angles: &self.recorded.angles,
            layers: &self.recorded.layers,
            slots: &self.slots,
            states: self.states.as_ref(),
        };
        (network, &mut self.recorded.recordings)
    }
}

impl Backend for Decoder<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: match self.turns {
                Turns::One => self.request.max_running(),
                Turns::Several => self.request.max_running().max(READING_ROWS),
            },
            repeats: match self.model.groups.stages.members().len() {
                // A state cannot take back what was drawn behind the end of a turn.
                1 if self.states.is_some() && self.turns == Turns::Several => 1,
                // A round reaches into one further page at most.
                1 => ROUND.min(self.slots.pages.size()),
                // The first stage has to be told what the last one drew.
                _ => 1,
            },
            in_flight: 1,
        }
    }

    fn prefill(
        &mut self,
        prompts: &[(usize, Arc<[u32]>)],
        draws: &[DrawRequest],
    ) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("prefill");
        for (slot, prompt) in prompts {
            self.slots.pages.reserve(*slot, prompt.len());
            if let Some(states) = &mut self.states {
                states.begin(*slot, None);
            }
        }
        self.allocate()?;
        // Products of another size round differently, and which prompts come together depends on a partner's pace.
        let together = if self.turns == Turns::One {
            prompts.len()
        } else {
            1
        };
        let (model, (network, _)) = (self.model, self.network());
        let hidden = prompts
            .chunks(together)
            .filter_map(|prompts| network.fill(prompts).transpose());
        let logits: Vec<Tensor> = hidden
            .map(|hidden| Ok(model.whole_logits(model.logits(&hidden?))))
            .collect::<Result<_>>()?;
        match &logits[..] {
            [] => Ok(vec![]),
            [all] => network.draw(all, draws),
            parts => network.draw(&Tensor::cat(parts, 0), draws),
        }
    }

    fn step(&mut self, step: &DecodeStep) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("decode round");
        for place in &step.places {
            self.slots
                .pages
                .reserve(place.own.slot, place.own.len + step.repeats - 1);
        }
        self.allocate()?;
        mixer::begin(&mut self.states, &step.places);
        let rows = match self.turns {
            Turns::One => enough(self.limits().tokens, step.tokens.len()),
            // One size, for the same reason as in `prefill`.
            Turns::Several => self.limits().tokens,
        };
        let (network, recordings) = self.network();
        let mut round = Round::new(
            &network,
            recordings.of(rows.max(FEWEST_ROWS), network.model)?,
            step,
        )?;
        for _ in 0..step.repeats {
            network.step(&mut round)?;
        }
        round.drawn()
    }

    fn release(&mut self, slot: usize) {
        self.slots.pages.release(slot);
        if let Some(states) = &mut self.states {
            states.release(slot);
        }
    }

    fn allocated_tokens(&self) -> usize {
        self.slots.pages.held()
    }
}

/// Rows for so many live ones: the fewest of all, half of them, half of those…
fn enough(all: usize, live: usize) -> usize {
    let halves = std::iter::successors(Some(all), |rows| (*rows > 1).then(|| rows.div_ceil(2)));
    halves
        .take_while(|rows| *rows >= live)
        .last()
        .unwrap_or(all)
}

/// Draws of some steps, read from the GPU: tokens and log-probabilities `[steps, rows]`.
fn read(tokens: &Tensor, logps: &Tensor) -> Result<Vec<DrawResult>> {
    let tokens = Vec::<i64>::try_from(tokens.to_device(Device::Cpu).view(-1))?;
    let logps = Vec::<f32>::try_from(logps.to_device(Device::Cpu).view(-1))?;
    Ok(tokens
        .into_iter()
        .zip(logps)
        .map(|(t, l)| drawn(t, l))
        .collect())
}

/// An empty tensor for a GPU's results.
fn room(shape: &[i64], kind: Kind, device: Device) -> Tensor {
    Tensor::empty(shape, (kind, device))
}
