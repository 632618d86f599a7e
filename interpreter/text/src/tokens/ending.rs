//! What ends a response.

use super::{Tokens, Turn};
use crate::{Conversation, Message};

/// A text that no data has and no template changes.
pub(crate) const MARK: &str = "qzjxmarkqzjx";

/// What follows the last word of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    /// All that is written, the end token last.
    pub text: String,
    /// The end token.
    pub id: u32,
}

/// An answer as a template writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answering {
    /// White space between the request for an answer and the answer.
    pub gap: String,
    /// What ends it.
    pub end: Option<Ending>,
    /// Whether the template writes no end of its own, so that the next role's mark is the end token, as in GLM.
    pub ends_by_role: bool,
}

impl Answering {
    /// Asks the template of `tokens`, whose checkpoint names `stops` as end tokens: the first of them behind
    /// an answer ends it, else the last of the tokenizer's added tokens there, else the one that opens the user's next message.
    pub(crate) fn of(tokens: &Tokens, stops: &[u32]) -> Answering {
        let asked = Conversation::user("What is said?");
        let whole = asked.followed_by(&[Message::new("assistant", MARK)]);
        let by_role = || tokens.opening_end(&whole, &Message::new("user", "And then?"), stops);
        let Ok(whole) = tokens.render(&whole, Turn::Closed) else {
            return Answering::default();
        };
        let Some((before, after)) = whole.rsplit_once(MARK) else {
            return Answering::default();
        };
        let open = tokens.render(&asked, Turn::Open).ok();
        let gap = open.and_then(|open| before.strip_prefix(open.as_str()));
        let gap = gap.filter(|gap| gap.trim().is_empty()).unwrap_or_default();
        let found = |id: u32| {
            let text = tokens.text_of(id).filter(|text| !text.is_empty())?;
            Some((after.find(&text)? + text.len(), id))
        };
        let known = stops.iter().filter_map(|id| found(*id)).min();
        let added = || {
            let added = tokens.tokenizer.get_added_tokens_decoder();
            added.into_keys().filter_map(found).max()
        };
        let end = known.or_else(added).map(|(length, id)| Ending {
            text: after[..length].into(),
            id,
        });
        let by_role = end.is_none().then(by_role).flatten();
        Answering {
            gap: gap.into(),
            ends_by_role: by_role.is_some(),
            end: end.or(by_role),
        }
    }
}

impl Tokens {
    /// The one of `stops` with which the template opens the message `next` behind a conversation.
    pub(crate) fn opening_end(
        &self,
        chat: &Conversation,
        next: &Message,
        stops: &[u32],
    ) -> Option<Ending> {
        let answered = chat.with([
            Message::new("user", "What is said?"),
            Message::new("assistant", MARK),
            next.clone(),
        ]);
        let text = self.render(&answered, Turn::Closed).ok()?;
        self.leading_end(text.rsplit_once(MARK)?.1, stops)
    }

    /// The one of `stops` that a text begins with, and the white space before it.
    pub(crate) fn leading_end(&self, text: &str, stops: &[u32]) -> Option<Ending> {
        stops.iter().find_map(|&id| {
            let end = self.text_of(id).filter(|end| !end.is_empty())?;
            let rest = text.trim_start().strip_prefix(&end)?;
            Some(Ending {
                text: text[..text.len() - rest.len()].into(),
                id,
            })
        })
    }

    /// The ids that end a response when a model writes: those that the checkpoint names
    /// (`generation_config.json`, else `config.json`), in their order, the tokenizer's `eos_token`, and what the
    /// template writes behind an answer. A trained model has to stop at each of them.
    pub fn eos(&self) -> &[u32] {
        &self.eos
    }

    /// What ends a response to a chat: as the template ends an answer; a text's end where it writes none.
    pub fn end_of_turn(&self) -> Option<&Ending> {
        self.answering.end.as_ref().or(self.end_of_text.as_ref())
    }

    /// What ends a response to a plain text: the tokenizer's `eos_token`; the checkpoint's first end token where
    /// it has none.
    pub fn end_of_text(&self) -> Option<&Ending> {
        self.end_of_text.as_ref()
    }

    /// The end token that the template writes behind an answer and that the checkpoint's own settings do not
    /// stop at: other programs would let a model that was trained on chats write on.
    pub fn unlisted_end(&self) -> Option<&Ending> {
        let end = self.answering.end.as_ref()?;
        (!self.listed.contains(&end.id)).then_some(end)
    }
}
