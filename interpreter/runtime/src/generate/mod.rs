//! Sampling responses to prompts with a key-value cache.
//!
//! A prompt is computed once for its whole group and its keys and values are shared by the samples. Every decoding
//! step is one packed batch of the rows that still run; a row that finished leaves its place to the next. What is
//! drawn for a row depends on its tokens and its key alone: on a processor the rows beside it change no bit.

mod backend;
mod decoder;
mod ends;
mod environment;
mod external;
mod feed_forward;
mod gpu;
mod mixer;
mod network;
mod pool;
mod sampling;
mod scheduler;
mod uncached;
mod weights;

use std::sync::Arc;

use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample::Rule;
use rlhf_plan::kv_cache;
pub use rlhf_plan::kv_cache::CacheSize;
use serde::{Deserialize, Serialize};
use tch::Device;

use crate::fault::{Fault, Result};
use crate::model::{Dtype, Model};
use crate::sizes::SIZES;
use decoder::Decoder;
pub use environment::{EngineLoad, Environment, Observation, Turn};
pub use external::External;
use scheduler::{GenerationContext, Scheduler};
use uncached::Uncached;

/// How responses are drawn and when they end.
#[derive(Clone, Debug, PartialEq)]
pub struct Sampling {
    /// Divides the logits; 0 takes the likeliest token, the first of equal ones.
    pub temperature: f64,
    /// Draws from the fewest likeliest tokens whose probability reaches this.
    pub top_p: Option<f64>,
    /// Draws from the tokens that are at least this share as likely as the likeliest.
    pub min_p: Option<f64>,
    /// Draws from this many likeliest tokens.
    pub top_k: Option<usize>,
    /// No response ends before it has this many tokens.
    pub min_tokens: usize,
    /// Longest response.
    pub max_tokens: usize,
    /// A response ends when its text contains one of these; the tokens that completed it stay.
    pub stop: Vec<String>,
    /// Whether end-of-sequence tokens are drawn like any other and end nothing: every response has its full length,
    /// for timing.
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

/// What the random numbers of a call depend on, beside row, sample and position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleKey {
    /// Seed of the run.
    pub seed: u64,
    /// [`rlhf_kernels::philox::hash`] of the call's name.
    pub call: u64,
    /// Iteration of the run.
    pub iteration: u64,
}

/// What decoding needs to know of a tokenizer.
#[derive(Clone, Copy)]
pub struct TokenizerInfo<'a> {
    /// Tokens that end a response; the one drawn is part of it.
    pub eos: &'a [u32],
    /// Rows of the head that no token of the tokenizer has, as where a vocabulary was padded: they are never drawn.
    pub padding_ids: &'a [u32],
    /// Text of tokens, for stop strings.
    pub decode: &'a (dyn Fn(&[u32]) -> String + Sync),
}

/// Tokens decoded beyond a stop string's bytes when looking for it: a token's text can depend on its neighbours.
const MARGIN: usize = 8;

impl TokenizerInfo<'_> {
    /// Whether the last of a response's tokens ends the turn that began at `turn`.
    fn ends_turn(&self, sampling: &Sampling, tokens: &[u32], turn: usize) -> bool {
        let is_end =
            !sampling.ignore_eos && tokens.last().is_some_and(|last| self.eos.contains(last));
        is_end || tokens.len() >= sampling.min_tokens && self.stops(&sampling.stop, &tokens[turn..])
    }

    /// Whether a stop string is in the text of the last tokens, which hold at least its length in bytes.
    fn stops(&self, stops: &[String], tokens: &[u32]) -> bool {
        let Some(longest) = stops.iter().map(String::len).max() else {
            return false;
        };
        let text = (self.decode)(&tokens[tokens.len().saturating_sub(longest + MARGIN)..]);
        stops.iter().any(|stop| text.contains(stop.as_str()))
    }
}

