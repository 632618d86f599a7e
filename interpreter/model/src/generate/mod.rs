//! Generation: samples responses to prompts with a paged KV cache and continuous batching (see `scheduler`).
//!
//! A prompt is prefilled once for its group, whose samples share its keys and values. Every decoding step is one packed batch of
//! the running responses. A sampled token depends only on its sequence and its random key: on CPUs, generation is batch-invariant
//! bit for bit.

mod backend;
mod block_manager;
mod cpu;
mod cuda;
mod decoder;
mod device_sampler;
mod environment;
mod logits_exchange;
mod prefix_cache;
mod routing_log;
mod sampling;
mod scheduler;
mod session;
mod uncached;

use std::sync::Arc;

use rlhf_image::tokens::text_ids;
use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample::Rule;
pub use rlhf_plan::kv_cache::CacheSize;
use rlhf_plan::kv_cache::{self, LayerGroups};
use tch::Device;

pub use crate::executors::cuda_decode::capture_failure;
use crate::fault::{Fault, Result};
use crate::sizes::SIZES;
use crate::{Dtype, Model, RoutingDetail};
pub use cuda::KEYS_PER_TOKEN;
use cuda::Turns;
use decoder::Decoder;
pub use environment::{EngineLoad, Environment, Observation, Turn, TurnLimits};
use scheduler::PromptLifetime;
pub use session::Session;

/// Sampling parameters and stopping criteria.
#[derive(Clone, Debug, PartialEq)]
pub struct Sampling {
    /// Divides the logits; 0 takes the likeliest token, the first of equal ones.
    pub temperature: f64,
    /// Nucleus sampling: keeps the fewest likeliest tokens whose probability reaches this.
    pub top_p: Option<f64>,
    /// Keeps the tokens whose probability is at least this fraction of the largest.
    pub min_p: Option<f64>,
    /// Keeps this many likeliest tokens.
    pub top_k: Option<usize>,
    /// No response ends before it has this many tokens.
    pub min_tokens: usize,
    /// Maximum tokens of a response.
    pub max_tokens: usize,
    /// A response ends when its text contains one of these; the tokens that completed it stay.
    pub stop: Vec<String>,
    /// Whether EOS tokens are sampled like any other and end nothing, so that every response has its full length; for timing.
    pub ignore_eos: bool,
}

impl Default for Sampling {
    fn default() -> Self {
        Sampling {
            temperature: 1.0,
            top_p: None,
            min_p: None,
            top_k: None,
            min_tokens: 0,
            max_tokens: 64,
            stop: Vec::new(),
            ignore_eos: false,
        }
    }
}

/// The random key of a call; row, sample and position complete it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleKey {
    /// Seed of the run.
    pub seed: u64,
    /// [`rlhf_kernels::philox::hash`] of the call's name.
    pub call: u64,
    /// Iteration of the run.
    pub iteration: u64,
}

/// The tokenizer's properties that generation needs.
#[derive(Clone, Copy)]
pub struct TokenizerInfo<'a> {
    /// EOS tokens; the sampled one is part of the response.
    pub eos: &'a [u32],
    /// Ids of the LM head that the tokenizer does not have, as in a padded vocabulary, ascending; they are never sampled.
    pub padding_ids: &'a [u32],
    /// Detokenizes, for stop strings.
    pub decode: &'a (dyn Fn(&[u32]) -> String + Sync),
}

/// Tokens decoded beyond a stop string's bytes when looking for it: a token's text can depend on its neighbours.
const STOP_MARGIN: usize = 8;

impl TokenizerInfo<'_> {
    /// Whether the last of a response's `tokens` ends the current turn, by being EOS or by completing a stop string.
    ///
    /// The turn begins at index `turn`. The first `given` tokens come from `prefix:` and were not sampled; a stop
    /// string may begin among them.
    pub fn ends_turn(
        &self,
        (sampling, limits): (&Sampling, &TurnLimits),
        tokens: &[u32],
        turn: usize,
        given: usize,
    ) -> bool {
        let is_eos = !sampling.ignore_eos && tokens.last().is_some_and(|last| self.eos.contains(last));
        if is_eos || self.contains_stop(&limits.stop, &tokens[turn..]) {
            return true;
        }

        tokens.len() >= sampling.min_tokens
            && (self.contains_stop(&sampling.stop, &tokens[turn..])
                || self.completes_stop(&sampling.stop, tokens, given))
    }

    /// Whether the last token completes a stop string that may have begun among the first `given` tokens. Those tokens
    /// may already contain stop strings, which end nothing, so this counts the matches with and without the last token.
    fn completes_stop(&self, stops: &[String], tokens: &[u32], given: usize) -> bool {
        let start = stops.iter().map(|stop| tokens.len().saturating_sub(stop.len() + STOP_MARGIN)).min();
        let count = |tokens: &[u32]| -> usize {
            let text = (self.decode)(tokens);
            stops.iter().map(|stop| text.matches(stop.as_str()).count()).sum()
        };
        start.is_some_and(|start| start < given && count(&tokens[start..]) > count(&tokens[start..tokens.len() - 1]))
    }

    /// Whether a stop string occurs near the end of `tokens`. Only the tail is decoded: one token per byte of the
    /// longest stop string, plus a margin.
    fn contains_stop(&self, stops: &[String], tokens: &[u32]) -> bool {
        let Some(longest) = stops.iter().map(String::len).max() else {
            return false;
        };
        let text = (self.decode)(&tokens[tokens.len().saturating_sub(longest + STOP_MARGIN)..]);
        stops.iter().any(|stop| text.contains(stop.as_str()))
    }
}

