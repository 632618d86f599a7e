//! Memory of a `generate` call: a KV cache that takes what is free, and the buffers beside it.

use rlhf_graph::NodeKind;

use super::memory::{self, F32, product};
use super::overhead;
use super::simulate::{Call, Calls};
use super::work::{Batch, Work};
use crate::kv_cache::{self, CacheBudget, CacheSize, LayerGroups};
use crate::layout::Layout;
use crate::logits::LogitsExchange;
use crate::shape::ModelShape;

/// The needs of one call on each of its devices, with responses at their limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decoding {
    /// Bytes beside the cache: activations of a prefill, logits, the states of shared prefixes, and weights gathered under ZeRO-3.
    pub buffers: u64,
    /// Bytes of its CUDA graphs, which outlast the call.
    pub graphs: u64,
    /// Tokens of the prefill pass that `buffers` counts.
    prefill_tokens: usize,
    /// Bytes of each further prefill token; 0 on a CPU, which uses chunked prefill.
    bytes_per_prefill_token: u64,
    /// Bytes of one token's keys and values.
    bytes_per_token: u64,
    /// Bytes of one sequence's recurrent states.
    state: u64,
    /// The cache of one response with its prompt.
    least: CacheSize,
    /// The cache with which no response waits for memory.
    wanted: CacheSize,
    groups: LayerGroups,
}

impl Decoding {
    /// The needs of a `generate` call; `None` for other calls, and if an external engine samples.
    pub fn of(calls: &Calls, call: &Call, layout: &Layout, exchange: LogitsExchange) -> Option<Decoding> {
        let workload = &calls.costs.workload;
        let is_host = calls.costs.cluster.device.is_host();
        let graph = workload.graph;
        let (Work::Generate(batch), NodeKind::Generate { with, engine: None, .. }) =
            (call.longest, &graph.dag.node(call.node).kind)
        else {
            return None;
        };

        // Count the responses and prompts that one replica has in its cache at the same time.
        let model = &call.model?;
        let shape = &workload.shapes[model.0 as usize];
        let width = calls.width(call);
        let replica_batch = batch.largest_share(layout.dp).in_flight(graph.staleness(graph.dag.node(call.node)));
        let rows = replica_batch.decoded_at_once(layout, &workload.limits).responses().round();
        let episodes = with.as_ref().and_then(|with| graph.rewards[with.env.0 as usize].workers);
        let responses = episodes.map_or(rows, |n| replica_batch.responses().min(n as f64)) as usize;
        let prompts = kv_cache::live_prompts(replica_batch.prompts as usize, replica_batch.group as usize, responses);

        // Convert such counts to a cache size, in whole pages.
        let page = if is_host { kv_cache::SMALLEST_PAGE } else { kv_cache::gpu_page(replica_batch.response as usize) };
        let layers = shape.cached_layers(layout);
        let groups = LayerGroups::new(layers, page);
        let is_partial = graph.staleness(graph.dag.node(call.node)).slices() > 1;
        let response_pages = groups.response_pages(
            replica_batch.response.ceil() as usize,
            if is_partial { kv_cache::GPU_CHUNK_TOKENS } else { 0 },
        );
        // One of the prompts may be the longest.
        let longest_prompt = replica_batch.prompt + workload.prompt_excess(call.node);
        let prompt_pages = groups.prompt_pages(replica_batch.prompt.ceil() as usize);
        let further_pages = groups.prompt_pages(longest_prompt.ceil() as usize).saturating_sub(prompt_pages);
        let size = |prompts: usize, responses: usize| {
            let pages = prompts.saturating_mul(prompt_pages).saturating_add(further_pages);
            CacheSize {
                tokens: groups.capacity_of(pages.saturating_add(responses.saturating_mul(response_pages))),
                sequences: prompts.saturating_add(responses),
            }
        };

        // The buffers beside the cache follow from the tokens of the largest prefill pass, and from the logits.
        let prefill = if is_host {
            memory::CPU_PREFILL_TOKENS as f64
        } else {
            let replies = if with.is_some() { rows * replica_batch.response } else { 0.0 };
            (rows / replica_batch.group * replica_batch.prompt + replies)
                .min(memory::GPU_PREFILL_TOKENS as f64)
                .max(longest_prompt)
        };

        let step_rows = (rows as u64).div_ceil(if is_host { 1 } else { layout.pp as u64 });
        // On GPUs there is a CUDA graph with its own logits for all rows, half of them, a quarter, and so on. Together
        // they take twice the memory of the largest.
        let logits = product(&[step_rows, shape.vocab.div_ceil(layout.tp as u64), 2, F32]);

        // The first prefill samples a token for all of its prompts at once, which may be more rows than a step has.
        let sampled_rows = step_rows.max((rows / replica_batch.group) as u64);
        let whole_rows = match exchange {
            _ if is_host || layout.tp == 1 => 0,
            LogitsExchange::AllGather => sampled_rows,
            LogitsExchange::AllToAll => sampled_rows.div_ceil(layout.tp as u64),
        };
        // Shards arrive in one buffer, and are joined in another.
        let exchanged = product(&[whole_rows, shape.vocab, 2, F32]);

        let state = product(&[shape.state().div_ceil((layout.tp * layout.pp) as u64), F32]);
        // A snapshot of that state is taken where two prompts part.
        let snapshots = (replica_batch.prompts as usize).saturating_sub(1).min(kv_cache::PREFIX_SNAPSHOTS);

        let buffers = memory::prefill(shape, prefill as u64, layout, width)
            .max(memory::tower_pass(shape, width))
            .max(exchanged)
            .max(if is_host { 0 } else { gathered_keys(shape, layout, step_rows, &replica_batch, width) })
            .saturating_add(logits)
            .saturating_add(product(&[snapshots as u64, state]))
            .saturating_add(memory::gathered(workload, *model, layout));
        Some(Decoding {
            buffers,
            graphs: if is_host { 0 } else { overhead::graphs(shape, step_rows, layout, width) },
            prefill_tokens: prefill as usize,
            bytes_per_prefill_token: if is_host { 0 } else { memory::prefill(shape, 1, layout, width) },
            bytes_per_token: product(&[
                layers.per_token as u64,
                memory::cached_elements(shape, layout, &calls.costs.cluster.device),
                width,
            ]),
            state,
            least: size(1, 1),
            wanted: size(prompts, responses),
            groups,
        })
    }

