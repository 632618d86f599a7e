//! Padding: the token that fills up a batch of texts, and the rows that fill up an embedding.

use super::Tokens;

/// A token that no text ends with, so that the last one before it is the text's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Padding {
    /// Its id.
    pub id: u32,
    /// Its name in the vocabulary.
    pub text: String,
}

impl Tokens {
    /// What fills up a batch for a model that scores the last token of a text: the checkpoint's own padding, unless
    /// texts end with it; else another special token, rather one that is meant for it or for nothing.
    pub fn padding(&self) -> Option<Padding> {
        let special = self.tokenizer.get_added_tokens_decoder().into_iter();
        let special = special.filter(|(id, token)| token.special && !self.eos.contains(id));
        let rank = |id: u32, text: &str| {
            let name = text.to_lowercase();
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            match () {
                () if Some(id) == self.pad => 0,
                () if has(&["pad"]) => 1,
                () if has(&["unk", "reserved", "unused", "extra", "dummy"]) => 2,
                () if Some(id) != self.bos
                    && !self.template().is_some_and(|t| t.contains(text)) =>
                {
                    3
                }
                () => 4,
            }
        };
        let special = special.map(|(id, token)| (rank(id, &token.content), id, token.content));
        let chosen = special.min().map(|(_, id, text)| (id, text));
        let (id, text) = chosen.or_else(|| self.unwritten())?;
        Some(Padding { id, text })
    }

    /// An ordinary token whose name does not occur in texts, so that making it special changes no tokenization. The best is
    /// the last word with the sign for a space; a vocabulary without words has the byte 0, or else that sign alone.
    fn unwritten(&self) -> Option<(u32, String)> {
        let merit = |name: &str| match name.chars().count() {
            3.. if name.starts_with(['Ġ', '▁']) => Some(3),
            _ if name == "Ā" || name == "<0x00>" => Some(2),
            _ if name.starts_with(['Ġ', '▁']) => Some(1),
            _ => None,
        };
        let names = self.tokenizer.get_vocab(false).into_iter();
        let ordinary = names.filter(|(_, id)| !self.eos.contains(id));
        let (_, id, name) = ordinary
            .filter_map(|(name, id)| Some((merit(&name)?, id, name)))
            .max()?;
        Some((id, name))
    }
}

impl Tokens {
    /// The ids below `rows` without a token. Checkpoints pad their vocabulary to a round number, and what a model says
    /// there has no text.
    pub fn vacant(&self, rows: usize) -> Vec<u32> {
        let mut is_taken = vec![false; rows];
        let named = self.tokenizer.get_vocab(true).into_values();
        // An id that ends responses has its meaning without a text.
        for id in named.chain(self.eos().iter().copied()) {
            if let Some(taken) = is_taken.get_mut(id as usize) {
                *taken = true;
            }
        }
        let ids = is_taken.iter().enumerate();
        ids.filter(|(_, taken)| !**taken)
            .map(|(id, _)| id as u32)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_has_no_tokens() {
        let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokenizer");
        let tokens = Tokens::load(fixture.as_ref()).expect("a fixture");
        let count = tokens.vocab();
        assert!(tokens.vacant(count).is_empty());
        let padding: Vec<u32> = (count as u32..count as u32 + 5).collect();
        assert_eq!(tokens.vacant(count + 5), padding);
    }
}