/// The prompts and settings of one generation call.
#[derive(Clone, Copy, Debug)]
pub struct GenerationRequest<'a> {
    /// Prompt tokens, none empty.
    pub prompts: &'a [Arc<[u32]>],
    /// Each prompt's part of the random key: its row number in the run's data in the low 32 bits, and its index among that row's
    /// prompts above them.
    pub rows: &'a [u64],
    /// Responses per prompt.
    pub group: usize,
    /// For each prompt, the sample number of its first response here, if other replicas sample some of its group. Empty means 0.
    pub first_samples: &'a [usize],
    /// The part of each response that this call samples. Empty means all of each.
    pub slices: &'a [Slice<'a>],
    /// The sampling parameters.
    pub sampling: &'a Sampling,
    /// The call's part of the random key.
    pub key: SampleKey,
    /// Maximum running responses, as vLLM's `max_num_seqs`. It never changes the sampled tokens.
    pub max_rows: usize,
    /// Capacity of the KV cache. It never changes the sampled tokens, and grows if a single response does not fit.
    pub cache: CacheSize,
    /// The records to keep of an MoE's routing.
    pub routing: Option<RoutingDetail>,
}

/// The part of a response that one call of a partial rollout samples.
#[derive(Clone, Copy, Debug)]
pub struct Slice<'a> {
    /// The tokens that earlier calls have sampled.
    pub prefix: &'a [u32],
    /// The number of leading tokens that come from `prefix:`. A stop string among them ends nothing.
    pub given: usize,
    /// The length at which the response pauses. It is skipped if the prefix is that long.
    pub end: usize,
    /// Replaces the request's key, since one call continues batches of several iterations or evaluations.
    pub key: SampleKey,
    /// The response's own stop strings and limits of tokens. The temperature and the filters are those of the request.
    pub sampling: &'a Sampling,
}

impl Slice<'_> {
    /// Tokens that it samples at most.
    pub fn budget(&self) -> usize {
        self.end.saturating_sub(self.prefix.len())
    }
}

/// A response after its latest token.
#[derive(Clone, Copy, Debug)]
pub struct NewToken<'a> {
    /// The index of the response in the request.
    pub response: usize,
    pub tokens: &'a [u32],
    /// Whether that token ends the turn.
    pub is_last: bool,
}

impl<'a> GenerationRequest<'a> {
    /// A request for whole groups of whole responses, with up to [`MAX_ROWS`] at a time and an unlimited KV cache.
    pub fn new(
        prompts: &'a [Arc<[u32]>],
        rows: &'a [u64],
        group: usize,
        sampling: &'a Sampling,
        key: SampleKey,
    ) -> Self {
        GenerationRequest {
            prompts,
            rows,
            group,
            first_samples: &[],
            slices: &[],
            sampling,
            key,
            max_rows: MAX_ROWS,
            cache: CacheSize::UNLIMITED,
            routing: None,
        }
    }

    /// The row and the sample number in the random key of a response.
    pub fn key_of(&self, response: usize) -> (u64, usize) {
        let prompt = response / self.group;
        let member = response % self.group;
        (self.rows[prompt], self.first_samples.get(prompt).unwrap_or(&0) + member)
    }

