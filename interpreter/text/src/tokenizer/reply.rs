//! The tokens between two turns of a multi-turn rollout. A sentinel replaces the sampled text in the template, since templates
//! rewrite earlier turns, and re-tokenizing a text does not always give the sampled ids.
//!
//! A long history is shortened before it is rendered. In a template that numbers the turns, the numbers then stop
//! increasing.

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use serde_json::json;

use super::guard::is_unread;
use super::rendered_turn::Bridge;
use super::{Tokenizer, Turn};
use crate::tool_calls::LIST;
use crate::{Conversation, Message, warning};

/// The latest messages of a history that are rendered before a reply, beside its first exchange.
const RECENT_MESSAGES: usize = 32;
/// Bytes of an earlier message beyond which a placeholder is rendered.
const MAX_EARLIER_BYTES: usize = 2048;

impl Tokenizer {
    /// Tokenizes the end of the `sampled` turn, which is the last of `history`, and the `messages` that reply to it.
    ///
    /// D317 if the template rejects the messages; D311 or D324 if the model would not read one.
    pub fn reply(&self, history: &Conversation, sampled: &[u32], messages: &[Message], turn: Turn) -> Result<Vec<u32>> {
        let Bridge { end, rest } = self.render_reply(history, messages, turn)?;

        // Tokenize the reply together with the end token before it, which may strip adjacent spaces. If the model has
        // already sampled an end token, the template's copy is then dropped.
        let mut ids = self.encode(&format!("{end}{rest}"), false)?;
        let ends = self.answer_ends();
        let opens_reply =
            |id| self.turn_format.ends_by_role || self.result_tokens.is_some_and(|tokens| tokens.open == id);
        if let Some(sampled_end) = sampled.last().filter(|sampled_end| ends.contains(sampled_end) && !end.is_empty())
            && let Some(at) = ids.iter().position(|id| ends.contains(id))
            // If EOS also opens the next message, a different EOS token cannot replace it.
            && (ids[at] == *sampled_end || !opens_reply(ids[at]))
        {
            ids.drain(..=at);
        }
        Ok(ids)
    }

    /// D317 unless the template renders a message of this kind after an assistant turn.
    pub fn check_reply(&self, example: &Message) -> Result<()> {
        let reply = [example.with("content", "And what then?")];
        match self.render_reply(&Conversation::user("What is said?"), &reply, Turn::Open) {
            Err(error) if is_unread(&error) => {
                Err(no_reply(&format!("it drops or moves messages with the role `{}`", example.role())))
            }
            rendered => rendered.map(drop),
        }
    }

    /// A D319 warning if the template writes no end token between an answer and the next message.
    pub fn missing_end(&self) -> Option<Diagnostic> {
        let bridge = self
            .render_reply(&Conversation::user("What is said?"), &[Message::new("user", "And then?")], Turn::Open)
            .ok()?;
        let help = "conversations do not teach the model to stop, and a sampled end token stays between its turns; give the \
                    model a `template:` that writes `eos_token` there";
        bridge
            .end
            .is_empty()
            .then(|| warning(Code::EndNotKnown, "the chat template writes no end token after an answer", help))
    }

    /// Renders `messages` as they would follow the last answer of `history`, and checks that none of their text is
    /// lost.
    fn render_reply(&self, history: &Conversation, messages: &[Message], turn: Turn) -> Result<Bridge> {
        let render = |earlier: &[Message], answer: Message| -> Result<_> {
            let chat = history.with([earlier, &[answer], messages].concat());
            let bridge = self.bridge(&chat, earlier.len(), turn).map_err(|error| {
                if self.has_template() && !rlhf_image::is_image_error(&error) {
                    no_reply(&error.message)
                } else {
                    error
                }
            })?;
            Ok((bridge.ok_or_else(|| no_reply("it drops earlier answers"))?, chat))
        };

        // The last answer may span several assistant messages, if the prompt prefilled its beginning.
        let answer_start = history.messages.iter().rposition(|m| m.role() != "assistant").map_or(0, |last| last + 1);
        let earlier = &history.messages[..answer_start];

        // The template may refuse the real history, for example if the model made two calls in one turn. Then fall back
        // to a made-up history. It keeps the system messages, which may change how the template renders later turns.
        let without_history = || -> Result<_> {
            let system = earlier.iter().take_while(|m| m.role() == "system").cloned();
            let opening = Vec::from_iter(system.chain([Message::new("user", "What is said?")]));
            render(&opening, placeholder_answer(messages)).or_else(|_| render(&opening, placeholder_answer(&[])))
        };
        let (bridge, chat) = render(&outline(earlier), placeholder_answer(messages)).or_else(|_| without_history())?;

        let reply_start = chat.messages.len() - messages.len();
        self.check_messages_read(&chat, reply_start, turn, &bridge.rest)?;
        self.check_history_kept(&chat, reply_start, turn, &bridge)?;
        self.check_opening_stays(&chat, reply_start)?;
        Ok(bridge)
    }
}

/// Shortens a history to its first exchange and its latest messages, with placeholders for answers and long texts. A template
/// renders a reply after it as it would after the full history.
fn outline(history: &[Message]) -> Vec<Message> {
    let mut answers = (0..history.len()).filter(|at| history[*at].role() == "assistant").skip(1);
    let second_answer = answers.clone().next().unwrap_or(0);
    let first_recent = answers.find(|at| at + RECENT_MESSAGES >= history.len()).unwrap_or(0);
    let skipped = second_answer..first_recent;

    let shortened = |(at, message): (usize, &Message)| match message.role() {
        "assistant" => placeholder_answer(&history[at + 1..]),
        "user" | "tool" if message.text().len() > MAX_EARLIER_BYTES => {
            message.without(&[LIST]).with("content", "Done.")
        }
        _ => message.clone(),
    };
    history.iter().enumerate().filter(|(at, _)| !skipped.contains(at)).map(shortened).collect()
}

/// An answer that the messages `next` can follow: it has a call for each of their leading tool results.
fn placeholder_answer(next: &[Message]) -> Message {
    let call = |result: &Message| {
        let function = json!({ "name": result.get("name"), "arguments": {} });
        json!({ "id": result.get("tool_call_id"), "type": "function", "function": function })
    };
    match Vec::from_iter(next.iter().take_while(|message| message.role() == "tool").map(call)) {
        calls if calls.is_empty() => Message::new("assistant", "So."),
        calls => Message::new("assistant", "").with("tool_calls", calls),
    }
}

fn no_reply(why: &str) -> Box<Diagnostic> {
    let help =
        format!("{why}; use a checkpoint that was tuned on conversations, or give the model another `template:`");
    Box::new(
        Diagnostic::bare(Code::NoReplyInTemplate, "the chat template cannot render a message after an answer")
            .help(help),
    )
}
