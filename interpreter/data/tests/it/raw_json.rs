//! The source text of JSON values: lookups, syntax errors and Python's non-finite numbers.

// The module is private and imports nothing from its crate, so it is compiled into the tests.
#[allow(dead_code)]
#[path = "../../src/formats/raw_json.rs"]
mod private;

use std::borrow::Cow;

use serde_json::Value as Json;

use private::{Entries, find, without_non_finite};

#[test]
fn raw_json_lookup_returns_numbers_verbatim() {
    let text = r#"{"a.b": 1.50, "a": {"b": 7, "c": ["x", 1e3]}, "t": "{\"n\": 12345678901234567890123}"}"#;
    for (path, expected) in [("a.b", "1.50"), ("a.c.1", "1e3"), ("t.n", "12345678901234567890123")] {
        assert_eq!(find(text, path), Some(expected.into()), "{path}");
    }
    for path in ["a.c.2", "a.d", "t.m", "a.c.x", "b"] {
        assert_eq!(find(text, path), None, "{path}");
    }
}

#[test]
fn entries_stop_at_a_syntax_error() {
    for (text, count, at, reason) in [
        ("[1, 2,]", 2, 6, "trailing comma"),
        ("[1 2]", 1, 3, "expected `,` or `]`"),
        (r#"{"a": 1, b: 2}"#, 1, 9, "expected value"),
        (r#"{"a" 1}"#, 0, 5, "expected `:`"),
        ("{1: 2}", 0, 1, "key must be a string"),
        (r#"[{"a": }]"#, 0, 7, "expected value"),
    ] {
        let mut entries = Entries::of(text);
        assert_eq!(entries.by_ref().take(count).filter(Result::is_ok).count(), count);
        let error = entries.next().expect("an error").expect_err("no part");
        assert_eq!((error.at, error.reason.as_str()), (at, reason), "{text}");
        assert!(entries.next().is_none());
    }

    for text in ["[1, 2", "[1,", r#"{"a""#, r#"{"a":"#, "["] {
        let error = Entries::of(text).find_map(Result::err).expect("an error");
        assert!(error.is_eof, "{text}: {}", error.reason);
    }

    let mut whole = Entries::of(" [1, [2]] 3");
    assert_eq!((whole.by_ref().count(), whole.end()), (2, 9));
}

#[test]
fn without_non_finite_replaces_nan_and_infinity_outside_strings() {
    let text = r#"{"a": NaN, "b": -Infinity, "c": "NaN \" Infinity", "d": [NaN]}"#;
    let plain = without_non_finite(text);
    let row: Json = serde_json::from_str(&plain).expect("JSON without words");
    assert_eq!(row, serde_json::json!({"a": null, "b": null, "c": "NaN \" Infinity", "d": [null]}));
    assert_eq!(text.find("\"c\""), plain.find("\"c\""));
    assert!(matches!(without_non_finite(r#"{"a": "NaN"}"#), Cow::Borrowed(_)));
}
