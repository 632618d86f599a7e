//! Lists and `json` values as text for a prompt: `text(x)` and `join(list, separator)`.

use rlhf_graph::Elem;
use rlhf_graph::display::number::in_prompt;
use serde_json::Value as Json;

use crate::big_integers;

/// A string as it is, none for null, and any other value as Python's `json.dumps(…, ensure_ascii=False)` writes it.
pub fn text(value: &Json) -> Option<String> {
    (!value.is_null()).then(|| item(value))
}

/// The items of a list with a separator between them; none for any other value.
pub fn join(list: &Json, separator: &str) -> Option<String> {
    Some(Vec::from_iter(list.as_array()?.iter().map(item)).join(separator))
}

/// A string without quotes, and any other value as JSON.
fn item(value: &Json) -> String {
    value.as_str().map_or_else(|| dumps(value), Into::into)
}

/// Python's `json.dumps(value, ensure_ascii=False)`.
fn dumps(value: &Json) -> String {
    if let Some(digits) = big_integers::digits(value) {
        return digits.into();
    }
    match value {
        Json::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(dumps)).join(", ")),
        Json::Object(fields) => {
            let field = |(key, value): (&String, _)| format!("{}: {}", Json::from(&**key), dumps(value));
            format!("{{{}}}", Vec::from_iter(fields.iter().map(field)).join(", "))
        }
        Json::Number(n) if n.is_f64() => {
            let written = n.as_f64().and_then(|x| in_prompt(x, Elem::Float, None));
            written.unwrap_or_default()
        }
        other => other.to_string(),
    }
}