/// The prompts of one call.
#[derive(Clone, Copy, Debug)]
pub struct GenerationRequest<'a> {
    /// Prompt tokens, none empty.
    pub prompts: &'a [Arc<[u32]>],
    /// Number of each prompt in the data of the whole run, below 2^32, and above those bits which of its
    /// row's prompts it is: its part of the random numbers' key.
    pub rows: &'a [u64],
    /// Responses to one prompt.
    pub group: usize,
    /// How they are drawn.
    pub sampling: &'a Sampling,
    /// What their random numbers depend on.
    pub key: SampleKey,
    /// Most responses decoded at a time. No response depends on it.
    pub max_rows: usize,
    /// Capacity of the KV cache. No response depends on it; one that exceeds it alone gets what it needs.
    pub cache: CacheSize,
}

impl GenerationRequest<'_> {
    /// Responses in a step at most.
    fn max_running(&self) -> usize {
        self.max_rows.min(self.prompts.len() * self.group).max(1)
    }

    /// Tokens of a cache, in pages of `page`, in which responses of one turn never wait for memory.
    fn wanted(&self, page: usize) -> usize {
        let mut prompts: Vec<usize> = self
            .prompts
            .iter()
            .map(|p| p.len().next_multiple_of(page))
            .collect();
        prompts.sort_unstable();
        let live = kv_cache::live_prompts(prompts.len(), self.group, self.max_running());
        let responses = self
            .max_running()
            .saturating_mul(self.sampling.max_tokens.next_multiple_of(page));
        responses.saturating_add(prompts.iter().rev().take(live).sum())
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

    fn stream(&self) -> Stream {
        Stream::new(self.key.seed, self.key.call, self.key.iteration)
    }
}

/// The row of the data in a prompt's part of the key: above its 32 bits stands which of the row's prompts
/// it is.
fn data_row(key: u64) -> u64 {
    key & u64::from(u32::MAX)
}

/// What helps where a tokenizer has tokens that the embedding has no rows for.
pub const RESIZE: &str = "the tokenizer has more tokens than the embedding has rows: where tokens were added, \
                          `model.resize_token_embeddings(len(tokenizer))` in transformers gives them rows";

/// Responses decoded at a time where nothing else is asked.
pub const MAX_ROWS: usize = rlhf_plan::estimate::memory::DECODING_ROWS as usize;

/// Responses and their log-probabilities.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Generated {
    /// Tokens, `prompts · group` responses; the samples of a prompt are neighbours.
    pub responses: Vec<Vec<u32>>,
    /// Log-probability of every response token under the full softmax at the sampling temperature (1 for greedy),
    /// response after response.
    pub logp: Vec<f32>,
    /// Whether a response ended by an end-of-sequence token or a stop string, not by its length.
    pub finished: Vec<bool>,
    /// Whether the call ran to its end; otherwise it was stopped and responses are cut or empty.
    pub complete: bool,
}

/// How far a call is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GenerationProgress {
    /// Responses of the call.
    pub rows: usize,
    /// Responses that ended.
    pub done: usize,
    /// Tokens drawn.
    pub tokens: usize,
    /// Tokens of prompts and responses that were computed again, after they had lost their pages.
    pub recomputed: usize,
    /// What the cache holds.
    pub cached: CacheUsage,
}

/// The use of a key-value cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// Prompts and responses in it.
    pub sequences: usize,
    /// Their tokens.
    pub tokens: usize,
    /// Positions that their pages have.
    pub capacity: usize,
}

/// Samples `group` responses to every prompt.
///
/// `poll` is told of every step and answers whether to go on; ranks that share the model ask alike, get the same
/// responses and must be given the same answers. Errors: an empty prompt, a token the model does not
/// have, prompt and response beyond the model's positions, a sampling parameter out of range, logits that are not
/// finite.
pub fn generate(
    model: &Model,
    ending: TokenizerInfo,
    request: &GenerationRequest,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
) -> Result<Generated> {
    stream(model, ending, request, poll, &|_| {})
}

/// [`generate`], showing `grown` the tokens of a response whenever it has one more.
pub fn stream(
    model: &Model,
    ending: TokenizerInfo,
    request: &GenerationRequest,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
    grown: &dyn Fn(&[u32]),
) -> Result<Generated> {
    decode(model, ending, request, None, poll, grown)
}

