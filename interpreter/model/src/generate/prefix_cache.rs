//! Prefix caching: a prefix that prompts share, such as a system message, is computed once and copied to the others' slots.
//!
//! Keys and values can be copied up to any token of a slot, but its recurrent state is that of its last token. So the states at
//! which prompts part are kept for later prompts, as *snapshots*.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rlhf_image::tokens::{SequenceImages, without_last_image};
use rlhf_plan::kv_cache::PREFIX_SNAPSHOTS;

use crate::Model;
use crate::executors::{PrefillChunk, SlotPrompts};
use crate::sizes::SIZES;

/// The prompts in the KV cache, from which later ones can copy a prefix.
pub(super) struct PrefixCache {
    /// Prefixes are shared in multiples of this many tokens.
    block: usize,
    /// The shared tokens that are worth another pass, unless all new prompts have them.
    min_gain: usize,
    is_recurrent: bool,
    by_slot: BTreeMap<usize, Arc<[u32]>>,
    /// The least recently used comes first.
    snapshots: VecDeque<PrefixSnapshot>,
}

/// One step towards the state in which each new prompt lacks only its own tokens.
pub(super) enum SharingStep<'p> {
    /// Gives a slot the recurrent state and the token history of another.
    CopyState { from: usize, to: usize },
    /// Computes shared tokens, in the slot of one prompt that has them.
    Prefill(Vec<PrefillChunk<'p>>),
}

/// The recurrent state after the first `len` tokens of a prompt, in a slot without pages.
struct PrefixSnapshot {
    prompt: Arc<[u32]>,
    len: usize,
    slot: usize,
}

/// A prompt whose prefill is being planned.
struct NewPrompt<'p> {
    index: usize,
    tokens: &'p Arc<[u32]>,
    /// The tokens that it shares with any cached prompt, and with the new one before it in sorted order.
    with_cached: usize,
    with_previous: usize,
    rest: PrefillChunk<'p>,
}

impl PrefixCache {
    pub(super) fn new(model: &Model, block: usize) -> PrefixCache {
        PrefixCache {
            block,
            min_gain: SIZES.prefix_block,
            // All pipeline stages must agree, so the whole model decides.
            is_recurrent: model.config.delta.is_some() || model.config.ngrams.is_some(),
            by_slot: BTreeMap::new(),
            snapshots: VecDeque::new(),
        }
    }

