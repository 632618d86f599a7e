//! Converts messages to the form that a chat template expects.

use serde_json::{Map, Value as Json, json};

use super::eos::SENTINEL;
use crate::{Message, as_text, big_integers};

/// The forms of a message's fields that a template renders. A field is converted only if the template would lose it or fail.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageForms {
    /// Whether content may be a string.
    text: bool,
    /// Whether content may be a list of text parts.
    parts: bool,
    /// Whether a tool's result may be a list of any values.
    lists: bool,
    /// Whether a tool's result may be an object.
    objects: bool,
    calls: CallForm,
}

/// The form of a message with tool calls.
#[derive(Clone, Copy, Debug, Default)]
struct CallForm {
    /// Whether arguments are JSON text, as in OpenAI's API.
    text_arguments: bool,
    /// Whether a missing `content` is null.
    null_content: bool,
}

impl MessageForms {
    /// Finds the accepted forms by rendering made-up messages that contain a sentinel string. A form is accepted if the
    /// sentinel appears in the output.
    pub(super) fn probe(render: impl Fn(Vec<Json>) -> Option<String>) -> MessageForms {
        let count = |text: &Option<String>| text.as_ref().map_or(0, |text| text.matches(SENTINEL).count());
        let [text, parts] = [json!(SENTINEL), text_parts(SENTINEL)]
            .map(|content| render(vec![json!({ "role": "user", "content": content })]));
        let needs_parts = count(&text) == 0 && count(&parts) > 0;
        let mut forms = MessageForms {
            text: !needs_parts,
            parts: needs_parts || text.is_some() && text == parts,
            lists: true,
            objects: true,
            calls: CallForm::default(),
        };

        // Renders a tool call with its result, and counts the sentinels that reach the text.
        let count_sentinels = |forms: MessageForms, argument: &str, result: Json| {
            let call = json!({ "id": "call00000", "type": "function", "function": { "name": "f", "arguments": { "x": argument } } });
            let content = if forms.calls.null_content { Json::Null } else { "".into() };
            let messages = [
                Message::new("user", "What is said?"),
                Message::new("assistant", "").with("content", content).with("tool_calls", [call]),
                Message::new("tool", "").with("content", result).with("name", "f").with("tool_call_id", "call00000"),
            ];
            count(&render(messages.iter().map(|message| forms.convert(message)).collect()))
        };

        let mut candidates = [false, true]
            .into_iter()
            .flat_map(|null_content| [false, true].map(|text_arguments| CallForm { text_arguments, null_content }));
        forms.calls = candidates
            .find(|&calls| count_sentinels(MessageForms { calls, ..forms }, SENTINEL, "Done.".into()) > 0)
            .unwrap_or_default();
        forms.lists = count_sentinels(forms, "", json!([{ "key": SENTINEL }, [SENTINEL], SENTINEL])) >= 3;
        forms.objects = count_sentinels(forms, "", json!({ "key": SENTINEL })) > 0;
        forms
    }

    /// A message as the template sees it: without nulls, and with its reasoning under the keys that templates read.
    pub(super) fn convert(self, message: &Message) -> Json {
        let mut fields = Map::from_iter(message.reasoning().map(|thought| ("thinking".into(), thought.clone())));
        fields.extend(message.keys().map(|(key, value)| (key.clone(), value.clone())));
        fields.extend(message.reasoning().map(|thought| ("reasoning_content".into(), thought.clone())));

        let is_rendered = match message.get("content") {
            Some(Json::String(_)) => self.text,
            Some(Json::Array(_)) if message.has_data() => self.lists,
            Some(Json::Array(_)) => self.parts,
            Some(Json::Object(_)) => self.objects,
            _ => true,
        };
        if !is_rendered {
            fields["content"] = if self.text { message.text().into() } else { text_parts(&message.text()) };
        }

        if self.calls.null_content && !message.calls().is_empty() {
            fields.entry("content").or_insert(Json::Null);
        }
        if let Some(Json::Array(calls)) = fields.get_mut("tool_calls") {
            for arguments in calls.iter_mut().filter_map(arguments_of) {
                if self.calls.text_arguments {
                    *arguments = as_text::text(arguments).into();
                } else if let Some(parsed) = arguments.as_str().and_then(parse_arguments) {
                    // The template would write the text in quotes.
                    *arguments = parsed;
                }
            }
        }
        fields.into()
    }
}

/// Simplifies a message that the template has refused. Many templates require `content`; beside a call, gpt-oss's accepts
/// content or reasoning, but not both.
pub(super) fn simplified(message: &Message) -> Message {
    match message.reasoning().and_then(Json::as_str) {
        _ if message.get("content").is_none() => message.with("content", ""),
        Some(thought) if !message.calls().is_empty() && !message.text().is_empty() => {
            let both = format!("{thought}\n{}", message.text());
            message.without(&["thinking"]).with("reasoning_content", both).with("content", "")
        }
        _ => message.clone(),
    }
}

/// Parses the arguments of a call that are JSON text, as in OpenAI's API.
pub(super) fn parse_arguments(text: &str) -> Option<Json> {
    if text.trim().is_empty() {
        return Some(json!({}));
    }
    big_integers::from_json(text).ok().filter(Json::is_object)
}

fn arguments_of(call: &mut Json) -> Option<&mut Json> {
    call.pointer_mut(if call["function"].is_object() { "/function/arguments" } else { "/arguments" })
}

fn text_parts(text: &str) -> Json {
    json!([{ "type": "text", "text": text }])
}
