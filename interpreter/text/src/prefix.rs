//! Extracts an implicit prompt: the common prefix of two texts or conversations, or the messages before the assistant's.

pub use rlhf_graph::common_text;

use crate::Message;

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
