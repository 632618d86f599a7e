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
    pub fn of(keys: Map<String, Json>) -> Message {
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
    /// The tokens of its first messages as a model read and wrote them, and how many messages these are.
    sampled: Option<(Arc<[u32]>, usize)>,
}

impl Conversation {
    /// Messages whose row gives the template nothing else.
    pub fn new(messages: impl Into<Arc<[Message]>>) -> Conversation {
        Conversation {
            messages: messages.into(),
            variables: None,
            sampled: None,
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
            sampled: None,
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
        Conversation {
            messages: [&self.messages[..], messages].concat().into(),
            ..self.clone()
        }
    }

    /// The same with more variables, which take the place of those with their names.
    pub fn also_given(self, more: impl IntoIterator<Item = (String, Json)>) -> Conversation {
        let mut variables = self.variables.as_deref().cloned().unwrap_or_default();
        variables.extend(more);
        self.given(variables)
    }

    /// The same with the options of a `chat(…)`, which the compiler has written as a JSON object.
    pub fn with_options(self, options: &str) -> Conversation {
        self.also_given(serde_json::from_str::<Map<String, Json>>(options).unwrap_or_default())
    }

    /// The same with a text at the end of its last message; as a message of the user behind what a model has written.
    pub fn extended(&self, text: &str) -> Conversation {
        let mut messages = self.messages.to_vec();
        let fixed = self.sampled.as_ref().map_or(0, |(_, count)| *count);
        match messages[fixed..].last_mut() {
            _ if text.is_empty() => {}
            Some(last) => *last = last.with("content", format!("{}{text}", last.text())),
            None => messages.push(Message::new("user", text)),
        }
        Conversation {
            messages: messages.into(),
            ..self.clone()
        }
    }

    /// The same messages with the tokens that they are. These are never made again from their text.
    pub fn of_tokens(self, ids: Arc<[u32]>) -> Conversation {
        Conversation {
            sampled: Some((ids, self.messages.len())),
            ..self
        }
    }

    /// The tokens that it begins with, if they are known, and the messages behind them.
    pub(crate) fn sampled(&self) -> Option<(&[u32], &[Message])> {
        let (ids, count) = self.sampled.as_ref()?;
        Some((ids, &self.messages[*count..]))
    }
}

/// The list of its messages.
impl Serialize for Conversation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.messages.serialize(serializer)
    }
}
