//! Padding: the pad token of a batch, and the unused ids of a padded vocabulary.

use std::collections::HashSet;

use super::Tokenizer;

/// A pad token that is no EOS token, so that the end of a padded text can be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Padding {
    /// The token id.
    pub id: u32,
    /// The token's string in the vocabulary.
    pub text: String,
}

impl Tokenizer {
    /// The pad token for a model that scores the last token: the checkpoint's own unless it is an EOS token; else another special
    /// token, preferably one named for padding or an unused one.
    pub fn padding(&self) -> Option<Padding> {
        let special = self.backend.get_added_tokens_decoder().into_iter();
        let special = special.filter(|(id, token)| token.special && !self.eos.contains(id));
        // The candidate with the lowest number is chosen.
        let priority = |id: u32, text: &str| {
            let name = text.to_lowercase();
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            if Some(id) == self.pad {
                0
            } else if has(&["pad"]) {
                1
            } else if has(&["unk", "reserved", "unused", "extra", "dummy"]) {
                2
            } else if Some(id) != self.bos && !self.template().is_some_and(|template| template.contains(text)) {
                3
            } else {
                4
            }
        };

        let special = special.map(|(id, token)| (priority(id, &token.content), id, token.content));
        let chosen = special.min().map(|(_, id, text)| (id, text));
        let (id, text) = chosen.or_else(|| self.unused_token())?;
        Some(Padding { id, text })
    }

    /// Finds an ordinary token that can be made special without changing how any text is tokenized.
    ///
    /// Its spelling in the vocabulary must not occur in real text. The best choice is the last word with a space
    /// marker, such as `Ġword` or `▁word`. Next comes the token of byte 0, and then any shorter token with a space
    /// marker.
    fn unused_token(&self) -> Option<(u32, String)> {
        let preference = |name: &str| match name.chars().count() {
            3.. if name.starts_with(['Ġ', '▁']) => Some(3),
            _ if name == "Ā" || name == "<0x00>" => Some(2),
            _ if name.starts_with(['Ġ', '▁']) => Some(1),
            _ => None,
        };

        let names = self.backend.get_vocab(false).into_iter();
        let ordinary = names.filter(|(_, id)| !self.eos.contains(id));
        let (_, id, name) = ordinary.filter_map(|(name, id)| Some((preference(&name)?, id, name))).max()?;
        Some((id, name))
    }

    /// The ids below `rows` that have no token. Checkpoints pad their vocabulary to a round size, and such ids decode to nothing.
    pub fn padding_ids(&self, rows: usize) -> Vec<u32> {
        let named = self.backend.get_vocab(true).into_values();
        // An EOS id has a meaning even without a string.
        let taken: HashSet<u32> = named.chain(self.eos().iter().copied()).collect();
        (0..rows as u32).filter(|id| !taken.contains(id)).collect()
    }
}
