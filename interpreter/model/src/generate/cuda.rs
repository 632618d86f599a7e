//! The generation backend on a GPU: multi-step decoding, where each step replays a CUDA graph and samples on the device.
//!
//! The host reads the sampled tokens only after a round of steps, so the GPU seldom waits for it. Rows that end within a round
//! decode on, and their tokens are dropped. Batches are padded to the full size, half of it, a quarter…, so few graphs exist.

use rlhf_kernels::FastPath;
use rlhf_kernels::attention::gpu::{LARGEST_PAGE, PagedLayout};
use rlhf_kernels::cuda::{self, Gpu, Out, Real, Span, nvtx};
use rlhf_kernels::delta::States;
use rlhf_kernels::sample::gpu::{History, Logits, Requests, drawn};
use rlhf_kernels::sample::plain;
use rlhf_plan::kv_cache::{self, ROUND};
use tch::{Device, Kind, Tensor};

use super::GenerationRequest;
use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest};
use super::prefix_cache::PrefixCache;
use super::sampling::DrawResult;
use crate::Model;
use crate::executors::cache_layout::{CacheLayout, Growth};
use crate::executors::cuda_decode::{CudaExecutor, GraphCache, GraphSteps, kernel_fault};
use crate::executors::{PrefillChunk, SlotPrompts, begin_states};
use crate::fault::{Fault, Result};
use crate::sizes::SIZES;

const _: () = assert!(kv_cache::LARGEST_PAGE <= LARGEST_PAGE, "the attention kernels read whole pages");

/// Cached keys that count as one token of a prefill pass, which gathers one layer's keys and values at a time.
pub const KEYS_PER_TOKEN: usize = 4;

/// The number of turns that the responses of a call may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turns {
    One,
    Several,
}

/// This rank's shard of a model, with its KV cache.
pub(super) struct CudaBackend<'a> {
    model: &'a Model,
    request: &'a GenerationRequest<'a>,
    turns: Turns,
    /// The budget of a prefill pass in tokens.
    prefill_tokens: usize,
    gpu: Gpu,
    slots: PagedLayout,
    layout: CacheLayout,
    /// KV pages that have memory.
    allocated_pages: usize,
    states: Option<States>,
    prefixes: PrefixCache,
    graphs: GraphCache,
}

/// Samples on the device during some steps, and keeps the tokens and log-probabilities there, `[steps, rows]`.
struct DeviceSampler<'a> {
    request: &'a GenerationRequest<'a>,
    rows: &'a [DrawRequest<'a>],
    draws: Requests,
    tokens: Tensor,
    logps: Tensor,
}

impl<'a> CudaBackend<'a> {
    /// A backend with a KV cache whose pages have `page` tokens.
    pub(super) fn new(model: &'a Model, request: &'a GenerationRequest<'a>, page: usize, turns: Turns) -> Result<Self> {
        let Device::Cuda(ordinal) = model.device() else {
            return Err(Fault::new("a model on the CPU is decoded there"));
        };
        let positions = match turns {
            Turns::One => request.longest_prompt() + request.sampling.max_tokens,
            Turns::Several => model.config.positions,
        };
        let layout = CacheLayout::new(model, page);
        let groups = layout.groups;
        // Its vote comes before any allocation can fail.
        let graphs = GraphCache::take(model, &layout, positions)?;
        let mut backend = CudaBackend {
            model,
            request,
            turns,
            prefill_tokens: match turns {
                Turns::One => super::prefill_tokens(request.prompts),
                Turns::Several => SIZES.gpu_prefill_tokens,
            },
            gpu: kernel_fault(cuda::gpu(ordinal))?,
            slots: kernel_fault(PagedLayout::new(layout.shape, page, &[]))?,
            layout,
            allocated_pages: 0,
            states: model.recurrent_states(),
            prefixes: PrefixCache::new(model, page),
            graphs,
        };
        backend.resize(groups.pages_in(request.cache.tokens.min(request.wanted(&groups))))?;
        Ok(backend)
    }

    /// Frees the KV cache, and leaves the CUDA graphs to the model's next call.
    pub(super) fn keep_graphs(self) -> Result<()> {
        self.graphs.keep(self.model)
    }

    /// Grows the KV cache where the reserved pages exceed it: for long observations, or a response that exceeds the capacity alone.
    fn allocate(&mut self) -> Result<()> {
        let needed = self.slots.pages.count();
        let capacity = self.layout.groups.pages_in(self.request.cache.tokens);
        if needed <= self.allocated_pages {
            return Ok(());
        }
        // Growing copies the cache, so it takes a quarter more where the capacity allows.
        self.resize((needed + needed / 4).min(capacity).max(needed))
    }

