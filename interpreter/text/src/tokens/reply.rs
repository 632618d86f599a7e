//! What stands between two turns of a model. Nothing that it wrote goes through the template: a mark stands in its place, since
//! templates rewrite earlier answers, and text does not always give the tokens back that it came from.

use rlhf_base::Result;
use rlhf_lang::diag::Diagnostic;

use super::ending::MARK;
use super::{Tokens, Turn};
use crate::{Conversation, Message};

impl Tokens {
    /// The tokens behind `written`, a turn in the conversation `of`: its end, `messages`, and the request for the next answer.
    ///
    /// D317 where the template refuses them.
    pub fn reply(
        &self,
        of: &Conversation,
        written: &[u32],
        messages: &[Message],
    ) -> Result<Vec<u32>> {
        let mut ids = self.encode(&self.behind_answer(of, messages)?, false)?;
        // An end token may swallow the spaces beside it, so it is tokenised along and dropped afterwards.
        let is_space =
            |id: &u32| !self.eos.contains(id) && self.decode_all(&[*id]).trim().is_empty();
        let spaces = ids.iter().take_while(|id| is_space(id)).count();
        let is_end = |id: Option<&u32>| id.is_some_and(|id| self.eos.contains(id));
        let (own, next) = (written.last(), ids.get(spaces));
        // Where the end token is the next role's mark, another one cannot stand in for it.
        if is_end(own) && is_end(next) && (own == next || !self.answering.ends_by_role) {
            ids.drain(..=spaces);
        }
        Ok(ids)
    }

    /// D317 unless the template shows a message of this kind behind an answer.
    pub fn check_reply(&self, like: &Message) -> Result<()> {
        let words = "And what then?";
        let written = self.behind_answer(&Conversation::new([]), &[like.with("content", words)])?;
        if written.contains(words) {
            return Ok(());
        }
        Err(no_reply(&format!(
            "it leaves out what the role `{}` says",
            like.role()
        )))
    }

    /// The text of token ids with their special tokens.
    pub(crate) fn decode_all(&self, ids: &[u32]) -> String {
        self.tokenizer
            .decode(ids, false)
            .unwrap_or_else(|_| self.decode(ids))
    }

    fn behind_answer(&self, of: &Conversation, messages: &[Message]) -> Result<String> {
        // A system message may hold switches of the template.
        let system = of
            .messages
            .iter()
            .take_while(|m| m.role() == "system")
            .count();
        let before = [
            Message::new("user", "What is said?"),
            Message::new("assistant", MARK),
        ];
        let whole = of.with([&of.messages[..system], &before, messages].concat());
        let text = self.render(&whole, Turn::Open);
        let text = text.map_err(|d| {
            if self.has_template() {
                no_reply(&d.message)
            } else {
                d
            }
        })?;
        let (_, behind) = text
            .split_once(MARK)
            .ok_or_else(|| no_reply("it leaves out earlier answers"))?;
        Ok(behind.into())
    }
}

fn no_reply(why: &str) -> Box<Diagnostic> {
    let help = format!(
        "{why}; take a checkpoint that was tuned on conversations, or put another chat_template.jinja beside it"
    );
    Box::new(
        Diagnostic::bare(
            "D317",
            "the chat template cannot write a message after an answer",
        )
        .help(help),
    )
}
