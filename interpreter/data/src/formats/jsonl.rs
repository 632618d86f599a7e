//! JSON Lines reader: one object per line.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use rlhf_graph::{Data, DataFormat};
use serde_json::Value as Json;

use super::raw_json::SyntaxError;
use super::{input, object};
use crate::read_error::{Excerpt, FilePrefix, ReadError, json_hint};
use crate::{MAX_ROW_BYTES, Row, Sink, describe};

const BOM: &[u8] = "\u{feff}".as_bytes();
const EXAMPLE: &str = "one JSON object per line, such as {\"question\": \"2 + 3 =\", \"answer\": \"5\"}";

/// Help text for a file in an unknown encoding.
pub(crate) const OTHER_ENCODING: &str = "save it as UTF-8; `iconv -f WINDOWS-1252 -t UTF-8` converts most older files";

/// Feeds rows to `sink` until it is full. Returns whether the file was read to its end.
pub(crate) fn read(data: &Data, path: &Path, sink: &mut dyn Sink) -> Result<bool, Box<ReadError>> {
    let unreadable = |e: std::io::Error| not_opened(data, &e);
    let source = input::open(path).map_err(unreadable)?;
    let is_seekable = source.plain;
    let mut file = BufReader::new(source.bytes);

    let mut prefix = FilePrefix::default();
    let mut bytes = vec![];
    let mut rows = 0;
    let mut offset = 0;
    for line_number in 1.. {
        bytes.clear();
        let mut rest = file.by_ref().take(MAX_ROW_BYTES + 1);
        let bytes_read = rest.read_until(b'\n', &mut bytes).map_err(unreadable)?;
        if bytes_read == 0 {
            break;
        }
        if bytes.len() as u64 > MAX_ROW_BYTES {
            return Err(too_long(data, line_number));
        }

        // Files that were joined have one at each of their beginnings.
        if bytes.starts_with(BOM) {
            bytes.drain(..BOM.len());
        }
        let start = offset + (bytes_read - bytes.len()) as u64;
        offset += bytes_read as u64;

        let line = std::str::from_utf8(&bytes)
            .map_err(|e| not_utf8(data, line_number, &bytes[e.valid_up_to()..], e.valid_up_to()))?;
        if !line.trim().is_empty() {
            if sink.full() {
                return Ok(false);
            }
            let object = match object::read(data, line) {
                Ok(Json::Object(object)) => object,
                Ok(other) => return Err(not_an_object(data, line_number, &prefix, line, &other)),
                Err(error) => return Err(malformed(data, line_number, &prefix, line, &error)),
            };
            rows += 1;
            sink.take(Row::new(rows, Some(line_number), object), is_seekable.then_some((start, line)));
        }
        prefix.push(line);
    }
    Ok(true)
}

fn too_long(data: &Data, number: usize) -> Box<ReadError> {
    let message = format!("line {number} of `{}` is longer than {} MB", data.path, MAX_ROW_BYTES >> 20);
    ReadError::new(data, message, EXAMPLE)
}

/// D300 for a first row that exceeds the byte limit.
pub(crate) fn no_whole_row(data: &Data) -> Box<ReadError> {
    let message = format!("the first row of `{}` is longer than {} MB", data.path, MAX_ROW_BYTES >> 20);
    let help = match data.format {
        DataFormat::Csv => "an unclosed quote pulls the rest of the file into its cell",
        _ => "a dataset is a list of objects: [{…}, {…}]",
    };
    ReadError::new(data, message, help)
}

/// D300 for a file that exists but cannot be read.
pub(crate) fn not_opened(data: &Data, error: &std::io::Error) -> Box<ReadError> {
    let why = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "permission denied".to_string(),
        _ => error.to_string(),
    };
    let message = format!("`{}` cannot be read: {why}", data.path);
    let help = match error.kind() {
        std::io::ErrorKind::Unsupported => "unpack it, and name the file that has the rows",
        std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof => {
            "the compressed file is corrupt or incomplete: copy or download it again"
        }
        _ => "a dataset must be a readable file",
    };
    ReadError::new(data, message, help)
}

/// D300 for invalid UTF-8; `rest` starts with the invalid byte.
pub(crate) fn not_utf8(data: &Data, line: usize, rest: &[u8], column: usize) -> Box<ReadError> {
    let byte = rest.first().copied().unwrap_or_default();
    let message =
        format!("line {line} of `{}` is not UTF-8 text (byte {byte:#04x} at column {})", data.path, column + 1);

    // The extension may name another format.
    let format = DataFormat::of_path(&data.path).filter(|f| *f != data.format && *f != DataFormat::Jsonl);
    let help = format.map(|format| format!("`{format}(\"{}\")` reads it", data.path));
    ReadError::new(data, message, help.unwrap_or(OTHER_ENCODING.into()))
}

fn not_an_object(data: &Data, number: usize, before: &FilePrefix, line: &str, value: &Json) -> Box<ReadError> {
    let message = format!("line {number} of `{}` is {}, not a JSON object", data.path, describe(value));
    ReadError::at(data, message, EXAMPLE, Excerpt::new(before, line, 0))
}

fn malformed(data: &Data, number: usize, before: &FilePrefix, line: &str, error: &serde_json::Error) -> Box<ReadError> {
    // serde_json counts lines within the row; the message needs the file's line.
    let reason = SyntaxError::of(error, line, 0).reason;
    let message =
        format!("line {number} of `{}` is not a JSON object: {reason} at column {}", data.path, error.column());

    let at = error.column().saturating_sub(1);
    let rest = line.get(at..).unwrap_or_default();
    let help = json_hint(&reason, rest.trim_start()).unwrap_or(EXAMPLE);
    ReadError::at(data, message, help, Excerpt::new(before, line, at))
}
