//! The generation backend on a GPU: multi-step decoding, where each step replays a CUDA graph and samples on the device.
//!
//! The host reads the sampled tokens only after a round of steps, so the GPU seldom waits for it. Rows that end within a round
//! decode on, and their tokens are dropped. Batches are padded to the full size, half of it, a quarter…, so few graphs exist.
//!
//! A pipeline has one micro-batch in flight per stage. They share graphs and buffers, since a stage runs them in stream order and
//! sends a copy of each residual.

use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::attention::gpu::{LARGEST_PAGE, PagedLayout};
use rlhf_kernels::cuda::{self, Gpu, nvtx};
use rlhf_kernels::delta::States;
use rlhf_kernels::sample::Rule;
use rlhf_plan::kv_cache::{self, ROUND};
use tch::{Device, Kind, Tensor};

use super::GenerationRequest;
use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest};
use super::device_sampler::DeviceSampler;
use super::prefix_cache::{PrefixCache, SharingStep};
use super::sampling::DrawResult;
use crate::Model;
use crate::executors::cache_layout::{CacheLayout, Growth};
use crate::executors::cuda_decode::{CudaExecutor, GraphCache, GraphSteps};
use crate::executors::history::TokenHistory;
use crate::executors::index_cache::IndexCache;
use crate::executors::pass_inputs::PassTokens;
use crate::executors::{PrefillChunk, SlotPrompts, begin_states};
use crate::fault::{Fault, Result};
use crate::sizes::SIZES;

const _: () = assert!(kv_cache::LARGEST_PAGE <= LARGEST_PAGE, "the attention kernels read whole pages");

/// This many cached keys count as one token in the budget of a prefill pass. They take memory because the pass gathers
/// them from the cache, one layer at a time.
pub const KEYS_PER_TOKEN: usize = 4;

/// The number of turns on one KV cache. With several, the lengths of the sequences are not known in advance.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turns {
    One,
    Several,
}

/// This rank's shard of a model, with its KV cache.
pub(super) struct CudaBackend<'a> {
    model: &'a Model,
    rule: Rule,
    /// Maximum responses in a step.
    max_running: usize,
    /// The capacity of the KV cache in pages.
    max_pages: usize,
    turns: Turns,
    /// The budget of a prefill pass in tokens.
    prefill_tokens: usize,
    gpu: Gpu,
    slots: PagedLayout,
    layout: CacheLayout,
    /// KV pages that have memory.
    allocated_pages: usize,
    states: Option<States>,
    history: Option<TokenHistory>,
    index_cache: Option<IndexCache>,
    prefixes: PrefixCache,
    graphs: GraphCache,
}

impl<'a> CudaBackend<'a> {
    /// A backend with a KV cache whose pages have `page` tokens.
    pub(super) fn new(model: &'a Model, request: &GenerationRequest, page: usize, turns: Turns) -> Result<Self> {
        let Device::Cuda(ordinal) = model.device() else {
            return Err(Fault::internal("CUDA decoding: the model is on the CPU"));
        };

        let positions = match turns {
            Turns::One => (request.longest_prompt() + request.sampling.max_tokens).min(model.config.positions),
            Turns::Several => model.config.positions,
        };
        let layout = CacheLayout::new(model, page);
        let groups = layout.groups;

        // Ranks agree here on whether to reuse their graphs. Do it before allocating: a rank that ran out of memory
        // would leave the others waiting.
        let graphs = GraphCache::take(model, &layout, positions)?;

        let mut backend = CudaBackend {
            model,
            rule: request.rule(),
            max_running: request.max_running(),
            max_pages: groups.pages_in(request.cache.tokens),
            turns,
            prefill_tokens: match turns {
                Turns::One => super::prefill_tokens(request.prompts),
                Turns::Several => SIZES.gpu_prefill_tokens,
            },
            gpu: cuda::gpu(ordinal)?,
            slots: PagedLayout::new(layout.shape, page, &[])?,
            layout,
            allocated_pages: 0,
            states: model.recurrent_states(),
            history: TokenHistory::new(model, model.flat.kind()),
            index_cache: IndexCache::new(model, page, model.flat.kind()),
            prefixes: PrefixCache::new(model, page),
            graphs,
        };
        backend.resize(groups.pages_in(request.cache.tokens.min(request.required_capacity(&groups))))?;
        Ok(backend)
    }

    /// Grows the KV cache where the reserved pages exceed it: for long observations, or a response that exceeds the capacity alone.
    fn allocate(&mut self) -> Result<()> {
        let needed = self.slots.pages.count();
        if needed <= self.allocated_pages {
            return Ok(());
        }
        // Growing copies the cache, so it takes a quarter more where the capacity allows.
        self.resize((needed + needed / 4).min(self.max_pages).max(needed))
    }

