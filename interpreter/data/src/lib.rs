//! Rows of data files: one reading for `rlhf check`, which looks at the first rows, and for the ranks,
//! which take all of them.
//!
//! | source | in the file |
//! |---|---|
//! | `jsonl` | one object per line; blank lines are skipped |
//! | `json` | a list of objects, or another form in which pandas writes a table |
//! | `csv` | a line of column names, then one row per line |
//! | `parquet` | its declared columns |
//! | `range` | no file: rows that hold their number |
//! | `hf` | the files of one split in a directory as the Hugging Face hub lays it out |
//!
//! Text files may be compressed ([`formats::input`]). Cells come as the program declares them where they can be read so
//! ([`declared`]); `null`, a number that is left out of a csv file, and a key that a row leaves out are none.

mod advice;
mod cell;
mod coerce;
mod conversation;
mod formats;
pub mod huggingface;
mod missing_columns;
mod parts;
mod path;
mod stream;
mod table;
mod unreadable;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use rlhf_base::Result;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::display::number;
use rlhf_lang::graph::{Data, DataFormat};
use rlhf_text::big_integers;
use serde_json::{Map, Value as Json};

use formats::{csv, json, jsonl, parquet, range};
use missing_columns::Seen;
use table::Opening;

pub use cell::problem;
pub use conversation::{Odd, conversation};
pub use formats::parquet::DECODER;
pub use parts::{Part, card, parts};
pub use stream::stream;
pub use table::{Column, Table};
pub use unreadable::{Excerpt, Unreadable};

/// How many rows are the head.
pub const HEAD: usize = 256;

/// Columns that rewards in Python get without a declaration, as in verl.
pub const FOR_REWARDS: [&str; 2] = ["data_source", "extra_info"];

/// So many rows are looked at for a column that the head lacks.
const BEYOND: usize = 64 * HEAD;

/// No row is longer, in bytes, and no head.
const LONGEST: u64 = 64 << 20;

/// How much of a file is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Extent {
    /// The first [`HEAD`] rows.
    Head,
    /// So many rows from the first on.
    First(usize),
    /// Every row.
    All,
}

impl Extent {
    fn rows(self) -> usize {
        match self {
            Extent::Head => HEAD,
            Extent::First(rows) => rows,
            Extent::All => usize::MAX,
        }
    }

    /// How much of a file is taken where rows are not told apart by lines.
    fn bytes(self) -> u64 {
        match self {
            Extent::Head => LONGEST,
            Extent::First(rows) => LONGEST.saturating_mul(rows.div_ceil(HEAD) as u64),
            Extent::All => u64::MAX,
        }
    }
}

/// One row of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// The row, from 1; blank lines do not count.
    pub number: usize,
    /// The line it starts on, from 1, where the format has one row per line.
    pub line: Option<usize>,
    /// The file, where a data set has several.
    pub file: Option<Arc<str>>,
    /// Its cells by the names of the file.
    pub object: Map<String, Json>,
}

impl Row {
    /// The row, and its line where that is another number: `row 2 (line 3)`.
    pub fn place(&self) -> String {
        place(self.number, self.line)
    }

    /// The row's cells in the columns [`FOR_REWARDS`].
    pub fn for_rewards(&self) -> Map<String, Json> {
        let cell = |name| Some((String::from(name), self.object.get(name)?.clone()));
        FOR_REWARDS.into_iter().filter_map(cell).collect()
    }

    /// The file it is in, given that of the data set.
    pub fn file<'a>(&'a self, data: &'a str) -> &'a str {
        self.file.as_deref().unwrap_or(data)
    }
}

/// A row by its number, and its line where that is another number: `row 2 (line 3)`.
pub fn place(number: usize, line: Option<usize>) -> String {
    match line {
        Some(line) if line != number => format!("row {number} (line {line})"),
        _ => format!("row {number}"),
    }
}

/// The first rows of a file, or all.
#[derive(Clone, Debug, PartialEq)]
pub struct Rows {
    /// In the order of the file.
    pub rows: Vec<Row>,
    /// The file has no others.
    pub complete: bool,
}

/// What becomes of rows while a file is read.
trait Sink {
    /// No further row is wanted.
    fn full(&self) -> bool;
    /// Takes a row; where it is a line of the file as it is on the disk, with the byte it begins at.
    fn take(&mut self, row: Row, line: Option<(u64, &str)>);
}

/// Reads rows of one file as they are, without looking at the types of their cells.
///
/// D300 for the first place that cannot be read.
pub fn read(
    data: &Data,
    path: &Path,
    extent: Extent,
) -> std::result::Result<Rows, Box<Unreadable>> {
    let mut kept = Kept::new(data, extent);
    let complete = give(data, path, extent, &mut kept)?;
    Ok(kept.rows(complete))
}

/// Reads rows of all files of a data set, one after the other, as [`read`] does. A row of several files
/// says which one it is of, and an error which file it is about.
pub fn read_parts(
    parts: &[Part],
    extent: Extent,
) -> std::result::Result<Rows, Box<(Data, Unreadable)>> {
    let Some(first) = parts.first() else {
        return Ok(Rows {
            rows: vec![],
            complete: true,
        });
    };
    let mut kept = Kept::new(&first.data, extent);
    let mut complete = true;
    for part in parts {
        kept.file = (parts.len() > 1).then(|| part.data.path.as_str().into());
        let read = give(&part.data, &part.path, extent, &mut kept);
        complete &= read.map_err(|u| Box::new((part.data.clone(), *u)))?;
        if !complete {
            break;
        }
    }
    Ok(kept.rows(complete))
}

