//! A rollout: prompts with their responses. Every rank knows the lengths of all responses, and has the tokens of those it holds.
//!
//! With an environment, a response is an *episode* of several turns. The turns of an agent may form several *threads*,
//! which are separate token sequences. Fields named `…_words` count i64 elements in the packed form that ranks
//! exchange.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use rlhf_graph::{Elem, ExprRef, Graph, RolloutId};
use rlhf_image::{ImageId, tokens};
use rlhf_plan::micro_batch::Lengths;
use rlhf_plan::partition::Slot;
use rlhf_text::{Conversation, SplitTurn, Tokenizer, Tools};
use rlhf_workers::engine::Candidate;
use serde_json::{Value as Json, json};
use tch::Tensor;

use super::episode::{Episode, EpisodeEnd};
use super::images;
use crate::batch::{self, EnvTokens, TokenBatch};
use crate::fault::{Fault, Result};
use crate::model::RoutingRecords;
use crate::value::pack_json;

/// Prompts with their responses, sampled or taken from the data.
#[derive(Clone, Debug)]
pub struct Rollout {
    /// The declaration in the graph.
    pub id: RolloutId,
    /// Consecutive responses that share a prompt, at least 1.
    pub group: usize,
    pub infos: Vec<ResponseInfo>,
    /// The responses that this rank has.
    pub held: Vec<Option<Rc<Response>>>,
    /// The prompt of each response as messages, without an environment's opening.
    pub chats: Vec<Conversation>,
}

/// Metadata of a response, replicated on every rank.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseInfo {
    /// The response's id within the iteration. Selecting rows preserves it.
    pub id: u64,
    /// Determines which rank of a section holds the response.
    pub slot: Slot,
    /// A hash of the prompt's tokens, and their number.
    pub prompt_hash: u64,
    pub prompt_tokens: usize,
    /// The number of tokens from the model.
    pub tokens: usize,
    /// The number of tokens from the environment. Each reply outside thread 0 counts one more, for the marker that
    /// names its thread in the packed form.
    pub env_tokens: usize,
    /// See [`Response::given`].
    pub given: usize,
    /// See [`Response::begun_in`].
    pub begun_in: usize,
    /// The length of its episode as [`pack_json`] gives it; 0 without an environment.
    pub episode_words: usize,
    /// The length of its routing records; 0 where they are not read.
    pub routing_words: usize,
    /// The number of its stored likeliest tokens, over all positions.
    pub candidates: usize,
    /// The packed lengths of the images in its prompt, and of those after it.
    pub prompt_image_words: usize,
    pub image_words: usize,
    /// Whether it ended by EOS or a stop string; an episode, by its environment.
    pub finished: bool,
    /// For an episode: whether a request failed, its number of turns, and its reward.
    pub has_failed: bool,
    pub turns: usize,
    pub reward: f64,
    /// Whether its episode adds to the metrics beside `failed`.
    pub has_metrics: bool,
}

/// The contents of a response.
#[derive(Clone, Debug, Default)]
pub struct Response {
    pub prompt: Arc<[u32]>,
    pub tokens: Vec<u32>,
    /// The number of leading tokens that come from `prefix:`.
    pub given: usize,
    /// The iteration in which its sampling began, plus 1 if a late copy had the current weights then. After an edit of its
    /// row, that is later than for the rest of its batch.
    pub begun_in: usize,
    /// Context between its tokens: an environment's replies, or what the assistant has not written in the data.
    pub env_tokens: Vec<EnvTokens>,
    /// The log-probability of each token as sampled; zeros for a text of the data.
    pub logp: Vec<f32>,
    /// The sampler's likeliest tokens at each position; empty unless the program reads `.logp[V: k]`.
    pub likeliest: Vec<Candidate>,
    /// The MoE routing that sampled each token.
    pub routing: RoutingRecords,
    /// The age of each token, on its holder; empty unless the program reads `.age`.
    pub ages: Vec<u32>,
    pub episode: Option<Episode>,
    /// The response of an `answer` as the data has it, before truncation: messages, or a [plain text](Conversation::plain_text).
    pub written: Option<Conversation>,
    /// The result of [`Response::text`], once something has read it.
    pub text: LazyText,
}

/// A text that is decoded at most once, by whichever thread reads it first.
pub type LazyText = Arc<OnceLock<Arc<str>>>;

/// A prompt as JSON, in the type of the expression that it came from: messages, or a text.
pub fn prompt_json(graph: &Graph, prompt: ExprRef, chat: &Conversation) -> Json {
    match (graph.expr(prompt).ty.elem, &chat.messages[..]) {
        (Elem::Text, [only]) => json!(only.text()),
        _ => json!(chat),
    }
}

