//! The tokens between two turns of a multi-turn rollout. A sentinel replaces the sampled text in the template, since templates
//! rewrite earlier turns, and re-tokenizing a text does not always give the sampled ids.

use rlhf_base::Result;
use rlhf_graph::diag::Diagnostic;

use super::eos::SENTINEL;
use super::{Tokenizer, Turn};
use crate::{Conversation, Message};

impl Tokenizer {
    /// The tokens after `written`, a sampled turn of the conversation `of`: its end, `messages`, and the generation prompt.
    ///
    /// D317 if the template rejects the messages.
    pub fn reply(&self, of: &Conversation, written: &[u32], messages: &[Message]) -> Result<Vec<u32>> {
        let mut ids = self.encode(&self.render_after_turn(of, messages)?, false)?;
        // An EOS token may strip adjacent spaces, so it is tokenized too and dropped afterwards.
        let is_space = |id: &u32| !self.eos.contains(id) && self.decode_all(&[*id]).trim().is_empty();
        let spaces = ids.iter().take_while(|id| is_space(id)).count();
        let is_end = |id: Option<&u32>| id.is_some_and(|id| self.eos.contains(id));
        let (own, next) = (written.last(), ids.get(spaces));
        // If EOS is the next role's token, a different EOS token cannot replace it.
        if is_end(own) && is_end(next) && (own == next || !self.turn_format.ends_by_role) {
            ids.drain(..=spaces);
        }
        Ok(ids)
    }

    /// D317 unless the template renders a message of this kind after an assistant turn.
    pub fn check_reply(&self, like: &Message) -> Result<()> {
        let words = "And what then?";
        let written = self.render_after_turn(&Conversation::new([]), &[like.with("content", words)])?;
        if written.contains(words) {
            return Ok(());
        }
        Err(no_reply(&format!("it drops messages with the role `{}`", like.role())))
    }

    /// The text of token ids, including special tokens.
    pub(crate) fn decode_all(&self, ids: &[u32]) -> String {
        self.backend.decode(ids, false).unwrap_or_else(|_| self.decode(ids))
    }

    fn render_after_turn(&self, of: &Conversation, messages: &[Message]) -> Result<String> {
        // A system message may hold switches for the template.
        let system = of.messages.iter().take_while(|m| m.role() == "system").count();
        let before = [Message::new("user", "What is said?"), Message::new("assistant", SENTINEL)];
        let whole = of.with([&of.messages[..system], &before, messages].concat());
        let text = self.render(&whole, Turn::Open);
        let text = text.map_err(|d| if self.has_template() { no_reply(&d.message) } else { d })?;
        let (_, behind) = text.split_once(SENTINEL).ok_or_else(|| no_reply("it drops earlier answers"))?;
        Ok(behind.into())
    }
}

fn no_reply(why: &str) -> Box<Diagnostic> {
    let help = format!(
        "{why}; use a checkpoint that was tuned on conversations, or put another chat_template.jinja beside it"
    );
    Box::new(Diagnostic::bare("D317", "the chat template cannot render a message after an answer").help(help))
}
