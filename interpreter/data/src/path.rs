//! Dotted paths to nested fields, as in `Dataset.flatten`: `reward_model.ground_truth`. A list item has its index:
//! `answers.text.0`.

use std::borrow::Cow;

use rlhf_graph::Elem;
use serde_json::{Map, Value as Json};

use crate::conversation;
use crate::formats::{object, raw_json};

/// Maximum depth of the nested fields that a message lists.
const DEPTH: usize = 4;

/// Looks up a path in a row, for a column of type `elem`. A key that contains the dot takes precedence. Strings that hold JSON are
/// searched too; their numbers are returned verbatim as strings, unless the type is `json`.
pub(crate) fn find<'a>(object: &'a Map<String, Json>, path: &str, elem: Elem) -> Option<Cow<'a, Json>> {
    if let Some(own) = object.get(path) {
        return Some(Cow::Borrowed(own));
    }
    let mut parts = path.match_indices('.');
    parts.find_map(|(dot, _)| inside(object.get(&path[..dot])?, &path[dot + 1..], elem))
}

fn inside<'a>(cell: &'a Json, path: &str, elem: Elem) -> Option<Cow<'a, Json>> {
    match cell {
        Json::Object(object) => find(object, path, elem),
        Json::Array(items) => {
            let number = path.split('.').next()?;
            let item = items.get(number.parse::<usize>().ok()?)?;
            match path.get(number.len() + 1..) {
                None => Some(Cow::Borrowed(item)),
                Some(rest) => inside(item, rest, elem),
            }
        }
        Json::String(text) => {
            let found = raw_json::find(&object::without_non_finite(text), path).filter(|_| elem != Elem::Json);
            // Falls back to a Python literal.
            let printed = || inside(&conversation::parse_container(text)?, path, elem).map(Cow::into_owned);
            found.or_else(printed).map(Cow::Owned)
        }
        _ => None,
    }
}

/// The rest of a path that starts with the field `name`; empty if the path is that field.
pub(crate) fn below<'p>(path: &'p str, name: &str) -> Option<&'p str> {
    match path.strip_prefix(name)? {
        "" => Some(""),
        rest => rest.strip_prefix('.'),
    }
}

/// The paths of a row's cells, with objects flattened.
pub(crate) fn names(object: &Map<String, Json>) -> Vec<String> {
    let mut names = vec![];
    list(object, "", DEPTH, &mut names);
    names
}

fn list(object: &Map<String, Json>, before: &str, depth: usize, names: &mut Vec<String>) {
    for (key, cell) in object {
        let name = format!("{before}{key}");
        let unpacked = match cell {
            Json::String(text) if text.trim_start().starts_with('{') => conversation::parse_container(text),
            _ => None,
        };
        match unpacked.as_ref().unwrap_or(cell) {
            Json::Object(fields) if depth > 0 && !fields.is_empty() => {
                list(fields, &format!("{name}."), depth - 1, names);
            }
            // A declared nested field also has a top-level entry.
            _ if names.contains(&name) => {}
            _ => names.push(name),
        }
    }
}