    fn resize(&mut self, pages: usize) -> Result<()> {
        self.allocated_pages = pages;
        let len = self.slots.elements(pages);
        kernel_fault(self.graphs.kv_cache.grow(len, self.model.device()))
    }

    /// Gives the chunks' slots their pages, and a recurrent state to those that have none yet.
    fn reserve(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        self.layout.advance(&mut self.slots.pages, &Vec::from_iter(chunks.iter().map(PrefillChunk::growth)));
        for chunk in chunks {
            let is_new = chunk.start == 0 || chunk.source.is_some();
            if let Some(states) = self.states.as_mut().filter(|_| is_new) {
                let prompt = chunk.context.map(|prompt| prompt.slot);
                states.begin(chunk.slot, chunk.source.or(prompt));
            }
        }
        self.allocate()
    }

    /// Prefills chunks of distinct slots. The last stage gets the residual at each one's last token, in parts of `[chunks, hidden]`.
    fn prefill_together(&mut self, chunks: &[PrefillChunk]) -> Result<Vec<Tensor>> {
        self.reserve(chunks)?;
        let turns = self.turns;
        let budget = self.prefill_tokens;
        let (executor, _) = self.executor();
        let mut chunks = chunks.to_vec();
        // An environment's prompts are not known when the KV cache is sized, so no memory is left for a longer pass.
        for rest in chunks.iter_mut().filter(|_| turns == Turns::Several) {
            while rest.tokens.len() > budget {
                let (first, others) = rest.clone().split_at(budget);
                executor.prefill(&[first])?;
                *rest = others;
            }
        }
        passes(&chunks, budget).filter_map(|pass| executor.prefill(pass).transpose()).collect()
    }

    fn executor(&mut self) -> (CudaExecutor<'_>, &mut GraphSteps) {
        let executor = CudaExecutor {
            model: self.model,
            gpu: self.gpu.clone(),
            rope: &self.graphs.rope,
            kv_cache: &self.graphs.kv_cache,
            slots: &self.slots,
            layout: &self.layout,
            states: self.states.as_ref(),
        };
        (executor, &mut self.graphs.steps)
    }
}

impl Backend for CudaBackend<'_> {
    fn limits(&self) -> BatchLimits {
        BatchLimits {
            tokens: match self.turns {
                Turns::One => self.request.max_running(),
                Turns::Several => self.request.max_running().max(SIZES.episode_rows),
            },
            repeats: match self.model.shard.pp.count {
                // A recurrent state cannot drop tokens that were sampled after the end of a turn.
                1 if self.states.is_some() && self.turns == Turns::Several => 1,
                // A round reaches into one further page at most.
                1 => ROUND.min(self.slots.pages.size()),
                // The first pipeline stage needs the last one's tokens.
                _ => 1,
            },
            in_flight: 1,
            chunk_tokens: SIZES.gpu_chunk_tokens,
            prefill_tokens: self.prefill_tokens,
            rows_per_response: SIZES.gpu_rows_per_response,
        }
    }

    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("prefill");
        let (common, rests) = self.prefixes.insert(prompts);
        self.prefill_together(common.as_slice())?;
        let residuals = self.prefill_together(&rests)?;
        let model = self.model;
        let request = self.request;
        let logits = |residual| model.whole_logits(model.logits(&residual));
        let logits = match &residuals.into_iter().map(logits).collect::<Vec<_>>()[..] {
            [] => return Ok(vec![]),
            [all] => all.shallow_clone(),
            parts => Tensor::cat(parts, 0),
        };
        let mut sampler = DeviceSampler::new(request, draws, 1, model.device())?;
        let like = (Kind::Int64, model.device());
        let unread = Tensor::empty([draws.len() as i64], like);
        sampler.sample(&self.gpu, &Tensor::zeros([1], like), &logits, &unread)?;
        sampler.read()
    }

    fn prefill_chunks(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        let _range = nvtx::range("prefill chunk");
        self.prefill_together(chunks).map(drop)
    }

    fn step(&mut self, step: &DecodeStep, mut selected: Option<&mut Vec<Tensor>>) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("decode round");
        self.layout.advance(&mut self.slots.pages, &Growth::of_steps(&step.places, step.repeats));
        self.allocate()?;
        begin_states(&mut self.states, &step.places);
        let rows = padded(self.limits().tokens, step.tokens.len());
        let model = self.model;
        let request = self.request;
        let (executor, steps) = self.executor();
        let graph = steps.of(rows, &executor)?;
        graph.begin(&executor, &step.places, step.repeats)?;
        let of_rows = |mut values: Vec<i64>| {
            values.resize(rows, 0);
            Tensor::from_slice(&values).to_device(model.device())
        };
        let positions = step.places.iter().map(|place| place.position as i64);
        let positions = of_rows(positions.collect());
        let tokens = of_rows(step.tokens.iter().map(|token| i64::from(*token)).collect());
        let samples = model.shard.is_last() && !step.draws.is_empty();
        let sampler = samples.then(|| DeviceSampler::new(request, &step.draws, step.repeats, model.device()));
        let mut sampler = sampler.transpose()?;
        let drawn_rows = selected.is_some().then(|| step.drawn_rows().to_device(model.device()));
        for _ in 0..step.repeats {
            let _range = nvtx::range("decode step");
            let logits = executor.forward(graph, &tokens, &positions)?;
            if let Some((logits, sampler)) = logits.zip(sampler.as_mut()) {
                let logits = model.whole_logits(logits);
                sampler.sample(&executor.gpu, &graph.counter, &logits, &tokens)?;
            }
            if let Some((selected, rows)) = selected.as_mut().zip(drawn_rows.as_ref()) {
                selected.push(graph.selected_experts().index_select(1, rows));
            }
            graph.counter += 1;
        }
        sampler.map_or(Ok(vec![]), |sampler| sampler.read())
    }

    fn release(&mut self, slot: usize) {
        self.prefixes.release(slot);
        self.layout.slots(slot).for_each(|slot| self.slots.pages.release(slot));
        self.states.iter_mut().for_each(|states| states.release(slot));
    }

    fn allocated_tokens(&self) -> usize {
        self.layout.allocated_tokens(&self.slots.pages)
    }
}

