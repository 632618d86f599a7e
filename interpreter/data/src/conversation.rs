//! Parses the cells of `chat` columns.
//!
//! A cell is a list of messages, or one message; ShareGPT's `from` and `value` with its role names are accepted too. In a text-only
//! format the list is JSON or a Python literal.

use std::borrow::Cow;

use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{Data, Elem};
use rlhf_text::{Conversation, Message, answer_of, big_integers, python_literal};
use serde_json::{Map, Value as Json, json};

use crate::describe;
use crate::forms::{EARLIER_MESSAGES, IMAGES, image_columns};
use crate::images::is_image_part;
use crate::valued_parts;

/// Columns that a conversation reads implicitly, as in TRL.
pub(crate) const TEMPLATE_VARIABLES: [&str; 2] = ["tools", "chat_template_kwargs"];

/// The key that marks an assistant message whose text still includes its tool calls.
pub(crate) const UNSPLIT_CALL: &str = "ends with a call";

/// The implicit columns of a declaration.
pub(crate) fn implicit_columns(data: &Data) -> &'static [&'static str] {
    if !image_columns(data).is_empty() {
        &[TEMPLATE_VARIABLES[0], TEMPLATE_VARIABLES[1], IMAGES[0], IMAGES[1]]
    } else if data.columns.iter().any(|c| c.elem == Elem::Chat) {
        &TEMPLATE_VARIABLES
    } else {
        &[]
    }
}

/// A mismatch between a cell and its declared type.
#[derive(Clone, Debug, PartialEq)]
pub enum CellError {
    /// The cell has another JSON type.
    Kind,
    /// A list item has the wrong type: the message.
    Item(String),
    /// A conversation is malformed: the message and the help text.
    Part(String, String),
    /// An image cannot be read.
    Image(Box<Diagnostic>),
}

fn malformed(problem: impl Into<String>, help: impl Into<String>) -> CellError {
    CellError::Part(problem.into(), help.into())
}

pub(crate) const FORM: &str = "a chat is a list of {\"role\": \"user\", \"content\": \"…\"}";

const EMPTY_MESSAGE_HELP: &str = "an empty message has the content \"\"; or leave out such rows";

/// Parses a cell as a conversation, with the chat template variables of its `row`.
pub fn conversation(cell: &Json, row: &Map<String, Json>) -> Result<Conversation, CellError> {
    Ok(Conversation::new(messages(cell)?).with_variables(variables(row)?))
}

/// Parses the messages of a cell.
pub(crate) fn messages(cell: &Json) -> Result<Vec<Message>, CellError> {
    let mut messages = written_messages(cell)?;
    for message in &mut messages {
        if message.keys().any(|(key, _)| key == UNSPLIT_CALL)
            && let Some((text, calls)) = text_and_calls(&message.text())
        {
            *message = message.without(&[UNSPLIT_CALL]).with("content", text).with("tool_calls", calls);
        }
    }
    Ok(messages)
}

/// Like [`messages`], but a `function_call` that is more than the JSON of its calls keeps its text and gets [`UNSPLIT_CALL`].
pub(crate) fn written_messages(cell: &Json) -> Result<Vec<Message>, CellError> {
    match &*parsed(cell)? {
        Json::Array(items) => items.iter().enumerate().map(message).collect(),
        one @ Json::Object(keys) if is_plain_message(keys) || role_key(keys).is_some() => {
            // A text prompt is stored as one message, with its system message and history under a special key.
            let last = message((0, one))?;
            match keys.iter().find(|(key, _)| *key == EARLIER_MESSAGES) {
                Some((_, earlier)) => {
                    Ok([written_messages(earlier)?, vec![last.without(&[EARLIER_MESSAGES])]].concat())
                }
                None => Ok(vec![last]),
            }
        }
        _ => Err(CellError::Kind),
    }
}

/// The cell itself, or the value that its text encodes.
fn parsed(cell: &Json) -> Result<Cow<'_, Json>, CellError> {
    let Json::String(text) = cell else {
        return Ok(Cow::Borrowed(cell));
    };
    match parse_container(text) {
        Some(list) => Ok(Cow::Owned(list)),
        None if text.trim_start().starts_with("[{") => Err(malformed(
            "the list of messages is neither JSON nor a Python literal",
            "`json.dumps(messages)` writes such a cell; pandas' `to_json(path, orient=\"records\", \
             lines=True)` writes the whole table, to be read by `jsonl(…)`",
        )),
        None => Err(CellError::Kind),
    }
}

/// Parses a list or an object from JSON or a Python literal.
pub(crate) fn parse_container(text: &str) -> Option<Json> {
    let parsed = big_integers::from_json(text)
        .ok()
        .or_else(|| python_literal::literal(text))
        .or_else(|| python_literal::array_of_numbers(text));
    parsed.filter(|json: &Json| json.is_array() || json.is_object())
}

