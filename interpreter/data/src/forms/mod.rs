//! Converts the rows of a dataset with `trl:` to one normal form: a `prompt`, with a `completion` or with `chosen` and `rejected`.
//! [`table`] lists the source forms, such as Alpaca and ShareGPT.
//!
//! The normal form stores a conversation as a list of messages, and a text as a single message without a list.
//!
//! An addition is a column that is added to the prompt: a system message, an input or a history. A leading column is
//! one by which a form is recognized, such as `instruction` for Alpaca.
//!
//! If several columns could supply a value, the one that the program declares is preferred. A row of SFT data that
//! lacks the declared columns is read from a whole conversation, such as `messages`, or else from `text`. A
//! conversation is the prompt, without a last answer, if the row also has a preference pair or the file is given as
//! `prompts=`. The first row decides whether a file that is given to a program with labels holds pairs.

pub(crate) mod last_answer;
pub(crate) mod pairs;
mod reader;
mod table;
pub(crate) mod transcript;
mod word_boundary;

use std::borrow::Cow;

use rlhf_graph::{Column, Data, Elem, NO_DATA};
use serde_json::{Map, Value as Json};

use crate::coerce;
use crate::formats::raw_json;
use crate::headers::{is_declared, is_same_name};
use crate::reading::Reading;
use reader::FormReader;
pub(crate) use reader::is_message;
use reader::token_ids::is_mask_column;
use table::{CHOSEN, COMPLETIONS, FORMS, HISTORY, INPUTS, LABELS, Layout, REJECTED, REJECTED_VARIANTS, SYSTEMS};

/// The `chat` columns of the normal form.
const NORMAL: [&str; 4] = ["prompt", "completion", "chosen", "rejected"];
/// Columns that hold the images of a conversation.
pub(crate) const IMAGES: [&str; 2] = ["images", "image"];

/// The key under which a text prompt keeps its system message and history. It stays a single message, so that rewards get a string.
pub(crate) const EARLIER_MESSAGES: &str = "before this text";

/// Converts a row to the normal form, and marks the columns that it reads. A column that no form supplies stays missing.
pub(crate) fn normalize(data: &Data, row: &mut Map<String, Json>, reading: &mut Reading) {
    let Some(prompt) = column(data, "prompt") else { return };

    let cells = FormReader::new(data, prompt, row, reading).read();
    // Skip the cells that the row already has under the same name, to avoid copying them.
    let changed = cells.into_iter().filter_map(|(name, cell)| match cell {
        Cow::Borrowed(cell) if row.get(name).is_some_and(|original| std::ptr::eq(original, cell)) => None,
        cell => Some((name.to_string(), cell.into_owned())),
    });
    let changed = Vec::from_iter(changed);
    row.extend(changed);

    // `demos.system=none` names a column that is empty in every file.
    if is_mapped_addition(data, NO_DATA) {
        row.entry(NO_DATA).or_insert(Json::Null);
    }
}

/// Converts the floats that may become a prompt or a response to text, as the raw JSON `line` spells them: `1.50`.
pub(crate) fn spell_numbers(data: &Data, row: &mut Map<String, Json>, line: Option<&str>) {
    for (name, cell) in row.iter_mut().filter(|(_, cell)| cell.is_f64()) {
        let is_answer = declares_completion(data)
            && COMPLETIONS.iter().any(|answer| is_same_name(name, answer))
            && !is_declared(data, name);
        if (is_answer || is_normal(data, name))
            && let Some(text) = coerce::cast(Elem::Text, cell, &|| raw_json::find(line?, name))
        {
            *cell = text;
        }
    }
}

/// Turns the texts of the normal form back into strings.
pub(crate) fn restore_texts(data: &Data, row: &mut Map<String, Json>) {
    for source in NORMAL.into_iter().filter_map(|name| source(data, name)) {
        if let Some(cell @ Json::Object(_)) = row.get_mut(source) {
            *cell = cell["content"].take();
        }
    }
}

/// Whether a column of the file is one of the normal form.
pub(crate) fn is_normal(data: &Data, name: &str) -> bool {
    NORMAL.into_iter().any(|normal| source(data, normal) == Some(name))
}

/// Whether a setting such as `demos.system=persona` makes a column of the file a part of the prompt.
pub(crate) fn is_mapped_addition(data: &Data, name: &str) -> bool {
    let additions = [SYSTEMS[0], INPUTS[0], HISTORY[0]];
    crate::mapped_columns(data).any(|column| column.source == name && additions.contains(&column.name.as_str()))
}

