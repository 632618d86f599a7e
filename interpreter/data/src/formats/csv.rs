//! CSV reader: a header line, then one row per line.

use std::io::{Cursor, Read};
use std::path::Path;

use csv::{ErrorKind, ReaderBuilder, StringRecord};
use rlhf_graph::display::number;
use rlhf_graph::{Data, Elem};
use serde_json::{Map, Value as Json};

use super::csv_dialect::{Dialect, SNIFFED_BYTES};
use super::csv_normalizer::Normalizer;
use super::{input, jsonl};
use crate::huggingface::image_folder;
use crate::read_error::ReadError;
use crate::{Extent, Row, Sink, coerce, forms, headers};

/// Feeds rows to `sink` until it is full, without parsing the rest. Returns whether the file was read to its end.
pub(crate) fn read(data: &Data, path: &Path, extent: Extent, sink: &mut dyn Sink) -> Result<bool, Box<ReadError>> {
    let unreadable = |e: std::io::Error| jsonl::not_opened(data, &e);
    let source = input::open(path).map_err(unreadable)?;
    let mut bytes = source.bytes.take(extent.bytes());

    let mut start = vec![];
    bytes.by_ref().take(SNIFFED_BYTES).read_to_end(&mut start).map_err(unreadable)?;
    let dialect = Dialect::of(data, &start);
    let text = Normalizer::new(Cursor::new(start).chain(bytes), dialect.separator, dialect.spaced, dialect.escaped);
    let mut reader =
        ReaderBuilder::new().has_headers(false).flexible(true).delimiter(dialect.separator).from_reader(text);

    let mut names = None;
    let mut count = 0;
    let mut record = StringRecord::new();
    let mut title_rows = dialect.title_rows;
    let complete = loop {
        let has_record = reader.read_record(&mut record);
        // Drops the row that the byte limit truncates.
        let text = reader.get_ref();
        if text.bytes_read >= extent.bytes() && reader.position().byte() >= text.bytes_returned {
            break false;
        }
        if !has_record.map_err(|e| read_error(data, &e))? {
            break true;
        }

        if title_rows > 0 {
            title_rows -= 1;
            continue;
        }
        let Some(names) = &names else {
            names = Some(header(data, &record)?);
            continue;
        };
        // Spreadsheets write rows of separators alone.
        if record.iter().all(|cell| cell.trim().is_empty()) && record.len().max(names.len()) > 1 {
            continue;
        }
        if sink.full() {
            break false;
        }

        let cells: Vec<&str> = record.iter().skip(usize::from(dialect.has_index_column)).collect();
        let line = record.position().map(|p| p.line() as usize);
        let has_extra_values = cells.iter().skip(names.len()).any(|cell| !cell.is_empty());
        if cells.len() < names.len() || has_extra_values {
            return Err(wrong_cell_count(data, line.unwrap_or(1), cells.len(), names.len()));
        }

        count += 1;
        let mut object = object(data, &dialect, names, &cells);
        image_folder::name_images(data, &mut object);
        coerce::fit(data, &mut object, None);
        sink.take(Row::new(count, line, object), None);
    };

    if count == 0 && !complete { Err(jsonl::no_whole_row(data)) } else { Ok(complete) }
}

/// The column names, trimmed, and in the program's spelling where it declares them. Fails if a column that may be read
/// occurs twice.
fn header(data: &Data, record: &StringRecord) -> Result<Vec<String>, Box<ReadError>> {
    let names = Vec::from_iter(record.iter().map(|name| name.trim().to_string()));
    let spelling = |(header, trimmed): (&str, &String)| match headers::declared_spelling(data, header) {
        // A header such as `Tools` is a template variable only if its cells hold JSON; `headers::respell` decides.
        Some(implicit) if crate::conversation::TEMPLATE_VARIABLES.contains(&implicit) => trimmed.clone(),
        Some(declared) if declared == header || names.iter().all(|other| other != declared) => declared.into(),
        _ => trimmed.clone(),
    };
    let names: Vec<String> = record.iter().zip(&names).map(spelling).collect();

    let is_read = |name: &&String| headers::declared_spelling(data, name) == Some(name) || forms::may_read(data, name);
    for column in names.iter().filter(is_read) {
        let occurrences = names.iter().filter(|name| *name == column).count();
        if occurrences > 1 {
            let message = format!("`{}` has {occurrences} columns `{column}`", data.path);
            let help = "give them different names in the header line";
            return Err(ReadError::new(data, message, help));
        }
    }
    Ok(names)
}

fn object(data: &Data, dialect: &Dialect, names: &[String], cells: &[&str]) -> Map<String, Json> {
    let is_numeric = |name: &String| {
        let mut columns = data.columns.iter().filter(|c| c.source == *name);
        columns.any(|c| matches!(c.elem, Elem::Float | Elem::Int))
    };
    let cells = names.iter().zip(cells).map(|(name, cell)| {
        let cell = match dialect.decimal(cell) {
            Some(decimal) if is_numeric(name) => decimal,
            _ => cell.to_string(),
        };
        (name.clone(), Json::String(cell))
    });
    cells.collect()
}

fn wrong_cell_count(data: &Data, line: usize, actual: usize, expected: usize) -> Box<ReadError> {
    let cells = number::count(actual, "cell");
    let message = format!("line {line} of `{}` has {cells}, and the header line has {expected}", data.path);
    let help = if actual < expected {
        "an empty cell still needs its comma, and a quoted cell needs its closing quote"
    } else {
        "a comma inside a cell needs quotes around the cell: \"1,250 apples\""
    };
    ReadError::new(data, message, help)
}

fn read_error(data: &Data, error: &csv::Error) -> Box<ReadError> {
    let name = &data.path;
    let line = error.position().map_or(1, csv::Position::line);
    match error.kind() {
        ErrorKind::Io(e) => jsonl::not_opened(data, e),
        ErrorKind::Utf8 { .. } => {
            ReadError::new(data, format!("line {line} of `{name}` is not UTF-8 text"), jsonl::OTHER_ENCODING)
        }
        _ => ReadError::new(
            data,
            format!("line {line} of `{name}` cannot be read: {error}"),
            "a csv file has the column names on its first line and one row per line after it",
        ),
    }
}
