//! Removes the nulls with which Arrow pads tools and their calls.
//!
//! Arrow gives all tools of a column one struct type, so each gets the parameters of the others as nulls. They survive an export to
//! JSON or CSV. A null can also be meant, so a row keeps its nulls unless it shows a sign of padding.

use rlhf_graph::{Data, Elem};
use serde_json::{Map, Value as Json};

use crate::conversation::parse_container;
use crate::forms;
use crate::reading::Reading;

/// The keywords of JSON Schema that take any value.
const VALUE_KEYWORDS: [&str; 4] = ["default", "const", "example", "examples"];

/// Removes the padding from a row's `tools`, and then from the tool calls in its conversations.
///
/// There are three signs of padding: the Parquet schema stores arguments as structs, a tool's parameters have a null
/// that JSON Schema forbids, or a user message has a null `tool_calls`.
pub(crate) fn remove(data: &Data, row: &mut Map<String, Json>, reading: &mut Reading) {
    let chats = || data.columns.iter().filter(|column| column.elem == Elem::Chat).map(|column| &column.source);
    if chats().next().is_none() {
        return;
    }

    let mut is_padded = reading.schema.as_ref().is_some_and(|schema| schema.has_struct_arguments);
    if let Some((_, tools)) = row.iter_mut().find(|(name, _)| *name == "tools") {
        let is_struct = is_padded && tools.is_array();
        is_padded |=
            edit(tools, |tools| if is_struct || has_padded_parameters(tools) { remove_nulls(tools) } else { false });
    }

    let is_chat = |name: &String| chats().any(|chat| chat == name) || forms::may_read(data, name);
    let may_have_null_arguments = |chat: &Json| match chat {
        Json::String(text) => text.starts_with(['[', '{']) && text.contains("tool_calls"),
        _ => messages(chat).iter().any(|message| message.as_object().is_some_and(has_calls)),
    };
    if !row.iter().any(|(name, cell)| may_have_null_arguments(cell) && is_chat(name)) {
        return;
    }

    is_padded |= row.iter().any(|(name, cell)| is_chat(name) && has_padded_message(cell));
    for (_, chat) in row.iter_mut().filter(|(name, _)| is_chat(name)) {
        let is_changed =
            edit(chat, |chat| if is_padded || has_padded_message(chat) { remove_null_arguments(chat) } else { false });
        if is_changed {
            reading.ignore("the null arguments of tool calls");
        }
    }
}

/// Applies a change to a cell, or to the value that its text encodes. Both return whether anything has changed.
fn edit(cell: &mut Json, change: impl Fn(&mut Json) -> bool) -> bool {
    let Json::String(text) = cell else { return change(cell) };
    let has_null = text.contains("null") || text.contains("None");
    if !has_null {
        return false;
    }
    let Some(mut value) = parse_container(text) else { return false };

    let is_changed = change(&mut value);
    if is_changed {
        *text = value.to_string();
    }
    is_changed
}

fn messages(chat: &Json) -> &[Json] {
    chat.as_array().map_or(std::slice::from_ref(chat), Vec::as_slice)
}

fn has_calls(message: &Map<String, Json>) -> bool {
    message.iter().any(|(key, calls)| key == "tool_calls" && calls.is_array())
}

/// Whether a user message has a null `tool_calls`, which only padding explains.
fn has_padded_message(chat: &Json) -> bool {
    messages(chat).iter().any(|message| message["role"] == "user" && message.get("tool_calls") == Some(&Json::Null))
}

/// Whether a tool's parameters have a null that JSON Schema forbids. Elsewhere, nulls such as `"strict": null` are usual.
fn has_padded_parameters(tools: &Json) -> bool {
    let mut functions = tools.as_array().into_iter().flatten().map(|tool| tool.get("function").unwrap_or(tool));
    functions.any(|function| has_invalid_null(&function["parameters"]))
}

fn has_invalid_null(schema: &Json) -> bool {
    match schema {
        Json::Array(items) => items.iter().any(has_invalid_null),
        Json::Object(fields) => fields.iter().any(|(key, value)| {
            !VALUE_KEYWORDS.contains(&key.as_str()) && (value.is_null() || has_invalid_null(value))
        }),
        _ => false,
    }
}

fn remove_null_arguments(chat: &mut Json) -> bool {
    let messages = match chat {
        Json::Array(messages) => &mut messages[..],
        message => std::slice::from_mut(message),
    };

    let mut is_changed = false;
    for call in messages.iter_mut().filter_map(|message| message.get_mut("tool_calls")?.as_array_mut()).flatten() {
        for path in ["/function/arguments", "/arguments"] {
            is_changed |= call.pointer_mut(path).is_some_and(remove_nulls);
        }
        remove_nulls(call);
    }
    is_changed
}

/// Removes the null fields at any depth. Returns whether there was one.
fn remove_nulls(value: &mut Json) -> bool {
    let mut is_changed = false;
    match value {
        Json::Array(items) => items.iter_mut().for_each(|item| is_changed |= remove_nulls(item)),
        Json::Object(fields) => fields.retain(|_, field| {
            is_changed |= field.is_null() || remove_nulls(field);
            !field.is_null()
        }),
        _ => {}
    }
    is_changed
}