impl Response {
    /// A sampled response with its tokens and their log-probabilities. An episode has its own prompt.
    pub fn sampled(prompt: Arc<[u32]>, (tokens, logp): (Vec<u32>, Vec<f32>), episode: Option<Episode>) -> Response {
        Response {
            prompt: episode.as_ref().map_or(prompt, |episode| episode.prompt[..].into()),
            env_tokens: episode.as_ref().map_or(vec![], |episode| episode.env_tokens.clone()),
            tokens,
            logp,
            likeliest: vec![],
            routing: RoutingRecords::default(),
            ages: vec![],
            given: 0,
            begun_in: 0,
            episode,
            written: None,
            text: LazyText::default(),
        }
    }

    /// The decoded response; of an episode, its last turn.
    pub fn text(&self, tokenizer: &Tokenizer) -> Arc<str> {
        self.text.get_or_init(|| tokenizer.decode(self.last_turn()).into()).clone()
    }

    /// The tokens that the model has read before its token at `position`, within that token's thread. `position` may
    /// also be the length of the response.
    pub fn context(&self, position: usize) -> Vec<u32> {
        let replies = self.env_tokens.partition_point(|reply| reply.before <= position);
        batch::context(&self.prompt, &self.tokens[..position], &self.env_tokens[..replies])
    }

    pub fn prompt_images(&self) -> BTreeSet<ImageId> {
        tokens::images([&*self.prompt])
    }

    /// The images after the prompt: an environment's, or those in the later messages of a dataset's conversation.
    pub fn later_images(&self) -> BTreeSet<ImageId> {
        tokens::images(self.env_tokens.iter().map(|reply| &*reply.tokens).chain([&*self.tokens]))
    }

    /// The images that a pass over it reads.
    pub fn images(&self) -> impl Iterator<Item = ImageId> + use<> {
        self.prompt_images().into_iter().chain(self.later_images())
    }

    /// The routing records of some of its tokens.
    pub fn routing_of(&self, tokens: &Range<usize>) -> RoutingRecords {
        let width = self.routing.len() / self.tokens.len().max(1);
        self.routing[tokens.start * width..tokens.end * width].into()
    }

    /// The tokens of each thread; the first has the prompt.
    pub fn thread_lengths(&self) -> Vec<usize> {
        let mut lengths = vec![];
        for (thread, [read, written]) in batch::turns(&self.prompt, &self.tokens, &self.env_tokens) {
            lengths.resize(lengths.len().max(thread + 1), 0);
            lengths[thread] += read.len() + written.len();
        }
        lengths
    }

    /// The tokens between the last turn and the one before it, or else the prompt.
    pub fn last_prompt(&self) -> &[u32] {
        self.last_reply().map_or(&self.prompt, |reply| &reply.tokens)
    }

    /// The thought and the answer of the last turn.
    pub fn split(&self, tokenizer: &Tokenizer) -> SplitTurn {
        // Tool calls are parsed only if the episode's last assistant message has any.
        let mut messages = self.episode.iter().flat_map(|episode| &episode.messages);
        let calling = messages.rfind(|message| message.role() == "assistant").filter(|last| !last.calls().is_empty());
        let tools = calling.and_then(|_| tokenizer.call_format().ok()).map(|format| Tools { format, schemas: &[] });
        tokenizer.split(self.last_prompt(), self.last_turn(), tools)
    }

    /// The tokens of the last turn.
    pub fn last_turn(&self) -> &[u32] {
        &self.tokens[self.last_reply().map_or(0, |reply| reply.before)..]
    }

    /// The context before the last turn. A response of the data may end with further context.
    fn last_reply(&self) -> Option<&EnvTokens> {
        self.env_tokens.iter().rfind(|reply| self.episode.is_some() || reply.before < self.tokens.len())
    }

    /// Turns the tokens that are not the assistant's into context, given one flag per token.
    pub fn with_only_assistant(self, is_assistant: &[bool]) -> Response {
        let mut tokens = vec![];
        let mut env_tokens = vec![];
        let mut rest = &self.tokens[..];
        for run in is_assistant[..rest.len()].chunk_by(PartialEq::eq) {
            let ids = rest.split_off(..run.len()).unwrap_or_default();
            if run[0] {
                tokens.extend(ids);
            } else {
                env_tokens.push(EnvTokens { before: tokens.len(), tokens: ids.to_vec(), thread: 0 });
            }
        }
        Response { logp: vec![0.0; tokens.len()], tokens, env_tokens, ..self }
    }
}

impl ResponseInfo {
    /// Whether a pass over the response reads an image.
    pub fn has_images(&self) -> bool {
        self.prompt_image_words + self.image_words > 0
    }

