//! Type-checks cells against the declared columns: D301 and D302.

use std::sync::Arc;

use rlhf_base::Result;
use rlhf_base::files::alike;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Column, Data, Elem};
use rlhf_text::row::{Cells, Scalar};
use rlhf_text::{Conversation, Message, PLAIN_TEXT};
use serde_json::{Map, Value as Json};

use crate::conversation::{CellError, conversation};
use crate::headers::is_declared;
use crate::images::{Access, ImageReader};
use crate::{Row, advice, coerce, describe, forms, path};

/// Column names that a message lists at most.
const MAX_LISTED: usize = 8;
/// Longest text that a message quotes, in characters.
pub(crate) const MAX_SHOWN: usize = 24;
/// Integers below 2^53 are exact in f64.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Checks a row's cell of a column: D301 if it is missing, D302 if it has the wrong type, D329 if an image cannot be decoded.
pub fn problem(data: &Data, column: &Column, row: &Row) -> Option<Diagnostic> {
    match row.object.get(&column.source) {
        None => Some(missing(data, column, row)),
        Some(_) => read(data, column, row, Access::Decode).err().map(|error| *error),
    }
}

/// A row's cell of a column; D302 if it has the wrong type. A missing cell counts as none.
pub(crate) fn read(data: &Data, column: &Column, row: &Row, access: Access) -> Result<Scalar> {
    let error = |code: Code, problem: &str, help: &str| {
        let message = format!("{} of `{}`: {problem}", row.place(), row.file(&data.path));
        Box::new(Diagnostic::error(code, column.span, message).help(help))
    };
    // An error in the layout of the whole row is reported only once, for the prompt column.
    if let Some(form_error) = row.reading.error.as_ref()
        && column.name == "prompt"
    {
        return Err(error(form_error.code, &form_error.problem, &form_error.help));
    }

    let cell = row.object.get(&column.source).unwrap_or(&Json::Null);
    scalar(column.elem, cell, ImageReader { row, source: &column.source, access }).map_err(|mismatch| {
        let source = &column.source;
        let elem = column.elem.name();
        let (problem, help) = match mismatch {
            CellError::Kind => {
                let problem = format!("`{source}` {}, the program declares `{elem}`", describe_cell(cell));
                (problem, advice::for_form(data, column, cell).unwrap_or_else(|| advice::of(column, cell)))
            }
            CellError::Item(problem) => (problem, advice::of(column, cell)),
            CellError::Part(problem, _) if cell[0].is_string() && data.options.trl.is_some() => {
                (problem, advice::for_texts(data, column, cell.as_array().map_or(&[], Vec::as_slice)))
            }
            CellError::Part(problem, help) => (problem, help),
            CellError::Image(error) => return Box::new(error.label(column.span, "")),
        };
        error(Code::WrongColumnType, &problem, &help)
    })
}

/// D301 for a column that no row has; `row` is the first row.
pub(crate) fn missing(data: &Data, column: &Column, row: &Row) -> Diagnostic {
    // List only the columns that the file has. Normalizing the row appends further ones.
    let mut cells = Map::from_iter(row.object.clone().into_iter().take(row.reading.columns.len()));
    forms::restore_texts(data, &mut cells);
    let names = path::names(&cells);
    let message = format!(
        "`{}` has no column `{}` ({} has {})",
        row.file(&data.path),
        column.source,
        row.place(),
        list(names.iter().map(String::as_str))
    );
    let error = Diagnostic::error(Code::MissingColumn, column.span, message);

    let name = &column.name;
    let elem = column.elem.name();
    let near = if forms::is_normal(data, &column.source) {
        substitute_column(data, &column.source, &cells, &names)
    } else {
        similar_column(&column.source, &names)
    };
    let similar = near.map_or(String::new(), |near| format!("a similar one: `{near}`; "));

    // The declaration may be in a shipped task or program, so suggest a setting instead of an edit.
    if crate::is_declared_outside_program(column) || data.options.trl.is_some() {
        let mapping = advice::mapping(data, column, near.unwrap_or("NAME"));
        return error.help(format!("{similar}to use another column instead, pass {mapping}"));
    }
    let source = near.unwrap_or("its name");
    error.help(format!("{similar}to read a column under another name, write `{name}: {elem} from \"{source}\"`"))
}

/// The only column that can be meant by `wanted`, a column of the normal form. It has the same name but for a typo or a
/// qualifier before it, has no other role, and holds a text or messages. `prompt_id` and `system_prompt` are no prompts.
fn substitute_column<'a>(data: &Data, wanted: &str, cells: &Map<String, Json>, names: &'a [String]) -> Option<&'a str> {
    let last_word = |name: &str| name.rsplit(['.', '_', ' ']).next().unwrap_or(name).to_lowercase();
    let is_named_alike = |name: &str| {
        let is_typo = name.len().abs_diff(wanted.len()) <= 1 && alike(wanted, [name].into_iter()).is_some();
        let is_qualified = last_word(name) == last_word(wanted) && !name.to_lowercase().contains("system");
        is_typo || is_qualified && !forms::may_read(data, name)
    };
    let has_text = |name: &str| match path::find(cells, name, Elem::Json).as_deref() {
        Some(Json::String(text)) => text.trim().parse::<f64>().is_err(),
        // A column of a Parquet file that was not decoded is null.
        Some(cell) => cell.is_null() || forms::is_message(cell.get(0).unwrap_or(cell)),
        None => false,
    };

    let free = names.iter().map(String::as_str).filter(|name| !is_declared(data, name));
    let mut candidates = free.filter(|name| is_named_alike(name) && has_text(name));
    candidates.next().filter(|_| candidates.next().is_none())
}

