//! The key under which rows count as the same prompt. The held-out split keeps such rows together, and the check for leaks
//! reports them if they are on both sides.
//!
//! The check knows more than the split: which columns the program's prompts read, and that a setting may supply a system message
//! which another file has in its rows. So it chooses its own columns, and leaves system messages out.
//!
//! Stored runs resume on the split, so the content of a key must never change.

use std::collections::BTreeMap;

use rlhf_graph::{Column, Data, Elem};
use serde_json::Value as Json;

use crate::Row;
use crate::forms::EARLIER_MESSAGES;

/// Names of columns that hold a prompt, or a part of one.
const PROMPTS: [&str; 6] = ["prompt", "question", "problem", "instruction", "input", "query"];
/// Names of columns that are no part of a prompt.
const RESPONSES: [&str; 8] = ["answer", "solution", "completion", "response", "output", "chosen", "rejected", "label"];

/// The columns of the prompt for the split, which is made without a program's calls. They are the images and the columns in
/// [`PROMPTS`]. If none has such a name, they are all columns but [`RESPONSES`].
pub(crate) fn columns_by_name(data: &Data) -> impl Iterator<Item = &Column> {
    let has_named_prompt = has_named_prompt(data);
    data.columns.iter().filter(move |column| {
        let name = column.name.as_str();
        column.elem.is_image() || PROMPTS.contains(&name) || !(has_named_prompt || RESPONSES.contains(&name))
    })
}

/// The content of a row's prompt in `columns`, with its images and without the messages of an `ignored_role`.
///
/// It is `None` if the row has none of the declared columns, or no form.
pub(crate) fn opening<'d>(
    data: &'d Data,
    row: &Row,
    columns: impl Iterator<Item = &'d Column>,
    ignored_role: Option<&str>,
) -> Option<Vec<u8>> {
    if cells(row, data.columns.iter()).next().is_none() || row.reading.error.is_some() {
        return None;
    }

    let mut content = vec![];
    for (column, cell) in cells(row, columns) {
        match cell {
            Json::Array(messages) if column.elem == Elem::Chat => {
                // A whole conversation has its prompt before the first answer.
                let prompt = messages.iter().take_while(|message| has_named_prompt(data) || !is_answer(message));
                for message in prompt.filter(|message| ignored_role.is_none_or(|role| message["role"] != role)) {
                    append_content(message, &mut content);
                }
            }
            _ => append_content(cell, &mut content),
        }
    }
    if let Some((_, images)) = row.implicit_images() {
        append_content(images, &mut content);
    }

    // A text for language modelling has no prompt.
    Some(if content.is_empty() { whole_cells(row, data.columns.iter()) } else { content })
}

/// The content of all questions after the first answer; `None` if there are none.
pub(crate) fn later_questions(data: &Data, row: &Row) -> Option<Vec<u8>> {
    let chats = data.columns.iter().filter(|column| column.elem == Elem::Chat && !PROMPTS.contains(&&*column.name));
    let mut content = vec![];
    for messages in cells(row, chats).filter_map(|(_, cell)| cell.as_array()) {
        let later = messages.iter().skip_while(|message| !is_answer(message));
        for question in later.filter(|message| message["role"] == "user" || message["from"] == "human") {
            append_content(question, &mut content);
        }
    }
    (!content.is_empty()).then_some(content)
}

/// The content of a row's cells in `columns`.
pub(crate) fn whole_cells<'d>(row: &Row, columns: impl Iterator<Item = &'d Column>) -> Vec<u8> {
    let mut content = vec![];
    cells(row, columns).for_each(|(_, cell)| append_content(cell, &mut content));
    content
}

/// The cells that a row has of some `columns`.
pub(crate) fn cells<'d, 'r>(
    row: &'r Row,
    columns: impl Iterator<Item = &'d Column>,
) -> impl Iterator<Item = (&'d Column, &'r Json)> {
    // Rows have few columns, so comparing their names is faster than hashing one.
    columns.filter_map(|column| Some((column, row.object.iter().find(|(name, _)| **name == column.source)?.1)))
}

fn has_named_prompt(data: &Data) -> bool {
    data.columns.iter().any(|column| PROMPTS.contains(&&*column.name))
}

fn is_answer(message: &Json) -> bool {
    message["role"] == "assistant" || message["from"] == "gpt"
}

/// Appends the texts and numbers of a cell without its structure, so that a text equals a message with that text.
fn append_content(cell: &Json, content: &mut Vec<u8>) {
    match cell {
        Json::Null => {}
        Json::String(text) if text.trim().is_empty() => {}
        Json::String(text) => {
            content.reserve(text.len() + 1);
            content.extend_from_slice(text.trim().as_bytes());
            content.push(0);
        }
        Json::Bool(_) | Json::Number(_) => content.extend(cell.to_string().bytes().chain([0])),
        Json::Array(items) => items.iter().for_each(|item| append_content(item, content)),
        Json::Object(fields) => {
            let read = || fields.iter().filter(|(name, _)| *name != "role" && *name != EARLIER_MESSAGES);
            // Most messages have only their content, and need no sorting.
            if read().is_sorted_by_key(|(name, _)| name) {
                read().for_each(|(_, field)| append_content(field, content));
            } else {
                BTreeMap::from_iter(read()).into_values().for_each(|field| append_content(field, content));
            }
        }
    }
}