/// Gives the rows of a file to a sink until it is full; true where there are no others.
fn give(
    data: &Data,
    path: &Path,
    extent: Extent,
    sink: &mut (dyn Sink + Send),
) -> std::result::Result<bool, Box<Unreadable>> {
    match data.format {
        DataFormat::Jsonl | DataFormat::Json => match json::has_lines(data, path) {
            Ok(true) => jsonl::read(data, path, sink),
            Ok(false) => json::read(data, path, extent, sink),
            Err(error) => Err(jsonl::not_opened(data, &error)),
        },
        DataFormat::Csv => csv::read(data, path, extent, sink),
        DataFormat::Parquet => parquet::read(data, path, sink),
        DataFormat::Range => Ok(range::read(data, sink)),
        DataFormat::Hf => Err(Unreadable::new(
            data,
            format!("`{}` is a data set, not one file", data.path),
            "name one of its files",
        )),
    }
}

/// Rows in memory.
struct Kept<'a> {
    data: &'a Data,
    rows: Vec<Row>,
    limit: usize,
    /// Bytes of cells that may still be looked at: a small compressed file can hold many long rows.
    room: u64,
    /// Rows after the last that is kept, looked at for columns that none has so far.
    beyond: usize,
    seen: Seen,
    file: Option<Arc<str>>,
}

impl<'a> Kept<'a> {
    fn new(data: &'a Data, extent: Extent) -> Kept<'a> {
        Kept {
            data,
            rows: vec![],
            limit: extent.rows(),
            room: extent.bytes(),
            beyond: 0,
            seen: Seen::none(data),
            file: None,
        }
    }

    /// `complete` where all files were read to their ends.
    fn rows(mut self, complete: bool) -> Rows {
        for row in &mut self.rows {
            self.seen.fill(self.data, row);
        }
        Rows {
            rows: self.rows,
            complete: complete && self.beyond == 0,
        }
    }
}

impl Sink for Kept<'_> {
    fn full(&self) -> bool {
        self.room == 0
            || self.rows.len() == self.limit && (self.seen.all() || self.beyond == BEYOND)
    }

    fn take(&mut self, mut row: Row, _: Option<(u64, &str)>) {
        row.file = self.file.clone();
        self.room = self
            .room
            .saturating_sub(row.object.values().map(stream::size).sum::<usize>() as u64);
        self.seen.look(self.data, &row);
        if self.rows.len() == self.limit {
            self.beyond += 1
        } else {
            self.rows.push(row)
        }
    }
}

/// Every row of a data set, its declared columns with their types. The rows stay on the disk; those of
/// other formats than jsonl are written to a scratch file in `scratch`.
///
/// D300 for a file that cannot be read, D301 for a column that is not there, D302 for a cell of
/// another type, D314 for files without rows.
pub fn load(data: &Data, folder: &Path, scratch: &Path) -> Result<Table> {
    let (mut opened, mut seen) = (vec![], Seen::none(data));
    for part in parts(data, folder)? {
        let fail = |e: std::io::Error| jsonl::not_opened(&part.data, &e).told();
        let file = File::open(&part.path).map_err(fail)?;
        let mut rows = Opening::new(&part.data, file, scratch, &mut seen);
        give(&part.data, &part.path, Extent::All, &mut rows).map_err(|u| u.told())?;
        opened.push(rows.finish()?);
    }
    let table = Table::new(data, opened);
    let wrong = match table.rows() {
        0 => Some(no_rows(data)),
        _ => seen.problem(data),
    };
    wrong.map_or(Ok(table), |d| Err(Box::new(d)))
}

/// The columns of [`FOR_REWARDS`] that are read with a data set: none unless a reward could ask for them.
fn for_rewards(data: &Data) -> &'static [&'static str] {
    if data.has_python_reward {
        &FOR_REWARDS
    } else {
        &[]
    }
}

/// D314: a file without rows.
pub fn no_rows(data: &Data) -> Diagnostic {
    let message = format!("`{}` has no rows", data.path);
    let help = match data.format {
        DataFormat::Csv => "write the column names on the first line and one row per line after it",
        DataFormat::Json => "write a list of objects that have the declared columns",
        DataFormat::Parquet | DataFormat::Hf | DataFormat::Range => {
            "a data set has at least one row"
        }
        DataFormat::Jsonl => "write one JSON object per line, with the declared columns",
    };
    Diagnostic::error("D314", data.path_span, message).help(help)
}

/// `1 row`, `2 rows`
pub fn count(rows: usize) -> String {
    number::count(rows, "row")
}

/// What a JSON value is, in words.
fn describe(json: &Json) -> &'static str {
    match json {
        _ if big_integers::digits(json).is_some() => "a number",
        Json::Null => "null",
        Json::Bool(_) => "true or false",
        Json::Number(n) if n.is_f64() => "a number with a fraction",
        Json::Number(_) => "a number",
        Json::String(_) => "text",
        Json::Array(_) => "a list",
        Json::Object(_) => "an object",
    }
}
