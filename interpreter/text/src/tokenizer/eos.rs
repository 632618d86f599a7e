//! EOS tokens: the end of a plain response and of an assistant turn.

use super::{Tokenizer, Turn};
use crate::{Conversation, Message};

/// Sentinel content that occurs in no dataset and that no template changes.
pub(crate) const SENTINEL: &str = "qzjxmarkqzjx";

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
    /// Text between the generation prompt and the content: whitespace, or the rest of a header, as gpt-oss's channel.
    pub gap: String,
    /// The suffix after the content.
    pub end: Option<EndToken>,
    /// Whether the template writes no end of turn, so that the next role's token serves as EOS, as in GLM.
    pub ends_by_role: bool,
}

impl TurnFormat {
    /// Probes the template. `stops` are the checkpoint's EOS ids: the first of them after the content ends a turn, else the last
    /// added token there, else the one that opens the next user message.
    pub(crate) fn of(tokens: &Tokenizer, stops: &[u32]) -> TurnFormat {
        let asked = Conversation::user("What is said?");
        let whole = asked.followed_by(&[Message::new("assistant", SENTINEL)]);
        let by_role = || tokens.opening_end(&whole, &Message::new("user", "And then?"), stops);
        let Ok(whole) = tokens.render(&whole, Turn::Closed) else {
            return TurnFormat::default();
        };
        let Some((before, after)) = whole.rsplit_once(SENTINEL) else {
            return TurnFormat::default();
        };
        let open = tokens.render(&asked, Turn::Open).ok();
        let gap = open.and_then(|open| before.strip_prefix(open.as_str()));
        // An empty thought is left out, since the content may have its own. A header ends in a special token.
        let added = tokens.backend.get_added_tokens_decoder();
        let is_header = |gap: &str| added.values().any(|token| token.special && gap.ends_with(&token.content));
        let gap = gap.filter(|gap| gap.trim().is_empty() || is_header(gap)).unwrap_or_default();
        let found = |id: u32| {
            let text = tokens.text_of(id).filter(|text| !text.is_empty())?;
            Some((after.find(&text)? + text.len(), id))
        };
        let known = stops.iter().filter_map(|id| found(*id)).min();
        let added = || added.keys().filter_map(|id| found(*id)).max();
        let end = known.or_else(added).map(|(length, id)| EndToken { text: after[..length].into(), id });
        let by_role = end.is_none().then(by_role).flatten();
        TurnFormat { gap: gap.into(), ends_by_role: by_role.is_some(), end: end.or(by_role) }
    }
}

impl Tokenizer {
    /// The gap between the generation prompt and a text response; empty if the response begins with a header of its own.
    pub(crate) fn gap_before(&self, text: &str) -> &str {
        let gap = &self.turn_format.gap;
        let first = || self.text_of(*self.encode(gap, false).ok()?.first()?);
        let has_header = !gap.trim().is_empty() && first().is_some_and(|first| text.starts_with(&first));
        if has_header { "" } else { gap }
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

    /// The template's end of turn if the checkpoint's config does not list it as EOS: other engines would not stop a model that was
    /// trained on chats.
    pub fn unlisted_end(&self) -> Option<&EndToken> {
        let end = self.turn_format.end.as_ref()?;
        (!self.listed.contains(&end.id)).then_some(end)
    }
}
