//! Texts of many megabytes. Tokenising takes 150 bytes of memory per byte, so such a text is first counted in chunks.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::display::number;

use super::Tokens;
use crate::Result;

/// Bytes of a chunk; shorter texts are tokenised without counting.
const CHUNK: usize = 1 << 18;
/// The context length that is assumed until a model's is known.
pub(super) const POSITIONS: usize = 1 << 20;
/// Bytes per token beyond which a text is taken not to fit.
const DENSEST: usize = 32;

impl Tokens {
    /// This tokenizer for a model with a context length.
    pub fn within(self, positions: usize) -> Tokens {
        Tokens { positions, ..self }
    }

    /// The beginning of a text that is surely longer than the context; all of a text that may fit.
    pub(super) fn readable<'t>(&self, text: &'t str) -> &'t str {
        let (mut read, mut count) = (0, 0);
        while text.len() - read > CHUNK {
            let end = (read..=read + CHUNK)
                .rfind(|end| text.is_char_boundary(*end))
                .unwrap_or(text.len());
            let chunk = self.tokenizer.encode_fast(&text[read..end], false);
            // A chunk's border may add a few tokens.
            count += chunk.map_or(0, |ids| ids.len().saturating_sub(16));
            read = end;
            if count > self.positions || read > DENSEST * self.positions {
                return &text[..read];
            }
        }
        text
    }

    /// M119 for a text that is surely longer than the context.
    pub(super) fn check_length(&self, text: &str) -> Result<()> {
        if self.readable(text).len() == text.len() {
            return Ok(());
        }
        let size = number::bytes(text.len() as u64);
        let message = format!(
            "a prompt of {size} exceeds the model's {} positions",
            self.positions
        );
        let help = "the prompt alone is too long: leave it out or shorten it";
        Err(Box::new(Diagnostic::bare("M119", message).help(help)))
    }
}
