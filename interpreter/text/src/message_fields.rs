//! Finds the fields of messages that a chat template ignores, by changing each and rendering again.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::tokenizer::eos::SENTINEL;
use crate::{Conversation, Message, Tokenizer, Turn};

/// Fields beyond this many are not recorded.
const MAX_FIELDS: usize = 256;

/// Fields that only link a result to its call, by role. Most templates go by their order instead.
const HARMLESS: [(&str, &str); 2] = [("tool", "tool_call_id"), ("tool", "name")];

/// Collects the message fields other than `role` and `content`, and the template variables, that a dataset uses.
#[derive(Clone, Debug, Default)]
pub struct MessageFields {
    /// Each field, with the first message of each role that has it.
    examples: Vec<(String, Message)>,
    variables: BTreeSet<String>,
}

impl MessageFields {
    /// Records the fields and the template variables of a conversation.
    pub fn add(&mut self, chat: &Conversation) {
        for message in chat.messages.iter() {
            // `content` is recorded only for a message with tool calls: those are the only messages whose content
            // templates omit.
            let has_calls = message.keys().any(|(field, calls)| field == "tool_calls" && calls.get(0).is_some());
            for (field, value) in
                message.keys().filter(|(field, _)| *field != "role" && (has_calls || *field != "content"))
            {
                let role = message.role();
                let is_known = self.examples.iter().any(|(known, example)| known == field && example.role() == role);
                if !is_known && needs_template(role, field, value) && self.examples.len() < MAX_FIELDS {
                    self.examples.push((field.clone(), message.clone()));
                }
            }
        }

        for (name, _) in chat.variables() {
            if !self.variables.contains(name) && self.variables.len() < MAX_FIELDS {
                self.variables.insert(name.clone());
            }
        }
    }

    /// The paths of the recorded fields and variables that the chat template does not read, such as `messages[].score`.
    pub fn ignored_by(&self, tokenizer: &Tokenizer) -> BTreeSet<String> {
        let Some(template) = tokenizer.template() else { return BTreeSet::new() };
        let is_mentioned =
            |name: &str| template.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name);

        let mut ignored = BTreeSet::new();
        for (field, message) in &self.examples {
            if !changes_text(tokenizer, message, field).unwrap_or_else(|| is_mentioned(field)) {
                ignored.insert(format!("messages[].{field}"));
            }
        }
        for name in &self.variables {
            if name == "tools" {
                if ignores_tools(tokenizer) {
                    ignored.insert(name.clone());
                }
            } else if !is_mentioned(name) {
                ignored.insert(format!("chat_template_kwargs.{name}"));
            }
        }
        ignored
    }
}

/// Whether something is lost unless the template reads a field.
fn needs_template(role: &str, field: &str, value: &Json) -> bool {
    if crate::LOSS_FIELDS.contains(&field) {
        // The loss mask, not the template, implements a weight of 0, and a weight of 1 on an answer. It cannot express
        // others.
        let weight = crate::conversation::loss_weight(value);
        return weight != Some(0.0) && !(weight == Some(1.0) && role == "assistant");
    }
    *value != "" && !value.as_array().is_some_and(Vec::is_empty) && !HARMLESS.contains(&(role, field))
}

/// Whether the template reads `field`. The message is rendered in a short made-up conversation as it is, without the
/// field, and with another value, and the texts are compared. `None` if the template refuses the unchanged message.
fn changes_text(tokenizer: &Tokenizer, message: &Message, field: &str) -> Option<bool> {
    let render = |message: Message| {
        let question = Message::new("user", "What is said?");
        let call = json!({"id": "call00000", "type": "function", "function": {"name": "f", "arguments": {}}});
        let messages = match message.role() {
            "system" | "developer" => vec![message, question],
            "user" => vec![message],
            "tool" => vec![question, Message::new("assistant", "").with("tool_calls", [call]), message],
            _ => vec![question, message],
        };
        tokenizer.render(&Conversation::new(messages), Turn::Closed).ok()
    };

    let text = render(message.clone())?;
    let others = [message.without(&[field]), message.with(field, SENTINEL)];
    Some(others.into_iter().any(|other| render(other).as_ref() != Some(&text)))
}

/// The template variable for a single tool, which a probe can find by its `name`.
pub(crate) fn probe_tools(name: &str) -> (String, serde_json::Value) {
    let parameters = json!({"type": "object", "properties": {}});
    let function = json!({"name": name, "description": "", "parameters": parameters});
    ("tools".into(), json!([{"type": "function", "function": function}]))
}

fn ignores_tools(tokenizer: &Tokenizer) -> bool {
    let chat = Conversation::user("What is said?").add_variables([probe_tools(SENTINEL)]);
    tokenizer.render(&chat, Turn::Open).is_ok_and(|text| !text.contains(SENTINEL))
}