    fn resize(&mut self, pages: usize) -> Result<()> {
        self.allocated_pages = pages;
        let len = self.slots.elements(pages);
        Ok(self.graphs.kv_cache.grow(len, self.model.device())?)
    }

    /// Gives the chunks' slots their pages, and a recurrent state to those that have none yet.
    fn reserve(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        self.layout.advance(&mut self.slots.pages, &Vec::from_iter(chunks.iter().map(PrefillChunk::growth)));
        for chunk in chunks {
            if chunk.start == 0
                && let Some(states) = &mut self.states
            {
                states.begin(chunk.slot, chunk.context.map(|prompt| prompt.slot));
            }
            if let Some((index_cache, source)) = self.index_cache.as_mut().zip(chunk.source) {
                index_cache.fork(&self.slots.pages, source, chunk.slot, chunk.start);
            }
        }
        self.allocate()
    }

    /// Prefills chunks of distinct slots. The last stage gets the residual at each one's last token, in parts of `[chunks, hidden]`.
    fn prefill_together(&mut self, chunks: &[PrefillChunk]) -> Result<Vec<Tensor>> {
        self.reserve(chunks)?;
        let budget = self.prefill_tokens;
        let mut chunks = chunks.to_vec();

        // An environment's prompts are not known when the KV cache is sized, so no memory is left for a longer pass.
        if self.turns == Turns::Several {
            for chunk in &mut chunks {
                while chunk.tokens.len() > budget {
                    let (first, rest) = chunk.clone().split_at(budget);
                    self.prefill_pass(&[first])?;
                    *chunk = rest;
                }
            }
        }

        passes(&chunks, budget).filter_map(|pass| self.prefill_pass(pass).transpose()).collect()
    }

    fn prefill_pass(&mut self, chunks: &[PrefillChunk]) -> Result<Option<Tensor>> {
        let tokens = Vec::from_iter(chunks.iter().flat_map(|chunk| chunk.tokens).copied());
        let recent = self.advance(&tokens, &Vec::from_iter(chunks.iter().flat_map(PrefillChunk::places)));
        let (executor, _) = self.executor();
        executor.prefill(chunks, recent.as_deref())
    }

    /// Plans a pass in the indexers' cache and in the history, where the model has them. See [`TokenHistory::advance`].
    fn advance(&mut self, tokens: &[u32], places: &[TokenSlot]) -> Option<Vec<Vec<u32>>> {
        if let Some(index_cache) = &mut self.index_cache {
            index_cache.advance(&self.slots.pages, places);
        }
        Some(self.history.as_mut()?.advance(self.model, tokens, places))
    }

    /// The number of decode steps that may run before the host reads their tokens.
    fn max_repeats(&self) -> usize {
        // The first pipeline stage needs the last one's tokens.
        let is_pipelined = self.model.shard.pp.count != 1;
        // A recurrent state cannot drop tokens that were sampled after the end of a turn.
        let must_stop_at_turn_end = self.states.is_some() && self.turns == Turns::Several;
        // The host computes the inputs of a step from its tokens.
        let has_host_inputs = self.history.is_some();
        if is_pipelined || must_stop_at_turn_end || has_host_inputs {
            return 1;
        }

        // A round reaches into one further page at most.
        ROUND.min(self.slots.pages.size())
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
            history: self.history.as_ref(),
            index_cache: self.index_cache.as_ref(),
        };
        (executor, &mut self.graphs.steps)
    }
}