    pub fn slice(&self, response: usize) -> Slice<'_> {
        self.slices.get(response).copied().unwrap_or(Slice {
            prefix: &[],
            given: 0,
            end: self.sampling.max_tokens,
            key: self.key,
            sampling: self.sampling,
        })
    }

    /// The observation with which a response of a single turn begins.
    pub fn beginning(&self, response: usize) -> Observation {
        let Slice { prefix, given, .. } = self.slice(response);
        Observation::Resumed {
            prompt: self.prompts[response / self.group].to_vec(),
            context: prefix.to_vec(),
            turn: given,
        }
    }

    /// The slices that have tokens to sample.
    pub fn active_slices(&self) -> impl Iterator<Item = Slice<'_>> {
        (0..self.prompts.len() * self.group).map(|s| self.slice(s)).filter(|slice| slice.budget() > 0)
    }

    /// Maximum responses in a step.
    fn max_running(&self) -> usize {
        self.max_rows.min(self.prompts.len() * self.group).max(1)
    }

    /// The KV cache capacity in tokens at which single-turn responses never wait for memory.
    fn required_capacity(&self, groups: &LayerGroups) -> usize {
        let mut prompt_pages: Vec<usize> = self.prompts.iter().map(|p| groups.prompt_pages(p.len())).collect();
        prompt_pages.sort_unstable();

        let pages = |slice: Slice| groups.response_pages(slice.end, slice.prefix.len().min(SIZES.gpu_chunk_tokens));
        let mut response_pages = Vec::from_iter(self.active_slices().map(pages));
        response_pages.sort_unstable();

        // If some responses are skipped, each running response may need a prompt of its own.
        let group = if response_pages.len() < prompt_pages.len() * self.group { 1 } else { self.group };
        let live_prompts = kv_cache::live_prompts(prompt_pages.len(), group, self.max_running());
        let responses = response_pages.into_iter().rev().take(self.max_running()).fold(0, usize::saturating_add);
        groups.capacity_of(responses.saturating_add(prompt_pages.iter().rev().take(live_prompts).sum()))
    }

    fn longest_prompt(&self) -> usize {
        self.prompts.iter().map(|p| p.len()).max().unwrap_or(0)
    }

    fn rule(&self) -> Rule {
        Rule {
            temperature: self.sampling.temperature,
            top_k: self.sampling.top_k,
            top_p: self.sampling.top_p,
            min_p: self.sampling.min_p,
        }
    }

    fn stream(&self, response: usize) -> Stream {
        let SampleKey { seed, call, iteration } = self.slice(response).key;
        Stream::new(seed, call, iteration)
    }
}

/// The data row in a prompt's part of the random key: see [`GenerationRequest::rows`].
fn data_row(key: u64) -> u64 {
    key & u64::from(u32::MAX)
}

/// Help for a tokenizer with more tokens than the embedding has rows.
pub const RESIZE: &str = "the tokenizer has more tokens than the embedding has rows: where tokens were added, \
    `model.resize_token_embeddings(len(tokenizer))` in transformers adds rows for them";

/// The default of [`GenerationRequest::max_rows`].
pub const MAX_ROWS: usize = rlhf_plan::estimate::memory::DECODING_ROWS as usize;

/// Responses and their log-probabilities.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Generated {
    /// The new tokens of `prompts · group` responses; the samples of a prompt are adjacent.
    pub responses: Vec<Vec<u32>>,
    /// Log-probability of every response token under the full softmax at the sampling temperature (1 for greedy), concatenated over
    /// responses.
    pub logp: Vec<f32>,
    /// The routing records of each response's new tokens; empty unless they were requested of an MoE.
    pub routing: Vec<Vec<i64>>,
    /// Whether a response ended at an EOS token or a stop string, and not at the length limit.
    pub finished: Vec<bool>,
    /// Whether the call ran to its end; otherwise it was stopped, and responses are truncated or empty.
    pub complete: bool,
}

/// The progress of a generation call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GenerationProgress {
    /// Responses of the call.
    pub rows: usize,
    /// Responses that ended.
    pub done: usize,
    /// Tokens sampled.
    pub tokens: usize,
    /// Decode steps and prefill chunks of responses.
    pub steps: usize,
    /// Prompt and response tokens that were recomputed after preemption or eviction.
    pub recomputed: usize,
    /// The current use of the KV cache.
    pub cached: CacheUsage,
}

/// The use of a KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// Cached prompts and responses.
    pub sequences: usize,
    /// Cached tokens.
    pub tokens: usize,
    /// Token capacity of the allocated pages.
    pub capacity: usize,
}

/// Samples `group` responses to every prompt.
///
/// `poll` is called after every step and returns whether to continue. The ranks of a model replica call it alike, must get the same
/// answers, and return the same responses. Errors: an empty prompt, a token outside the vocabulary, prompt and response beyond the
/// model's positions, a sampling parameter out of range, non-finite logits.
pub fn generate(
    model: &Model,
    tokenizer: TokenizerInfo,
    request: &GenerationRequest,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
) -> Result<Generated> {
    stream(model, tokenizer, request, poll, &|_| {})
}