/// The list or object that a text encodes, as in a CSV file.
pub(crate) fn parse_text(cell: &Json) -> Option<Json> {
    cell.as_str().filter(|text| text.trim_start().starts_with(['[', '{'])).and_then(parse_container)
}

/// The role of a message that has not been parsed, and its content if that is a text which parsing keeps.
pub(crate) fn role_and_text(message: &Json) -> (&str, Option<&str>) {
    let mut role = None;
    let mut content = None;
    for (key, value) in message.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        match key.as_str() {
            "role" => role = Some(value),
            "content" => content = Some(value),
            "from" => role = role.or(Some(value)),
            "value" => content = content.or(Some(value)),
            _ => {}
        }
    }

    let role = role.and_then(Json::as_str).unwrap_or_default();
    (standard_role(role), content.and_then(Json::as_str).filter(|_| role != "function_call"))
}

/// A field of a message that has not been parsed, unless it is null.
pub(crate) fn field<'m>(message: &'m Json, name: &str) -> Option<&'m Json> {
    // Messages have few keys, so comparing them is faster than hashing one.
    let (_, value) = message.as_object()?.iter().find(|(key, _)| *key == name)?;
    (!value.is_null()).then_some(value)
}

/// The key that holds a message's role.
fn role_key(keys: &Map<String, Json>) -> Option<&'static str> {
    let is_present = |key: &&str| keys.get(*key).is_some_and(|value| !value.is_null());
    ["role", "from"].into_iter().find(is_present)
}

/// Validates the message at `index` of a list, and converts it to the keys that chat templates read. ShareGPT's
/// `{"from": "human", "value": …}` becomes `{"role": "user", "content": …}`.
fn message((index, item): (usize, &Json)) -> Result<Message, CellError> {
    let number = index + 1;
    let Json::Object(keys) = item else {
        let problem = format!("message {number} is {}, not an object", describe(item));
        return Err(malformed(problem, FORM));
    };

    // Most messages need no conversion, and every one is parsed when a run starts.
    if is_plain_message(keys) {
        return Ok(Message::of(keys.clone()));
    }
    let converted = valued_parts::convert(keys);
    let keys = converted.as_ref().unwrap_or(keys);

    let missing_field = |what: &str, help: &str| {
        let names = crate::cell::listed(keys);
        malformed(format!("message {number} has no `{what}` (it has {names})"), help)
    };
    let role_field = role_key(keys).ok_or_else(|| missing_field("role", FORM))?;
    let Some(role) = keys[role_field].as_str() else {
        let problem = format!("`{role_field}` of message {number} is {}, not text", describe(&keys[role_field]));
        return Err(malformed(problem, FORM));
    };

    let content_key = if keys.get("content").is_some_and(|c| !c.is_null()) || !keys.contains_key("value") {
        "content"
    } else {
        "value"
    };
    let content = keys.get(content_key).filter(|content| !content.is_null());
    if let Some(content) = content {
        check_content(standard_role(role), content, content_key, number)?;
    }

    let mut fields = Map::new();
    for (key, value) in keys {
        match key.as_str() {
            key if key == role_field => fields.insert("role".into(), json!(standard_role(role))),
            key if key == content_key => fields.insert("content".into(), value.clone()),
            _ => fields.insert(key.clone(), value.clone()),
        };
    }
    if role == "function_call" {
        let text = content.and_then(Json::as_str).unwrap_or_default();
        if let Some(calls) = calls(text) {
            fields.insert("content".into(), json!(""));
            fields.insert("tool_calls".into(), calls);
        } else if text_and_calls(text).is_some() {
            fields.insert(UNSPLIT_CALL.into(), true.into());
        } else if !fields.get("tool_calls").is_some_and(Json::is_array) {
            let help = "a tool call is {\"name\": …, \"arguments\": …} or a list of them, and only a thought may come before it";
            return Err(malformed(format!("message {number} is a `function_call`, but has no valid tool call"), help));
        }
    }

    let is_content = |(key, value): (&String, &Json)| {
        key != "role" && !rlhf_text::LOSS_FIELDS.contains(&key.as_str()) && !value.is_null()
    };
    if fields.iter().any(is_content) {
        Ok(Message::of(fields))
    } else if keys.contains_key(content_key) && standard_role(role) == "assistant" {
        Ok(Message::of(fields).with("content", ""))
    } else if keys.contains_key(content_key) {
        Err(malformed(format!("`{content_key}` of message {number} is null"), EMPTY_MESSAGE_HELP))
    } else {
        Err(missing_field(content_key, EMPTY_MESSAGE_HELP))
    }
}

/// Whether a message is just a role and a text, under the names that templates read.
fn is_plain_message(keys: &Map<String, Json>) -> bool {
    let is_plain = |(key, value): (&String, &Json)| {
        value.as_str().is_some_and(|text| key == "content" || key == "role" && standard_role(text) == text)
    };
    keys.len() == 2 && keys.iter().all(is_plain)
}