impl Backend for CudaBackend<'_> {
    fn limits(&self) -> BatchLimits {
        let stages = self.model.shard.pp.count;
        let rows = self.max_running.div_ceil(stages);
        BatchLimits {
            tokens: match self.turns {
                Turns::One => rows,
                Turns::Several => rows.max(SIZES.episode_rows),
            },
            repeats: self.max_repeats(),
            in_flight: stages,
            chunk_tokens: SIZES.gpu_chunk_tokens,
            prefill_tokens: self.prefill_tokens,
            rows_per_response: SIZES.gpu_rows_per_response,
        }
    }

    fn prefill(&mut self, prompts: SlotPrompts, draws: &[DrawRequest]) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("prefill");
        let (steps, suffixes) = self.prefixes.insert(prompts);
        for step in steps {
            match step {
                SharingStep::CopyState { from, to } => {
                    self.states.iter_mut().for_each(|states| states.begin(to, Some(from)));
                    self.history.iter_mut().for_each(|history| history.begin(to, Some(from)));
                }
                SharingStep::Prefill(chunks) => drop(self.prefill_together(&chunks)?),
            }
        }
        let residuals = self.prefill_together(&suffixes)?;

        let model = self.model;
        let logits = match &Vec::from_iter(residuals.iter().map(|residual| model.logits(residual)))[..] {
            [] => return Ok(vec![]),
            [only] => only.shallow_clone(),
            parts => Tensor::cat(parts, 0),
        };

        let mut sampler = DeviceSampler::new(model, self.rule, draws, 1)?;
        let options = (Kind::Int64, model.device());
        let unused_next_tokens = Tensor::empty([draws.len() as i64], options);
        sampler.sample(&self.gpu, &Tensor::zeros([1], options), &logits, &unused_next_tokens)?;
        sampler.read()
    }

    fn prefill_chunks(&mut self, chunks: &[PrefillChunk]) -> Result<()> {
        let _range = nvtx::range("prefill chunk");
        self.prefill_together(chunks).map(drop)
    }

    fn step(&mut self, step: &DecodeStep, mut selected: Option<&mut Vec<Tensor>>) -> Result<Vec<DrawResult>> {
        let _range = nvtx::range("decode round");
        let positions = step.places.iter().flat_map(|place| place.position..place.position + step.repeats);
        crate::counts::computed(&self.model.config, positions);
        self.layout.advance(&mut self.slots.pages, &Growth::of_steps(&step.places, step.repeats));
        self.allocate()?;
        begin_states(&mut self.states, &step.places);
        let recent = self.advance(&step.tokens, &step.places);

        let rows = padded_batch_size(self.limits().tokens, step.tokens.len());
        let model = self.model;
        let rule = self.rule;
        let (executor, steps) = self.executor();
        let graph = steps.of(rows, &executor)?;
        graph.begin(&executor, &step.places, step.repeats)?;
        if let Some(recent) = &recent {
            let positions = &Vec::from_iter(step.places.iter().map(|place| place.position as i64));
            graph.upload(&model.pass_inputs(&PassTokens { recent, positions, images: &[] }, model.flat.kind())?);
        }

        let [tokens, positions] = upload_inputs(step, rows, model.device());
        let is_sampling = model.shard.is_last() && !step.draws.is_empty();
        let sampler = is_sampling.then(|| DeviceSampler::new(model, rule, &step.draws, step.repeats));
        let mut sampler = sampler.transpose()?;
        let drawn_rows = selected.is_some().then(|| step.drawn_rows().to_device(model.device()));

        for _ in 0..step.repeats {
            let _range = nvtx::range("decode step");
            let logits = executor.forward(graph, &tokens, &positions)?;
            if let Some((logits, sampler)) = logits.zip(sampler.as_mut()) {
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
        self.history.iter_mut().for_each(|history| history.release(slot));
    }

    fn allocated_tokens(&self) -> usize {
        self.layout.allocated_tokens(&self.slots.pages)
    }

    fn finish(self: Box<Self>) -> Result<()> {
        self.graphs.keep(self.model)
    }
}

/// The tokens and positions of a step, each padded to i64 `[rows]`. They share one copy, since the host waits for each.
fn upload_inputs(step: &DecodeStep, rows: usize, device: Device) -> [Tensor; 2] {
    let mut inputs = Vec::from_iter(step.tokens.iter().copied().map(i64::from));
    inputs.resize(rows, 0);
    inputs.extend(step.places.iter().map(|place| place.position as i64));
    inputs.resize(2 * rows, 0);

    let inputs = Tensor::from_slice(&inputs).to_device(device).view([2, -1]);
    [inputs.get(0), inputs.get(1)]
}

/// Groups consecutive chunks into prefill passes within the token budget. A chunk that exceeds it is a pass of its own.
fn passes<'c, 't>(chunks: &'c [PrefillChunk<'t>], budget: usize) -> impl Iterator<Item = &'c [PrefillChunk<'t>]> {
    let tokens = |chunk: &PrefillChunk| chunk.tokens.len() + chunk.positions().start / KEYS_PER_TOKEN;
    let mut pass_tokens = chunks.first().map_or(0, tokens);
    chunks.chunk_by(move |_, next| {
        let fits = pass_tokens + tokens(next) <= budget;
        pass_tokens = tokens(next) + if fits { pass_tokens } else { 0 };
        fits
    })
}

/// The batch size for `running` rows: the smallest of `full_size`, half of it, a quarter… that holds them.
fn padded_batch_size(full_size: usize, running: usize) -> usize {
    let halves = std::iter::successors(Some(full_size), |rows| (*rows > 1).then(|| rows.div_ceil(2)));
    halves.take_while(|rows| *rows >= running).last().unwrap_or(full_size)
}
