//! A data set of which only the places of its rows are in memory.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rlhf_base::Result;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Data;
use rlhf_text::Conversation;
use serde_json::{Map, Value as Json};

use crate::conversation::beside;
use crate::formats::object;
use crate::missing_columns::Seen;
use crate::{Row, Sink, cell, for_rewards};

/// Cells of one column.
#[derive(Clone, Debug, PartialEq)]
pub enum Column {
    /// NaN is none.
    Float(Vec<f64>),
    /// Whole numbers; NaN is none.
    Int(Vec<f64>),
    /// Booleans.
    Bool(Vec<bool>),
    /// Texts; `None` is none.
    Text(Vec<Option<Arc<str>>>),
    /// Conversations.
    Chat(Vec<Conversation>),
    /// Lists and `json` values; null is none.
    Json(Vec<Arc<Json>>),
}

/// A data set. Rows stay on the disk, as one JSON object each: in a jsonl file where they are, of other
/// formats in a scratch file that has no name and goes with the process. 16 bytes per row are in memory.
#[derive(Debug)]
pub struct Table {
    data: Data,
    parts: Vec<Part>,
}

/// The rows of one file.
#[derive(Debug)]
pub(crate) struct Part {
    /// As the program declares it, under this file's own name.
    data: Data,
    file: File,
    places: Vec<RowOffset>,
    /// Of the checksums of its rows. In a scratch file, columns that only rewards ask for do not count.
    checksum: crc32fast::Hasher,
}

/// Where a row is.
#[derive(Clone, Copy, Debug)]
struct RowOffset {
    at: u64,
    length: u32,
    /// Of its bytes, so that a file that changes while a run reads it is noticed.
    checksum: u32,
}

impl Table {
    /// Rows of the parts one after the other; `data` is the declaration.
    pub(crate) fn new(data: &Data, parts: Vec<Part>) -> Table {
        Table {
            data: data.clone(),
            parts,
        }
    }

    /// The number of rows; at least 1.
    pub fn rows(&self) -> usize {
        self.parts.iter().map(|part| part.places.len()).sum()
    }

    /// The number of columns.
    pub fn width(&self) -> usize {
        self.data.columns.len()
    }

    /// A checksum of all rows in their order.
    pub fn checksum(&self) -> u32 {
        let mut all = crc32fast::Hasher::new();
        for part in &self.parts {
            all.combine(&part.checksum);
        }
        all.finalize()
    }

    /// Bytes of memory that stay in use whatever is read.
    pub fn held(&self) -> usize {
        let places = self.parts.iter().map(|part| part.places.capacity());
        places.sum::<usize>() * size_of::<RowOffset>()
    }

    /// The cells of some columns, by their index in the declaration, at some rows, each below
    /// [`Table::rows`], in the order asked for.
    ///
    /// D300 where a file is no longer what it was when it was opened.
    pub fn take(&self, columns: &[usize], rows: &[usize]) -> Result<Vec<Column>> {
        let declared: Vec<_> = columns
            .iter()
            .filter_map(|c| self.data.columns.get(*c))
            .collect();
        let mut cells: Vec<Column> = declared.iter().map(|c| cell::empty(c.elem)).collect();
        for row in rows {
            let (part, number) = self.part(*row)?;
            let row = part.row(number)?;
            for (column, cells) in declared.iter().zip(&mut cells) {
                cell::put(&part.data, column, &row, cells)?;
            }
        }
        Ok(cells)
    }

    /// The cells that rewards get without a declaration, of a row below [`Table::rows`].
    pub fn for_rewards(&self, row: usize) -> Result<Map<String, Json>> {
        let (part, number) = self.part(row)?;
        Ok(part.row(number)?.for_rewards())
    }

    /// The part a row is in, and its index there.
    fn part(&self, row: usize) -> Result<(&Part, usize)> {
        let mut index = row;
        for part in &self.parts {
            match part.places.len() {
                n if index < n => return Ok((part, index)),
                n => index -= n,
            }
        }
        let message = format!("row {} of {} does not exist", row + 1, self.rows());
        Err(Box::new(Diagnostic::error(
            "",
            self.data.path_span,
            message,
        )))
    }
}

impl Part {
    fn row(&self, index: usize) -> Result<Row> {
        let place = self.places[index];
        let mut bytes = vec![0; place.length as usize];
        let read = self.file.read_exact_at(&mut bytes, place.at);
        let same = read.is_ok() && crc32fast::hash(&bytes) == place.checksum;
        let text = std::str::from_utf8(&bytes).ok().filter(|_| same);
        let object = match text.map(|text| object::read(&self.data, text)) {
            Some(Ok(Json::Object(object))) => Some(object),
            _ => None,
        };
        let object = object.ok_or_else(|| {
            let number = index + 1;
            let path = &self.data.path;
            let message = format!("`{path}` changed while it is read: row {number} is another one");
            Diagnostic::error("D300", self.data.path_span, message)
                .help("a run reads its rows where they are; copy a file that others still write to")
        })?;
        Ok(Row {
            number: index + 1,
            line: None,
            file: None,
            object,
        })
    }
}

