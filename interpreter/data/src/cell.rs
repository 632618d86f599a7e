//! Type-checks cells against the declared columns: D301 and D302.

use std::sync::Arc;

use rlhf_base::Result;
use rlhf_base::files::alike;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Column as Declared, Data, Elem};
use rlhf_text::row::{Cells, Scalar};
use serde_json::{Map, Value as Json};

use crate::conversation::{ChatError, conversation};
use crate::table::Column;
use crate::{Row, advice, coerce, describe, path};

/// Column names that a message lists at most.
const MAX_LISTED: usize = 8;
/// Longest text that a message quotes, in characters.
const MAX_SHOWN: usize = 24;
/// Integers below 2^53 are exact in f64.
const EXACT: f64 = 9_007_199_254_740_992.0;

/// Checks a row's cell of a column: D301 if it is missing, D302 if it has the wrong type.
pub fn problem(data: &Data, column: &Declared, row: &Row) -> Option<Diagnostic> {
    match row.object.get(&column.source) {
        None => Some(missing(data, column, row)),
        Some(_) => mismatch(data, column, row),
    }
}

/// D302 for a cell of the wrong type. A missing cell counts as none.
pub(crate) fn mismatch(data: &Data, column: &Declared, row: &Row) -> Option<Diagnostic> {
    let put = put(data, column, row, &mut empty(column.elem));
    put.err().map(|d| *d)
}

/// Appends a row's cell of a column to `cells`.
pub(crate) fn put(data: &Data, column: &Declared, row: &Row, cells: &mut Column) -> Result<()> {
    let cell = row.object.get(&column.source).unwrap_or(&Json::Null);
    let cast = coerce::cast(column.elem, cell, &|| None);
    push(
        cells,
        column.elem,
        cast.as_ref().unwrap_or(cell),
        &row.object,
    )
    .map_err(|mismatch| Box::new(mistyped(data, column, row, cell, mismatch)))
}

/// D301 for a column that no row has; `row` is the first row.
pub(crate) fn missing(data: &Data, column: &Declared, row: &Row) -> Diagnostic {
    let names = path::names(&row.object);
    let message = format!(
        "`{}` has no column `{}` ({} has {})",
        row.file(&data.path),
        column.source,
        row.place(),
        list(names.iter().map(String::as_str))
    );
    let d = Diagnostic::error("D301", column.span, message);
    let (name, elem) = (&column.name, column.elem.name());
    match near(&column.source, &names) {
        Some(near) => d.help(format!(
            "a similar one: `{near}`; another name in the file is read by \
             `{name}: {elem} from \"{near}\"`"
        )),
        None => d.help(format!(
            "another name in the file is read by `{name}: {elem} from \"its name\"`"
        )),
    }
}

/// The column name most similar to `wanted`, or else the path of the most similar nested field.
fn near<'a>(wanted: &str, names: &'a [String]) -> Option<&'a str> {
    fn field(name: &str) -> &str {
        name.rsplit('.').next().unwrap_or(name)
    }
    let wanted_field = field(wanted);
    let near = alike(wanted_field, names.iter().map(|name| field(name)));
    let mut all = names.iter().map(String::as_str);
    let same = all.clone().find(|name| name.eq_ignore_ascii_case(wanted));
    same.or_else(|| alike(wanted, all.clone()))
        .or_else(|| all.clone().find(|name| Some(field(name)) == near))
        .or_else(|| all.find(|name| field(name).split('_').any(|word| word == wanted_field)))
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
    if names.is_empty() {
        "nothing".into()
    } else {
        names.join(", ")
    }
}

/// A mismatch between a cell and its declared type.
enum Mismatch {
    /// The cell has another JSON type.
    Kind,
    /// A list item has the wrong type: the message.
    Part(String),
    /// A conversation is malformed: the message and the help text.
    Message(String, String),
}

impl From<ChatError> for Mismatch {
    fn from(odd: ChatError) -> Mismatch {
        match odd {
            ChatError::Kind => Mismatch::Kind,
            ChatError::Part(problem, help) => Mismatch::Message(problem, help),
        }
    }
}