impl<'a> DeviceSampler<'a> {
    fn new(
        request: &'a GenerationRequest<'a>,
        draws: &'a [DrawRequest<'a>],
        steps: usize,
        device: Device,
    ) -> Result<Self> {
        let shape = [steps as i64, draws.len() as i64];
        Ok(DeviceSampler {
            request,
            rows: draws,
            draws: kernel_fault(Requests::new(draws, steps, device))?,
            tokens: Tensor::empty(shape, (Kind::Int64, device)),
            logps: Tensor::empty(shape, (Kind::Float, device)),
        })
    }

    /// Samples the step that `counter` names from the whole vocabulary's logits, and writes the tokens to the first rows of
    /// `next` too. Padding rows keep their token.
    fn sample(&mut self, gpu: &Gpu, counter: &Tensor, logits: &Tensor, next: &Tensor) -> Result<()> {
        let mut next = next.narrow(0, 0, self.tokens.size()[1]);
        if !FastPath::Sampler.is_enabled() && !self.rows.is_empty() {
            let step = counter.int64_value(&[0]);
            let request = self.request;
            let [tokens, logps] = plain::sample(logits, self.rows, step as u32, &request.rule());
            self.tokens.get(step).copy_(&tokens);
            self.logps.get(step).copy_(&logps);
            // An error code is no input for the next step.
            next.copy_(&tokens.clamp_min(0));
            return Ok(());
        }
        kernel_fault((|| {
            let from = Logits {
                logits: Span::<Real>::of(logits)?,
                vocabulary: logits.size()[1] as usize,
                rule: self.request.rule(),
            };
            let history = History { tokens: Out::of(&mut self.tokens)?, logps: Out::of(&mut self.logps)? };
            self.draws.sample(gpu, Span::of(counter)?, &from, Out::of(&mut next)?, history)
        })())
    }

    /// Copies the results of all steps to the host.
    fn read(&self) -> Result<Vec<DrawResult>> {
        let tokens = Vec::<i64>::try_from(self.tokens.to_device(Device::Cpu).view(-1))?;
        let logps = Vec::<f32>::try_from(self.logps.to_device(Device::Cpu).view(-1))?;
        Ok(tokens.into_iter().zip(logps).map(|(token, logp)| drawn(token, logp)).collect())
    }
}

/// Groups consecutive chunks into prefill passes within the token budget. A chunk that exceeds it is a pass of its own.
fn passes<'c, 't>(chunks: &'c [PrefillChunk<'t>], budget: usize) -> impl Iterator<Item = &'c [PrefillChunk<'t>]> {
    let tokens = |chunk: &PrefillChunk| chunk.tokens.len() + chunk.positions().start / KEYS_PER_TOKEN;
    let mut held = chunks.first().map_or(0, tokens);
    chunks.chunk_by(move |_, next| {
        let fits = held + tokens(next) <= budget;
        held = tokens(next) + if fits { held } else { 0 };
        fits
    })
}

/// The batch size for so many running rows: the smallest of `all`, half of it, a quarter… that holds them.
fn padded(all: usize, running: usize) -> usize {
    let halves = std::iter::successors(Some(all), |rows| (*rows > 1).then(|| rows.div_ceil(2)));
    halves.take_while(|rows| *rows >= running).last().unwrap_or(all)
}
