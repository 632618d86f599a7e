//! The places of images in a conversation.

use rlhf_base::Result;
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::display::number::count;
use rlhf_image::reference::{self, MARKER, SURPLUS, VACANT};
use serde_json::Value as Json;

use crate::{Conversation, Message};

/// Puts an `image` or an `image[]` into a conversation, in order: into its content parts of the type `image`, or else in place of
/// its markers, or else before its first user text. Unequal numbers fail when it is tokenized.
pub fn insert(chat: &Conversation, images: &Json) -> Conversation {
    let all = images.as_array().map_or(std::slice::from_ref(images), Vec::as_slice);
    let mut images = all.iter().filter_map(Json::as_str);
    let mut messages = chat.messages.to_vec();
    let has = |message: &Message, place: &str| {
        message.text().contains(place) && (place == VACANT || message.role() != "assistant")
    };
    let place = [VACANT, MARKER].into_iter().find(|place| messages.iter().any(|message| has(message, place)));
    if let Some(place) = place {
        for message in messages.iter_mut().filter(|message| has(message, place)) {
            let text = message.text();
            let mut pieces = text.split(place);
            let mut filled = String::from_iter(pieces.next());
            filled.extend(pieces.flat_map(|piece| [images.next().unwrap_or(VACANT), piece]));
            *message = message.with("content", filled);
        }
    }
    // Some datasets have each image both in its message and in a column.
    let is_placed =
        |image: &&str| place.is_none() && chat.messages.iter().any(|message| message.text().contains(image));
    let rest =
        String::from_iter(images.filter(|image| !is_placed(image)).map(|image| place.map_or(image, |_| SURPLUS)));
    let first = messages.iter().position(|message| message.role() == "user").unwrap_or(0);
    if let Some(message) = messages.get_mut(first).filter(|_| !rest.is_empty()) {
        *message = message.with("content", rest + &message.text());
    }
    chat.with(messages)
}

/// D329 unless each image of a text has a place, and each place an image.
pub(crate) fn check_places(text: &str) -> Result<()> {
    if !text.contains(VACANT) && !text.contains(SURPLUS) {
        return Ok(());
    }
    let [markers, images] =
        [VACANT, SURPLUS].map(|unpaired| reference::images(text).count() + text.matches(unpaired).count());
    let message = format!("the prompt has {} and {}", count(markers, "image marker"), count(images, "image"));
    let help = "each `<image>`, or each content part of the type `image`, takes one image of `chat(…, images: …)`";
    Err(Box::new(Diagnostic::bare(rlhf_image::INVALID, message).help(help)))
}
