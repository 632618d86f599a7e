//! Parses one row from JSON.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;
use rlhf_graph::Data;
use rlhf_text::{big_integers, pattern};
use serde_json::Value as Json;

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

/// Replaces Python's `NaN` and `Infinity`, which are not JSON, with null. Byte offsets are preserved, except after a `NaN` without
/// a space before it.
pub(crate) fn without_non_finite(text: &str) -> Cow<'_, str> {
    /// Strings are matched too, so that their contents stay unchanged.
    static WORDS: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?s)"(?:[^"\\]|\\.)*"| ?\bNaN\b|-?\bInfinity\b"#));
    if !text.contains("NaN") && !text.contains("Infinity") {
        return Cow::Borrowed(text);
    }

    let mut replaced = String::new();
    let mut copied = 0;
    let words = WORDS.find_iter(text);
    for word in words.filter(|word| !word.as_str().starts_with('"')) {
        replaced += &text[copied..word.start()];
        replaced += &format!("{:width$}", "null", width = word.len());
        copied = word.end();
    }
    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(replaced + &text[copied..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_non_finite_replaces_nan_and_infinity_outside_strings() {
        let text = r#"{"a": NaN, "b": -Infinity, "c": "NaN \" Infinity", "d": [NaN]}"#;
        let plain = without_non_finite(text);
        let row: Json = serde_json::from_str(&plain).expect("JSON without words");
        assert_eq!(row, serde_json::json!({"a": null, "b": null, "c": "NaN \" Infinity", "d": [null]}));
        assert_eq!(text.find("\"c\""), plain.find("\"c\""));
        assert!(matches!(without_non_finite(r#"{"a": "NaN"}"#), Cow::Borrowed(_)));
    }
}
