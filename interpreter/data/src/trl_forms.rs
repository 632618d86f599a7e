//! Conversion of TRL's dataset forms to an explicit `prompt` and its responses.
//!
//! A converted text is one message that is not in a list. Converting a row again changes nothing, as scratch files require.

use rlhf_graph::{Data, DataFormat, Elem, TextPrompts};
use rlhf_text::{Message, PLAIN_TEXT, prefix};
use serde_json::{Map, Value as Json, json};

use crate::coerce;
use crate::conversation::{conversation, parse_container};
use crate::formats::raw_json;

/// The names of the columns that are converted.
const CONVERTED: [&str; 4] = ["prompt", "completion", "chosen", "rejected"];
/// Columns that hold the images of a conversation.
const IMAGES: [&str; 2] = ["images", "image"];
/// Columns that hold a whole conversation.
const CONVERSATIONS: [&str; 2] = ["messages", "conversations"];

/// Columns that hold a prompt under another name, so that it is not implicit.
const OTHER_PROMPTS: [&str; 5] = ["question", "instruction", "input", "query", "problem"];

/// The columns that may stand in for declared ones.
pub(crate) fn other_columns(data: &Data) -> &'static [&'static str] {
    if source(data, "completion").is_some() {
        &[CONVERSATIONS[0], CONVERSATIONS[1], "text", "system"]
    } else if source(data, "chosen").is_some() {
        &OTHER_PROMPTS
    } else {
        &[]
    }
}

/// The columns whose images go into the prompt without a declaration, in the order of precedence.
pub(crate) fn image_columns(data: &Data) -> &'static [&'static str] {
    let is_declared = data.has_images() || data.columns.iter().any(|column| IMAGES.contains(&&*column.source));
    if source(data, "prompt").is_some() && !is_declared { &IMAGES } else { &[] }
}

/// The prompt and the response of which a converted column is one, by their names in the file.
pub(crate) fn exchange<'d>(data: &'d Data, column: &str) -> Option<[Option<&'d str>; 2]> {
    let [prompt, responses @ ..] = CONVERTED.map(|name| source(data, name));
    let is_prompt = prompt == Some(column);
    let response = responses.into_iter().flatten().find(|response| is_prompt || *response == column);
    (is_prompt || response.is_some()).then_some([prompt, response])
}

/// Converts a row, whose raw JSON is `line`. A row of no known form stays as it is, for the checks of its columns.
pub(crate) fn convert(data: &Data, row: &mut Map<String, Json>, line: Option<&str>) {
    let [Some(prompt), completion, chosen, rejected] = CONVERTED.map(|name| source(data, name)) else { return };
    let sources = || [Some(prompt), completion, chosen, rejected].into_iter().flatten();
    for source in sources() {
        let Some(cell) = row.get_mut(source) else { continue };
        let parsed = cell.as_str().filter(|_| data.format == DataFormat::Csv).and_then(parse_container);
        let list = parsed.filter(|list| list[0].get("role").or(list[0].get("from")).is_some());
        if let Some(value) = list.or_else(|| coerce::cast(Elem::Text, cell, &|| raw_json::find(line?, source))) {
            *cell = value;
        }
    }
    if let Some(completion) = completion.filter(|source| is_absent(row, source)) {
        split_example(row, prompt, completion);
    }
    if let Some(pair) = chosen.zip(rejected) {
        split_pair(row, prompt, pair.into());
    }
    for source in sources() {
        let is_message = source == prompt && data.options.trl == Some(TextPrompts::Chat);
        if let Some(cell @ Json::String(_)) = row.get_mut(source) {
            *cell = json!({"role": if is_message { "user" } else { PLAIN_TEXT }, "content": cell});
        }
    }
}

/// Turns the converted texts of a row back into strings.
pub(crate) fn restore_texts(data: &Data, row: &mut Map<String, Json>) {
    for source in CONVERTED.into_iter().filter_map(|name| source(data, name)) {
        if let Some(cell @ Json::Object(_)) = row.get_mut(source) {
            *cell = cell["content"].take();
        }
    }
}

/// The file's name for a `chat` column, if the dataset is converted.
fn source<'d>(data: &'d Data, name: &str) -> Option<&'d str> {
    data.options.trl?;
    Some(&data.columns.iter().find(|column| column.name == name && column.elem == Elem::Chat)?.source)
}

fn is_absent(row: &Map<String, Json>, source: &str) -> bool {
    row.get(source).is_none_or(Json::is_null)
}

fn messages(cell: &Json) -> Option<Vec<Message>> {
    Some(conversation(cell, &Map::new()).ok()?.messages.to_vec())
}

/// Splits a row for language modelling: a conversation before its first answer, and a text at its beginning.
fn split_example(row: &mut Map<String, Json>, prompt: &str, completion: &str) {
    let cells = match CONVERSATIONS.into_iter().find(|name| !is_absent(row, name)) {
        Some(name) => match messages(&row[name]) {
            Some(mut all) => {
                // ShareGPT keeps the system message in a column.
                let system =
                    row.get("system").and_then(Json::as_str).filter(|text| !text.is_empty() && name == "conversations");
                if let Some(text) = system.filter(|_| all.iter().all(|message| message.role() != "system")) {
                    all.insert(0, Message::new("system", text));
                }
                let (opening, rest) = all.split_at(prefix::opening(&all).len());
                [json!(opening), json!(rest)]
            }
            // The check of the cell says what is wrong with it.
            None => [json!([]), if row[name].is_array() { row[name].clone() } else { json!([row[name]]) }],
        },
        None if is_absent(row, prompt) && !is_absent(row, "text") => {
            [json!(Message::new(PLAIN_TEXT, "")), row["text"].clone()]
        }
        None => return,
    };
    row.extend([prompt.into(), completion.into()].into_iter().zip(cells));
}

/// Takes an implicit prompt out of a preference pair. Conversations that begin with it replace a `prompt` that repeats it.
fn split_pair(row: &mut Map<String, Json>, prompt: &str, pair: [&str; 2]) {
    let cells = match pair.map(|source| row.get(source)) {
        [Some(Json::String(chosen)), Some(Json::String(rejected))] if is_absent(row, prompt) => {
            let common = prefix::common_text(chosen, rejected);
            let is_elsewhere =
                |name: &str| row.get(name).and_then(Json::as_str).is_some_and(|text| !common.contains(text.trim()));
            if common.is_empty() || OTHER_PROMPTS.into_iter().any(is_elsewhere) {
                return;
            }
            [json!(Message::new(PLAIN_TEXT, common)), json!(chosen[common.len()..]), json!(rejected[common.len()..])]
        }
        [Some(chosen @ Json::Array(_)), Some(rejected @ Json::Array(_))] => {
            let Some((chosen, rejected)) = messages(chosen).zip(messages(rejected)) else { return };
            let common = prefix::common_messages(&chosen, &rejected);
            let given = row.get(prompt).filter(|cell| cell.is_array()).and_then(messages);
            if prefix::opening(common).is_empty() || given.is_some_and(|given| !common.starts_with(&given)) {
                return;
            }
            [json!(common), json!(chosen[common.len()..]), json!(rejected[common.len()..])]
        }
        _ => return,
    };
    row.extend([prompt, pair[0], pair[1]].map(String::from).into_iter().zip(cells));
}
