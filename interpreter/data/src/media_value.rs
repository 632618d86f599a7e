//! Recognizes images, videos and audio by a cell's value, whatever its column is called.

use rlhf_image::{Format, data_uri};
use serde_json::Value as Json;

/// Extensions of images, also of common ones that cannot be decoded: those are refused, not passed over.
const IMAGE_EXTENSIONS: [&str; 21] = [
    "png", "apng", "jpg", "jpeg", "jpe", "jfif", "webp", "gif", "tif", "tiff", "bmp", "avif", "heic", "jp2", "j2k",
    "ico", "pbm", "pgm", "ppm", "pnm", "tga",
];
const VIDEO_AND_AUDIO_EXTENSIONS: [&str; 12] =
    ["mp4", "mkv", "mov", "avi", "webm", "mpeg", "wav", "mp3", "flac", "ogg", "opus", "m4a"];

/// Bytes of a path or a URL, at most.
const MAX_NAME_BYTES: usize = 2048;
/// Bytes of an image in Base64, at least.
const MIN_BASE64_BYTES: usize = 40;

/// The form in which a cell has media.
pub(crate) enum MediaValue<'a> {
    /// Bytes, Base64 or a data URI.
    Embedded,
    /// A path or a URL, or a sentence that ends like one.
    File(&'a str),
}

/// The first image, video or audio in a cell. Chat messages are not searched, because their media are read with the
/// conversation.
pub(crate) fn find(cell: &Json) -> Option<MediaValue<'_>> {
    match cell {
        Json::String(text) => in_text(text),
        Json::Array(items) if items.first().is_some_and(Json::is_number) => {
            let start = items.iter().take(Format::SIGNATURE_BYTES).map_while(|item| u8::try_from(item.as_u64()?).ok());
            Format::of(&Vec::from_iter(start)).map(|_| MediaValue::Embedded)
        }
        Json::Array(items) => items.iter().find_map(find),
        Json::Object(fields) if !fields.contains_key("role") && !fields.contains_key("from") => {
            fields.values().find_map(find)
        }
        _ => None,
    }
}

pub(crate) fn is_image_file(path: &str) -> bool {
    has_extension(path, &IMAGE_EXTENSIONS)
}

fn in_text(text: &str) -> Option<MediaValue<'_>> {
    let is_uri = ["data:image/", "data:video/", "data:audio/"].iter().any(|start| text.starts_with(start));
    let may_be_base64 = text.get(..MIN_BASE64_BYTES).is_some_and(|start| !start.contains([' ', ':']));
    if is_uri || may_be_base64 && data_uri::payload(text).is_some() {
        return Some(MediaValue::Embedded);
    }
    if text.len() > MAX_NAME_BYTES {
        return None;
    }

    let name = match text.as_bytes() {
        // The first item of a list in a CSV cell.
        [b'[', b'"' | b'\'', ..] => text[2..].split(['"', '\'']).next()?,
        [b'h', b't', b't', b'p', ..] => text.split('?').next()?,
        _ => text,
    };
    (is_image_file(name) || has_extension(name, &VIDEO_AND_AUDIO_EXTENSIONS)).then_some(MediaValue::File(name))
}

fn has_extension(path: &str, extensions: &[&str]) -> bool {
    path.rsplit_once('.').is_some_and(|(_, end)| extensions.iter().any(|extension| end.eq_ignore_ascii_case(extension)))
}