/// [`generate`] with a partner, who gives each episode its prompt and answers its turns. A response is what the model wrote in
/// all turns, and is finished if its last turn is.
pub fn generate_episodes(
    model: &Model,
    ending: TokenizerInfo,
    request: &GenerationRequest,
    environment: &mut dyn Environment,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
) -> Result<Generated> {
    decode(model, ending, request, Some(environment), poll, &|_| {})
}

fn decode(
    model: &Model,
    ending: TokenizerInfo,
    request: &GenerationRequest,
    environment: Option<&mut dyn Environment>,
    poll: &mut dyn FnMut(GenerationProgress) -> bool,
    grown: &dyn Fn(&[u32]),
) -> Result<Generated> {
    check(model, request)?;
    // The kernels read all layers of a part, in the types that are trained.
    let on_gpu = model.device() != Device::Cpu;
    let is_uncached =
        model.dtype() == Dtype::F64 || model.is_sharded() || on_gpu && !gpu::serves(model);
    let limit = request.sampling.max_tokens;
    let page = SIZES.page.unwrap_or(if on_gpu {
        kv_cache::gpu_page(limit)
    } else {
        kv_cache::SMALLEST_PAGE
    });
    let turns = environment
        .as_ref()
        .map_or(gpu::Turns::One, |_| gpu::Turns::Several);
    let most = (SIZES.cached_sequences * (request.longest_prompt() + limit + 1) as f64) as usize;
    let tokens = request.cache.tokens.min(most).min(match turns {
        gpu::Turns::One => request.wanted(page),
        // Replies have any length.
        gpu::Turns::Several => usize::MAX,
    });
    let request = &GenerationRequest {
        cache: CacheSize {
            tokens,
            ..request.cache
        },
        ..*request
    };
    let early = &[ending.eos, ending.padding_ids].concat();
    let call = GenerationContext {
        model,
        request,
        page,
        ending,
        early,
        grown,
    };
    if is_uncached {
        return Scheduler::new(call, &mut Uncached::new(model, request), environment).run(poll);
    }
    if !on_gpu {
        return Scheduler::new(call, &mut Decoder::new(model, request)?, environment).run(poll);
    }
    let mut decoder = gpu::Decoder::new(model, request, page, turns)?;
    let generated = Scheduler::new(call, &mut decoder, environment).run(poll)?;
    decoder.keep_recordings()?;
    Ok(generated)
}

fn check(model: &Model, request: &GenerationRequest) -> Result<()> {
    let GenerationRequest {
        prompts,
        rows,
        group,
        sampling,
        ..
    } = *request;
    if prompts.len() != rows.len() {
        let (prompts, rows) = (prompts.len(), rows.len());
        return Err(Fault::new(format!(
            "{prompts} prompts with {rows} row numbers"
        )));
    }
    if group == 0 {
        return Err(Fault::new("a group of 0 responses").help("a group has at least 1"));
    }
    let Sampling {
        temperature,
        top_p,
        top_k,
        max_tokens,
        ..
    } = *sampling;
    if !(temperature >= 0.0 && temperature.is_finite()) {
        return Err(Fault::new(format!(
            "temperature {temperature} is outside `0..`"
        )));
    }
    if let Some(p) = top_p.filter(|p| !(*p > 0.0 && *p <= 1.0)) {
        return Err(Fault::new(format!("top_p {p} is outside `0..1`")));
    }
    if top_k == Some(0) {
        return Err(Fault::new("top_k 0 leaves no token").help("top_k is at least 1"));
    }
    for (prompt, row) in prompts.iter().zip(rows.iter().map(|r| data_row(*r))) {
        if prompt.is_empty() {
            return Err(Fault::new(format!("the prompt of row {row} is empty"))
                .help("a prompt has at least one token; a template or a beginning-of-sequence token gives one"));
        }
        let vocab = model.config.vocab;
        if let Some(token) = prompt.iter().find(|t| **t as usize >= vocab) {
            return Err(Fault::new(format!(
                "the prompt of row {row} has token {token}; the model has {vocab}"
            ))
            .help(RESIZE));
        }
        let positions = model.config.positions;
        if prompt.len() + max_tokens > positions {
            return Err(Fault::new(format!(
                "the prompt of row {row} has {} tokens and its response up to {max_tokens}: more than the model's {positions} positions",
                prompt.len()
            )));
        }
    }
    Ok(())
}