/// [`generate`] with streaming: calls `on_token` after each new token.
pub fn stream(
    model: &Model,
    tokenizer: TokenizerInfo,
    request: &GenerationRequest,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
    on_token: &dyn Fn(NewToken),
) -> Result<Generated> {
    decode(model, tokenizer, request, None, poll, on_token)
}

/// Multi-turn [`stream`]: the environment gives each episode its prompt and replies to its turns. A response is the model's
/// tokens of all turns, and is finished if its last turn is.
pub fn generate_episodes(
    model: &Model,
    tokenizer: TokenizerInfo,
    request: &GenerationRequest,
    environment: &mut dyn Environment,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
    on_token: &dyn Fn(NewToken),
) -> Result<Generated> {
    decode(model, tokenizer, request, Some(environment), poll, on_token)
}

/// Tokens of a GPU's prefill passes in a single-turn call with these prompts, unless one prompt has more.
pub fn prefill_tokens(prompts: &[Arc<[u32]>]) -> usize {
    prompts.iter().map(|prompt| prompt.len()).sum::<usize>().clamp(SIZES.gpu_chunk_tokens, SIZES.gpu_prefill_tokens)
}

/// The reason why a model on a GPU decodes on a slow path, if it does.
pub fn slow_path(model: &Model) -> Option<&'static str> {
    if model.device() == Device::Cpu || model.dtype() == Dtype::F64 {
        None
    } else if !model.has_cuda_decoder() {
        Some("decoding has no KV cache: on GPUs it needs a head dimension of at most 576 that is a multiple of 4")
    } else if model.config.indexer.is_some() {
        Some("decoding has no CUDA graph: its sparse attention has no kernel")
    } else {
        // A kernel that was switched off has had its own warning.
        (!model.has_cuda_graph() && rlhf_kernels::FastPath::GroupedGemm.is_enabled())
            .then_some("decoding has no CUDA graph: for an MoE it needs the grouped GEMM kernels, which take bf16, at most 512 experts and compute capability 8.0 or later")
    }
}

/// Runs one call on a KV cache of its own.
fn decode(
    model: &Model,
    tokenizer: TokenizerInfo,
    request: &GenerationRequest,
    environment: Option<&mut dyn Environment>,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
    on_token: &dyn Fn(NewToken),
) -> Result<Generated> {
    check(model, request)?;
    let turns = environment.as_ref().map_or(Turns::One, |_| Turns::Several);
    let mut decoder = Decoder::new(model, request, turns, PromptLifetime::Group)?;

    let generated = decoder.run(tokenizer, request, environment, poll, on_token)?;
    decoder.backend.finish()?;
    Ok(generated)
}

/// Fails if the model cannot sample the request.
pub fn check(model: &Model, request: &GenerationRequest) -> Result<()> {
    let prompts = request.prompts;
    let rows = request.rows;
    let sampling = request.sampling;
    if prompts.len() != rows.len() {
        let prompts = prompts.len();
        let rows = rows.len();
        return Err(Fault::internal(format!("{prompts} prompts with {rows} row numbers")));
    }
    if request.group == 0 {
        return Err(Fault::new("a group of 0 responses").help("a group has at least 1"));
    }

    let temperature = sampling.temperature;
    if !(temperature >= 0.0 && temperature.is_finite()) {
        return Err(Fault::new(format!("temperature {temperature} is outside `0..`")));
    }
    if let Some(p) = sampling.top_p.filter(|p| !(*p > 0.0 && *p <= 1.0)) {
        return Err(Fault::new(format!("top_p {p} is outside `0..1`")));
    }
    if sampling.top_k == Some(0) {
        return Err(Fault::new("top_k 0 leaves no token").help("top_k is at least 1"));
    }

    for (index, (prompt, row)) in prompts.iter().zip(rows.iter().map(|r| data_row(*r))).enumerate() {
        if prompt.is_empty() {
            return Err(Fault::new(format!("the prompt of row {row} is empty"))
                .help("a prompt has at least one token; a template or a beginning-of-sequence token gives one"));
        }

        let vocab = model.config.vocab;
        if let Some(token) = text_ids(&**prompt).find(|t| *t as usize >= vocab) {
            return Err(
                Fault::new(format!("the prompt of row {row} has token {token}; the model has {vocab}")).help(RESIZE)
            );
        }

        let positions = model.config.positions;
        let max_tokens = request.slice(index * request.group).sampling.max_tokens;
        if prompt.len() + max_tokens > positions {
            return Err(Fault::new(format!(
                "the prompt of row {row} has {} tokens and its response up to {max_tokens}: more than the model's {positions} positions",
                prompt.len()
            )));
        }
    }
    Ok(())
}
