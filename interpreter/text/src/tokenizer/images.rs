//! Renders and tokenizes conversations with images, as a checkpoint's processor does.
//!
//! In our texts an image is a reference, a short string with its digest. A template writes the model's placeholder
//! token instead, such as `<|image_pad|>`.

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_image::reference::{self, Part};
use rlhf_image::tokens::is_image;
use rlhf_image::{ImageLayout, PromptPiece};
use serde_json::{Value as Json, json};

use super::Tokenizer;
use super::example::TokenSpans;

/// A Unicode noncharacter. While rendering, it replaces any placeholder that a message spells out, which would be
/// mistaken for an image.
const ESCAPED: &str = "\u{fdd4}";

impl Tokenizer {
    /// Sets the model's image layout, or the error to report when a prompt has an image.
    pub fn with_images(self, images: Result<ImageLayout>) -> Tokenizer {
        Tokenizer { images, ..self }
    }

    /// The model's image layout; `None` for a text-only model.
    pub fn image_layout(&self) -> Option<ImageLayout> {
        self.images.as_ref().ok().copied()
    }

    /// Token ids as transformers has them, with the placeholder for each token of an image.
    pub fn with_placeholders(&self, ids: &[u32]) -> Vec<u32> {
        let placeholder = self.image_layout().and_then(|layout| self.id_of(layout.placeholder()));
        let Some(placeholder) = placeholder else { return ids.to_vec() };
        ids.iter().map(|&id| if is_image(id) { placeholder } else { id }).collect()
    }

    /// Tokenizes a text with images. Special tokens surround each, so the texts between them are tokenized on their own.
    pub(super) fn encode_with_images(&self, text: &str) -> Result<TokenSpans> {
        let layout = self.images.clone()?;
        let mut ids = vec![];
        let mut offsets = vec![];
        let mut position = 0;

        for part in reference::parts(text) {
            match part {
                Part::Text(text) => {
                    let (text_ids, ranges) = self.encode_after("", text)?;
                    ids.extend(text_ids);
                    offsets.extend(ranges.into_iter().map(|range| position + range.start..position + range.end));
                    position += text.len();
                }
                Part::Image(_) if ids.len() > self.positions => return Err(self.too_many_images(text)),
                Part::Image(image) => {
                    let end = position + reference::of(image).len();
                    // The template may have written the delimiters already.
                    let [open, close] = layout.delimiters();
                    let open = (!text[..position].ends_with(open)).then(|| PromptPiece::Text(open.into()));
                    let close = (!text[end..].starts_with(close)).then(|| PromptPiece::Text(close.into()));
                    for piece in open.into_iter().chain(layout.pieces(image)?).chain(close) {
                        match piece {
                            PromptPiece::Text(text) => ids.extend(self.encode(&text, false)?),
                            PromptPiece::Span(span) => ids.extend(span.ids()),
                        }
                    }

                    // The image's tokens get empty byte ranges, which keeps them out of the loss mask.
                    offsets.resize(ids.len(), position..position);
                    position = end;
                }
            }
        }
        Ok((ids, offsets))
    }

    fn too_many_images(&self, text: &str) -> Box<Diagnostic> {
        let message = format!(
            "a prompt with {} images exceeds the model's {} positions",
            reference::images(text).count(),
            self.positions
        );
        Box::new(
            Diagnostic::bare(Code::ContextOverflow, message).help("`image_tokens:` of the model makes each smaller"),
        )
    }
}

/// Renders messages whose images are content parts, and puts each image's reference in place of its placeholder. `None` unless
/// the template writes one placeholder for each.
pub(super) fn render_as_parts(
    messages: &[Json],
    layout: &ImageLayout,
    render: impl Fn(Vec<Json>) -> Option<String>,
) -> Option<String> {
    let placeholder = layout.placeholder();
    let mut messages = messages.to_vec();
    let mut images = vec![];
    for message in &mut messages {
        escape(message, placeholder);
        let content = &message["content"];
        if let Some(text) = content.as_str().or(content[0]["text"].as_str()).filter(|text| reference::has_images(text))
        {
            images.extend(reference::images(text));
            message["content"] = reference::content_parts(text, |_| Ok(json!({ "type": "image" }))).ok()?;
        }
    }

    let rendered = render(messages).filter(|text| text.matches(placeholder).count() == images.len())?;
    let references = images.into_iter().map(reference::of).chain([String::new()]);
    Some(
        rendered
            .split(placeholder)
            .zip(references)
            .map(|(text, image)| text.replace(ESCAPED, placeholder) + &image)
            .collect(),
    )
}

fn escape(value: &mut Json, placeholder: &str) {
    match value {
        Json::String(text) => *text = text.replace(placeholder, ESCAPED),
        Json::Array(items) => items.iter_mut().for_each(|item| escape(item, placeholder)),
        Json::Object(fields) => fields.values_mut().for_each(|field| escape(field, placeholder)),
        _ => {}
    }
}
