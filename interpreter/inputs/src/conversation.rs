//! Conversations as the data has them.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value as Json, json};

/// One turn of a conversation, with every key that the data gives it, in their order. `role` is a text:
/// `system`, `user`, `assistant`, or what else the template knows. A key that is null counts as left out.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Message(Map<String, Json>);

impl Message {
    /// What someone says.
    pub fn new(role: impl Into<String>, content: impl Into<String>) -> Message {
        let (role, content): (String, String) = (role.into(), content.into());
        let parts = [("role", json!(role)), ("content", json!(content))];
        let parts = parts.into_iter();
        Message(parts.map(|(key, part)| (key.into(), part)).collect())
    }

    /// A message of these keys, which has a role.
    pub(crate) fn of(keys: Map<String, Json>) -> Message {
        Message(keys)
    }

    /// Who speaks.
    pub fn role(&self) -> &str {
        self.get("role").and_then(Json::as_str).unwrap_or_default()
    }

    /// What is said: its `content`, where that is a list the texts in it; empty where there is none.
    pub fn text(&self) -> Cow<'_, str> {
        match self.get("content") {
            Some(Json::String(text)) => text.into(),
            Some(Json::Array(parts)) => parts.iter().filter_map(part).collect(),
            _ => "".into(),
        }
    }

    /// What the data has of a key, unless it is null.
    pub fn get(&self, key: &str) -> Option<&Json> {
        self.0.get(key).filter(|part| !part.is_null())
    }

    /// The keys that are not null.
    pub fn keys(&self) -> impl Iterator<Item = (&String, &Json)> {
        self.0.iter().filter(|(_, part)| !part.is_null())
    }

    /// The same message with another part.
    pub fn with(&self, key: &str, part: impl Into<Json>) -> Message {
        let mut keys = self.0.clone();
        keys.insert(key.into(), part.into());
        Message(keys)
    }

    /// Whether the assistant says it and it is to be learnt: `"weight": 0` marks an answer that is context.
    pub fn is_learnt(&self) -> bool {
        let weight = self.get("weight").map(|weight| match weight {
            Json::Bool(learnt) => f64::from(u8::from(*learnt)),
            other => other.as_f64().unwrap_or(1.0),
        });
        self.role() == "assistant" && weight != Some(0.0)
    }
}

/// The text of one part of a content.
fn part(part: &Json) -> Option<&str> {
    part.as_str().or_else(|| part.get("text")?.as_str())
}

impl PartialEq for Message {
    fn eq(&self, other: &Message) -> bool {
        self.keys().count() == other.keys().count()
            && self.keys().all(|(key, part)| other.get(key) == Some(part))
    }
}

/// Messages, and what their row gives the chat template beside them.
#[derive(Clone, Debug, PartialEq)]
pub struct Conversation {
    /// In the order in which they are said.
    pub messages: Arc<[Message]>,
    /// What the template can read by name: `tools`, and the keys of `chat_template_kwargs`.
    variables: Option<Arc<Map<String, Json>>>,
}

impl Conversation {
    /// Messages whose row gives the template nothing else.
    pub fn new(messages: impl Into<Arc<[Message]>>) -> Conversation {
        Conversation {
            messages: messages.into(),
            variables: None,
        }
    }

    /// A question of the user.
    pub fn user(text: impl Into<String>) -> Conversation {
        Conversation::new([Message::new("user", text)])
    }

    /// The same row with other messages.
    pub fn with(&self, messages: impl Into<Arc<[Message]>>) -> Conversation {
        Conversation {
            messages: messages.into(),
            variables: self.variables.clone(),
        }
    }

    /// The same messages with other variables.
    pub fn given(self, variables: Map<String, Json>) -> Conversation {
        let variables = (!variables.is_empty()).then(|| variables.into());
        Conversation { variables, ..self }
    }

    /// What the template can read by name beside the messages.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &Json)> {
        self.variables.iter().flat_map(|all| all.iter())
    }

    /// The same conversation with `messages` behind its own.
    pub fn followed_by(&self, messages: &[Message]) -> Conversation {
        self.with([&self.messages[..], messages].concat())
    }
}

/// The list of its messages.
impl Serialize for Conversation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.messages.serialize(serializer)
    }
}
