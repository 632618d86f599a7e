//! Conversations in the cells of a row.
//!
//! A cell is a list of messages, or one message; `role` and `content` may be called `from` and `value`, with
//! the names that go with them. Where a file has only texts, the list is written as JSON or as Python prints it.

use std::borrow::Cow;

use rlhf_lang::graph::{Data, Elem};
use rlhf_text::python_literal;
use rlhf_text::{Conversation, Message};
use serde_json::{Map, Value as Json, json};

use crate::describe;

/// The columns that a conversation reads beside its own, as TRL does.
const BESIDE: [&str; 2] = ["tools", "chat_template_kwargs"];

/// The columns of the file that a declaration reads without naming them.
pub(crate) fn beside(data: &Data) -> &'static [&'static str] {
    if data.columns.iter().any(|c| c.elem == Elem::Chat) {
        &BESIDE
    } else {
        &[]
    }
}

/// Why a cell is no conversation.
#[derive(Clone, Debug, PartialEq)]
pub enum Odd {
    /// It is of another kind.
    Kind,
    /// What is wrong with it, and a way out.
    Part(String, String),
}

fn odd(said: impl Into<String>, way_out: impl Into<String>) -> Odd {
    Odd::Part(said.into(), way_out.into())
}

const FORM: &str = "a chat is a list of {\"role\": \"user\", \"content\": \"…\"}";

const NOTHING: &str = "a message that says nothing has the content \"\"; or leave out such rows";

/// The conversation of a cell, with what `row` gives the chat template beside it.
pub fn conversation(cell: &Json, row: &Map<String, Json>) -> Result<Conversation, Odd> {
    let messages = match &*parsed(cell)? {
        Json::Array(items) => items.iter().enumerate().map(message).collect(),
        one @ Json::Object(keys) if speaker(keys).is_some() => message((0, one)).map(|m| vec![m]),
        _ => Err(Odd::Kind),
    };
    Ok(Conversation::new(messages?).given(variables(row)?))
}

/// A cell, or what its text holds.
fn parsed(cell: &Json) -> Result<Cow<'_, Json>, Odd> {
    let Json::String(text) = cell else {
        return Ok(Cow::Borrowed(cell));
    };
    match written(text) {
        Some(list) => Ok(Cow::Owned(list)),
        None if text.trim_start().starts_with("[{") => Err(odd(
            "the list of messages is written neither as JSON nor as Python prints it",
            "`json.dumps(messages)` writes such a cell; pandas' `to_json(path, orient=\"records\", \
             lines=True)` writes the whole table, to be read by `jsonl(…)`",
        )),
        None => Err(Odd::Kind),
    }
}

/// What a text holds that is a list or an object, as JSON or as Python prints them.
pub(crate) fn written(text: &str) -> Option<Json> {
    let found = serde_json::from_str(&rlhf_text::big_integers::wrap(text))
        .ok()
        .or_else(|| python_literal::literal(text))
        .or_else(|| python_literal::array_of_numbers(text));
    found.filter(|json: &Json| json.is_array() || json.is_object())
}

/// The name of the key that says who speaks.
fn speaker(keys: &Map<String, Json>) -> Option<&'static str> {
    let there = |key: &&str| keys.get(*key).is_some_and(|part| !part.is_null());
    ["role", "from"].into_iter().find(there)
}

