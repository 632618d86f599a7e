//! Excel reader: one sheet, with a header line and then one row per line.

mod archive;
mod sheet;
pub(crate) mod unread;
mod value;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::Path;

use rlhf_graph::{Data, Elem};
use serde_json::{Map, Value as Json};

use super::decoder_thread;
use crate::read_error::ReadError;
use crate::{Row, Sink, coerce, forms, headers};
use sheet::{Line, Lines};

type Result<T> = std::result::Result<T, Box<ReadError>>;

/// Lines of a title above the header, at most.
const MAX_TITLE_LINES: usize = 4;

/// Feeds rows to `sink` until it is full. Returns whether the sheet was read to its end.
pub(crate) fn read(data: &Data, path: &Path, sink: &mut (dyn Sink + Send)) -> Result<bool> {
    decoder_thread::run(data, archive::SAVE_AGAIN, || decode(data, path, sink))
}

fn decode(data: &Data, path: &Path, sink: &mut dyn Sink) -> Result<bool> {
    let mut workbook = archive::open(data, path)?;
    let sheets = workbook.candidate_sheets(data)?;
    let Some(sheet) = sheets.first() else { return Ok(true) };
    let mut lines = workbook.lines(data, sheet)?;

    let mut first_lines = skip_title(data, &mut lines)?;
    let Some(header) = first_lines.pop_front() else { return Ok(true) };
    let names = column_names(data, &header)?;

    let rows = first_lines.into_iter().map(Ok).chain(std::iter::from_fn(|| lines.next_line().transpose()));
    for (number, line) in (1..).zip(rows) {
        if sink.full() {
            return Ok(false);
        }
        let line = line?;
        let mut object = object(data, &names, line.cells);
        coerce::fit(data, &mut object, None);
        sink.take(Row::new(number, Some(line.number), object), None);
    }
    Ok(true)
}

/// Skips a title above the header, and returns the other lines that it had to read, beginning with the header.
///
/// Leading lines of one cell count as a title if none of them has a declared column name and the first wider line does.
fn skip_title(data: &Data, lines: &mut Lines) -> Result<VecDeque<Line>> {
    let is_declared =
        |name: &str| headers::declared_spelling(data, name).is_some() || forms::is_leading_column(data, name);
    let has_declared_name = |line: &Line| line.cells.iter().filter_map(|(_, cell)| cell.as_str()).any(is_declared);

    let mut first_lines = VecDeque::new();
    while let Some(line) = lines.next_line()? {
        let is_wide = line.cells.len() > 1;
        if is_wide && has_declared_name(&line) && !first_lines.iter().any(has_declared_name) {
            first_lines.clear();
        }
        first_lines.push_back(line);
        if is_wide || first_lines.len() > MAX_TITLE_LINES {
            break;
        }
    }
    Ok(first_lines)
}

/// Maps each column index to its trimmed name. Repeated names become `x`, `x.1`, `x.2`, as in pandas, but a repeated
/// name that the program may read is an error (D300).
fn column_names(data: &Data, header: &Line) -> Result<BTreeMap<u32, String>> {
    let is_declared = |name: &str| data.columns.iter().any(|column| column.source == name);
    let mut names = BTreeMap::new();
    let mut uses = HashMap::<String, usize>::new();

    for (column, cell) in &header.cells {
        let text = value::as_text(cell);
        let mut name = if is_declared(&text) { text } else { text.trim().into() };
        while let Some(count) = uses.get_mut(&name) {
            if headers::declared_spelling(data, &name).is_some() || forms::may_read(data, &name) {
                let message = format!("`{}` has several columns `{name}`", data.path);
                return Err(ReadError::new(data, message, "give them different names in the header line"));
            }
            name = format!("{name}.{count}");
            *count += 1;
        }
        uses.insert(name.clone(), 1);
        names.insert(*column, name);
    }
    Ok(names)
}

fn object(data: &Data, names: &BTreeMap<u32, String>, cells: Vec<(u32, Json)>) -> Map<String, Json> {
    let mut object = Map::from_iter(names.values().map(|name| (name.clone(), Json::Null)));
    for (column, cell) in cells {
        let name = names.get(&column).cloned().unwrap_or_else(|| format!("Unnamed: {column}"));
        // Excel makes a boolean of an answer that is typed as "True".
        let cell = if cell.is_boolean() && is_text(data, &name) { value::as_text(&cell).into() } else { cell };
        object.insert(name, cell);
    }
    object
}

/// Whether a column is declared as text, or a form may make a response of it.
fn is_text(data: &Data, name: &str) -> bool {
    match data.columns.iter().find(|column| headers::is_same_name(name, &column.source)) {
        Some(column) => matches!(column.elem, Elem::Text | Elem::Chat),
        None => forms::may_read(data, name) && !data.options.reads_all_columns,
    }
}
