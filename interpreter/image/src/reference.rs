//! Images within texts, between two Unicode noncharacters: `DIGEST` within a process, and `DIGEST:BASE64` on the way to another.
//!
//! JSON escapes neither form, so these functions also apply to serialized values. `images.py` of the workers is the other end.

use std::borrow::Cow;
use std::collections::HashSet;

use base64::prelude::{BASE64_STANDARD, Engine};
use rlhf_base::Result;
use serde_json::{Value as Json, json};

use crate::{ImageId, store};

const OPEN: &str = "\u{fdd2}";
const CLOSE: &str = "\u{fdd3}";

/// The place of an image in a dataset's text, as in verl and LLaMA-Factory.
pub const MARKER: &str = "<image>";
/// The stand-in for a marker to which no image has been assigned yet.
pub const VACANT: &str = "\u{fdd2}vacant\u{fdd3}";
/// The stand-in for an image for which the text has no marker.
pub const SURPLUS: &str = "\u{fdd2}surplus\u{fdd3}";

/// A part of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'t> {
    Text(&'t str),
    Image(ImageId),
}

/// The reference to an image.
pub fn of(image: ImageId) -> String {
    format!("{OPEN}{image}{CLOSE}")
}

/// The non-empty parts of a text.
pub fn parts(text: &str) -> Vec<Part<'_>> {
    let mut parts = vec![];
    let mut copied = 0;
    for (range, inner) in delimited(text) {
        if let Some(image) = ImageId::parse(inner) {
            parts.extend([Part::Text(&text[copied..range.start]), Part::Image(image)]);
            copied = range.end;
        }
    }
    parts.push(Part::Text(&text[copied..]));
    parts.retain(|part| *part != Part::Text(""));
    parts
}

/// The images of a text, in order.
pub fn images(text: &str) -> impl Iterator<Item = ImageId> {
    delimited(text).filter_map(|(_, inner)| ImageId::parse(inner))
}

/// The images in the strings of a value.
pub fn images_in(value: &Json) -> Vec<ImageId> {
    match value {
        Json::String(text) => images(text).collect(),
        Json::Array(items) => items.iter().flat_map(images_in).collect(),
        Json::Object(fields) => fields.values().flat_map(images_in).collect(),
        _ => vec![],
    }
}

pub fn has_images(text: &str) -> bool {
    images(text).next().is_some()
}

/// A text as the content parts of a message.
pub fn content_parts(text: &str, image_part: impl Fn(ImageId) -> Result<Json>) -> Result<Json> {
    let part = |part| match part {
        Part::Text(text) => Ok(json!({ "type": "text", "text": text })),
        Part::Image(image) => image_part(image),
    };
    parts(text).into_iter().map(part).collect()
}

/// A text for people, with `<image DIGEST>` for each image.
pub fn shown(text: &str) -> Cow<'_, str> {
    replace_references(text, |inner| Some(format!("<image {}>", ImageId::parse(inner)?)))
}

/// A text with a [`MARKER`] for each image.
pub fn with_markers(text: &str) -> Cow<'_, str> {
    replace_references(text, |inner| ImageId::parse(inner).map(|_| MARKER.into()))
}

/// Embeds the bytes of each image in the first reference to it, for another process.
pub fn with_bytes(text: &str) -> Result<Cow<'_, str>> {
    let mut sent = HashSet::new();
    let mut failure = None;
    let expanded = replace_references(text, |inner| {
        let id = ImageId::parse(inner)?;
        if !sent.insert(id) {
            return None;
        }
        let image = store::get(id).ok()?;
        let bytes = image.bytes().map_err(|error| failure = Some(error)).ok()?;
        Some(format!("{OPEN}{inner}:{}{CLOSE}", BASE64_STANDARD.encode(bytes)))
    });
    failure.map_or(Ok(expanded), Err)
}

/// Moves the bytes of a text's images into the store. A sender may omit their digests.
pub fn without_bytes(text: &str) -> Cow<'_, str> {
    replace_references(text, |inner| {
        let (_digest, base64) = inner.split_once(':')?;
        let bytes = BASE64_STANDARD.decode(base64).ok()?;
        Some(of(store::add_received(&bytes).id))
    })
}

fn replace_references(text: &str, mut replacement: impl FnMut(&str) -> Option<String>) -> Cow<'_, str> {
    let mut result = String::new();
    let mut copied = 0;
    for (range, inner) in delimited(text) {
        if let Some(new_reference) = replacement(inner) {
            result.extend([&text[copied..range.start], &new_reference]);
            copied = range.end;
        }
    }
    if copied == 0 { text.into() } else { (result + &text[copied..]).into() }
}

/// The byte range of each pair of delimiters, and the text between them.
fn delimited(text: &str) -> impl Iterator<Item = (std::ops::Range<usize>, &str)> {
    // `contains` is the fastest search, and most texts have no image.
    let text = if text.contains(OPEN) { text } else { "" };
    text.match_indices(OPEN).filter_map(|(start, _)| {
        let rest = &text[start + OPEN.len()..];
        let (inner, after) = rest.split_at(rest.bytes().position(|byte| !byte.is_ascii())?);
        after.starts_with(CLOSE).then(|| (start..text.len() - after.len() + CLOSE.len(), inner))
    })
}
