//! Thoughts between tags. This is the one list of those tags.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

/// The opening and the closing tag of each kind of thought.
pub(crate) const TAGS: [[&str; 2]; 5] = [
    ["<think>", "</think>"],
    ["<seed:think>", "</seed:think>"],
    ["[THINK]", "[/THINK]"],
    ["◁think▷", "◁/think▷"],
    ["<|channel>thought", "<channel|>"],
];

/// Any of [`TAGS`].
pub(crate) static TAG: LazyLock<Regex> = LazyLock::new(|| {
    crate::pattern(&Vec::from_iter(TAGS.as_flattened().iter().map(|tag| regex::escape(tag))).join("|"))
});

/// The state in which a prompt leaves the turn that follows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnStart {
    InThought,
    InAnswer,
}

/// Whether a turn has reached its end token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnEnd {
    Complete,
    Truncated,
}

/// The answer of a response whose tokens are not known, such as a judge's. It is empty if a thought is not closed.
pub fn answer_of(text: &str) -> &str {
    // This is how the channels of gpt-oss read without their special tokens.
    let final_channel = text.strip_prefix("analysis").and_then(|rest| rest.rsplit_once("assistantfinal"));
    final_channel.map_or_else(|| split(text, TurnStart::InAnswer, TurnEnd::Complete).1, |(_, answer)| answer)
}

/// Splits a text into its thought, with the tags, and its answer. All before the last closing tag is thought.
pub(crate) fn split(text: &str, start: TurnStart, end: TurnEnd) -> (&str, &str) {
    let answer = match TAG.find_iter(text).filter(|tag| !opens(tag.as_str())).last() {
        Some(closing) => text[closing.end()..].trim_start(),
        None if start == TurnStart::InThought => "",
        None => text,
    };
    let is_mention = |tag: regex::Match| end == TurnEnd::Complete && is_in_sentence(answer, tag);
    if TAG.find_iter(answer).all(is_mention) { text.split_at(text.len() - answer.len()) } else { (text, "") }
}

pub(crate) fn opens(tag: &str) -> bool {
    TAGS.iter().any(|[open, _]| *open == tag)
}

pub(crate) fn without_tags(text: &str) -> Cow<'_, str> {
    TAG.replace_all(text, "")
}

/// Whether a tag stands as a word after others on its line.
fn is_in_sentence(text: &str, tag: regex::Match) -> bool {
    let line = text[..tag.start()].rsplit('\n').next().unwrap_or_default();
    !line.trim().is_empty() && text[tag.end()..].starts_with([' ', '`', '"', '\'', '.', ',', ')'])
}