    /// Whether the `limit` of tokens has ended it. An episode is also unfinished when it runs out of turns.
    pub fn is_truncated(&self, limit: usize) -> bool {
        !self.finished && self.tokens + self.env_tokens >= limit
    }

    /// The metadata of a response, without its identity and slot. An episode has its own `finished` flag.
    pub fn of(response: &Response, finished: bool) -> Result<ResponseInfo> {
        let mut hasher = DefaultHasher::new();
        response.prompt.hash(&mut hasher);
        let plain = ResponseInfo {
            prompt_hash: hasher.finish(),
            prompt_tokens: response.prompt.len(),
            tokens: response.tokens.len(),
            given: response.given,
            begun_in: response.begun_in,
            env_tokens: response
                .env_tokens
                .iter()
                .map(|reply| reply.tokens.len() + usize::from(reply.thread > 0))
                .sum(),
            routing_words: response.routing.len(),
            candidates: response.likeliest.len(),
            prompt_image_words: images::packed_len(response.prompt_images())?,
            image_words: images::packed_len(response.later_images())?,
            finished,
            ..ResponseInfo::default()
        };

        let Some(episode) = &response.episode else {
            return Ok(plain);
        };
        Ok(ResponseInfo {
            episode_words: pack_json(&[episode])?.numel(),
            finished: episode.end == EpisodeEnd::Done,
            has_failed: episode.has_failed,
            turns: episode.rewards.len(),
            reward: episode.reward,
            has_metrics: !episode.metrics.is_empty()
                || !episode.retried.is_empty()
                || episode.end == EpisodeEnd::Unasked,
            ..plain
        })
    }
}

impl Rollout {
    /// Makes a rollout, and assigns the ids of its responses. Each run of `group` responses must share a prompt; see
    /// [`Rollout::regrouped`].
    pub fn new(
        id: RolloutId,
        group: usize,
        mut infos: Vec<ResponseInfo>,
        (held, chats): (Vec<Option<Rc<Response>>>, Vec<Conversation>),
    ) -> Rollout {
        for (index, info) in (0..).zip(&mut infos) {
            info.id = u64::from(id.0) << 32 | index;
        }
        Rollout { id, group: group.max(1), infos, held, chats }
    }

    /// A rollout that one rank holds whole, with `logp` `[tokens]`.
    pub fn whole(id: RolloutId, rows: &TokenBatch, logp: &Tensor) -> Result<Rollout> {
        let logp = Vec::<f32>::try_from(logp.to_kind(tch::Kind::Float))?;
        let offsets = rows.offsets();
        let response = |r: usize| Response {
            prompt: rows.prompts[r / rows.group].clone(),
            tokens: rows.responses[r].clone(),
            env_tokens: rows.env_tokens(r).to_vec(),
            logp: logp[offsets[r]..offsets[r + 1]].to_vec(),
            ..Response::default()
        };

        let held = Vec::from_iter((0..rows.responses.len()).map(|r| Some(Rc::new(response(r)))));
        let infos = held.iter().flatten().map(|response| ResponseInfo::of(response, true));
        let chats = vec![Conversation::user(""); held.len()];
        Ok(Rollout::new(id, rows.group, infos.collect::<Result<_>>()?, (held, chats)))
    }

    /// Several rollouts of one declaration, one after the other. Each has groups of `group`, or of 1.
    pub fn concat(parts: &[&Rollout]) -> Rollout {
        let group = parts.iter().map(|part| part.group).min().unwrap_or(1);
        let infos = parts.iter().flat_map(|part| part.infos.clone()).collect();
        let held = parts.iter().flat_map(|part| part.held.clone()).collect();
        let chats = parts.iter().flat_map(|part| part.chats.clone()).collect();
        Rollout::new(parts[0].id, group, infos, (held, chats))
    }

    /// This rollout with the group size `group` if the responses of every such group share a prompt, and with group
    /// size 1 otherwise.
    pub fn regrouped(self, group: usize) -> Rollout {
        let shares_prompt =
            |members: &[ResponseInfo]| members.iter().all(|info| info.prompt_hash == members[0].prompt_hash);
        let is_shared = group > 0 && self.infos.chunks(group).all(shares_prompt);
        Rollout { group: if is_shared { group } else { 1 }, ..self }
    }

    /// A copy whose MoE routing is neither read nor sent to other ranks.
    pub fn without_routing(&self) -> Rollout {
        let infos = self.infos.iter().map(|info| ResponseInfo { routing_words: 0, ..*info });
        Rollout { infos: infos.collect(), ..self.clone() }
    }

    /// The routing records of a response that this rank holds.
    pub fn routing(&self, response: usize) -> Result<RoutingRecords> {
        Ok(match self.infos[response].routing_words {
            0 => RoutingRecords::default(),
            _ => self.held(response)?.routing.clone(),
        })
    }