    /// Registers new prompts. Returns the steps that compute what they share, and the chunk that then completes each.
    ///
    /// A prompt may replace the one in its slot, and then keeps their common prefix in place. It must be the only new one, since
    /// others could copy tokens that it overwrites.
    pub(super) fn insert<'p>(&mut self, prompts: SlotPrompts<'p>) -> (Vec<SharingStep<'p>>, Vec<PrefillChunk<'p>>) {
        let mut steps = vec![];
        let mut new = Vec::from_iter((0..prompts.len()).map(|index| self.begin(prompts, index, &mut steps)));
        new.sort_by_key(|prompt| prompt.tokens);
        for at in 1..new.len() {
            let previous = new[at - 1].tokens;
            new[at].with_previous = self.shared_len(&previous[..previous.len() - 1], new[at].tokens);
        }

        // Descend the tree of prefixes, with one prefill for each level.
        let all_share = new.iter().skip(1).all(|prompt| prompt.with_previous > prompt.rest.start);
        let mut min_gain = if all_share { 1 } else { self.min_gain };
        loop {
            let mut copies = vec![];
            let families =
                new.chunk_by_mut(|a, b| a.rest.start == b.rest.start && b.with_previous >= b.rest.start + min_gain);
            let shared = Vec::from_iter(families.filter_map(|family| self.advance(family, &mut copies)));
            if shared.is_empty() {
                break;
            }
            steps.push(SharingStep::Prefill(shared));
            steps.extend(copies);
            min_gain = self.min_gain;
        }

        self.by_slot.extend(prompts.iter().cloned());
        new.sort_by_key(|prompt| prompt.index);
        (steps, new.into_iter().map(|prompt| prompt.rest).collect())
    }

    /// Forgets the prompt in a slot, if it has one.
    pub(super) fn release(&mut self, slot: usize) {
        self.by_slot.remove(&slot);
    }

    /// Starts a prompt from its longest cached prefix that has a state.
    fn begin<'p>(&mut self, prompts: SlotPrompts<'p>, index: usize, steps: &mut Vec<SharingStep>) -> NewPrompt<'p> {
        let (slot, tokens) = &prompts[index];
        let shared =
            Vec::from_iter(self.by_slot.iter().map(|(source, cached)| (self.shared_len(cached, tokens), *source)));
        let (with_cached, pages) = shared.iter().copied().max().unwrap_or_default();

        let has_state = |(len, source): &(usize, usize)| !self.is_recurrent || *len == self.by_slot[source].len();
        let is_usable =
            |snapshot: &&PrefixSnapshot| snapshot.len <= with_cached.min(self.shared_len(&snapshot.prompt, tokens));
        let snapshots = self.snapshots.iter().filter(is_usable).map(|snapshot| (snapshot.len, snapshot.slot));
        let (start, state) = shared.into_iter().filter(has_state).chain(snapshots).max().unwrap_or_default();
        if start > 0 {
            steps.extend((state != *slot).then_some(SharingStep::CopyState { from: state, to: *slot }));
            self.mark_used(&tokens[..start]);
        }

        let rest = PrefillChunk {
            tokens: &tokens[start..],
            images: SequenceImages::of(tokens),
            context: None,
            slot: *slot,
            start,
            source: (start > 0 && pages != *slot).then_some(pages),
        };
        NewPrompt { index, tokens, with_cached, with_previous: 0, rest }
    }

    /// Moves prompts that continue alike to their next fork, and returns the chunk up to it. `copies` follow that chunk.
    fn advance<'p>(&mut self, family: &mut [NewPrompt<'p>], copies: &mut Vec<SharingStep>) -> Option<PrefillChunk<'p>> {
        let (first, others) = family.split_first_mut()?;

        // A fork from a cached prompt is still ahead only if it has no snapshot. It gets one now.
        let from_cached = Some(first.with_cached).filter(|fork| *fork >= first.rest.start + self.min_gain);
        let fork = others.iter().map(|other| other.with_previous).chain(from_cached).min()?;
        let (shared, rest) = first.rest.clone().split_at(fork - first.rest.start);
        first.rest = rest;

        for NewPrompt { rest, .. } in others {
            *rest = PrefillChunk { source: Some(shared.slot), ..rest.clone().split_at(shared.tokens.len()).1 };
            copies.push(SharingStep::CopyState { from: shared.slot, to: rest.slot });
        }
        if self.is_recurrent && fork >= self.min_gain {
            copies.push(SharingStep::CopyState { from: shared.slot, to: self.add_snapshot(first.tokens, fork) });
        }
        Some(shared)
    }

    /// Makes the snapshots within a prefix the most recently used.
    fn mark_used(&mut self, prefix: &[u32]) {
        self.snapshots.make_contiguous().sort_by_key(|snapshot| prefix.starts_with(&snapshot.prompt[..snapshot.len]));
    }

    /// Returns the slot of a new snapshot. These slots count down from the largest, which no sequence has.
    fn add_snapshot(&mut self, prompt: &Arc<[u32]>, len: usize) -> usize {
        self.mark_used(&prompt[..len - 1]);
        let evicted = if self.snapshots.len() == PREFIX_SNAPSHOTS { self.snapshots.pop_front() } else { None };
        let slot = evicted.map_or(usize::MAX - self.snapshots.len(), |snapshot| snapshot.slot);
        self.snapshots.push_back(PrefixSnapshot { prompt: prompt.clone(), len, slot });
        slot
    }

    /// The length of the common prefix, in tokens of whole blocks. A prompt's last token is never shared: its logits are
    /// needed. An image is shared only if all its ids are equal.
    fn shared_len(&self, cached: &[u32], prompt: &[u32]) -> usize {
        let pairs = cached.iter().zip(&prompt[..prompt.len() - 1]);
        let equal = pairs.take_while(|(a, b)| a == b).count();
        let shareable = if equal == cached.len() { equal } else { without_last_image(&prompt[..equal]) };
        shareable / self.block * self.block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backend whose pages and states are the tokens that went into them.
    struct Simulated {
        cache: PrefixCache,
        pages: BTreeMap<usize, Vec<u32>>,
        states: BTreeMap<usize, Vec<u32>>,
        next_slot: usize,
    }

    fn backends() -> [Simulated; 2] {
        [false, true].map(|is_recurrent| Simulated {
            cache: PrefixCache { block: 2, min_gain: 2, is_recurrent, by_slot: [].into(), snapshots: [].into() },
            pages: [].into(),
            states: [].into(),
            next_slot: 0,
        })
    }

    impl Simulated {
        /// Checks that each slot ends with its prompt, and returns the number of computed tokens.
        fn prefill(&mut self, prompts: &[&[u32]]) -> usize {
            let prompts = Vec::from_iter((self.next_slot..).zip(prompts.iter().copied().map(Arc::from)));
            self.next_slot += prompts.len();
            let (steps, rests) = self.cache.insert(&prompts);
            assert!(rests.iter().map(|rest| rest.slot).is_sorted());

            let mut computed = 0;
            for step in steps.into_iter().chain([SharingStep::Prefill(rests)]) {
                match step {
                    SharingStep::CopyState { from, to } => drop(self.states.insert(to, self.states[&from].clone())),
                    SharingStep::Prefill(chunks) => computed += self.compute(&chunks),
                }
            }
            for (slot, prompt) in &prompts {
                assert_eq!(self.pages[slot], prompt[..]);
                assert!(!self.cache.is_recurrent || self.states[slot] == prompt[..]);
            }
            computed
        }

        fn compute(&mut self, chunks: &[PrefillChunk]) -> usize {
            let before = self.pages.clone();
            for chunk in chunks {
                assert!(!chunk.tokens.is_empty());
                self.pages.extend(chunk.source.map(|source| (chunk.slot, before[&source][..chunk.start].to_vec())));
                self.pages.entry(chunk.slot).or_default().extend(chunk.tokens);
                self.states.entry(chunk.slot).or_default().extend(chunk.tokens);
            }
            chunks.iter().map(|chunk| chunk.tokens.len()).sum()
        }

        fn release(&mut self, slot: usize) {
            self.cache.release(slot);
            self.pages.remove(&slot);
            self.states.remove(&slot);
        }
    }

    #[test]
    fn prefix_cache_computes_each_shared_block_once() {
        for mut backend in backends() {
            let prompts: [&[u32]; 4] = [&[1, 2, 3, 4, 5, 6], &[9, 9], &[1, 2, 7], &[1, 2, 3, 4, 5, 8]];
            assert_eq!(backend.prefill(&prompts), 6 + 2 + 1 + 2);
        }
    }

    #[test]
    fn prefix_cache_reuses_longest_prefix_except_last_token() {
        let [mut backend, _] = backends();
        let again: &[u32] = &[1, 2, 3, 4, 5, 6];
        backend.prefill(&[again, &[1, 2, 7]]);
        assert_eq!(backend.prefill(&[again]), 2);

        backend.release(0);
        backend.release(2);
        assert_eq!(backend.prefill(&[again]), 4);
    }

    #[test]
    fn prefix_cache_continues_recurrent_states_from_whole_prompts_and_snapshots() {
        let [_, mut backend] = backends();
        backend.prefill(&[&[1, 2, 3, 4]]);
        assert_eq!(backend.prefill(&[&[1, 2, 3, 4, 5]]), 1);
        assert_eq!(backend.prefill(&[&[1, 2, 5]]), 3);

        backend.release(2);
        assert_eq!(backend.prefill(&[&[1, 2, 6]]), 1);
    }

    #[test]
    fn prefix_cache_keeps_the_snapshot_of_a_system_prompt_before_many_documents() {
        let [_, mut backend] = backends();
        let prompts = Vec::from_iter((0..20).map(|question| [1, 2, 3, question / 2, question]));
        backend.prefill(&Vec::from_iter(prompts.iter().map(|prompt| &prompt[..])));
        assert_eq!(backend.prefill(&[&[1, 2, 4]]), 1);
    }

    #[test]
    fn prefix_cache_completes_all_prompts_in_any_order_of_arrival() {
        let random = |key: usize| rlhf_kernels::philox::hash(&key.to_string()) as usize % 1_000_003;
        let prompt = |slot| Vec::from_iter((0..=random(slot) % 11).map(|at| (random(slot) >> at) as u32 % 2));
        for mut backend in backends() {
            for round in 0..500 {
                let slots = backend.next_slot..=backend.next_slot + random(round) % 9;
                let prompts = Vec::from_iter(slots.map(prompt));
                backend.prefill(&Vec::from_iter(prompts.iter().map(Vec::as_slice)));

                let ended = Vec::from_iter(backend.pages.keys().copied().filter(|slot| random(slot + round) % 3 == 0));
                ended.into_iter().for_each(|slot| backend.release(slot));
            }
        }
    }
}