/// Takes the rows of one file: checks their cells and notes where they are.
pub(crate) struct Opening<'a> {
    data: &'a Data,
    source: File,
    places: Vec<RowOffset>,
    checksum: crc32fast::Hasher,
    scratch: Option<Scratch>,
    folder: &'a Path,
    seen: &'a mut Seen,
    fault: Option<Box<Diagnostic>>,
}

struct Scratch {
    file: BufWriter<File>,
    at: u64,
}

impl<'a> Opening<'a> {
    /// `source` is the file itself; a scratch file is made in `folder` if one is needed. `seen` learns which
    /// columns the rows have.
    pub(crate) fn new(
        data: &'a Data,
        source: File,
        folder: &'a Path,
        seen: &'a mut Seen,
    ) -> Opening<'a> {
        Opening {
            data,
            source,
            places: vec![],
            checksum: crc32fast::Hasher::new(),
            scratch: None,
            folder,
            seen,
            fault: None,
        }
    }

    /// The rows, all of which fit the declaration.
    pub(crate) fn finish(mut self) -> Result<Part> {
        if let Some(fault) = self.fault {
            return Err(fault);
        }
        self.places.shrink_to_fit();
        let file = match self.scratch {
            None => self.source,
            Some(scratch) => match scratch.file.into_inner() {
                Ok(file) => file,
                Err(e) => return Err(unwritten(self.data, self.folder, e.error())),
            },
        };
        Ok(Part {
            data: self.data.clone(),
            file,
            places: self.places,
            checksum: self.checksum,
        })
    }

    fn keep(&mut self, object: &Map<String, Json>) -> Result<()> {
        let declared = self.data.columns.iter().map(|c| c.source.as_str());
        let wanted = declared.chain(beside(self.data).iter().copied());
        let cell = |source: &str| Some((source.to_string(), object.get(source)?.clone()));
        let mut cells: Map<String, Json> = wanted.filter_map(cell).collect();
        let failed = |e: std::io::Error| unwritten(self.data, self.folder, &e);
        let mut bytes = serde_json::to_vec(&cells).map_err(|e| failed(e.into()))?;
        self.checksum.update(&crc32fast::hash(&bytes).to_le_bytes());
        let count = cells.len();
        cells.extend(for_rewards(self.data).iter().copied().filter_map(cell));
        if cells.len() > count {
            bytes = serde_json::to_vec(&cells).map_err(|e| failed(e.into()))?;
        }
        if self.scratch.is_none() {
            let file = tempfile::tempfile_in(self.folder).map_err(failed)?;
            let file = BufWriter::new(file);
            self.scratch = Some(Scratch { file, at: 0 });
        }
        if let Some(scratch) = &mut self.scratch {
            scratch.file.write_all(&bytes).map_err(failed)?;
            self.places.push(RowOffset::of(scratch.at, &bytes));
            scratch.at += bytes.len() as u64;
        }
        Ok(())
    }
}

impl Sink for Opening<'_> {
    fn full(&self) -> bool {
        self.fault.is_some()
    }

    fn take(&mut self, row: Row, line: Option<(u64, &str)>) {
        rlhf_base::progress::advance();
        self.seen.look(self.data, &row);
        let columns = self.data.columns.iter();
        let mut cells = columns.filter(|c| row.object.contains_key(&c.source));
        let problem = cells.find_map(|c| cell::misfit(self.data, c, &row));
        if let Some(problem) = problem {
            self.fault = Some(Box::new(problem));
            return;
        }
        let kept = match line {
            Some((at, line)) => {
                let place = RowOffset::of(at, line.as_bytes());
                self.checksum.update(&place.checksum.to_le_bytes());
                self.places.push(place);
                Ok(())
            }
            None => self.keep(&row.object),
        };
        self.fault = kept.err();
    }
}

impl RowOffset {
    /// No row is longer than what 32 bits count: `LONGEST`.
    fn of(at: u64, bytes: &[u8]) -> RowOffset {
        RowOffset {
            at,
            length: bytes.len() as u32,
            checksum: crc32fast::hash(bytes),
        }
    }
}

fn unwritten(data: &Data, folder: &Path, error: &std::io::Error) -> Box<Diagnostic> {
    let message = format!(
        "the rows of `{}` cannot be written to a scratch file in `{}`: {error}",
        data.path,
        folder.display()
    );
    let help = format!(
        "a `{}` file is unpacked into one; a jsonl file needs none",
        data.format
    );
    Box::new(Diagnostic::error("D300", data.path_span, message).help(help))
}