/// The column name most similar to `wanted`, or else the path of the most similar nested field.
fn similar_column<'a>(wanted: &str, names: &'a [String]) -> Option<&'a str> {
    fn field(name: &str) -> &str {
        name.rsplit('.').next().unwrap_or(name)
    }

    let wanted_field = field(wanted);
    let similar_field = alike(wanted_field, names.iter().map(|name| field(name)));
    let mut candidates = names.iter().map(String::as_str);
    let same_but_for_case = candidates.clone().find(|name| name.eq_ignore_ascii_case(wanted));
    same_but_for_case
        .or_else(|| alike(wanted, candidates.clone()))
        .or_else(|| candidates.clone().find(|name| Some(field(name)) == similar_field))
        .or_else(|| candidates.find(|name| field(name).split('_').any(|word| word == wanted_field)))
}

/// The keys of an object, listed for a message.
pub(crate) fn listed(object: &Map<String, Json>) -> String {
    list(object.keys().map(String::as_str))
}

fn list<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(MAX_LISTED);
    let mut names: Vec<String> = names.take(MAX_LISTED).map(|n| format!("`{n}`")).collect();
    if more > 0 {
        names.push(format!("{more} more"));
    }
    if names.is_empty() { "nothing".into() } else { names.join(", ") }
}

/// The beginning of a text, quoted for a message.
pub(crate) fn excerpt(text: &str) -> String {
    let end = text.floor_char_boundary(2 * MAX_SHOWN);
    format!("{:?}{}", &text[..end], if end < text.len() { "…" } else { "" })
}

/// Describes a cell, with its value if that is short.
fn describe_cell(cell: &Json) -> String {
    match cell {
        // Also a missing cell.
        Json::Null => "has no value".into(),
        Json::String(text) if text.chars().count() <= MAX_SHOWN && !text.contains('`') => {
            format!("is the text `{text}`")
        }
        Json::Number(n) => format!("is `{n}`"),
        _ => format!("is {}", describe(cell)),
    }
}

/// Casts a cell to a type.
fn scalar(elem: Elem, cell: &Json, images: ImageReader) -> std::result::Result<Scalar, CellError> {
    let cast = coerce::cast(elem, cell, &|| None);
    let is_response = || {
        let mut columns = images.row.part.iter().flat_map(|part| forms::response_columns(&part.data));
        columns.any(|column| column.source == images.source)
    };
    Ok(match (elem, cast.as_ref().unwrap_or(cell)) {
        (Elem::Float | Elem::Int, Json::Null) => Scalar::Num(f64::NAN),
        (Elem::Float, Json::Number(n)) => Scalar::Num(n.as_f64().unwrap_or(f64::NAN)),
        (Elem::Int, Json::Number(n)) => {
            let integer = n.as_f64().filter(|x| x.fract() == 0.0 && x.abs() < MAX_EXACT_INTEGER);
            Scalar::Num(integer.ok_or(CellError::Kind)?)
        }
        (Elem::Bool, Json::Bool(b)) => Scalar::Bool(*b),
        (Elem::Text, Json::Null) => Scalar::Text(None),
        (Elem::Text, Json::String(text)) => Scalar::Text(Some(text.as_str().into())),
        // A row without an answer is left out and counted, as one with a blank answer is.
        (Elem::Chat, Json::Null) if is_response() => Scalar::Chat(Conversation::new([Message::new(PLAIN_TEXT, "")])),
        (Elem::Chat, cell) => {
            let row = &images.row.object;
            let chat = |source: &str, cell: &Json| {
                ImageReader { source, ..images }.conversation(conversation(cell, row)?).map_err(CellError::Image)
            };
            let own = chat(images.source, cell)?;
            Scalar::Chat(match (&images.row.part, images.access) {
                (Some(part), Access::Read(_)) => {
                    let other = |source: &str| chat(source, row.get(source).unwrap_or(&Json::Null));
                    forms::last_answer::divided(&part.data, row, images.source, own, other)
                }
                // The other kinds of access only validate and index a cell.
                _ => own,
            })
        }
        (Elem::Image, cell) => Scalar::Json(Arc::new(images.one(cell).map_err(CellError::Image)?)),
        (Elem::ImageList, cell) => Scalar::Json(Arc::new(images.list(cell).map_err(CellError::Image)?.into())),
        (Elem::Json, cell) => Scalar::Json(Arc::new(cell.clone())),
        (Elem::TextList | Elem::IntList | Elem::FloatList, cell @ Json::Array(items)) => {
            check_items(elem, items)?;
            Scalar::Json(Arc::new(cell.clone()))
        }
        _ => return Err(CellError::Kind),
    })
}

/// Checks the items of a list against its type. A number may be none.
fn check_items(list: Elem, items: &[Json]) -> std::result::Result<(), CellError> {
    let (wanted, fits): (_, fn(&Json) -> bool) = match list {
        Elem::TextList => ("text", Json::is_string),
        Elem::IntList => ("an integer", |item| item.is_null() || coerce::is_number(item) && !item.is_f64()),
        _ => ("a number", |item| item.is_null() || item.is_number()),
    };
    match items.iter().position(|item| !fits(item)) {
        Some(i) => {
            let problem = format!("item {} of the list is {}, not {wanted}", i + 1, describe(&items[i]));
            Err(CellError::Item(problem))
        }
        None => Ok(()),
    }
}

impl Cells for Row {
    fn cell(&self, source: &str, elem: Elem) -> Option<Scalar> {
        if self.reading.error.is_some() {
            return None;
        }

        let cell = self.object.get(source)?;
        scalar(elem, cell, ImageReader { row: self, source, access: Access::Read(None) }).ok()
    }
}
