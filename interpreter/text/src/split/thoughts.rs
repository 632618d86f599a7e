//! Thoughts between tags. This is the one list of those tags.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

/// The opening and the closing tag of one kind of thought.
type TagPair = [&'static str; 2];

pub(crate) const TAGS: [TagPair; 5] = [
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
    /// Within a thought that has these tags.
    InThought(TagPair),
    InAnswer,
}

/// Whether a turn has reached its end token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnEnd {
    Complete,
    Truncated,
}

/// The empty thought with which a response begins. The prompt may have opened it.
pub fn empty_thought(text: &str) -> Option<&str> {
    let text = text.trim_start();
    let rest = TAGS
        .iter()
        .find_map(|[open, close]| text.strip_prefix(open).unwrap_or(text).trim_start().strip_prefix(close))?;
    Some(&text[..text.len() - rest.len()])
}

/// The answer of a response whose tokens are not known. It is empty if a thought is not closed.
pub fn answer_of(text: &str) -> &str {
    // This is how the channels of gpt-oss read without their special tokens.
    let final_channel = text.strip_prefix("analysis").and_then(|rest| rest.rsplit_once("assistantfinal"));
    final_channel.map_or_else(|| split(text, TurnStart::InAnswer, TurnEnd::Complete).1, |(_, answer)| answer)
}

/// The answer of a judge, without the judge's own thought. A judge may quote the tags of the response that it grades,
/// so an opening tag counts only at the start of the text or directly after an earlier thought.
pub fn verdict_of(text: &str) -> &str {
    let rest = after_last_thought(text).unwrap_or(text.trim_start());
    if TAG.find(rest).is_some_and(|tag| tag.start() > 0) { rest } else { answer_of(text) }
}

/// Splits a text into its thought, with the tags, and its answer, which follows the last closing tag. The first tag, in the prompt
/// or in the text, decides which pair of [`TAGS`] applies.
pub(crate) fn split(text: &str, start: TurnStart, end: TurnEnd) -> (&str, &str) {
    let pair = match start {
        TurnStart::InThought(tags) => Some(tags),
        TurnStart::InAnswer => TAG.find(text).and_then(|tag| pair_of(tag.as_str())),
    };
    let Some([open, close]) = pair else {
        return ("", text);
    };

    let answer = match text.rsplit_once(close) {
        Some((_, rest)) => rest.trim_start(),
        None if start != TurnStart::InAnswer => "",
        None => text,
    };

    // A thought that is opened again and not closed leaves no answer, unless the tag is only mentioned.
    let is_mention =
        |tag: regex::Match| tag.as_str() != open || end == TurnEnd::Complete && is_in_sentence(answer, tag);
    if TAG.find_iter(answer).all(is_mention) { text.split_at(text.len() - answer.len()) } else { (text, "") }
}

pub(super) fn pair_of(tag: &str) -> Option<TagPair> {
    TAGS.into_iter().find(|pair| pair.contains(&tag))
}

pub(crate) fn opens(tag: &str) -> bool {
    TAGS.iter().any(|[open, _]| *open == tag)
}

pub(crate) fn without_tags(text: &str) -> Cow<'_, str> {
    TAG.replace_all(text, "")
}

/// Whether a tag is used as a word of a sentence, as in `I write <think> first`.
pub(super) fn is_in_sentence(text: &str, tag: regex::Match) -> bool {
    let line = text[..tag.start()].rsplit('\n').next().unwrap_or_default();
    !line.trim().is_empty() && text[tag.end()..].starts_with([' ', '`', '"', '\'', '.', ',', ')', '*', '/'])
}

fn after_last_thought(text: &str) -> Option<&str> {
    TAG.find_iter(text).filter(|tag| !opens(tag.as_str())).last().map(|closing| text[closing.end()..].trim_start())
}