/// Whether a column of the file is one by which a form is recognized.
pub(crate) fn is_leading_column(data: &Data, name: &str) -> bool {
    let mut leading = FORMS.iter().map(|form| &form.column).chain(CHOSEN);
    uses_forms(data) && leading.any(|column| is_same_name(name, column))
}

/// Whether a form may take a list of messages from the column `name`, even if the program does not declare that
/// column. Such a column can contain images.
pub(crate) fn may_hold_messages(data: &Data, name: &str) -> bool {
    let conversations = FORMS.iter().filter(|form| form.layout == Layout::Conversation).map(|form| &form.column);
    uses_forms(data) && conversations.chain(CHOSEN).chain(REJECTED).any(|column| is_same_name(name, column))
}

/// Whether a form may read the column `name`, even if the program does not declare it.
pub(crate) fn may_read(data: &Data, name: &str) -> bool {
    let others = [COMPLETIONS, REJECTED, LABELS, INPUTS, SYSTEMS, HISTORY];
    let is_other_column = others.into_iter().flatten().any(|column| is_same_name(name, column));
    is_leading_column(data, name) || (uses_forms(data) && is_other_column) || pairs::is_side(data, name)
}

/// Like [`may_read`], for a file that already has every column that the program declares. Only two kinds of further
/// columns can matter then: additions to the prompt, and columns that replace a null completion.
pub(crate) fn may_read_beside_declared(data: &Data, name: &str) -> bool {
    let is_addition = [INPUTS, SYSTEMS, HISTORY].into_iter().flatten().any(|column| is_same_name(name, column));
    // A dataset that was merged from several forms has rows whose `completion` is null. Their text is in the leading
    // column of another form, such as `messages`.
    let may_replace_completion = declares_completion(data) && is_leading_column(data, name);
    (uses_forms(data) && is_addition) || may_replace_completion
}

/// Whether the content of a column that is never read may be the reason for refusing a row.
pub(crate) fn may_refuse(data: &Data, name: &str) -> bool {
    let is_variant = REJECTED_VARIANTS.iter().any(|(variant, _)| is_same_name(name, variant));
    response_columns(data).next().is_some() && (is_variant || is_mask_column(name))
}

/// The declared columns of the normal form, without the prompt.
pub(crate) fn response_columns(data: &Data) -> impl Iterator<Item = &Column> {
    NORMAL[1..].iter().filter_map(|name| column(data, name))
}

/// The columns whose images go into the prompt without a declaration, in the order of precedence.
pub(crate) fn image_columns(data: &Data) -> &'static [&'static str] {
    let has_declared_images = data.has_images() || IMAGES.iter().any(|name| is_declared(data, name));
    if uses_forms(data) && !has_declared_images { &IMAGES } else { &[] }
}

/// The file's names for the `[prompt, response]` pair of columns to which `column` belongs, or `None` if it is neither
/// a prompt nor a response.
///
/// For example, `rejected` gives `[prompt, rejected]`. The prompt itself is paired with the first of `completion`,
/// `chosen` and `rejected` that the program declares.
pub(crate) fn prompt_and_response<'d>(data: &'d Data, column: &str) -> Option<[Option<&'d str>; 2]> {
    let [prompt, responses @ ..] = NORMAL.map(|name| source(data, name));
    let is_prompt = prompt == Some(column);
    let response = responses.into_iter().flatten().find(|response| is_prompt || *response == column);
    (is_prompt || response.is_some()).then_some([prompt, response])
}

/// Whether the dataset's rows are converted to the normal form: it has `trl:`, and declares `prompt: chat`.
fn uses_forms(data: &Data) -> bool {
    column(data, "prompt").is_some()
}

/// Whether the dataset has `trl:`, and declares `completion: chat`.
fn declares_completion(data: &Data) -> bool {
    column(data, "completion").is_some()
}

/// The declaration of a column of the normal form.
fn column<'d>(data: &'d Data, name: &str) -> Option<&'d Column> {
    data.options.trl?;
    data.columns.iter().find(|column| column.name == name && column.elem == Elem::Chat)
}

/// The file's name for a column of the normal form.
fn source<'d>(data: &'d Data, name: &str) -> Option<&'d str> {
    Some(&column(data, name)?.source)
}
