//! Extracts an implicit prompt: the common prefix of two texts or conversations, or the messages before the assistant's.

use crate::Message;

/// The common prefix of two texts, without the last character of the shorter one and without a space before the first difference:
/// tokenizers merge that space with the next word.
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
