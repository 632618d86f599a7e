//! What a chat template does not show of a conversation.

use std::collections::HashMap;
use std::sync::Mutex;

use rlhf_lang::diag::Diagnostic;
use serde_json::Value as Json;

use super::{Tokens, Turn};
use crate::{Conversation, Message, remark};

/// What an answer may consist of.
const PARTS: [&str; 5] = [
    "content",
    "tool_calls",
    "reasoning_content",
    "thinking",
    "reasoning",
];

/// What was found of messages that have the same parts.
pub(super) type Known = Mutex<HashMap<Vec<&'static str>, Vec<&'static str>>>;

impl Tokens {
    /// D311 for each part of the answers from message `from` on that the template does not write, and for tools
    /// that it does not. It is asked once about messages that have the same parts.
    pub(super) fn left_out(&self, whole: &Conversation, from: usize) -> Vec<Diagnostic> {
        let mut found = vec![];
        for (i, message) in whole.messages.iter().enumerate().skip(from) {
            let has = parts(message);
            if message.role() == "assistant" && self.loses_thoughts(whole, i) {
                let number = i + 1;
                found.push(said(format!(
                    "the thoughts in message {number} are not in what the template writes"
                )));
            }
            // A content alone is what every template writes.
            if message.role() != "assistant" || matches!(has[..], [] | ["content"]) {
                continue;
            }
            let lost = self.remembered(&has, || self.lost(whole, i, &has));
            let trained = if lost.len() == has.len() {
                ", and its answer is trained as an empty one"
            } else {
                ""
            };
            found.extend(lost.iter().map(|part| {
                let number = i + 1;
                said(format!(
                    "`{part}` of message {number} is not in what the template writes{trained}"
                ))
            }));
        }
        if whole.variables().any(|(name, _)| name == "tools") {
            let lost = self.remembered(&["tools"], || {
                let others = whole.variables().filter(|(name, _)| *name != "tools");
                let others = others
                    .map(|(name, json)| (name.clone(), json.clone()))
                    .collect();
                let bare = whole.clone().given(others);
                let same =
                    self.render(&bare, Turn::Closed).ok() == self.render(whole, Turn::Closed).ok();
                same.then_some("tools").into_iter().collect()
            });
            let message = "the row's `tools` are not in what the template writes";
            found.extend(lost.iter().map(|_| said(message.into())));
        }
        found
    }

    /// Whether the template leaves out the thoughts that a content begins with.
    fn loses_thoughts(&self, whole: &Conversation, i: usize) -> bool {
        let text = whole.messages[i].text();
        let Some((thoughts, _)) = text.split_once("</think>") else {
            return false;
        };
        let thoughts = thoughts.trim_start().trim_start_matches("<think>").trim();
        let written = self.render(&whole.with(&whole.messages[..=i]), Turn::Closed);
        written.is_ok_and(|written| !written.contains(thoughts))
    }

    fn remembered(
        &self,
        has: &[&'static str],
        look: impl FnOnce() -> Vec<&'static str>,
    ) -> Vec<&'static str> {
        let known = |known: &Known| known.lock().ok()?.get(has).cloned();
        known(&self.left_out).unwrap_or_else(|| {
            let lost = look();
            if let Ok(mut known) = self.left_out.lock() {
                known.insert(has.to_vec(), lost.clone());
            }
            lost
        })
    }

    /// The parts of a message without which the template writes the same.
    fn lost(&self, whole: &Conversation, i: usize, has: &[&'static str]) -> Vec<&'static str> {
        let write = |message: Message| {
            let mut messages = whole.messages[..=i].to_vec();
            messages[i] = message;
            self.render(&whole.with(messages), Turn::Closed).ok()
        };
        let message = &whole.messages[i];
        let Some(full) = write(message.clone()) else {
            return vec![];
        };
        let lost = |part: &&str| write(message.with(part, Json::Null)).as_ref() == Some(&full);
        has.iter().copied().filter(lost).collect()
    }
}

/// The parts of a message that say something.
fn parts(message: &Message) -> Vec<&'static str> {
    let says = |part: &&str| match message.get(part) {
        None => false,
        Some(Json::String(text)) => !text.trim().is_empty(),
        Some(Json::Array(items)) => !items.is_empty(),
        Some(_) => true,
    };
    PARTS.into_iter().filter(says).collect()
}

fn said(message: String) -> Diagnostic {
    remark(
        "D311",
        message,
        "a chat_template.jinja beside the weights that writes it is read first; or take a checkpoint \
         whose template does",
    )
}
