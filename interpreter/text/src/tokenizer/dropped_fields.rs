//! Detects the fields of a conversation that a chat template drops (D311).
//!
//! The template is probed: a message is rendered with and without a field, and the field counts as dropped if both
//! texts are equal.

use std::collections::HashMap;
use std::sync::Mutex;

use rlhf_graph::diag::{Code, Diagnostic};
use serde_json::Value as Json;

use super::template_message::parse_arguments;
use super::{Tokenizer, Turn};
use crate::split::thoughts::{self, TurnEnd, TurnStart};
use crate::{Conversation, Message, warning};

/// Fields of an assistant message.
const FIELDS: [&str; 7] =
    ["content", "tool_calls", "reasoning_content", "thinking", "reasoning", "function_call", "refusal"];

/// Cache from the fields that a message has to those that the template drops.
///
/// Two keys that are not fields cache other probes: `tools` and `later calls`. A non-empty value means that these are
/// dropped.
pub(super) type DroppedFieldCache = Mutex<HashMap<Vec<&'static str>, Vec<&'static str>>>;

impl Tokenizer {
    /// D311 for each field that the template drops from the assistant messages from index `from` on, and for dropped tools. The
    /// template is probed once per set of fields. `model_input` is the rendered text of these messages.
    pub(super) fn dropped_fields(&self, chat: &Conversation, from: usize, model_input: &str) -> Vec<Diagnostic> {
        let mut warnings = vec![];
        let messages = chat.messages.iter().enumerate().skip(from);
        for (i, message) in messages.filter(|(_, message)| message.role() == "assistant") {
            let fields = filled_fields(message);
            // Every template renders plain content.
            let lost = if matches!(fields[..], [] | ["content"]) {
                vec![]
            } else {
                self.cached(&fields, || self.probe_dropped(chat, i, &fields))
            };

            let consequence =
                if lost.len() == fields.len() { ", and its answer is trained as an empty one" } else { "" };
            let mut descriptions =
                Vec::from_iter(lost.iter().map(|part| format!("`{part}` of message {}{consequence}", i + 1)));
            if lost.is_empty() {
                descriptions
                    .extend(self.unread_part(chat, i, model_input).map(|part| format!("{part} in message {}", i + 1)));
            }
            warnings.extend(descriptions.iter().map(|what| dropped_warning(format!("the chat template drops {what}"))));
            warnings.extend(invalid_arguments(message, i + 1));
        }

        warnings.extend(self.dropped_tools(chat));
        warnings
    }

    /// D311 if the template does not show the conversation's `tools`.
    pub fn dropped_tools(&self, chat: &Conversation) -> Option<Diagnostic> {
        if !chat.variables().any(|(name, _)| name == "tools") {
            return None;
        }

        let lost = self.cached(&["tools"], || {
            let others = chat.variables().filter(|(name, _)| *name != "tools");
            let others = others.map(|(name, json)| (name.clone(), json.clone())).collect();
            let without_tools = chat.clone().with_variables(others);
            let is_unchanged = self.render(&without_tools, Turn::Closed).ok() == self.render(chat, Turn::Closed).ok();
            if is_unchanged { vec!["tools"] } else { vec![] }
        });
        lost.first().map(|_| dropped_warning("the chat template drops the row's `tools`".into()))
    }

    /// Names a part of message `i` that `model_input` lacks, although the template reads its field.
    fn unread_part(&self, chat: &Conversation, i: usize, model_input: &str) -> Option<&'static str> {
        let message = &chat.messages[i];
        let text = message.text();
        let (inline, answer) = thoughts::split(&text, TurnStart::InAnswer, TurnEnd::Complete);
        let mut reasoning = thoughts::TAG.split(inline).chain(message.reasoning().and_then(Json::as_str));

        let calls = message.calls();
        let mut names = calls.iter().filter_map(|call| call["function"]["name"].as_str());
        let renders_one_call = || {
            let render =
                |calls: &[Json]| self.render(&chat.replacing(i, message.with("tool_calls", calls)), Turn::Closed).ok();
            if render(calls) == render(&calls[..1]) { vec!["later calls"] } else { vec![] }
        };

        if reasoning.any(|thought| !model_input.contains(thought.trim())) {
            Some("the reasoning")
        } else if calls.len() > 1 && !self.cached(&["later calls"], renders_one_call).is_empty() {
            Some("all tool calls but the first")
        } else if names.any(|name| !model_input.contains(name)) {
            Some("the name of a tool call")
        } else {
            (!calls.is_empty() && !model_input.contains(answer.trim())).then_some("the text beside the tool calls")
        }
    }

    /// The subset of `fields` that the template drops. `probe` finds it if the cache has no entry.
    fn cached(&self, fields: &[&'static str], probe: impl FnOnce() -> Vec<&'static str>) -> Vec<&'static str> {
        if let Ok(cache) = self.dropped_fields.lock()
            && let Some(dropped) = cache.get(fields)
        {
            return dropped.clone();
        }

        let dropped = probe();
        if let Ok(mut cache) = self.dropped_fields.lock() {
            cache.insert(fields.to_vec(), dropped.clone());
        }
        dropped
    }

    /// The fields of a message whose removal does not change the rendered text.
    fn probe_dropped(&self, chat: &Conversation, i: usize, fields: &[&'static str]) -> Vec<&'static str> {
        let render = |message: Message| {
            let mut messages = chat.messages[..=i].to_vec();
            messages[i] = message;
            self.render(&chat.with(messages), Turn::Closed).ok()
        };
        let message = &chat.messages[i];
        let Some(full) = render(message.clone()) else {
            return vec![];
        };

        let is_dropped = |part: &&str| render(message.with(part, Json::Null)).as_ref() == Some(&full);
        fields.iter().copied().filter(is_dropped).collect()
    }
}

/// The non-empty fields of a message.
fn filled_fields(message: &Message) -> Vec<&'static str> {
    let is_filled = |part: &&str| match message.get(part) {
        None => false,
        Some(Json::String(text)) => !text.trim().is_empty(),
        Some(Json::Array(items)) => !items.is_empty(),
        Some(_) => true,
    };
    FIELDS.into_iter().filter(is_filled).collect()
}

/// D311 for a call whose arguments are a text that holds no JSON object.
fn invalid_arguments(message: &Message, number: usize) -> Option<Diagnostic> {
    let mut texts = message.calls().iter().filter_map(|call| call["function"]["arguments"].as_str());
    texts.find(|text| parse_arguments(text).is_none())?;

    let problem = format!("the `arguments` of a call in message {number} are a text that is no JSON object");
    Some(warning(
        Code::UnknownRole,
        problem,
        "the model learns a call that no tool accepts; write an object, or `json.dumps` of one",
    ))
}

fn dropped_warning(message: String) -> Diagnostic {
    warning(
        Code::UnknownRole,
        message,
        "give the model a `template:` that renders it, or use a checkpoint whose template does",
    )
}
