//! D326: rows with images, videos or audio, which no model here sees.

use std::sync::LazyLock;

use regex::Regex;
use rlhf_data::{Row, is_media_column};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Data;
use serde_json::Value as Json;

/// The placeholders of verl and LLaMA-Factory, and those that processors expand.
static MARKER: LazyLock<Regex> = LazyLock::new(|| {
    rlhf_text::pattern(
        r"<(image|video|audio)( [0-9]+)?>|<\|(image|video|audio)(_pad|_[0-9]+)?\|>|<start_of_image>|\[IMG\]",
    )
});

/// A warning for the first of some rows that has media, or a marker for them in a declared column.
pub fn check<'r>(data: &Data, mut rows: impl Iterator<Item = &'r Row>) -> Option<Diagnostic> {
    let is_declared = |name: &str| data.columns.iter().any(|column| column.source == name);
    let (row, found) = rows.find_map(|row| {
        let found = row.object.iter().find_map(|(name, cell)| {
            let within =
                || in_cell(Some(cell).filter(|_| is_declared(name))?).map(|found| format!("{found} in `{name}`"));
            has_media(name, cell).then(|| format!("the column `{name}`")).or_else(within)
        });
        Some((row, found?))
    })?;
    let message = format!("{} of `{}` has {found}, and the model gets only text", row.place(), row.file(&data.path));
    let help = "images, videos and audio are not read: leave out the rows that need them, or write `// allow(D326)` if the text is enough";
    Some(Diagnostic::warning("D326", data.span, message).help(help))
}

/// The first marker in a cell, or the first key of a message that has media.
fn in_cell(cell: &Json) -> Option<String> {
    match cell {
        Json::String(text) => MARKER.find(text).map(|marker| format!("the marker `{}`", marker.as_str())),
        Json::Array(items) => items.iter().find_map(in_cell),
        Json::Object(fields) => fields.iter().find_map(|(key, value)| {
            if fields.contains_key("role") && has_media(key, value) {
                Some(format!("a message with `{key}`"))
            } else {
                in_cell(value)
            }
        }),
        _ => None,
    }
}

fn has_media(name: &str, value: &Json) -> bool {
    is_media_column(name)
        && !value.is_null()
        && value != ""
        && value != "[]"
        && value.as_array().is_none_or(|items| !items.is_empty())
}
