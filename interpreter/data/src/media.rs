//! D326: rows with videos, audio, or images that the program does not read.

use std::sync::LazyLock;

use regex::Regex;
use rlhf_graph::Data;
use rlhf_graph::diag::Diagnostic;
use serde_json::Value as Json;

use crate::Row;
use crate::images::is_image_column;

/// The placeholders of verl and LLaMA-Factory, and those that processors expand. Within a sentence, `<video>` is HTML.
static MARKER: LazyLock<Regex> = LazyLock::new(|| {
    rlhf_text::pattern(
        r"(?m)<image( [0-9]+)?>|^<(video|audio)>|<(video|audio)>$|<\|(image|video|audio)(_pad|_[0-9]+)?\|>|<start_of_image>|\[IMG\]",
    )
});

/// A file name, a URL or Base64. The name of a container's image is none of these.
static REFERENCE: LazyLock<Regex> =
    LazyLock::new(|| rlhf_text::pattern(r"(?i-u)\.[a-z][a-z0-9]{2,3}($|[?'\x22])|^data:|://|^[a-z0-9+/]{80}"));

/// A warning for the first of some rows that has media, or a marker for them in a declared column.
pub fn check<'r>(data: &Data, mut rows: impl Iterator<Item = &'r Row>) -> Option<Diagnostic> {
    let is_declared = |name: &str| data.columns.iter().any(|column| column.source == name);
    let (row, found) = rows.find_map(|row| {
        let is_read = |name: &str| is_media_column(name) && is_image_column(data, name);
        let has_images =
            data.has_images() || row.object.iter().any(|(name, cell)| is_read(name) && has_media(name, cell));
        let found = row.object.iter().find_map(|(name, cell)| {
            let within = || {
                in_cell(Some(cell).filter(|_| is_declared(name) && !has_images)?)
                    .map(|found| format!("{found} in `{name}`"))
            };
            (has_media(name, cell) && !is_read(name)).then(|| format!("the column `{name}`")).or_else(within)
        });
        Some((row, found?))
    })?;
    let message = format!("{} of `{}` has {found}, and the model does not see it", row.place(), row.file(&data.path));
    let help = "declare a column as `image` or `image[]`, and pass it to `chat(…, images: …)`; videos and audio are not read. `// allow(D326)` says that the text is enough";
    Some(Diagnostic::warning("D326", data.span, message).help(help))
}

/// Whether a column's name is that of images, videos or audio: `images`, `image_url`, `image_1`, `decoded_image`.
pub(crate) fn is_media_column(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let stem =
        name.trim_start_matches("decoded_").trim_end_matches(|c: char| c.is_ascii_digit() || c == '_' || c == 's');
    let (kind, form) = stem.split_once('_').unwrap_or((stem, ""));
    ["image", "img", "picture", "screenshot", "video", "audio"].contains(&kind)
        && ["", "url", "path", "file", "byte", "base", "data"].contains(&form)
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

pub(crate) fn has_media(name: &str, value: &Json) -> bool {
    is_media_column(name)
        && match value {
            Json::Null => false,
            Json::String(text) => REFERENCE.is_match(text),
            Json::Array(items) => !items.is_empty(),
            _ => true,
        }
}