fn mistyped(
    data: &Data,
    column: &Declared,
    row: &Row,
    cell: &Json,
    mismatch: Mismatch,
) -> Diagnostic {
    let (source, elem) = (&column.source, column.elem.name());
    let (problem, help) = match mismatch {
        Mismatch::Kind => {
            let problem = format!("`{source}` {}, the program declares `{elem}`", shown(cell));
            (problem, advice::of(column, cell))
        }
        Mismatch::Part(problem) => (problem, advice::of(column, cell)),
        Mismatch::Message(problem, help) => (problem, help),
    };
    let message = format!("{} of `{}`: {problem}", row.place(), row.file(&data.path));
    Diagnostic::error("D302", column.span, message).help(help)
}

/// Describes a cell, with its value if that is short.
fn shown(cell: &Json) -> String {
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

/// An empty column of a type.
pub(crate) fn empty(elem: Elem) -> Column {
    match elem {
        Elem::Float => Column::Float(vec![]),
        Elem::Int => Column::Int(vec![]),
        Elem::Bool => Column::Bool(vec![]),
        Elem::Text => Column::Text(vec![]),
        Elem::Chat => Column::Chat(vec![]),
        Elem::TextList | Elem::IntList | Elem::FloatList | Elem::Json => Column::Json(vec![]),
    }
}

fn push(
    column: &mut Column,
    elem: Elem,
    cell: &Json,
    row: &Map<String, Json>,
) -> std::result::Result<(), Mismatch> {
    match (column, cell) {
        (Column::Float(v) | Column::Int(v), Json::Null) => v.push(f64::NAN),
        (Column::Float(v), Json::Number(n)) => v.push(n.as_f64().unwrap_or(f64::NAN)),
        (Column::Int(v), Json::Number(n)) => match n.as_f64() {
            Some(x) if x.fract() == 0.0 && x.abs() < EXACT => v.push(x),
            _ => return Err(Mismatch::Kind),
        },
        (Column::Bool(v), Json::Bool(b)) => v.push(*b),
        (Column::Text(v), Json::Null) => v.push(None),
        (Column::Text(v), Json::String(s)) => v.push(Some(s.as_str().into())),
        (Column::Chat(v), cell) => v.push(conversation(cell, row)?),
        (Column::Json(v), cell) => {
            if elem != Elem::Json {
                check_items(elem, cell.as_array().ok_or(Mismatch::Kind)?)?;
            }
            v.push(Arc::new(cell.clone()));
        }
        _ => return Err(Mismatch::Kind),
    }
    Ok(())
}

/// Checks the items of a list against its type. A number may be none.
fn check_items(list: Elem, items: &[Json]) -> std::result::Result<(), Mismatch> {
    let (wanted, fits): (_, fn(&Json) -> bool) = match list {
        Elem::TextList => ("text", Json::is_string),
        Elem::IntList => ("a whole number", |item| {
            item.is_null() || coerce::is_number(item) && !item.is_f64()
        }),
        _ => ("a number", |item| item.is_null() || item.is_number()),
    };
    match items.iter().position(|item| !fits(item)) {
        Some(i) => {
            let problem = format!(
                "item {} of the list is {}, not {wanted}",
                i + 1,
                describe(&items[i])
            );
            Err(Mismatch::Part(problem))
        }
        None => Ok(()),
    }
}

impl Cells for Row {
    fn cell(&self, source: &str, elem: Elem) -> Option<Scalar> {
        let (cell, mut column) = (self.object.get(source)?, empty(elem));
        let cast = coerce::cast(elem, cell, &|| None);
        push(
            &mut column,
            elem,
            cast.as_ref().unwrap_or(cell),
            &self.object,
        )
        .ok()?;
        match column {
            Column::Float(mut v) | Column::Int(mut v) => v.pop().map(Scalar::Num),
            Column::Bool(mut v) => v.pop().map(Scalar::Bool),
            Column::Text(mut v) => v.pop().map(Scalar::Text),
            Column::Chat(mut v) => v.pop().map(Scalar::Chat),
            Column::Json(mut v) => v.pop().map(Scalar::Json),
        }
    }
}
