//! Inserts images into the messages of a conversation.
//!
//! A slot is a position in a message that expects an image. It is written as `MARKER` (`<image>` in the user's text) or
//! as `VACANT` (a content part without an image). An image is inserted as its reference, a short string with its
//! digest. Afterwards, `VACANT` marks a slot that got no image, and `SURPLUS` an image that got no slot.

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number::count;
use rlhf_image::reference::{self, MARKER, SURPLUS, VACANT};
use serde_json::Value as Json;

use crate::{Conversation, Message};

/// Inserts an `image` or an `image[]` into a conversation, in order.
///
/// The images fill the content parts of the type `image`. Without such parts they replace the `<image>` markers, and without
/// markers they precede the first user message's text. If images and slots differ in number, tokenizing fails later.
pub fn insert(chat: &Conversation, images: &Json) -> Conversation {
    let references = images.as_array().map_or(std::slice::from_ref(images), Vec::as_slice);
    let mut images = references.iter().filter_map(Json::as_str);
    let mut messages = chat.messages.to_vec();

    let has_slot = |message: &Message, slot: &str| {
        message.text().contains(slot) && (slot == VACANT || message.role() != "assistant")
    };
    let slot = [VACANT, MARKER].into_iter().find(|slot| messages.iter().any(|message| has_slot(message, slot)));
    if let Some(slot) = slot {
        for message in messages.iter_mut().filter(|message| has_slot(message, slot)) {
            let text = message.text();
            let mut pieces = text.split(slot);
            let mut filled = String::from_iter(pieces.next());
            filled.extend(pieces.flat_map(|piece| [images.next().unwrap_or(VACANT), piece]));
            *message = message.with("content", filled);
        }
    }

    // Some datasets have each image both in its message and in a column.
    let is_placed = |image: &&str| slot.is_none() && chat.messages.iter().any(|message| message.text().contains(image));
    let unplaced = images.filter(|image| !is_placed(image));
    let prefix = String::from_iter(unplaced.map(|image| if slot.is_some() { SURPLUS } else { image }));

    let first_user = messages.iter().position(|message| message.role() == "user").unwrap_or(0);
    if let Some(message) = messages.get_mut(first_user)
        && !prefix.is_empty()
    {
        *message = message.with("content", prefix + &message.text());
    }
    chat.with(messages)
}

/// Fails with D329 if the text has a slot without an image, or an image without a slot.
pub(crate) fn check_places(text: &str) -> Result<()> {
    if !text.contains(VACANT) && !text.contains(SURPLUS) {
        return Ok(());
    }

    let [markers, images] =
        [VACANT, SURPLUS].map(|unpaired| reference::images(text).count() + text.matches(unpaired).count());
    let message = format!("the prompt has {} and {}", count(markers, "image marker"), count(images, "image"));
    let help = "each `<image>`, or each content part of the type `image`, takes one image of `chat(…, images: …)`";
    Err(Box::new(Diagnostic::bare(Code::InvalidImage, message).help(help)))
}
