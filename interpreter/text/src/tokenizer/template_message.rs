//! Messages as `transformers` passes them to a chat template.

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::Value as Json;

use crate::Message;

/// Keys under which datasets store an assistant's reasoning; templates read the first or the second.
const REASONING: [&str; 3] = ["reasoning_content", "thinking", "reasoning"];

/// A message as the template sees it: without nulls, and with its reasoning under the keys that templates read.
pub(super) struct TemplateMessage<'a> {
    pub message: &'a Message,
    /// Whether the content is flattened to one string.
    pub plain: bool,
}

impl Serialize for TemplateMessage<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let message = self.message;
        let mut map = serializer.serialize_map(None)?;
        let thoughts = REASONING.iter().find_map(|name| message.get(name));
        if let Some(thoughts) = thoughts {
            map.serialize_entry("thinking", message.get("thinking").unwrap_or(thoughts))?;
        }
        for (key, part) in message.keys() {
            match key.as_str() {
                "thinking" => {}
                "content" if self.plain => map.serialize_entry(key, &message.text())?,
                _ => map.serialize_entry(key, part)?,
            }
        }
        let lacks = |key| message.get(key).is_none();
        if let Some(thoughts) = thoughts.filter(|_| lacks("reasoning_content")) {
            map.serialize_entry("reasoning_content", thoughts)?;
        }
        if self.plain && lacks("content") {
            map.serialize_entry("content", "")?;
        }
        map.end()
    }
}

/// Whether a message's content is a list of parts.
pub(super) fn in_parts(message: &Message) -> bool {
    message.get("content").is_some_and(Json::is_array)
}
