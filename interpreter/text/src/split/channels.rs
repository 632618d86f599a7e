//! The harmony format of gpt-oss, in which a turn is several messages, each with a channel and possibly a recipient.
//!
//! A message is `<|start|>assistant<|channel|>final<|message|>Hello<|end|>`. Its header is the part before
//! `<|message|>`, and its body the part after. The header of a tool call also names the recipient, as in
//! `to=functions.f`.
//!
//! The `analysis` channel is the reasoning, and the `final` channel is the answer. If the model calls a tool, the
//! answer is the text in the `commentary` channel before the call.

use std::ops::Range;

use serde_json::Value as Json;

use super::SplitTurn;
use crate::Tokenizer;
use crate::tool_calls::parse;

const CHANNEL: &str = "<|channel|>";

/// The ids of the format's special tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChannelTokens {
    start: u32,
    channel: u32,
    message: u32,
    end: u32,
    /// The end of a tool call, at which sampling stops.
    pub call: Option<u32>,
}

/// The positions of a message's tokens.
struct ChannelMessage {
    header: Range<usize>,
    body: Range<usize>,
}

impl ChannelTokens {
    /// `None` unless the tokenizer has these tokens, and its template uses them.
    pub(crate) fn of(tokenizer: &Tokenizer) -> Option<ChannelTokens> {
        let tokens = ChannelTokens {
            start: tokenizer.id_of("<|start|>")?,
            channel: tokenizer.id_of(CHANNEL)?,
            message: tokenizer.id_of("<|message|>")?,
            end: tokenizer.id_of("<|end|>")?,
            call: tokenizer.id_of("<|call|>"),
        };
        tokenizer.template().is_none_or(|template| template.contains(CHANNEL)).then_some(tokens)
    }

    /// The tokens that delimit a message and its header.
    pub(crate) fn delimiters(self) -> [u32; 4] {
        [self.start, self.channel, self.message, self.end]
    }

    /// Splits the `turn` that follows `prompt`. Calls are read if there are `tools`. `None` for plain text outside the format.
    pub(super) fn split(
        self,
        tokenizer: &Tokenizer,
        prompt: &[u32],
        turn: &[u32],
        tools: Option<&[Json]>,
    ) -> Option<SplitTurn> {
        // The prompt may end inside a message, whose header then applies to the start of the turn.
        let prefill = prompt.iter().rposition(|id| *id == self.start).map_or(&[][..], |at| &prompt[at..]);
        let ids = [prefill, turn].concat();
        if !ids.contains(&self.channel) && !ids.contains(&self.message) {
            return None;
        }

        let mut thoughts = vec![];
        let mut answers = vec![];
        let mut preambles = vec![];
        let mut calls = vec![];
        for ChannelMessage { header, body } in
            self.messages(&ids).into_iter().filter(|message| message.body.end > prefill.len())
        {
            let header = tokenizer.decode_all(&ids[header]);
            let text = || tokenizer.decode(&ids[body.start.max(prefill.len())..body.end]);
            let recipient = word_after(&header, "to=").filter(|name| !["user", "all"].contains(name));
            // The header's first word is the role. If the role is left out, that word is empty or the `to` of a
            // recipient.
            let is_assistant = matches!(word_after(&header, ""), Some("assistant" | "to" | ""));
            match (recipient, word_after(&header, CHANNEL)) {
                _ if !is_assistant => thoughts.push(text()),
                (Some(recipient), _) => {
                    let name = recipient.strip_prefix("functions.").unwrap_or(recipient);
                    calls.extend(tools.map(|tools| parse::named_call(name, &tokenizer.decode_all(&ids[body]), tools)));
                }
                (None, Some("final") | None) => answers.push(text()),
                (None, Some("commentary")) => preambles.push(text()),
                (None, Some(_)) => thoughts.push(text()),
            }
        }

        // Commentary tells the user of a call that follows; it never is the final answer.
        let destination = if calls.is_empty() { &mut thoughts } else { &mut answers };
        destination.extend(preambles);
        answers.retain(|answer| !answer.is_empty());

        let inline = calls.is_empty().then(|| tokenizer.decode(turn));
        Some(SplitTurn { thought: thoughts.join("\n").trim().into(), answer: answers.join("\n"), calls, inline })
    }

    /// The messages in some tokens. A header also begins where the model has left out the end of the message before it.
    fn messages(self, ids: &[u32]) -> Vec<ChannelMessage> {
        let mut messages = vec![];
        let mut first = 0;
        let mut header_end = None;
        // An extra end token closes the last message.
        for (at, &id) in ids.iter().chain([&self.end]).enumerate() {
            let is_channel_in_body = id == self.channel && header_end.is_some();
            if id == self.start || id == self.end || is_channel_in_body {
                messages.push(match header_end.take() {
                    Some(end) => ChannelMessage { header: first..end, body: end + 1..at },
                    None => ChannelMessage { header: first..at, body: at..at },
                });
                first = if id == self.channel { at } else { at + 1 };
            } else if id == self.message {
                header_end.get_or_insert(at);
            }
        }
        messages
    }
}

/// The name that follows `mark` in a header.
fn word_after<'h>(header: &'h str, mark: &str) -> Option<&'h str> {
    header.split_once(mark)?.1.trim_start().split(|c: char| c.is_whitespace() || "<=".contains(c)).next()
}
