//! Cells as the program declares them: a value that is written in another way counts as that value where it can
//! be no other.

use rlhf_lang::graph::{Column, Data, Elem};
use serde_json::{Map, Number, Value as Json};

use super::{conversation, path, raw_json};

/// What spreadsheets and data frames write where there is no number: pandas reads them so.
const NONE: [&str; 12] = [
    "", "#N/A", "<NA>", "N/A", "NA", "NULL", "NaN", "None", "n/a", "nan", "null", "-nan",
];

/// Puts every declared cell that a row has under its name in the declaration, as the program declares it
/// where it can be read so. `text` is the row's own, from which numbers are taken as they are written.
pub(super) fn fit(data: &Data, object: &mut Map<String, Json>, text: Option<&str>) {
    for column in &data.columns {
        let source = &column.source;
        let Some(cell) = path::find(object, source) else {
            continue;
        };
        // What one column reads as text and another as a number stays text.
        let text_too = |c: &Column| c.source == *source && c.elem == Elem::Text;
        let as_text = column.elem != Elem::Text && data.columns.iter().any(text_too);
        let fitted = if as_text {
            None
        } else {
            cast(column.elem, &cell, &|| raw_json::find(text?, source))
        };
        let cell = match fitted {
            Some(cell) => cell,
            None if object.contains_key(source) => continue,
            None => cell.into_owned(),
        };
        object.insert(source.clone(), cell);
    }
}

/// A cell as a type has it; nothing where it stays as it is, be it right or wrong. `spelled` has the cell's
/// numbers as they are written.
pub(super) fn cast(elem: Elem, cell: &Json, spelled: &dyn Fn() -> Option<Json>) -> Option<Json> {
    let digits = |n: &Number| Some(Json::String(n.to_string()));
    match (elem, cell) {
        (Elem::Text, Json::Number(n)) if n.is_f64() => spelled().or_else(|| digits(n)),
        (Elem::Text, Json::Number(n)) => digits(n),
        (Elem::TextList, Json::Null) => Some(Json::Array(vec![])),
        (Elem::TextList, Json::Array(items)) if items.iter().any(Json::is_number) => spelled()
            .or_else(|| {
                let items = items.iter();
                let items = items.map(|i| cast(Elem::Text, i, &|| None).unwrap_or(i.clone()));
                Some(items.collect())
            }),
        // A table keeps a list as text.
        (Elem::TextList, Json::String(text)) => {
            let list = conversation::written(text).filter(Json::is_array)?;
            cast(elem, &list, &|| None).or(Some(list))
        }
        (Elem::Float | Elem::Int, Json::String(text)) => number(text),
        (Elem::Float | Elem::Int, Json::Bool(b)) => Some(Json::from(u8::from(*b))),
        (Elem::Bool, Json::String(text)) if NONE.contains(&text.trim()) => Some(Json::Null),
        (Elem::Bool, Json::String(text)) => truth(text).map(Json::Bool),
        (Elem::Bool, Json::Number(n)) => match n.as_f64() {
            Some(0.0) => Some(Json::Bool(false)),
            Some(1.0) => Some(Json::Bool(true)),
            _ => None,
        },
        _ => None,
    }
}

/// The number that a text plainly is, or null for none. A comma may be for thousands or for a fraction, and what
/// stands beside the digits may count, so neither is read.
fn number(text: &str) -> Option<Json> {
    let word = text.trim();
    if NONE.contains(&word) {
        return Some(Json::Null);
    }
    if ["true", "false"].contains(&word.to_ascii_lowercase().as_str()) {
        return truth(word).map(|b| Json::from(u8::from(b)));
    }
    // Word processors write the minus sign.
    let word = word.replace('\u{2212}', "-");
    let digits = |c: char| c.is_ascii_digit() || matches!(c, '.' | '-' | '+' | 'e' | 'E');
    if !word.chars().all(digits) {
        return None;
    }
    let whole = word.parse::<i64>().ok().map(Number::from);
    let real = || word.parse::<f64>().ok().and_then(Number::from_f64);
    whole.or_else(real).map(Json::Number)
}

fn truth(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "1" | "1.0" => Some(true),
        "false" | "f" | "no" | "n" | "0" | "0.0" => Some(false),
        _ => None,
    }
}
