//! Extracts an implicit prompt: the common prefix of two texts or conversations, or the messages before the assistant's.

use crate::Message;

/// The common prefix of two texts: `The sky is` for `The sky is blue` and `The sky is green`.
///
/// The space before the first difference is left out, because tokenizers merge it with the next word. If one text is a
/// prefix of the other, its last character is left out, so that both responses are non-empty.
pub fn common_text<'a>(a: &'a str, b: &str) -> &'a str {
    let mut end = 0;
    for ((at, x), y) in a.char_indices().zip(b.chars()) {
        end = at;
        if x != y {
            return a[..end].strip_suffix(' ').unwrap_or(&a[..end]);
        }
    }
    &a[..end]
}

/// The common prefix of two conversations, without the last message of the shorter one.
pub fn common_messages<'a>(a: &'a [Message], b: &[Message]) -> &'a [Message] {
    let max_length = a.len().min(b.len()).saturating_sub(1);
    let shared = a.iter().zip(b).take_while(|(x, y)| x == y).count();
    &a[..shared.min(max_length)]
}

/// The messages before the first assistant message.
pub fn opening(messages: &[Message]) -> &[Message] {
    let first = messages.iter().position(|m| m.role() == "assistant");
    &messages[..first.unwrap_or(messages.len())]
}