    /// The given prompts with all their responses, in that order.
    pub fn select(&self, prompts: &[usize]) -> Rollout {
        self.with_responses(&Vec::from_iter(self.responses_of(prompts)))
    }

    /// Some responses of this rollout as another rollout, in groups of `group`.
    pub fn pick(&self, id: RolloutId, responses: &[usize], group: usize) -> Rollout {
        Rollout { id, ..self.with_responses(responses).regrouped(group) }
    }

    fn with_responses(&self, responses: &[usize]) -> Rollout {
        Rollout {
            infos: responses.iter().map(|r| self.infos[*r]).collect(),
            held: responses.iter().map(|r| self.held[*r].clone()).collect(),
            chats: responses.iter().map(|r| self.chats[*r].clone()).collect(),
            ..*self
        }
    }

    /// Indices of the responses to some prompts.
    pub fn responses_of<'a>(&self, prompts: &'a [usize]) -> impl Iterator<Item = usize> + use<'a> {
        let group = self.group;
        prompts.iter().flat_map(move |p| p * group..(p + 1) * group)
    }

    /// A response that this rank holds.
    pub fn held(&self, response: usize) -> Result<&Response> {
        let held = self.held[response].as_deref();
        held.ok_or_else(|| Fault::internal("a response is read on a rank that does not hold it"))
    }

    /// The responses that this rank holds, with their indices.
    pub fn own(&self) -> impl Iterator<Item = (usize, &Response)> + Clone {
        self.held.iter().enumerate().filter_map(|(r, held)| Some((r, held.as_deref()?)))
    }

    /// The sampled log-probabilities of this rank's tokens, f32 `[tokens]`.
    pub fn logp(&self) -> Tensor {
        Tensor::from_slice(&Vec::from_iter(self.own().flat_map(|(_, response)| response.logp.iter().copied())))
    }

    /// Whether each of this rank's tokens was sampled rather than given by `prefix:`, bool `[tokens]`; a scalar if all were.
    pub fn is_sampled(&self) -> Tensor {
        if self.own().all(|(_, response)| response.given == 0) {
            return Tensor::from(true);
        }
        let flags =
            self.own().flat_map(|(_, response)| (0..response.tokens.len()).map(|position| position >= response.given));
        Tensor::from_slice(&Vec::from_iter(flags))
    }

    /// The start of each response among this rank's tokens, and their number: `responses + 1` entries.
    pub fn offsets(&self) -> Vec<usize> {
        let mut offsets = vec![0];
        for (r, held) in self.held.iter().enumerate() {
            offsets.push(offsets[r] + held.as_ref().map_or(0, |response| response.tokens.len()));
        }
        offsets
    }

    /// Response tokens on all ranks.
    pub fn tokens(&self) -> usize {
        self.infos.iter().map(|info| info.tokens).sum()
    }

    /// The length of the longest sequence among the responses that are read. Each thread of an episode is a sequence; only the
    /// episodes that this rank holds are counted.
    pub fn longest(&self, is_read: &[bool]) -> usize {
        let plain = self.infos.iter().zip(is_read).filter(|(info, is_read)| **is_read && info.env_tokens == 0);
        let episodes = self
            .own()
            .filter(|(index, response)| is_read[*index] && !response.env_tokens.is_empty())
            .flat_map(|(_, response)| response.thread_lengths());
        plain.map(|(info, _)| info.prompt_tokens + info.tokens).chain(episodes).max().unwrap_or(0)
    }

    /// The largest token id that this rank has in the responses that are read.
    pub fn largest_token(&self, is_read: &[bool]) -> Option<u32> {
        let largest = |(_, response): (usize, &Response)| {
            let replies = response.env_tokens.iter().flat_map(|reply| &reply.tokens);
            tokens::text_ids(response.prompt.iter().chain(&response.tokens).chain(replies)).max()
        };
        self.own().filter(|(index, _)| is_read[*index]).filter_map(largest).max()
    }

    /// The prompt of a response that this rank holds, as messages.
    pub fn chat(&self, response: usize) -> Conversation {
        match self.held[response].as_ref().and_then(|held| held.episode.as_ref()) {
            Some(episode) if !episode.request.is_empty() => Conversation::new(episode.request.clone()),
            Some(episode) => self.chats[response].with_opening(&episode.opening),
            None => self.chats[response].clone(),
        }
    }
}

impl Lengths for Rollout {
    fn prompts(&self) -> usize {
        self.infos.len() / self.group
    }

    fn group(&self) -> usize {
        self.group
    }

    fn prompt(&self, prompt: usize) -> usize {
        self.infos[prompt * self.group].prompt_tokens
    }

    fn response(&self, response: usize) -> usize {
        self.infos[response].tokens + self.infos[response].env_tokens
    }
}
