//! The prefixes that the prompts of a batch share, such as a system message or a document.
//!
//! Prompts are compared in blocks of tokens, by hashes. So a rank can learn what all prompts share without having them.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

/// Tokens of a block: one chunk of a gated DeltaNet.
pub const BLOCK: usize = 64;

/// A prefix of several prompts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SharedPrefix {
    /// The first prompt of the batch that has it. With its length, that identifies it.
    pub first: u32,
    pub tokens: u32,
}

/// A positive hash of each prefix of a prompt that ends with a block.
pub fn hashes(prompt: &[u32], block: usize) -> impl Iterator<Item = i64> {
    let mut hasher = DefaultHasher::new();
    prompt.chunks_exact(block).map(move |tokens| {
        tokens.hash(&mut hasher);
        (hasher.finish() >> 1 | 1) as i64
    })
}

/// For each prompt, the prefixes after which other prompts part from it, the shortest first. A hash of 0 is unknown.
pub fn find(hashes: &[&[i64]], block: usize) -> Vec<Vec<SharedPrefix>> {
    // The first prompt with each hash, and the number of such prompts.
    let mut owners = HashMap::<i64, (u32, usize)>::new();
    for (prompt, of_prompt) in (0..).zip(hashes) {
        of_prompt.iter().for_each(|hash| owners.entry(*hash).or_insert((prompt, 0)).1 += 1);
    }
    owners.retain(|hash, (_, count)| *hash != 0 && *count > 1);

    let prefixes = |of_prompt: &&[i64]| {
        let shared = Vec::from_iter(of_prompt.iter().map_while(|hash| owners.get(hash)));
        let mut tokens = 0;
        Vec::from_iter(shared.chunk_by(|a, b| a == b).map(|blocks| {
            tokens += (blocks.len() * block) as u32;
            SharedPrefix { first: blocks[0].0, tokens }
        }))
    };
    hashes.iter().map(prefixes).collect()
}

/// The tokens that two prompts with these prefixes have in common.
#[inline]
pub fn common(a: &[SharedPrefix], b: &[SharedPrefix]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).last().map_or(0, |(prefix, _)| prefix.tokens as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn common_equals_the_shared_whole_blocks(
            prompts in prop::collection::vec(prop::collection::vec(0u32..2, 0..9), 2..12), block in 1usize..4,
        ) {
            let hashed = Vec::from_iter(prompts.iter().map(|prompt| Vec::from_iter(hashes(prompt, block))));
            let found = find(&Vec::from_iter(hashed.iter().map(Vec::as_slice)), block);
            for other in 1..prompts.len() {
                let equal = prompts[0].iter().zip(&prompts[other]).take_while(|(a, b)| a == b).count();
                prop_assert_eq!(common(&found[0], &found[other]), equal / block * block);
            }
        }
    }
}
