//! Finds where two texts with a common prefix can be split without breaking a token.

/// Characters that end a prompt or a role's marker, and seldom share a token with the next word.
const SEPARATORS: &str = ">]:=?：？。，";

/// The last offset up to `end` at which both texts are between words; `end` if there is none.
///
/// Prompt and response are tokenized apart. A split after the `S` of `Sure` and `Sorry` would train tokens that the model
/// never writes.
pub fn last_before(texts: [&str; 2], end: usize) -> usize {
    let offsets = texts[0][..end].char_indices().map(|(at, last)| (at + last.len_utf8(), last));
    let is_in_both =
        |&(at, last): &(usize, char)| texts.iter().all(|text| text[at..].starts_with(|next| is_boundary(last, next)));
    offsets.rev().find(is_in_both).map_or(end, |(at, _)| at)
}

fn is_boundary(last: char, next: char) -> bool {
    match (last, next) {
        ('\n', _) => !next.is_whitespace(),
        (_, ' ') => !last.is_whitespace(),
        _ => SEPARATORS.contains(last) && next.is_alphanumeric(),
    }
}
