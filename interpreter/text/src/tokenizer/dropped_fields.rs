//! Detects the fields of a conversation that a chat template drops (D311).

use std::collections::HashMap;
use std::sync::Mutex;

use rlhf_graph::diag::Diagnostic;
use serde_json::Value as Json;

use super::template_message::parse_arguments;
use super::{Tokenizer, Turn};
use crate::split::thoughts::{self, TurnEnd, TurnStart};
use crate::{Conversation, Message, warning};

/// Fields of an assistant message.
const PARTS: [&str; 7] =
    ["content", "tool_calls", "reasoning_content", "thinking", "reasoning", "function_call", "refusal"];

/// Cache from the fields that a message has to those that the template drops.
pub(super) type DroppedFieldCache = Mutex<HashMap<Vec<&'static str>, Vec<&'static str>>>;

impl Tokenizer {
    /// D311 for each field that the template drops from the assistant messages from index `from` on, and for dropped tools. The
    /// template is probed once per set of fields. `read` is the text of these messages.
    pub(super) fn dropped_fields(&self, whole: &Conversation, from: usize, read: &str) -> Vec<Diagnostic> {
        let mut found = vec![];
        let messages = whole.messages.iter().enumerate().skip(from);
        for (i, message) in messages.filter(|(_, message)| message.role() == "assistant") {
            let has = parts(message);
            // Every template renders plain content.
            let lost = if matches!(has[..], [] | ["content"]) {
                vec![]
            } else {
                self.cached(&has, || self.lost(whole, i, &has))
            };
            let trained = if lost.len() == has.len() { ", and its answer is trained as an empty one" } else { "" };
            let mut dropped = Vec::from_iter(lost.iter().map(|part| format!("`{part}` of message {}{trained}", i + 1)));
            if lost.is_empty() {
                dropped.extend(self.unread_part(whole, i, read).map(|part| format!("{part} in message {}", i + 1)));
            }
            found.extend(dropped.iter().map(|what| dropped_warning(format!("the chat template drops {what}"))));
            found.extend(invalid_arguments(message, i + 1));
        }
        found.extend(self.dropped_tools(whole));
        found
    }

    /// D311 if the template does not show the conversation's `tools`.
    pub fn dropped_tools(&self, whole: &Conversation) -> Option<Diagnostic> {
        whole.variables().find(|(name, _)| *name == "tools")?;
        let lost = self.cached(&["tools"], || {
            let others = whole.variables().filter(|(name, _)| *name != "tools");
            let others = others.map(|(name, json)| (name.clone(), json.clone())).collect();
            let bare = whole.clone().with_variables(others);
            let same = self.render(&bare, Turn::Closed).ok() == self.render(whole, Turn::Closed).ok();
            same.then_some("tools").into_iter().collect()
        });
        lost.first().map(|_| dropped_warning("the chat template drops the row's `tools`".into()))
    }

    /// The name of a part of message `i` that `read` lacks, although the template knows its field.
    fn unread_part(&self, whole: &Conversation, i: usize, read: &str) -> Option<&'static str> {
        let message = &whole.messages[i];
        let text = message.text();
        let (inline, answer) = thoughts::split(&text, TurnStart::InAnswer, TurnEnd::Complete);
        let mut reasoning = thoughts::TAG.split(inline).chain(message.reasoning().and_then(Json::as_str));
        let calls = message.calls();
        let mut names = calls.iter().filter_map(|call| call["function"]["name"].as_str());
        let renders_one_call = || {
            let render =
                |calls: &[Json]| self.render(&whole.replacing(i, message.with("tool_calls", calls)), Turn::Closed).ok();
            Vec::from_iter((render(calls) == render(&calls[..1])).then_some("later calls"))
        };
        if reasoning.any(|thought| !read.contains(thought.trim())) {
            Some("the reasoning")
        } else if calls.len() > 1 && !self.cached(&["later calls"], renders_one_call).is_empty() {
            Some("all tool calls but the first")
        } else if names.any(|name| !read.contains(name)) {
            Some("the name of a tool call")
        } else {
            (!calls.is_empty() && !read.contains(answer.trim())).then_some("the text beside the tool calls")
        }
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

/// D311 for a call whose arguments are a text that holds no JSON object.
fn invalid_arguments(message: &Message, number: usize) -> Option<Diagnostic> {
    let mut texts = message.calls().iter().filter_map(|call| call["function"]["arguments"].as_str());
    texts.find(|text| parse_arguments(text).is_none())?;

    let problem = format!("the `arguments` of a call in message {number} are a text that is no JSON object");
    Some(warning(
        "D311",
        problem,
        "the model learns a call that no tool accepts; write an object, or `json.dumps` of one",
    ))
}

fn dropped_warning(message: String) -> Diagnostic {
    warning("D311", message, "give the model a `template:` that renders it, or use a checkpoint whose template does")
}
