//! Images as data URIs: in datasets, for services and commands, and as thumbnails.

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine};
use rlhf_base::{Result, failure};
use serde_json::{Value as Json, json};

use crate::reference::{self, Part};
use crate::{Format, ImageId, Pixels, store};

/// Pixels of a thumbnail's longer side, at most.
const THUMBNAIL_SIDE: usize = 128;

/// The data URI of an encoded image.
pub fn encode(bytes: &[u8]) -> String {
    let media_type = match Format::of(bytes) {
        Some(Format::Png) => "image/png",
        Some(Format::Jpeg) => "image/jpeg",
        Some(Format::WebP) => "image/webp",
        Some(Format::Gif) => "image/gif",
        Some(Format::Tiff) => "image/tiff",
        Some(Format::Bmp) => "image/bmp",
        None => "application/octet-stream",
    };
    format!("data:{media_type};base64,{}", BASE64_STANDARD.encode(bytes))
}

/// The Base64 of a data URI, or a text that is the bare Base64 of an image.
pub fn payload(text: &str) -> Option<&str> {
    if let Some(uri) = text.strip_prefix("data:") {
        return Some(uri.split_once(',').map_or(uri, |(_, payload)| payload));
    }

    // Four characters of Base64 hold three bytes.
    let signature = decode(text.get(..Format::SIGNATURE_BYTES / 3 * 4)?)?;
    Format::of(&signature).map(|_| text)
}

/// Decodes Base64, which may have line breaks and lack its padding.
pub fn decode(payload: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok();
    decode(payload).or_else(|| decode(&payload.split_ascii_whitespace().collect::<String>()))
}

/// Replaces the references in a value for a service: an image by its data URI, and a message's content by OpenAI's content parts.
/// Within any other text, an image becomes a marker.
pub fn resolve(value: &mut Json) -> Result<()> {
    let uri = |image: ImageId| for_service(image).map(Json::from);
    if let Some(text) = value["content"].as_str().filter(|text| reference::has_images(text)) {
        let part = |image| uri(image).map(|url| json!({ "type": "image_url", "image_url": { "url": url } }));
        value["content"] = reference::content_parts(text, part)?;
    }

    match value {
        Json::Array(items) => items.iter_mut().try_for_each(resolve)?,
        Json::Object(fields) => fields.values_mut().try_for_each(resolve)?,
        Json::String(text) => match reference::parts(text)[..] {
            [Part::Image(image)] => *value = uri(image)?,
            _ => *text = reference::with_markers(text).into(),
        },
        _ => {}
    }
    Ok(())
}

/// The data URI of an image in a format that every service takes.
fn for_service(image: ImageId) -> Result<String> {
    let image = store::get(image)?;
    let bytes = image.bytes()?;
    if !matches!(Format::of(&bytes), Some(Format::Gif | Format::Tiff | Format::Bmp)) {
        return Ok(encode(&bytes));
    }
    Ok(encode(&encode_png(&image.pixels()?).map_err(|error| failure(error.to_string()))?))
}

fn encode_png(pixels: &Pixels) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![];
    let mut encoder = png::Encoder::new(&mut bytes, pixels.size.width as u32, pixels.size.height as u32);
    encoder.set_color(png::ColorType::Rgb);
    encoder.write_header()?.write_image_data(pixels.rgb.as_flattened())?;
    Ok(bytes)
}

/// A small JPEG of an image.
pub fn thumbnail(image: ImageId) -> Result<String> {
    let pixels = store::get(image)?.pixels()?;
    let longer = pixels.size.longer_side().max(THUMBNAIL_SIDE);
    let small = pixels.lanczos(pixels.size.map(|side| (side * THUMBNAIL_SIDE).div_ceil(longer)));
    Ok(encode(&encode_jpeg(&small).map_err(|error| failure(error.to_string()))?))
}

fn encode_jpeg(pixels: &Pixels) -> std::io::Result<Vec<u8>> {
    let mut settings = mozjpeg::Compress::new(mozjpeg::ColorSpace::JCS_RGB);
    settings.set_size(pixels.size.width, pixels.size.height);
    let mut encoder = settings.start_compress(vec![])?;
    encoder.write_scanlines(pixels.rgb.as_flattened())?;
    encoder.finish()
}
