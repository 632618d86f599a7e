//! EOS tokens: the end of a plain response and of an assistant turn.
//!
//! The end of a turn is found by rendering a made-up answer whose content is a sentinel, and reading what the template
//! writes after it. An "added token" is one from the tokenizer's added vocabulary, such as `<|im_end|>`.

use std::ops::Range;

use super::{Tokenizer, Turn};
use crate::split::begins_tag;
use crate::{Conversation, Message};

/// Sentinel content that occurs in no dataset and that no template changes.
pub(crate) const SENTINEL: &str = "qzjxmarkqzjx";
/// A second sentinel, for the text that follows the first.
pub(crate) const CONTINUATION: &str = "qzjxnextqzjx";

/// The suffix of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndToken {
    /// The suffix as text, ending with the EOS token.
    pub text: String,
    /// The id of the EOS token.
    pub id: u32,
}

/// The template's framing of an assistant turn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TurnFormat {
    /// The added tokens between a user's text and the assistant's, except the tags of thoughts. In Gemma 4, also the end of a
    /// tool's result.
    pub header: Vec<u32>,
    /// All text after the content of the last message.
    pub suffix: String,
    /// The part of `suffix` up to and including its EOS token.
    pub end: Option<EndToken>,
    /// The end of an answer that other messages follow, if it differs from `end`. Not always an EOS: gpt-oss has `<|end|>`.
    pub earlier_end: Option<EndToken>,
    /// Whether the template writes no end of turn, so that the next role's token serves as EOS, as in GLM.
    pub ends_by_role: bool,
}

impl TurnFormat {
    /// Probes the template. `stops` are the checkpoint's EOS ids.
    ///
    /// A turn ends with the first of `stops` that the template writes after an answer. If it writes none of them, the
    /// turn ends with the last added token there. Failing that too, it ends with the token of `stops` that opens the
    /// next user message.
    pub(crate) fn of(tokenizer: &Tokenizer, stops: &[u32]) -> TurnFormat {
        let question = Conversation::user("What is said?");
        let exchange = question.followed_by(&[Message::new("assistant", SENTINEL)]);

        let render_around_sentinel = |chat: &Conversation, turn| {
            let text = tokenizer.render(chat, turn).ok()?;
            text.rsplit_once(SENTINEL).map(|(before, after)| (before.to_string(), after.to_string()))
        };
        let Some((_, after)) = render_around_sentinel(&exchange, Turn::Closed) else {
            return TurnFormat::default();
        };

        let added = tokenizer.backend.get_added_vocabulary().get_added_tokens_decoder();
        let (before_user, after_user) =
            render_around_sentinel(&Conversation::user(SENTINEL), Turn::Open).unwrap_or_default();
        let added_tokens_in = |text: &str| {
            let marks = added.iter().filter(|(_, token)| {
                text.contains(&token.content) && !token.content.trim().is_empty() && !begins_tag(&token.content)
            });
            Vec::from_iter(marks.map(|(id, _)| *id))
        };

        let locate_end = |id: u32| {
            let text = tokenizer.text_of(id).filter(|text| !text.is_empty())?;
            Some((after.find(&text)? + text.len(), id))
        };
        let first_stop = stops.iter().filter_map(|id| locate_end(*id)).min();
        let last_added = || added.keys().filter_map(|id| locate_end(*id)).max();
        let end = first_stop.or_else(last_added).map(|(length, id)| EndToken { text: after[..length].into(), id });
        let by_role = match end {
            Some(_) => None,
            None => tokenizer.opening_end(&exchange, &Message::new("user", "And then?"), stops),
        };

        // Render the answer again with a user message after it, to see whether it then ends with a different token.
        let earlier_end = || {
            let (_, later) =
                render_around_sentinel(&exchange.followed_by(&[Message::new("user", "And then?")]), Turn::Open)?;
            let first = tokenizer.leading_end(&later, &added_tokens_in(&later))?;
            // A token of the user's header does not belong to the answer.
            let opens_user =
                before_user.contains(first.text.trim()) && !after_user.trim_start().starts_with(first.text.trim());
            (!later.starts_with(&end.as_ref()?.text) && !opens_user).then_some(first)
        };

        TurnFormat {
            header: added_tokens_in(&after_user),
            earlier_end: earlier_end(),
            ends_by_role: by_role.is_some(),
            end: end.or(by_role),
            suffix: after,
        }
    }
}

impl Tokenizer {
    /// The byte range of the first occurrence of any of `ids` in a text.
    pub(super) fn find_token(&self, text: &str, ids: &[u32]) -> Option<Range<usize>> {
        let tokens = ids.iter().filter_map(|id| self.text_of(*id)).filter(|token| !token.is_empty());
        tokens.filter_map(|token| text.find(&token).map(|at| at..at + token.len())).min_by_key(|range| range.start)
    }

    /// The tokens that can end an answer in a rendered conversation.
    pub(super) fn answer_ends(&self) -> Vec<u32> {
        self.eos.iter().copied().chain(self.turn_format.earlier_end.as_ref().map(|end| end.id)).collect()
    }

    /// The token of `stops` with which the template opens the message `next` after an assistant turn.
    pub(crate) fn opening_end(&self, chat: &Conversation, next: &Message, stops: &[u32]) -> Option<EndToken> {
        let answered =
            chat.with([Message::new("user", "What is said?"), Message::new("assistant", SENTINEL), next.clone()]);
        let text = self.render(&answered, Turn::Closed).ok()?;
        self.leading_end(text.rsplit_once(SENTINEL)?.1, stops)
    }

    /// The token of `stops` that a text starts with, including the whitespace before it.
    pub(crate) fn leading_end(&self, text: &str, stops: &[u32]) -> Option<EndToken> {
        stops.iter().find_map(|&id| {
            let end = self.text_of(id).filter(|end| !end.is_empty())?;
            let rest = text.trim_start().strip_prefix(&end)?;
            Some(EndToken { text: text[..text.len() - rest.len()].into(), id })
        })
    }

    /// The ids that stop generation: those of `generation_config.json` (else `config.json`) in their order, the tokenizer's
    /// `eos_token`, and the template's end of turn. A trained model has to stop at each of them.
    pub fn eos(&self) -> &[u32] {
        &self.eos
    }

    /// The suffix of a chat response: the template's end of turn, else [`Tokenizer::end_of_text`].
    pub fn end_of_turn(&self) -> Option<&EndToken> {
        self.turn_format.end.as_ref().or(self.end_of_text.as_ref())
    }

    /// The suffix of a plain-text response: the tokenizer's `eos_token`, else the checkpoint's first EOS id.
    pub fn end_of_text(&self) -> Option<&EndToken> {
        self.end_of_text.as_ref()
    }

    /// The template's end of turn, if the checkpoint's config does not list it as EOS. Other inference engines would
    /// then keep generating past the end of an answer.
    pub fn unlisted_end(&self) -> Option<&EndToken> {
        let end = self.turn_format.end.as_ref()?;
        (!self.listed.contains(&end.id)).then_some(end)
    }
}
