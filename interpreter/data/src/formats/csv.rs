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
use crate::cell::excerpt;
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

    let is_strict = !data.options.predates_message_check;
    let mut names = None;
    let mut header_record = StringRecord::new();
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

        let end = reader.position().clone();
        let line = first_line(&record, end.line());
        let noted = &mut reader.get_mut().misquoted;
        let misquoted = Vec::from_iter(std::iter::from_fn(|| noted.pop_front_if(|(at, _)| *at < end.byte())));

        if title_rows > 0 {
            title_rows -= 1;
            continue;
        }
        let Some(names) = &names else {
            names = Some(header(data, &record)?);
            header_record.clone_from(&record);
            continue;
        };
        // Spreadsheets write rows of separators alone.
        if record.iter().all(|cell| cell.trim().is_empty()) && record.len().max(names.len()) > 1 {
            continue;
        }
        if sink.full() {
            break false;
        }
        if is_strict && is_repeated_header(data, line, &record, &header_record)? {
            continue;
        }

        let skipped = usize::from(dialect.has_index_column);
        let cells: Vec<&str> = record.iter().skip(skipped).collect();
        let has_extra_values = cells.iter().skip(names.len()).any(|cell| !cell.is_empty());
        if cells.len() < names.len() || has_extra_values {
            return Err(wrong_cell_count(data, line, cells.len(), names.len()));
        }
        if is_strict {
            let mut misquoted = misquoted.iter().filter_map(|(_, index)| index.checked_sub(skipped));
            misquoted
                .try_for_each(|index| check_misquoted(data, line, names.get(index).zip(cells.get(index).copied())))?;
            check_unnamed(data, line, names, &cells)?;
        }

        count += 1;
        let mut object = object(data, &dialect, names, &cells);
        image_folder::name_images(data, &mut object);
        coerce::fit(data, &mut object, None);
        sink.take(Row::new(count, Some(line), object), None);
    };

    if count == 0 && !complete { Err(jsonl::no_whole_row(data)) } else { Ok(complete) }
}

/// The line on which a record begins, given the line after it. Its own position is that of the empty lines before it.
fn first_line(record: &StringRecord, next_line: u64) -> usize {
    let start = record.position().map_or(1, csv::Position::line) as usize;
    match next_line as usize - 1 {
        last if last > start => start.max(last.saturating_sub(record.as_slice().matches('\n').count())),
        _ => start,
    }
}

/// Whether a record is the header of a further file that was appended. Fails if that has its columns in another order.
fn is_repeated_header(
    data: &Data,
    line: usize,
    record: &StringRecord,
    header: &StringRecord,
) -> Result<bool, Box<ReadError>> {
    fn names(record: &StringRecord) -> impl Iterator<Item = &str> {
        record.iter().map(|name| name.trim_matches(['\u{feff}', '"', ' ']))
    }

    // In a single column, the name may be a value.
    let has_all = |a, b| names(a).all(|name| names(b).any(|other| other == name));
    if !has_all(record, header) || !has_all(header, record) || header.len() == 1 && record == header {
        return Ok(false);
    }
    if names(record).eq(names(header)) {
        return Ok(true);
    }
    let message = format!("line {line} of `{}` repeats the header with its columns in another order", data.path);
    Err(ReadError::new(data, message, "put the files into one folder instead of joining them"))
}

/// Refuses a cell with a misplaced quote if it is read, since it has lost quotes, or if it has swallowed other lines.
fn check_misquoted(data: &Data, line: usize, cell: Option<(&String, &str)>) -> Result<(), Box<ReadError>> {
    let Some((_, text)) = cell.filter(|(name, text)| is_read(data, name) || text.trim_end().contains('\n')) else {
        return Ok(());
    };
    let message = format!(
        "line {line} of `{}`: a cell begins with a quote but does not end with its closing one, and would be read as {}",
        data.path,
        excerpt(text)
    );
    let help = "put quotes around the whole cell and double those inside: \"\"\"Hi\"\" he said\". If no cell of the file \
                is quoted, load it with pandas' `quoting=3` and save it again";
    Err(ReadError::new(data, message, help))
}

/// Refuses a row that spills into the unnamed columns at the header's end. A note there differs from the rest of a sentence,
/// which begins with a space.
fn check_unnamed(data: &Data, line: usize, names: &[String], cells: &[&str]) -> Result<(), Box<ReadError>> {
    let mut unnamed = names.iter().zip(cells).rev().take_while(|(name, _)| name.is_empty());
    let has_spilled = unnamed.any(|(_, cell)| !cell.trim().is_empty());
    let is_rest = |cell: &&&str| has_spilled && cell.starts_with(' ') && !cell.trim().is_empty();
    let Some(rest) = cells.iter().skip(1).find(is_rest) else { return Ok(()) };

    let message = format!(
        "line {line} of `{}` has more cells than the header names, and a text is cut before {}",
        data.path,
        excerpt(rest)
    );
    Err(ReadError::new(
        data,
        message,
        "a comma inside a cell needs quotes around the cell; a column of notes needs a name",
    ))
}

fn is_read(data: &Data, name: &str) -> bool {
    headers::declared_spelling(data, name) == Some(name) || forms::may_read(data, name)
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

    for column in names.iter().filter(|name| is_read(data, name)) {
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
