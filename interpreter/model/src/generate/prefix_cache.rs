//! Prefix caching: a prefix that prompts share, such as a system message, is computed once and copied to the others' slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use rlhf_image::tokens::{SequenceImages, without_last_image};

use crate::Model;
use crate::executors::{PrefillChunk, SlotPrompts};

/// The prompts in the KV cache, from which later ones can copy a prefix.
pub(super) struct PrefixCache {
    /// Prefixes are shared in multiples of this many tokens.
    block: usize,
    reuse: Reuse,
    by_slot: BTreeMap<usize, Arc<[u32]>>,
}

/// The part of a slot's tokens that another slot can start from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reuse {
    AnyPrefix,
    /// A recurrent state is kept only for the last token.
    Whole,
}

impl PrefixCache {
    pub(super) fn new(model: &Model, block: usize) -> PrefixCache {
        PrefixCache {
            block,
            // All pipeline stages must agree, so the whole model decides.
            reuse: match model.config.delta {
                Some(_) => Reuse::Whole,
                None => Reuse::AnyPrefix,
            },
            by_slot: BTreeMap::new(),
        }
    }

    /// Registers new prompts, and returns the chunks to prefill, in two stages.
    ///
    /// The first stage computes the prefix that all these prompts share, in the first prompt's slot. It is `None` if
    /// there is no such prefix, or if it is cached already. The second stage computes the rest of each prompt. Within a
    /// stage, the caller must copy from the chunks' `source` slots before it computes any chunk.
    pub(super) fn insert<'p>(&mut self, prompts: SlotPrompts<'p>) -> (Option<PrefillChunk<'p>>, Vec<PrefillChunk<'p>>) {
        let [(slot, first), others @ ..] = prompts else {
            return (None, vec![]);
        };

        let shared_len = |(_, other): &(usize, Arc<[u32]>)| self.shared_len(&first[..first.len() - 1], other);
        let common_len = others.iter().map(shared_len).min().unwrap_or(0);

        let mut common = None;
        let mut rest = self.uncached(*slot, first);
        if common_len > rest.start {
            let count = common_len - rest.start;
            let (head, tail) = rest.split_at(count);
            common = Some(head);
            rest = tail;
            self.by_slot.insert(*slot, first[..common_len].into());
        }

        let others = others.iter().map(|(slot, other)| self.uncached(*slot, other));
        let suffixes = std::iter::once(rest).chain(others).collect();
        self.by_slot.extend(prompts.iter().cloned());
        (common, suffixes)
    }

    /// Forgets the prompt in a slot, if it has one.
    pub(super) fn release(&mut self, slot: usize) {
        self.by_slot.remove(&slot);
    }

    /// A prompt without its longest cached prefix.
    fn uncached<'p>(&self, slot: usize, prompt: &'p [u32]) -> PrefillChunk<'p> {
        let sources = self.by_slot.iter().filter_map(|(source, cached)| {
            let len = self.shared_len(cached, prompt);
            let is_reusable = self.reuse == Reuse::AnyPrefix || len == cached.len();
            (len > 0 && is_reusable).then_some((len, *source))
        });
        let (start, source) = sources.max().unzip();
        let start = start.unwrap_or(0);
        PrefillChunk {
            tokens: &prompt[start..],
            images: SequenceImages::of(prompt),
            context: None,
            slot,
            start,
            source,
        }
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

    fn cache(reuse: Reuse) -> PrefixCache {
        PrefixCache { block: 2, reuse, by_slot: BTreeMap::new() }
    }

    /// The slot, the computed tokens and the source of each chunk of the prompts' prefill.
    fn insert(cache: &mut PrefixCache, prompts: &[(usize, &[u32])]) -> Vec<(usize, Vec<u32>, Option<usize>)> {
        let owned = |(slot, tokens): &(usize, &[u32])| (*slot, Arc::from(*tokens));
        let prompts: Vec<_> = prompts.iter().map(owned).collect();
        let (common, rests) = cache.insert(&prompts);
        let fields = |chunk: PrefillChunk| (chunk.slot, chunk.tokens.to_vec(), chunk.source);
        common.into_iter().chain(rests).map(fields).collect()
    }

    #[test]
    fn prefix_cache_computes_common_blocks_once() {
        for reuse in [Reuse::AnyPrefix, Reuse::Whole] {
            assert_eq!(
                insert(&mut cache(reuse), &[(0, &[1, 2, 3, 4]), (1, &[1, 2, 3, 5])]),
                [(0, vec![1, 2], None), (0, vec![3, 4], None), (1, vec![3, 5], Some(0))]
            );
        }
    }

    #[test]
    fn prefix_cache_reuses_longest_prefix_except_last_token() {
        let mut cache = cache(Reuse::AnyPrefix);
        insert(&mut cache, &[(0, &[1, 2, 3, 4, 5, 6]), (1, &[1, 2, 7])]);
        let again: &[u32] = &[1, 2, 3, 4, 5, 6];
        assert_eq!(insert(&mut cache, &[(2, again)]), [(2, vec![5, 6], Some(0))]);

        cache.release(0);
        cache.release(2);
        assert_eq!(insert(&mut cache, &[(3, again)]), [(3, vec![3, 4, 5, 6], Some(1))]);
    }

    #[test]
    fn prefix_cache_reuses_only_whole_prompts_with_recurrent_states() {
        let mut cache = cache(Reuse::Whole);
        insert(&mut cache, &[(0, &[1, 2, 3, 4])]);
        assert_eq!(insert(&mut cache, &[(1, &[1, 2, 5])]), [(1, vec![1, 2, 5], None)]);
        assert_eq!(insert(&mut cache, &[(2, &[1, 2, 3, 4, 5])]), [(2, vec![5], Some(0))]);
    }
}
