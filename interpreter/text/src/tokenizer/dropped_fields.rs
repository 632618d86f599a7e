//! Detects the fields of a conversation that a chat template drops (D311).

use std::collections::HashMap;
use std::sync::Mutex;

use rlhf_graph::diag::Diagnostic;
use serde_json::Value as Json;

use super::{Tokenizer, Turn};
use crate::{Conversation, Message, warning};

/// Fields of an assistant message.
const PARTS: [&str; 5] = ["content", "tool_calls", "reasoning_content", "thinking", "reasoning"];

/// Cache from the fields that a message has to those that the template drops.
pub(super) type DroppedFieldCache = Mutex<HashMap<Vec<&'static str>, Vec<&'static str>>>;

impl Tokenizer {
    /// D311 for each field that the template drops from the assistant messages from index `from` on, and for dropped tools. The
    /// template is probed once per set of fields.
    pub(super) fn dropped_fields(&self, whole: &Conversation, from: usize) -> Vec<Diagnostic> {
        let mut found = vec![];
        let messages = whole.messages.iter().enumerate().skip(from);
        for (i, message) in messages.filter(|(_, message)| message.role() == "assistant") {
            let (has, number) = (parts(message), i + 1);
            if self.drops_reasoning(whole, i) {
                found.push(dropped_warning(format!("the chat template drops the reasoning in message {number}")));
            }
            // Every template renders plain content.
            if matches!(has[..], [] | ["content"]) {
                continue;
            }
            let lost = self.cached(&has, || self.lost(whole, i, &has));
            let trained = if lost.len() == has.len() { ", and its answer is trained as an empty one" } else { "" };
            found.extend(
                lost.iter().map(|part| {
                    dropped_warning(format!("the chat template drops `{part}` of message {number}{trained}"))
                }),
            );
        }
        if whole.variables().any(|(name, _)| name == "tools") {
            let lost = self.cached(&["tools"], || {
                let others = whole.variables().filter(|(name, _)| *name != "tools");
                let others = others.map(|(name, json)| (name.clone(), json.clone())).collect();
                let bare = whole.clone().with_variables(others);
                let same = self.render(&bare, Turn::Closed).ok() == self.render(whole, Turn::Closed).ok();
                same.then_some("tools").into_iter().collect()
            });
            let message = "the chat template drops the row's `tools`";
            found.extend(lost.iter().map(|_| dropped_warning(message.into())));
        }
        found
    }

    /// Whether the template drops the reasoning at the start of a message's content.
    fn drops_reasoning(&self, whole: &Conversation, i: usize) -> bool {
        let text = whole.messages[i].text();
        let Some((thoughts, _)) = text.split_once("</think>") else {
            return false;
        };
        let thoughts = thoughts.trim_start().trim_start_matches("<think>").trim();
        let written = self.render(&whole.with(&whole.messages[..=i]), Turn::Closed);
        written.is_ok_and(|written| !written.contains(thoughts))
    }

    fn cached(&self, has: &[&'static str], look: impl FnOnce() -> Vec<&'static str>) -> Vec<&'static str> {
        let known = |known: &DroppedFieldCache| known.lock().ok()?.get(has).cloned();
        known(&self.dropped_fields).unwrap_or_else(|| {
            let lost = look();
            if let Ok(mut known) = self.dropped_fields.lock() {
                known.insert(has.to_vec(), lost.clone());
            }
            lost
        })
    }

    /// The fields of a message whose removal does not change the rendered text.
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

/// The non-empty fields of a message.
fn parts(message: &Message) -> Vec<&'static str> {
    let says = |part: &&str| match message.get(part) {
        None => false,
        Some(Json::String(text)) => !text.trim().is_empty(),
        Some(Json::Array(items)) => !items.is_empty(),
        Some(_) => true,
    };
    PARTS.into_iter().filter(says).collect()
}

fn dropped_warning(message: String) -> Diagnostic {
    warning(
        "D311",
        message,
        "put a chat_template.jinja that renders it next to the weights, where it takes precedence; or use a checkpoint \
         whose template does",
    )
}
