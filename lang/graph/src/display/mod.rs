//! Number formatting and text escaping for messages, terminals, images and pages, shared by all crates.

pub mod markup;
pub mod number;

/// The first `limit` characters of a text, and `…` if it has more.
pub fn abridged(text: &str, limit: usize) -> String {
    match text.char_indices().nth(limit) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    }
}
