//! Fields inside fields, named as `datasets` names them when it flattens a table: `reward_model.ground_truth`. An
//! item of a list has its number: `answers.text.0`.

use std::borrow::Cow;

use rlhf_lang::graph::Elem;
use serde_json::{Map, Value as Json};

use crate::conversation;
use crate::formats::{object, raw_json};

/// So deep are fields looked for that a message may name.
const DEPTH: usize = 4;

/// The cell of a row at a path, for a column of a type. A name that has the dot itself comes first. Texts that hold JSON are
/// looked into; numbers from there are texts, as they are written, unless the type is `json`.
pub(crate) fn find<'a>(
    object: &'a Map<String, Json>,
    path: &str,
    elem: Elem,
) -> Option<Cow<'a, Json>> {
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
            let found =
                raw_json::find(&object::without_words(text), path).filter(|_| elem != Elem::Json);
            // Or as Python prints it.
            let printed = || inside(&conversation::written(text)?, path, elem).map(Cow::into_owned);
            found.or_else(printed).map(Cow::Owned)
        }
        _ => None,
    }
}

/// The names of a row's cells; of an object those of its fields, with the path to them.
pub(crate) fn names(object: &Map<String, Json>) -> Vec<String> {
    let mut names = vec![];
    list(object, "", DEPTH, &mut names);
    names
}

fn list(object: &Map<String, Json>, before: &str, depth: usize, names: &mut Vec<String>) {
    for (key, cell) in object {
        let name = format!("{before}{key}");
        let unpacked = match cell {
            Json::String(text) if text.trim_start().starts_with('{') => conversation::written(text),
            _ => None,
        };
        match unpacked.as_ref().unwrap_or(cell) {
            Json::Object(fields) if depth > 0 && !fields.is_empty() => {
                list(fields, &format!("{name}."), depth - 1, names);
            }
            // A field that the program reads has an entry of its own besides.
            _ if names.contains(&name) => {}
            _ => names.push(name),
        }
    }
}