/// Maps ShareGPT's role names to those of chat templates.
fn standard_role(role: &str) -> &str {
    match role {
        "human" => "user",
        "gpt" | "function_call" => "assistant",
        "observation" => "tool",
        other => other,
    }
}

/// Parses ShareGPT's tool calls: `{"name": …, "arguments": …}`, or a list of them.
pub(crate) fn calls(text: &str) -> Option<Json> {
    let functions = match parse_container(text)? {
        Json::Array(items) if items.is_empty() => return None,
        Json::Array(items) => items,
        one => vec![one],
    };
    let call = |function: Json| {
        // Templates would not find arguments under another key.
        let has_other_arguments =
            function.get("arguments").is_none() && function.as_object()?.values().any(Json::is_object);
        (function["name"].is_string() && !has_other_arguments)
            .then(|| json!({"type": "function", "function": function}))
    };
    functions.into_iter().map(call).collect()
}

/// Splits LLaMA-Factory's `function_call` into the text before its calls, and the calls. These follow a thought, or are in
/// `<tool_call>` tags.
fn text_and_calls(text: &str) -> Option<(String, Json)> {
    const OPEN: &str = "<tool_call>";
    let before = |rest: &str| text[..text.len() - rest.len()].trim_end().to_string();
    let answer = answer_of(text);
    if let Some(calls) = calls(answer) {
        return Some((before(answer), calls));
    }

    let tagged = &answer[answer.find(OPEN)?..];
    let mut all_calls = vec![];
    for part in tagged.trim_end().split_inclusive("</tool_call>") {
        let inner = part.trim_start().strip_prefix(OPEN)?.strip_suffix("</tool_call>")?;
        all_calls.append(calls(inner.trim())?.as_array_mut()?);
    }
    Some((before(tagged), all_calls.into()))
}

/// Whether a tool's result is a list or an object without media.
fn is_data(content: &Json) -> bool {
    let is_media = |part: &Json| {
        part["type"].as_str().is_some_and(|kind| ["image", "video", "audio"].iter().any(|media| kind.contains(media)))
    };
    content.is_object() || content.as_array().is_some_and(|items| !items.iter().any(is_media))
}

/// Rejects content that is neither text nor a list of texts and images, nor a tool's data.
pub(crate) fn check_content(role: &str, content: &Json, key: &str, number: usize) -> Result<(), CellError> {
    let parts = match content {
        _ if role == "tool" && is_data(content) => return Ok(()),
        Json::String(_) => return Ok(()),
        Json::Array(parts) => parts,
        other => {
            let problem = format!("`{key}` of message {number} is {}, not text", describe(other));
            return Err(malformed(problem, FORM));
        }
    };

    let is_unsupported =
        |part: &&Json| !is_image_part(part) && !part.is_string() && !part.get("text").is_some_and(Json::is_string);
    let Some(other) = parts.iter().find(is_unsupported) else {
        return Ok(());
    };

    let what = match other.get("type").and_then(Json::as_str) {
        Some(kind) if kind.starts_with(['a', 'i']) => format!("an {kind}"),
        Some(kind) => format!("a {kind}"),
        None => describe(other).into(),
    };
    Err(malformed(
        format!("`{key}` of message {number} contains {what}; only text and images are supported"),
        "leave out such rows, or remove these content parts",
    ))
}

/// A row's chat template variables: `tools`, and the entries of `chat_template_kwargs`.
fn variables(row: &Map<String, Json>) -> Result<Map<String, Json>, CellError> {
    let mut variables = Map::new();
    if !row.keys().any(|name| TEMPLATE_VARIABLES.contains(&name.as_str())) {
        return Ok(variables);
    }

    let column = |name: &str| match row.get(name) {
        Some(Json::String(text)) if text.trim().is_empty() => Json::Null,
        Some(Json::String(text)) => parse_container(text).unwrap_or_else(|| json!(text)),
        other => other.cloned().unwrap_or_default(),
    };
    let [tools, kwargs] = TEMPLATE_VARIABLES;

    match column(tools) {
        // Some templates write a tool prompt even for an empty list.
        Json::Null => {}
        Json::Array(list) if list.is_empty() => {}
        Json::Array(list) if list.iter().all(Json::is_object) => {
            variables.insert(tools.into(), list.into());
        }
        other => {
            let problem = format!("`{tools}` is {}, not a list of tool descriptions", describe(&other));
            let help = "this column is passed to the chat template with the messages; rename it to prevent that";
            return Err(malformed(problem, help));
        }
    }

    match column(kwargs) {
        Json::Null => {}
        // Arrow gives each row the keys of the others as nulls.
        Json::Object(entries) => variables.extend(entries.into_iter().filter(|(_, value)| !value.is_null())),
        other => {
            let problem = format!("`{kwargs}` is {}, not an object", describe(&other));
            return Err(malformed(problem, "it holds the chat template's variables: {\"enable_thinking\": false}"));
        }
    }
    Ok(variables)
}
