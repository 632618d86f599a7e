//! Integers beyond 64 bits, which `serde_json` would round and Python keeps.
//!
//! Within the interpreter such a number is an object with its digits. [`wrap`] makes these objects before a text is parsed, and
//! [`unwrap`] turns them back into numbers in JSON that leaves the process.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde_json::{Value as Json, json};

use crate::pattern;

const KEY: &str = "\0digits";
/// Python's limit on the digits of an integer literal.
const MAX_DIGITS: usize = 4300;

/// Parses an integer with an optional sign and leading zeros.
pub fn parse(text: &str) -> Option<Json> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned.is_empty() || !unsigned.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }

    let small = text.parse::<i64>().map(Json::from);
    let small = small.or_else(|_| text.parse::<u64>().map(Json::from));

    let sign = if text.starts_with('-') { "-" } else { "" };
    let digits = unsigned.trim_start_matches('0');
    let big = || (digits.len() <= MAX_DIGITS).then(|| json!({ KEY: format!("{sign}{digits}") }));
    small.ok().or_else(big)
}

/// The digits of a big integer; none for any other value.
pub fn digits(json: &Json) -> Option<&str> {
    json.get(KEY)?.as_str()
}

/// Replaces the big integers of a JSON text with wrapper objects.
pub fn wrap(text: &str) -> Cow<'_, str> {
    static LONG: LazyLock<Regex> = LazyLock::new(|| pattern("[0-9]{19}"));
    /// Strings and all other numbers are matched too, so that digits within them stay.
    static TOKEN: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?s)"(?:[^"\\]|\\.)*"|-?[0-9][0-9.eE+-]*"#));

    if !LONG.is_match(text) {
        return text.into();
    }
    TOKEN.replace_all(text, |token: &Captures| match parse(&token[0]) {
        Some(big) if big.is_object() => big.to_string(),
        _ => token[0].into(),
    })
}

/// Parses JSON, keeping its big integers.
pub fn from_json(text: &str) -> serde_json::Result<Json> {
    serde_json::from_str(&wrap(text))
}

/// Turns the wrapper objects of compact JSON back into numbers. No string can match: quotes within strings are escaped.
pub fn unwrap(text: &str) -> Cow<'_, str> {
    static WRAPPED: LazyLock<Regex> = LazyLock::new(|| pattern(r#"\{"\\u0000digits":"(-?[1-9][0-9]*)"\}"#));
    if !text.contains(r"\u0000digits") {
        return text.into();
    }
    WRAPPED.replace_all(text, "$1")
}
