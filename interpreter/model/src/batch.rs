//! Prompts and responses as token ids: the input of every model call.
//!
//! In a multi-turn episode, a response holds only the tokens that the model has sampled. The environment's replies are
//! kept beside it, as [`EnvTokens`]. A *thread* is one token sequence that the model reads from its beginning. Usually
//! the whole episode is thread 0, which follows the prompt. A turn whose context does not continue that sequence
//! belongs to another thread.

use std::ops::Range;
use std::sync::Arc;

use rlhf_plan::micro_batch::Lengths;
use serde::{Deserialize, Serialize};

use crate::RoutingRecords;

/// `prompts.len() × group` responses; response `r` answers prompt `r / group`.
#[derive(Clone, Debug, PartialEq)]
pub struct TokenBatch {
    /// Prompt tokens, never empty.
    pub prompts: Vec<Arc<[u32]>>,
    /// Responses to one prompt, at least 1.
    pub group: usize,
    /// Response tokens; a response may be empty.
    pub responses: Vec<Vec<u32>>,
    /// Environment tokens within each response; empty if no response has any.
    pub env_tokens: Vec<Vec<EnvTokens>>,
    /// The MoE routing that sampled each response; empty if a pass neither replays nor compares it.
    pub routing: Vec<RoutingRecords>,
}

/// The environment's tokens between two turns of a response. They are inputs, and masked from the loss.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EnvTokens {
    /// Index in the response of the token that follows them.
    pub before: usize,
    pub tokens: Vec<u32>,
    /// The thread of these tokens and of the turn after them. Thread 0 follows the prompt; any other is a sequence of its own.
    #[serde(default)]
    pub thread: usize,
}

/// The tokens of a thread. A token that the model has sampled is paired with its index in the response.
pub type Thread = Vec<(u32, Option<usize>)>;

/// Interleaves the sampled `tokens` with the environment's replies, and returns the sequence of each thread. Thread 0
/// always exists, and does not include the prompt.
pub fn threads(tokens: &[u32], env_tokens: &[EnvTokens]) -> Vec<Thread> {
    let mut replies = env_tokens.iter().peekable();
    let mut threads = vec![vec![]];
    let mut current = 0;

    // The range is inclusive, since a reply may follow the last sampled token.
    for index in 0..=tokens.len() {
        if let Some(reply) = replies.next_if(|reply| reply.before == index) {
            current = reply.thread;
            threads.resize(threads.len().max(current + 1), vec![]);
            threads[current].extend(reply.tokens.iter().map(|token| (*token, None)));
        }
        if let Some(&token) = tokens.get(index) {
            threads[current].push((token, Some(index)));
        }
    }
    threads
}

/// The model's context in the thread of the last turn: its inputs and its outputs, up to the end of `tokens`.
pub fn context(prompt: &[u32], tokens: &[u32], env_tokens: &[EnvTokens]) -> Vec<u32> {
    let thread = last_thread(env_tokens);
    let thread_turns = turns(prompt, tokens, env_tokens).filter(|(turn_thread, _)| *turn_thread == thread);
    Vec::from_iter(thread_turns.flat_map(|(_, parts)| parts)).concat()
}

