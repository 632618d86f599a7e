//! Framing tokens: the special tokens that begin, end or pad a text, or that say who speaks. Decoding removes them.
//!
//! Every other special token is part of what a model says. Examples are Mistral's `[THINK]` and `[TOOL_CALLS]`, Gemma 4's
//! `<|tool_call>`, Llama's `<|python_tag|>`, and an `<answer>` that a user has added.

use std::collections::HashSet;

use super::eos::SENTINEL;
use super::{Tokenizer, Turn};
use crate::split::begins_tag;
use crate::{Conversation, Message};

impl Tokenizer {
    /// Finds the framing tokens. `named` are those of the tokenizer's configuration, such as `bos_token` and `pad_token`.
    pub(super) fn framing_tokens(&self, named: impl Iterator<Item = u32>) -> HashSet<u32> {
        let of_channels = self.channels.into_iter().flat_map(|channels| channels.delimiters());
        let tokens = named.chain(self.eos.iter().copied()).chain(of_channels).chain(self.role_tokens());
        tokens.filter(|id| self.is_special(*id)).collect()
    }

    /// The length of the framing token with which a text begins.
    pub(crate) fn leading_framing_bytes(&self, text: &str) -> Option<usize> {
        let tokens = self.framing.iter().filter_map(|id| self.text_of(*id));
        tokens.filter(|token| !token.is_empty() && text.starts_with(token)).map(|token| token.len()).max()
    }

    /// The special tokens that the template writes around the messages of a conversation without thoughts or tools.
    fn role_tokens(&self) -> Vec<u32> {
        // Some templates refuse a system message, or a second exchange.
        let conversations: [&[&str]; 3] =
            [&["user"], &["user", "assistant", "user", "assistant"], &["system", "user", "assistant"]];
        let render = |roles: &[&str]| {
            let messages = Vec::from_iter(roles.iter().map(|role| Message::new(*role, SENTINEL)));
            self.render(&Conversation::new(messages), Turn::Closed).ok()
        };
        let frames = Vec::from_iter(conversations.into_iter().filter_map(render)).join("\n").replace(SENTINEL, "\n");

        let mut special = self.special();
        special.retain(|token| frames.contains(token));
        // A line with several words is an instruction, which may mention a tag that the model should write.
        let is_instruction = |line: &&str| {
            let words = special.iter().fold(line.to_string(), |rest, token| rest.replace(token, ""));
            words.split_whitespace().count() > 1
        };
        let headers = Vec::from_iter(frames.lines().filter(|line| !is_instruction(line))).join("\n");

        let roles = special.iter().filter(|token| headers.contains(*token) && !begins_tag(token));
        roles.filter_map(|token| self.id_of(token)).collect()
    }
}
