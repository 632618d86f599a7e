//! How a prompt is told apart from what follows it: by what two texts or two conversations share, or by who speaks.

use crate::Message;

/// What two texts begin with alike, without the last character of the shorter one and without a space before
/// the place where they part: tokenizers join it with the word that follows.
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

/// The messages that two conversations begin with alike, without the last of the shorter one.
pub fn common_messages<'a>(a: &'a [Message], b: &[Message]) -> &'a [Message] {
    let most = a.len().min(b.len()).saturating_sub(1);
    let alike = a.iter().zip(b).take_while(|(x, y)| x == y).count();
    &a[..alike.min(most)]
}

/// The messages before the first of the assistant.
pub fn opening(messages: &[Message]) -> &[Message] {
    let first = messages.iter().position(|m| m.role() == "assistant");
    &messages[..first.unwrap_or(messages.len())]
}
