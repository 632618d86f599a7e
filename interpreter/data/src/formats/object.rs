//! Parses one row from JSON.

use std::borrow::Cow;

use rlhf_graph::Data;
use rlhf_text::big_integers;
use serde_json::Value as Json;

use super::raw_json::without_non_finite;
use crate::coerce;
use crate::huggingface::image_folder;

/// Parses a row and coerces its declared cells with [`coerce::fit`].
pub(crate) fn read(data: &Data, text: &str) -> serde_json::Result<Json> {
    // Big integers are kept exact if Python may get the row's values.
    let is_exact = data.has_python_reward || data.columns.iter().any(|c| c.elem.is_json());
    let parse = |text: &str| -> serde_json::Result<Json> {
        if is_exact {
            let wrapped = big_integers::wrap(text);
            if wrapped != text
                && let Ok(row) = serde_json::from_str::<Json>(&wrapped)
            {
                return Ok(row);
            }
        }
        // After an error, parse the original text too, so that the reported position is that of the file.
        serde_json::from_str(text)
    };

    // If the text does not parse, retry without Python's `NaN` and `Infinity`.
    let (mut row, text) = match parse(text) {
        Ok(row) => (row, Cow::Borrowed(text)),
        Err(error) => match without_non_finite(text) {
            Cow::Borrowed(_) => return Err(error),
            text => (parse(&text)?, text),
        },
    };

    if let Json::Object(object) = &mut row {
        image_folder::name_images(data, object);
        coerce::fit(data, object, Some(&text));
    }
    Ok(row)
}
