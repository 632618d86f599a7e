//! Guards against huge texts. Tokenizing takes 150 bytes of memory per byte, so their tokens are first counted in chunks.

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number;

use super::{TextOrChatRef, Tokenizer};
use crate::Message;
use crate::row::Scalar;

/// Chunk size in bytes; shorter texts are tokenized without counting.
const CHUNK: usize = 1 << 18;
/// Conversations with at most this many messages are rendered without counting.
const MESSAGES: usize = 128;
/// Context length assumed until the model's is known.
pub(super) const POSITIONS: usize = 1 << 20;
/// Bytes per token beyond which a text is assumed not to fit the context.
pub const MAX_BYTES_PER_TOKEN: usize = 32;

impl Tokenizer {
    /// Sets the model's context length.
    pub fn with_context_length(self, positions: usize) -> Tokenizer {
        Tokenizer { positions, ..self }
    }

    /// Implements the language's `tokens(prompt)`. The result is NaN for none, and infinity for a prompt that is too
    /// long to be tokenized.
    pub fn count(&self, prompt: &Scalar) -> Result<f64> {
        content(prompt).map_or(Ok(f64::NAN), |prompt| length(self.prompt(prompt)))
    }

    /// Implements `tokens(response, after: prompt)`: the number of tokens of a response from the dataset, before
    /// truncation.
    pub fn count_after(&self, response: &Scalar, prompt: &Scalar) -> Result<f64> {
        let Some(response) = content(response) else { return Ok(f64::NAN) };
        let prompt = match prompt {
            Scalar::Chat(chat) => chat.into(),
            text => TextOrChatRef::Text(text.text().unwrap_or_default()),
        };
        length(self.encode_example(prompt, response).map(|example| example.response))
    }

    /// A prefix of `text` that certainly exceeds the context length, or all of a text that may fit.
    pub(super) fn bounded_text<'t>(&self, text: &'t str) -> &'t str {
        let mut bytes_read = 0;
        let mut token_count = 0;
        while text.len() - bytes_read > CHUNK {
            let end = (bytes_read..=bytes_read + CHUNK).rfind(|end| text.is_char_boundary(*end)).unwrap_or(text.len());
            let chunk = self.backend.encode_fast(&text[bytes_read..end], false);
            // A chunk boundary may add a few tokens.
            token_count += chunk.map_or(0, |ids| ids.len().saturating_sub(16));
            bytes_read = end;
            if token_count > self.positions || bytes_read > MAX_BYTES_PER_TOKEN * self.positions {
                return &text[..bytes_read];
            }
        }
        text
    }

    /// Truncates `messages` once they certainly exceed the context length. This bounds the time of rendering, which is
    /// quadratic: the earlier messages are rendered again for each assistant turn.
    pub(super) fn bounded_messages<'m>(&self, messages: &'m [Message]) -> &'m [Message] {
        if messages.len() <= MESSAGES {
            return messages;
        }

        let mut token_count = 0;
        let overflows = |message: &Message| {
            // A template may drop the reasoning.
            let text = message.text();
            let answer = crate::answer_of(&text);
            token_count += 1 + self.backend.encode_fast(self.bounded_text(answer), false).map_or(0, |ids| ids.len());
            token_count > 2 * self.positions
        };
        let last = messages.iter().position(overflows);
        last.map_or(messages, |last| &messages[..=last])
    }

    /// M119 for a text that certainly exceeds the context length.
    pub(super) fn check_length(&self, text: &str) -> Result<()> {
        if self.bounded_text(text).len() == text.len() {
            return Ok(());
        }
        let size = number::bytes(text.len() as u64);
        let message = format!("a prompt of {size} exceeds the model's {} positions", self.positions);
        let help = "the prompt alone is too long: leave it out or shorten it";
        Err(Box::new(Diagnostic::bare(Code::ContextOverflow, message).help(help)))
    }
}

/// The text or chat in a value; `None` for none, and for a chat without messages.
fn content(value: &Scalar) -> Option<TextOrChatRef<'_>> {
    match value {
        Scalar::Text(Some(text)) => Some(TextOrChatRef::Text(text)),
        Scalar::Chat(chat) if !chat.messages.is_empty() => Some(chat.into()),
        _ => None,
    }
}

fn length(ids: Result<Vec<u32>>) -> Result<f64> {
    match ids {
        Err(error) if error.code == Code::ContextOverflow => Ok(f64::INFINITY),
        ids => Ok(ids?.len() as f64),
    }
}
