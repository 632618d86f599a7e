//! Dotted paths to nested fields, as in `Dataset.flatten`: `reward_model.ground_truth`. A list item has its index:
//! `answers.text.0`.

use std::borrow::Cow;

use rlhf_graph::Elem;
use serde_json::{Map, Value as Json};

use crate::conversation;
use crate::formats::raw_json;

/// Maximum depth of the nested fields that a message lists.
const MAX_DEPTH: usize = 4;

/// Looks up a path in a row, for a column of type `elem`. A key that contains the dot takes precedence. Strings that hold JSON are
/// searched too; their numbers are returned verbatim as strings, unless the type is `json`.
pub(crate) fn find<'a>(object: &'a Map<String, Json>, path: &str, elem: Elem) -> Option<Cow<'a, Json>> {
    if let Some(cell) = object.get(path) {
        return Some(Cow::Borrowed(cell));
    }
    let mut dots = path.match_indices('.');
    dots.find_map(|(dot, _)| find_inside(object.get(&path[..dot])?, &path[dot + 1..], elem))
}

fn find_inside<'a>(cell: &'a Json, path: &str, elem: Elem) -> Option<Cow<'a, Json>> {
    match cell {
        Json::Object(object) => find(object, path, elem),
        Json::Array(items) => {
            let index = path.split('.').next()?;
            let item = items.get(index.parse::<usize>().ok()?)?;
            match path.get(index.len() + 1..) {
                None => Some(Cow::Borrowed(item)),
                Some(rest) => find_inside(item, rest, elem),
            }
        }
        Json::String(text) => {
            let in_json =
                if elem == Elem::Json { None } else { raw_json::find(&raw_json::without_non_finite(text), path) };
            // Falls back to a Python literal.
            let in_literal = || find_inside(&conversation::parse_container(text)?, path, elem).map(Cow::into_owned);
            in_json.or_else(in_literal).map(Cow::Owned)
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
    collect_names(object, "", MAX_DEPTH, &mut names);
    names
}

fn collect_names(object: &Map<String, Json>, prefix: &str, depth: usize, names: &mut Vec<String>) {
    for (key, cell) in object {
        let name = format!("{prefix}{key}");
        let parsed = match cell {
            Json::String(text) if text.trim_start().starts_with('{') => conversation::parse_container(text),
            _ => None,
        };
        match parsed.as_ref().unwrap_or(cell) {
            Json::Object(fields) if depth > 0 && !fields.is_empty() => {
                collect_names(fields, &format!("{name}."), depth - 1, names);
            }
            // A declared nested field also has a top-level entry.
            _ if names.contains(&name) => {}
            _ => names.push(name),
        }
    }
}
