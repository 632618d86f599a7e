//! Page accounting of the paged KV cache, like vLLM's block manager: which sequences hold pages, and whether another one fits.
//!
//! It depends on token counts alone, so all ranks of a model replica decide alike.

use std::collections::BTreeMap;
use std::ops::Range;

use rlhf_plan::kv_cache::{CacheSize, LayerGroups};

/// The page counts of running responses and cached prompts. A response that runs alone may exceed the capacity, so decoding always
/// makes progress.
#[derive(Debug)]
pub(super) struct BlockManager {
    groups: LayerGroups,
    /// Tokens of a prefill chunk at most.
    chunk: usize,
    max_pages: usize,
    max_sequences: usize,
    /// Allocated pages.
    used: usize,
    /// Running responses, oldest first.
    responses: BTreeMap<usize, Running>,
    prompts: BTreeMap<usize, CachedPrompt>,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    pages: usize,
    /// The number of tokens that have pages in layers with full attention. Admission reserves the entire context.
    reserved: usize,
    /// The end of the positions that have been scheduled. A sliding window has pages up to there.
    scheduled: usize,
    /// See [`Candidate::prefix`].
    prefix: usize,
    prompt: usize,
}

#[derive(Clone, Copy, Debug)]
struct CachedPrompt {
    pages: usize,
    /// Running responses that attend to it. Without any it is idle, and can be evicted.
    users: usize,
}

/// A response that waits for admission.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub response: usize,
    /// The context length after the prompt.
    pub tokens: usize,
    /// The number of context tokens that come from earlier calls of a partial rollout.
    pub prefix: usize,
    pub prompt: usize,
    pub prompt_tokens: usize,
}

impl BlockManager {
    pub(super) fn new(capacity: CacheSize, groups: LayerGroups, chunk: usize) -> BlockManager {
        BlockManager {
            chunk,
            groups,
            max_pages: groups.pages_in(capacity.tokens),
            max_sequences: capacity.sequences,
            used: 0,
            responses: BTreeMap::new(),
            prompts: BTreeMap::new(),
        }
    }

    /// Whether a response may start, if responses grow by about `expected` tokens. Counting their expected pages, and not their
    /// current ones, keeps preemption rare.
    pub(super) fn admits(&self, candidate: &Candidate, expected: usize) -> bool {
        let expected_pages = |tokens: usize, scheduled: usize, prefix: usize| {
            self.groups.response_pages(tokens.max(prefix + expected), self.chunk.min(tokens - scheduled))
        };
        let running = self
            .responses
            .values()
            .map(|running| running.pages.max(expected_pages(running.reserved, running.scheduled, running.prefix)));
        let responses = running.chain([expected_pages(candidate.tokens, 0, candidate.prefix)]);

        // Idle prompts do not count, since they can be evicted.
        let other_prompts = self.prompts.iter().filter(|(id, prompt)| prompt.users > 0 && **id != candidate.prompt);
        let prompts =
            other_prompts.map(|(_, prompt)| prompt.pages).chain([self.groups.prompt_pages(candidate.prompt_tokens)]);
        let (count, total_pages) =
            responses.chain(prompts).fold((0, 0), |(count, sum), pages| (count + 1, sum + pages));

        let fits = total_pages <= self.max_pages && count <= self.max_sequences;
        self.responses.is_empty() || fits
    }

    /// Allocates pages for a response's tokens, and for its prompt unless that is cached.
    pub(super) fn admit(&mut self, candidate: &Candidate) {
        let prompt = self.prompts.entry(candidate.prompt).or_insert_with(|| {
            let pages = self.groups.prompt_pages(candidate.prompt_tokens);
            self.used += pages;
            CachedPrompt { pages, users: 0 }
        });
        prompt.users += 1;

        let running = Running {
            pages: 0,
            reserved: candidate.tokens,
            scheduled: 0,
            prefix: candidate.prefix,
            prompt: candidate.prompt,
        };
        self.responses.insert(candidate.response, running);
        // No position is scheduled yet, so this allocates only the reserved pages.
        self.grow(candidate.response, &(0..0));
    }

    /// Whether the free pages suffice for a running response to compute these positions.
    pub(super) fn has_space(&self, response: usize, positions: &Range<usize>) -> bool {
        let running = self.responses[&response];
        let extra_pages = running.grown_to(positions, &self.groups).pages.saturating_sub(running.pages);
        extra_pages == 0 || self.used + extra_pages <= self.max_pages
    }

    /// Whether pages or sequences exceed the capacity.
    pub(super) fn is_overfull(&self) -> bool {
        self.used > self.max_pages || self.responses.len() + self.prompts.len() > self.max_sequences
    }

    /// Gives a running response the pages to compute these positions, and frees those behind its sliding window.
    pub(super) fn grow(&mut self, response: usize, positions: &Range<usize>) {
        if let Some(running) = self.responses.get_mut(&response) {
            self.used -= running.pages;
            *running = running.grown_to(positions, &self.groups);
            self.used += running.pages;
        }
    }

    /// Frees the pages of a response, if it has any. Its prompt stays cached.
    pub(super) fn release(&mut self, response: usize) {
        if let Some(running) = self.responses.remove(&response) {
            self.used -= running.pages;
            self.prompts.entry(running.prompt).and_modify(|prompt| prompt.users -= 1);
        }
    }

    /// Frees the pages of an idle prompt; false if it had none.
    pub(super) fn release_prompt(&mut self, prompt: usize) -> bool {
        let Some(removed) = self.prompts.remove(&prompt) else { return false };
        self.used -= removed.pages;
        true
    }

    /// The eviction candidate: the idle prompt that will be needed last.
    pub(super) fn idle_prompt(&self) -> Option<usize> {
        let idle = self.prompts.iter().rfind(|(_, prompt)| prompt.users == 0);
        idle.map(|(id, _)| *id)
    }

    pub(super) fn has_prompt(&self, prompt: usize) -> bool {
        self.prompts.contains_key(&prompt)
    }

    pub(super) fn is_running(&self, response: usize) -> bool {
        self.responses.contains_key(&response)
    }

    /// The number of running responses.
    pub(super) fn running(&self) -> usize {
        self.responses.len()
    }

    /// The running responses that are younger than `response`, youngest first: its preemption candidates.
    pub(super) fn younger_than(&self, response: usize) -> impl Iterator<Item = usize> {
        self.responses.range(response + 1..).rev().map(|(id, _)| *id)
    }
}

impl Running {
    /// The response with the pages that it holds while it computes these positions.
    fn grown_to(self, positions: &Range<usize>, groups: &LayerGroups) -> Running {
        let reserved = self.reserved.max(positions.end);
        let scheduled = self.scheduled.max(positions.end);
        let visible = scheduled.div_ceil(groups.page) - groups.window_start(positions.start) / groups.page;
        let pages = groups.full * reserved.div_ceil(groups.page) + groups.windowed * visible;
        Running { pages, reserved, scheduled, ..self }
    }
}