fn message((index, item): (usize, &Json)) -> Result<Message, Odd> {
    let number = index + 1;
    let Json::Object(keys) = item else {
        let said = format!("message {number} is {}, not an object", describe(item));
        return Err(odd(said, FORM));
    };
    let lacks = |what: &str, way_out: &str| {
        let names = crate::cell::listed(keys);
        odd(
            format!("message {number} has no `{what}` (it has {names})"),
            way_out,
        )
    };
    let from = speaker(keys).ok_or_else(|| lacks("role", FORM))?;
    let Some(role) = keys[from].as_str() else {
        let said = format!(
            "`{from}` of message {number} is {}, not text",
            describe(&keys[from])
        );
        return Err(odd(said, FORM));
    };
    let said = if keys.get("content").is_some_and(|c| !c.is_null()) || !keys.contains_key("value") {
        "content"
    } else {
        "value"
    };
    let content = keys.get(said).filter(|content| !content.is_null());
    if let Some(content) = content {
        spoken(content, said, number)?;
    }
    let mut made = Map::new();
    for (key, part) in keys {
        match key.as_str() {
            key if key == from => made.insert("role".into(), json!(named(role))),
            key if key == said => made.insert("content".into(), part.clone()),
            _ => made.insert(key.clone(), part.clone()),
        };
    }
    if let ("function_call", Some(calls)) = (role, content.and_then(calls)) {
        made.insert("content".into(), json!(""));
        made.insert("tool_calls".into(), calls);
    }
    let tells = |(key, part): (&String, &Json)| key != "role" && key != "weight" && !part.is_null();
    match made.iter().any(tells) {
        true => Ok(Message::of(made)),
        false if keys.contains_key(said) => {
            let said = format!("`{said}` of message {number} is null");
            Err(odd(said, NOTHING))
        }
        false => Err(lacks(said, NOTHING)),
    }
}

/// The names that ShareGPT's form has for who speaks, in the words of chat templates.
fn named(role: &str) -> &str {
    match role {
        "human" => "user",
        "gpt" | "function_call" => "assistant",
        "observation" => "tool",
        other => other,
    }
}

/// The calls in a text of ShareGPT's form: `{"name": …, "arguments": …}`, or a list of them.
fn calls(content: &Json) -> Option<Json> {
    let found = match written(content.as_str()?)? {
        Json::Array(all) => all,
        one => vec![one],
    };
    let call = |function: Json| {
        let named = function.get("name").is_some_and(Json::is_string);
        named.then(|| json!({"type": "function", "function": function}))
    };
    found.into_iter().map(call).collect()
}

/// Refuses a content that is neither text nor a list of texts.
fn spoken(content: &Json, key: &str, number: usize) -> Result<(), Odd> {
    let parts = match content {
        Json::String(_) => return Ok(()),
        Json::Array(parts) => parts,
        other => {
            let said = format!(
                "`{key}` of message {number} is {}, not text",
                describe(other)
            );
            return Err(odd(said, FORM));
        }
    };
    let silent = |part: &&Json| !part.is_string() && !part.get("text").is_some_and(Json::is_string);
    let Some(other) = parts.iter().find(silent) else {
        return Ok(());
    };
    let what = match other.get("type").and_then(Json::as_str) {
        Some("image_url" | "input_image") => "an image".into(),
        Some(kind) if kind.starts_with(['a', 'i']) => format!("an {kind}"),
        Some(kind) => format!("a {kind}"),
        None => describe(other).into(),
    };
    Err(odd(
        format!("`{key}` of message {number} holds {what}; models here read text alone"),
        "leave out such rows, or the parts of a content that have no text",
    ))
}

/// What a row gives the template beside the messages: a list of tools, and variables by their names.
fn variables(row: &Map<String, Json>) -> Result<Map<String, Json>, Odd> {
    let mut found = Map::new();
    let column = |name: &str| match row.get(name) {
        Some(Json::String(text)) if text.trim().is_empty() => Json::Null,
        Some(Json::String(text)) => written(text).unwrap_or_else(|| json!(text)),
        other => other.cloned().unwrap_or_default(),
    };
    let [tools, others] = BESIDE;
    match column(tools) {
        // Some templates write of tools where the list is empty.
        Json::Null => {}
        Json::Array(list) if list.is_empty() => {}
        Json::Array(list) if list.iter().all(Json::is_object) => {
            found.insert(tools.into(), list.into());
        }
        other => {
            let said = format!(
                "`{tools}` is {}, not a list of descriptions",
                describe(&other)
            );
            let way_out =
                "the template is shown this column beside the messages; another name keeps it out";
            return Err(odd(said, way_out));
        }
    }
    match column(others) {
        Json::Null => {}
        Json::Object(variables) => found.extend(variables),
        other => {
            let said = format!("`{others}` is {}, not an object", describe(&other));
            return Err(odd(
                said,
                "it names what the template reads: {\"enable_thinking\": false}",
            ));
        }
    }
    Ok(found)
}
