//! Reader of plain text: each line that is not blank is a text to learn, or a prompt.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use rlhf_graph::Data;
use serde_json::{Map, Value as Json};

use super::{input, jsonl};
use crate::read_error::ReadError;
use crate::{MAX_ROW_BYTES, Row, Sink};

/// Feeds rows to `sink` until it is full. Returns whether the file was read to its end.
pub(crate) fn read(data: &Data, path: &Path, sink: &mut dyn Sink) -> Result<bool, Box<ReadError>> {
    let unreadable = |error: std::io::Error| jsonl::not_opened(data, &error);
    let mut file = BufReader::new(input::open(path).map_err(unreadable)?.bytes);
    let column = if data.columns.iter().any(|column| column.name == "completion") { "text" } else { "prompt" };

    let mut rows = 0;
    for number in 1.. {
        let refused = |problem: &str, help: &str| {
            ReadError::new(data, format!("line {number} of `{}` {problem}", data.path), help)
        };
        let mut bytes = vec![];
        match file.by_ref().take(MAX_ROW_BYTES).read_until(b'\n', &mut bytes).map_err(unreadable)? as u64 {
            0 => break,
            MAX_ROW_BYTES => {
                return Err(refused(&format!("is longer than {} MB", MAX_ROW_BYTES >> 20), "write one text per line"));
            }
            _ => {}
        }

        let line = std::str::from_utf8(&bytes).map_err(|_| refused("is not UTF-8 text", jsonl::OTHER_ENCODING))?;
        let text = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if text.trim().is_empty() {
            continue;
        }
        // Spreadsheets and scripts also save tables under this extension.
        if rows == 0 && (text.trim().contains('\t') || serde_json::from_str::<Map<String, Json>>(text).is_ok()) {
            let help = "a `.txt` file has one text per line; rename a table to `.tsv` or `.jsonl`";
            return Err(refused("looks like a row of a table", help));
        }

        if sink.full() {
            return Ok(false);
        }
        rows += 1;
        sink.take(Row::new(rows, Some(number), Map::from_iter([(column.into(), text.into())])), None);
    }
    Ok(true)
}