/// Each turn's thread, with the tokens that the model reads before it and those that it writes.
pub fn turns<'a>(
    prompt: &'a [u32],
    tokens: &'a [u32],
    env_tokens: &'a [EnvTokens],
) -> impl Iterator<Item = (usize, [&'a [u32]; 2])> {
    let starts = env_tokens.iter().map(|reply| (reply.thread, &reply.tokens[..], reply.before));
    let ends = env_tokens.iter().map(|reply| reply.before).chain([tokens.len()]);
    std::iter::once((0, prompt, 0))
        .chain(starts)
        .zip(ends)
        .map(|((thread, read, start), end)| (thread, [read, &tokens[start..end]]))
}

/// The thread of the last turn.
pub fn last_thread(env_tokens: &[EnvTokens]) -> usize {
    env_tokens.last().map_or(0, |reply| reply.thread)
}

impl TokenBatch {
    /// Prompts with an empty response each.
    pub fn unanswered(prompts: Vec<Arc<[u32]>>) -> TokenBatch {
        TokenBatch { group: 1, responses: vec![vec![]; prompts.len()], prompts, env_tokens: vec![], routing: vec![] }
    }

    /// Response tokens in all rows.
    pub fn tokens(&self) -> usize {
        self.responses.iter().map(Vec::len).sum()
    }

    /// The environment's tokens within a response.
    pub fn env_tokens(&self, response: usize) -> &[EnvTokens] {
        self.env_tokens.get(response).map_or(&[], Vec::as_slice)
    }

    /// The tokens of a response and of its environment.
    pub fn length(&self, response: usize) -> usize {
        let env_tokens = self.env_tokens(response).iter().map(|reply| reply.tokens.len());
        self.responses[response].len() + env_tokens.sum::<usize>()
    }

    /// Offset of each response in a flat per-token tensor, and the total: `responses + 1` entries.
    pub fn offsets(&self) -> Vec<usize> {
        let mut offsets = Vec::with_capacity(self.responses.len() + 1);
        let mut offset = 0;
        offsets.push(offset);
        for response in &self.responses {
            offset += response.len();
            offsets.push(offset);
        }
        offsets
    }

    /// The prompts of a range with all their responses.
    pub fn select_prompts(&self, range: Range<usize>) -> TokenBatch {
        let responses = range.start * self.group..range.end * self.group;
        self.regrouped(self.prompts[range].to_vec(), self.group, responses)
    }

    /// A range of responses with their prompts. The range either consists of complete groups, or lies within one group.
    pub fn select_part(&self, range: Range<usize>) -> TokenBatch {
        let prompts = range.start / self.group..range.end.div_ceil(self.group);
        let group = if prompts.len() == 1 { range.len() } else { self.group };
        self.regrouped(self.prompts[prompts].to_vec(), group, range)
    }

    fn regrouped(&self, prompts: Vec<Arc<[u32]>>, group: usize, responses: Range<usize>) -> TokenBatch {
        TokenBatch {
            prompts,
            group,
            env_tokens: self.env_tokens.get(responses.clone()).unwrap_or_default().to_vec(),
            routing: self.routing.get(responses.clone()).unwrap_or_default().to_vec(),
            responses: self.responses[responses].to_vec(),
        }
    }

    /// Indices of the responses to some prompts.
    pub fn responses_of<'a>(&self, prompts: &'a [usize]) -> impl Iterator<Item = usize> + use<'a> {
        let group = self.group;
        prompts.iter().flat_map(move |p| p * group..(p + 1) * group)
    }
}

impl Lengths for TokenBatch {
    fn prompts(&self) -> usize {
        self.prompts.len()
    }

    fn group(&self) -> usize {
        self.group
    }

    fn prompt(&self, prompt: usize) -> usize {
        self.prompts[prompt].len()
    }

    fn response(&self, response: usize) -> usize {
        self.length(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn select_part_keeps_the_prompt_of_a_partial_group() {
        let long = vec![0; 4];
        let rows = TokenBatch {
            prompts: vec![vec![1].into(), vec![2].into(), vec![3, 3].into()],
            group: 2,
            responses: vec![vec![5], vec![6], vec![7], vec![], long.clone(), long.clone()],
            env_tokens: vec![],
            routing: vec![],
        };
        assert_eq!(rows.select_part(0..4), rows.select_prompts(0..2));

        let part = TokenBatch {
            prompts: vec![vec![3, 3].into()],
            group: 1,
            responses: vec![long],
            env_tokens: vec![],
            routing: vec![],
        };
        assert_eq!(rows.select_part(5..6), part);
    }
}