    /// Bytes of the cache of one response with its prompt.
    pub fn least(&self) -> u64 {
        self.bytes(self.least)
    }

    /// The largest cache that fits in `available` bytes, but never less than one response needs. If memory is short,
    /// recurrent states get at most half of it, and keys and values get the rest.
    pub fn capacity(&self, available: u64) -> CacheSize {
        let sequences = match self.state {
            0 => usize::MAX,
            _ if self.bytes(self.wanted) <= available => self.wanted.sequences,
            state => {
                let state_bytes =
                    (available / 2).min(available.saturating_sub(self.bytes(CacheSize { sequences: 0, ..self.least })));
                self.wanted.sequences.min((state_bytes / state) as usize).max(self.least.sequences)
            }
        };

        let token_bytes = available.saturating_sub(product(&[sequences as u64, self.state]));
        CacheSize { tokens: ((token_bytes / self.bytes_per_token.max(1)) as usize).max(self.least.tokens), sequences }
    }

    /// Bundles a capacity with the cost of prefill tokens, so that the runtime can shrink the cache if prompts are
    /// longer than planned.
    pub fn budget(&self, capacity: CacheSize) -> CacheBudget {
        CacheBudget {
            capacity,
            prefill_tokens: self.prefill_tokens,
            per_prefill_token: self.bytes_per_prefill_token as f64 / self.bytes_per_token.max(1) as f64,
        }
    }

    /// Bytes that the call takes at most with this capacity.
    pub fn peak(&self, capacity: CacheSize) -> u64 {
        let used = CacheSize {
            tokens: capacity.tokens.min(self.wanted.tokens),
            sequences: capacity.sequences.min(self.wanted.sequences),
        };
        self.buffers.saturating_add(self.bytes(used))
    }

    /// The number of responses of the `usual` length that run concurrently, if the capacity limits it.
    pub fn concurrency(&self, capacity: CacheSize, usual: &Batch) -> Option<usize> {
        let response = self.groups.capacity_of(self.groups.response_pages(usual.response as usize, 0)) as f64;
        let by_tokens = capacity.tokens as f64 / (usual.response.min(response) + usual.prompt / usual.group);
        let by_states = capacity.sequences as f64 / (1.0 + 1.0 / usual.group);
        let is_limited = capacity.tokens < self.wanted.tokens || capacity.sequences < self.wanted.sequences;
        is_limited.then_some((by_tokens.min(by_states) as usize).max(1))
    }

    fn bytes(&self, size: CacheSize) -> u64 {
        product(&[size.tokens as u64, self.bytes_per_token])
            .saturating_add(product(&[size.sequences as u64, self.state]))
    }
}

/// Bytes of the keys that a step of sparse attention gathers at a time, with their copy in f32.
fn gathered_keys(shape: &ModelShape, layout: &Layout, rows: u64, batch: &Batch, width: u64) -> u64 {
    let Some(selected) = shape.extras().dense_tokens.filter(|dense| batch.prompt + batch.response > *dense as f64)
    else {
        return 0;
    };
    let elements = product(&[rows, selected, shape.kv_heads.div_ceil(layout.tp as u64), shape.head_dim]);
    elements.min(kv_cache::GATHERED_KEY_ELEMENTS as u64) * (width + F32)
}
