//! Coerces cells to their declared types wherever the conversion is unambiguous.

use rlhf_graph::{Column, Data, DataFormat, Elem};
use rlhf_text::{big_integers, python_literal};
use serde_json::{Map, Number, Value as Json};

use crate::formats::raw_json;
use crate::{conversation, forms, path};

/// Spellings of a missing value in spreadsheets and data frames, as pandas reads them.
const MISSING_VALUES: [&str; 12] =
    ["", "#N/A", "<NA>", "N/A", "NA", "NULL", "NaN", "None", "n/a", "nan", "null", "-nan"];
/// Spreadsheet errors, which replace a number that could not be computed.
pub(crate) const ERRORS: [&str; 8] = ["#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "#SPILL!", "#CALC!"];

/// Fits a row to the program's declaration. Headers are renamed to their declared spelling, a nested field such as
/// `meta.answer` is copied to a top-level key of that name, and each declared cell is cast to its type if possible.
///
/// `text` is the row's raw JSON. A number that becomes text is taken from there, so that `1.50` keeps its last digit.
pub(crate) fn fit(data: &Data, object: &mut Map<String, Json>, text: Option<&str>) {
    crate::headers::respell(data, object);

    for column in &data.columns {
        let source = &column.source;
        let Some(cell) = path::find(object, source, column.elem) else {
            continue;
        };

        // A cell that another column reads as `text` or `json` stays unchanged; this column casts it on access.
        let is_also_read_as = |elem: Elem| {
            let same = |c: &Column| c.source == *source && c.elem == elem;
            column.elem != elem && data.columns.iter().any(same)
        };
        // So does a number that only the algorithm reads as text: the task's reward gets it as under any other algorithm.
        let is_borrowed = column.is_added && column.name != *source && cell.is_number();
        let coerced = match column.elem {
            Elem::Text if is_borrowed && data.options.reads_all_columns => None,
            _ if is_also_read_as(Elem::Text) || is_also_read_as(Elem::Json) => None,
            Elem::Json if data.format == DataFormat::Csv => cell.as_str().and_then(parse_json_cell),
            // A workbook has its own numbers and booleans, but no lists.
            Elem::Json if data.format == DataFormat::Xlsx => cell.as_str().and_then(conversation::parse_container),
            elem => cast(elem, &cell, &|| raw_json::find(text?, source)),
        };

        let cell = match coerced {
            Some(cell) => cell,
            None if object.contains_key(source) => continue,
            None => cell.into_owned(),
        };
        object.insert(source.clone(), cell);
    }

    forms::spell_numbers(data, object, text);
}

/// Casts a cell to the type `elem`. `None` means that there is no conversion to make: the cell either has the type
/// already or cannot get it. `spelled` returns the cell with its numbers as strings, exactly as the file writes them.
pub(crate) fn cast(elem: Elem, cell: &Json, spelled: &dyn Fn() -> Option<Json>) -> Option<Json> {
    let to_text = |n: &Number| Some(Json::String(n.to_string()));
    if let Some(big) = big_integers::digits(cell) {
        return match elem {
            Elem::Text => Some(big.into()),
            Elem::Float | Elem::Int => parse_number(big),
            _ => None,
        };
    }

    match (elem, cell) {
        (Elem::Text, Json::Number(n)) if n.is_f64() => spelled().or_else(|| to_text(n)),
        (Elem::Text, Json::Number(n)) => to_text(n),
        (Elem::TextList | Elem::IntList | Elem::FloatList, Json::Null) => Some(Json::Array(vec![])),
        (Elem::TextList, Json::Array(items)) if items.iter().any(is_number) => spelled().or_else(|| {
            let items = items.iter().map(|i| cast(Elem::Text, i, &|| None).unwrap_or(i.clone()));
            Some(items.collect())
        }),
        (Elem::IntList | Elem::FloatList, Json::Array(items)) => {
            let item = |item: &Json| list_item(elem, item).unwrap_or_else(|| item.clone());
            Some(items.iter().map(item).collect())
        }
        // CSV stores a list as text.
        (Elem::TextList | Elem::IntList | Elem::FloatList, Json::String(text)) => {
            let list = conversation::parse_container(text).filter(Json::is_array)?;
            cast(elem, &list, &|| None).or(Some(list))
        }
        (Elem::Float | Elem::Int, Json::String(text)) => parse_number(text),
        (Elem::Float | Elem::Int, Json::Bool(b)) => Some(Json::from(u8::from(*b))),
        (Elem::Bool, Json::String(text)) if MISSING_VALUES.contains(&text.trim()) => Some(Json::Null),
        (Elem::Bool, Json::String(text)) => parse_bool(text).map(Json::Bool),
        (Elem::Bool, Json::Number(n)) => match n.as_f64() {
            Some(0.0) => Some(Json::Bool(false)),
            Some(1.0) => Some(Json::Bool(true)),
            _ => None,
        },
        _ => None,
    }
}

pub(crate) fn is_number(json: &Json) -> bool {
    json.is_number() || big_integers::digits(json).is_some()
}

/// Casts an item of an `int[]` or a `float[]` to that kind of number, since Python tells them apart.
fn list_item(list: Elem, item: &Json) -> Option<Json> {
    let integer = item.as_str().and_then(|text| big_integers::parse(text.trim()));
    let item = integer.as_ref().unwrap_or(item);
    if list == Elem::IntList && is_number(item) && !item.is_f64() {
        return Some(item.clone());
    }

    let cast = cast(Elem::Float, item, &|| None);
    let number = cast.as_ref().unwrap_or(item);
    match number.as_f64() {
        Some(x) if list == Elem::IntList && x.fract() == 0.0 => big_integers::parse(&format!("{x:.0}")),
        Some(x) => Some(x.into()),
        None => cast,
    }
}

/// Parses a CSV cell as JSON or as a Python literal; null if it is empty.
fn parse_json_cell(cell: &str) -> Option<Json> {
    match cell.trim() {
        "" => Some(Json::Null),
        text => big_integers::from_json(text).ok().or_else(|| {
            // A word, or digits with a leading zero, stay text.
            let is_literal = text.starts_with(['[', '{']) || ["True", "False"].contains(&text);
            let literal = if is_literal { python_literal::literal(text) } else { None };
            literal.or_else(|| python_literal::array_of_numbers(text))
        }),
    }
}

/// Parses an unambiguous number; null for a missing value. A comma may separate thousands or decimals, and text around the digits
/// may matter, so both are rejected.
fn parse_number(text: &str) -> Option<Json> {
    let word = text.trim();
    if MISSING_VALUES.contains(&word) || ERRORS.contains(&word) {
        return Some(Json::Null);
    }
    if ["true", "false"].contains(&word.to_ascii_lowercase().as_str()) {
        return parse_bool(word).map(|b| Json::from(u8::from(b)));
    }

    // Word processors write U+2212 for a minus.
    let word = word.replace('\u{2212}', "-");
    let is_numeric = |c: char| c.is_ascii_digit() || matches!(c, '.' | '-' | '+' | 'e' | 'E');
    if !word.chars().all(is_numeric) {
        return None;
    }

    let integer = word.parse::<i64>().ok().map(Number::from);
    let real = || word.parse::<f64>().ok().and_then(Number::from_f64);
    integer.or_else(real).map(Json::Number)
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "1" | "1.0" => Some(true),
        "false" | "f" | "no" | "n" | "0" | "0.0" => Some(false),
        _ => None,
    }
}
