//! Datasets: one reader for `rlhf check`, which samples the first rows, and for the ranks, which load all.
//!
//! | source | in the file |
//! |---|---|
//! | `jsonl` | one object per line; blank lines are skipped |
//! | `json` | a list of objects, or another form in which pandas writes a table |
//! | `csv` | a line of column names, then one row per line |
//! | `parquet` | its declared columns |
//! | `xlsx` | one sheet, laid out like a CSV file |
//! | `range` | no file: rows that hold their number |
//! | `hf` | the files of one split in a directory as the Hugging Face hub lays it out |
//!
//! Text files may be compressed ([`formats::input`]). Cells are coerced to their declared types if possible ([`coerce`]); `null`,
//! an empty numeric CSV cell and a missing key are none.
//!
//! Terms used throughout the crate: a `Data` is the program's declaration of a dataset. A declared column has a `name`
//! in the program and a `source`, its name or dotted path in the file. A part is one file of a dataset, and the head is
//! the dataset's first rows, which `check` reads. A side is the training rows or the held-out rows of a source that is
//! split.

mod account;
mod advice;
mod cell;
mod coerce;
mod column_names;
mod conversation;
mod files;
mod formats;
mod forms;
mod headers;
mod held_out;
pub mod huggingface;
mod identity;
mod images;
pub mod media;
mod media_value;
mod missing_columns;
mod mixture;
mod null_padding;
mod path;
mod prompt_key;
mod read_error;
mod reading;
mod review;
mod sources;
mod stream;
mod table;
pub mod unread_parts;
mod valued_parts;

use std::cell::OnceCell;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic, Level};
use rlhf_graph::display::number;
use rlhf_graph::{Data, DataFormat, RewardColumns};
use rlhf_text::big_integers;
use serde_json::{Map, Value as Json};

use formats::{csv, json, jsonl, parquet, range};
use forms::pairs::PairSplitter;
use held_out::Side;
use images::{Access, ImageReader};
use missing_columns::SeenColumns;
use reading::Reading;
use table::IndexBuilder;

pub use account::{Account, DataUse};
pub use cell::problem;
pub use column_names::ColumnNames;
pub use conversation::{CellError, conversation};
pub use files::{DataFile, card, data_files, glob_files, split_files};
pub use formats::parquet::DECODER;
pub use headers::{is_parameter, parameter_name};
pub use held_out::Split;
pub use identity::matching_rows;
pub use images::with_images;
pub use mixture::joined_identities;
pub use read_error::{Excerpt, ReadError};
pub use review::{
    Leak, Overlaps, RowReview, ScopeRows, SeenRows, in_tasks, join_findings, no_rows_left_help, prompt_columns,
    task_of_dataset,
};
pub use sources::RowSources;
pub use stream::stream;
pub use table::{Column, Table};

/// Rows in the head of a dataset.
pub const HEAD: usize = 256;

/// The folder in which the Python package stores the tables that it is given.
pub const FROM_PYTHON: &str = "from-python";

/// Columns that Python rewards get without a declaration, as in verl.
pub const FOR_REWARDS: [&str; 2] = [rlhf_graph::DATA_SOURCE, "extra_info"];

/// Further rows that are searched for a column that the head lacks.
const MAX_LOOKAHEAD: usize = 64 * HEAD;

/// Maximum bytes of a row, and of the head.
const MAX_ROW_BYTES: u64 = 64 << 20;

/// The part of a file to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Extent {
    /// The first [`HEAD`] rows.
    Head,
    /// The first n rows.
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

    /// Byte limit for formats that are not line-delimited.
    fn bytes(self) -> u64 {
        match self {
            Extent::Head => MAX_ROW_BYTES,
            Extent::First(rows) => MAX_ROW_BYTES.saturating_mul(rows.div_ceil(HEAD) as u64),
            Extent::All => u64::MAX,
        }
    }
}

/// One row of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// Row number, from 1; blank lines do not count.
    pub number: usize,
    /// Line number, from 1, in line-based formats.
    pub line: Option<usize>,
    /// The row's file, if the dataset has several.
    pub file: Option<Arc<str>>,
    /// The cells by the file's column names.
    pub object: Map<String, Json>,
    /// The file with its declaration, for the row's images.
    part: Option<Arc<DataFile>>,
    reading: Reading,
}

impl Row {
    fn new(number: usize, line: Option<usize>, object: Map<String, Json>) -> Row {
        Row { number, line, file: None, object, part: None, reading: Reading::default() }
    }

    /// The row's position for messages: `row 2 (line 3)`.
    pub fn place(&self) -> String {
        place(self.number, self.line)
    }

    /// The approximate size of a cell in bytes; 0 if the row lacks it.
    pub fn cell_bytes(&self, source: &str) -> usize {
        self.object.get(source).map_or(0, stream::size)
    }

    /// The row's cells that Python rewards get without a declaration; D329 for an invalid image.
    pub fn for_rewards(&self, data: &Data) -> Result<Map<String, Json>> {
        self.reward_cells(data, Access::Read(None))
    }

    fn reward_cells(&self, data: &Data, access: Access) -> Result<Map<String, Json>> {
        if !data.options.reads_all_columns {
            let cell = |name| Some((String::from(name), self.object.get(name)?.clone()));
            return Ok(FOR_REWARDS.into_iter().filter_map(cell).collect());
        }

        let image_columns = self.image_columns(data);
        let mut cells = Map::new();
        for (name, cell) in &self.object {
            if image_columns.contains(&name.as_str()) {
                cells.insert(name.clone(), ImageReader { row: self, source: name, access }.as_stored(cell)?);
            } else if !media::has_media(name, cell) {
                cells.insert(name.clone(), cell.clone());
            }
        }
        forms::restore_texts(data, &mut cells);
        forms::last_answer::divide_cells(data, &mut cells);

        // Add aliases: first the new names of mapped columns, then lower-case names such as `answer` for `Answer`.
        let renamed = mapped_columns(data).filter(|column| column.source != rlhf_graph::NO_DATA).filter_map(|column| {
            let cell = cells.get(&column.source)?;
            let cast = if column.is_added { coerce::cast(column.elem, cell, &|| None) } else { None };
            Some((column.name.clone(), cast.unwrap_or_else(|| cell.clone())))
        });
        cells.extend(Vec::from_iter(renamed));

        let respelled = cells.iter().filter_map(|(name, cell)| Some((headers::parameter_name(name)?, cell.clone())));
        for (name, cell) in Vec::from_iter(respelled) {
            cells.entry(name).or_insert(cell);
        }
        Ok(cells)
    }

    /// The name and the cell of the column whose images go into the prompt without a declaration, as in TRL.
    pub fn implicit_images(&self) -> Option<(&str, &Json)> {
        let part = self.part.as_ref()?;
        let names = forms::image_columns(&part.data).iter();
        let file =
            |cell: &Json| rlhf_base::files::find(part.path.parent()?, cell.as_str()?).filter(|path| path.is_file());
        names
            .filter_map(|name| Some((*name, self.object.get(*name)?)))
            .find(|(name, cell)| media::has_media(name, cell) || file(cell).is_some())
    }

    /// The row's file; `data` is the dataset's path.
    pub fn file<'a>(&'a self, data: &'a str) -> &'a str {
        self.file.as_deref().unwrap_or(data)
    }
}

/// A row's position for messages, with its line if that differs: `row 2 (line 3)`.
pub fn place(number: usize, line: Option<usize>) -> String {
    match line {
        Some(line) if line != number => format!("row {number} (line {line})"),
        _ => format!("row {number}"),
    }
}

/// The first rows of a file, or all.
#[derive(Clone, Debug, PartialEq)]
pub struct Rows {
    /// The rows in file order.
    pub rows: Vec<Row>,
    /// Whether these are all rows.
    pub complete: bool,
}

/// The consumer of a reader's rows.
trait Sink {
    /// Whether no further row is wanted.
    fn full(&self) -> bool;
    /// Takes a row, with its byte offset and text if it is a verbatim line of the file on disk.
    fn take(&mut self, row: Row, line: Option<(u64, &str)>);
    /// Notes a row on the other side of a split, which may be the only row that has some column.
    fn skip(&mut self, _: &Row) {}
}

/// Reads rows of one file without type-checking their cells.
///
/// D300 at the first read error.
pub fn read(data: &Data, path: &Path, extent: Extent) -> std::result::Result<Rows, Box<ReadError>> {
    read_files(&[DataFile { data: data.clone(), path: path.into() }], extent).map_err(|error| Box::new(error.1))
}

/// Reads rows of all files of a dataset in order, as [`read`] does. With several files each row names its file; an error always
/// does.
pub fn read_files(parts: &[DataFile], extent: Extent) -> std::result::Result<Rows, Box<(Data, ReadError)>> {
    let Some(first) = parts.first() else {
        return Ok(Rows { rows: vec![], complete: true });
    };
    let mut buffer = RowBuffer::new(&first.data, extent);
    let complete = feed_parts(parts, extent, &mut buffer, |buffer| &mut buffer.file)?;
    Ok(buffer.rows(complete))
}

/// Feeds the files in order, as [`feed`] does. With several, the sink's field `file` is set to the name of each.
fn feed_parts<S: Sink + Send>(
    parts: &[DataFile],
    extent: Extent,
    sink: &mut S,
    file: fn(&mut S) -> &mut Option<Arc<str>>,
) -> std::result::Result<bool, Box<(Data, ReadError)>> {
    let side = Side::of(parts, None)?;
    for part in parts {
        *file(sink) = (parts.len() > 1).then(|| part.data.path.as_str().into());
        let complete = feed(&part.data, &part.path, extent, side.as_ref(), sink);
        if !complete.map_err(|error| Box::new((part.data.clone(), *error)))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Feeds a file's rows, or those of one `side`, to `sink` until it is full. Returns whether the file was read to its end.
fn feed(
    data: &Data,
    path: &Path,
    extent: Extent,
    side: Option<&Side>,
    sink: &mut (dyn Sink + Send),
) -> std::result::Result<bool, Box<ReadError>> {
    let part = Arc::new(DataFile { data: data.clone(), path: path.into() });
    let sink = &mut FileSink { part, side, pairs: OnceCell::new(), sink };
    // The first rows of a side may be anywhere in the file.
    let extent = if side.is_some() { Extent::All } else { extent };
    match data.format {
        DataFormat::Jsonl | DataFormat::Json => match json::has_lines(data, path) {
            Ok(true) => jsonl::read(data, path, sink),
            Ok(false) => json::read(data, path, extent, sink),
            Err(error) => Err(jsonl::not_opened(data, &error)),
        },
        DataFormat::Csv => csv::read(data, path, extent, sink),
        DataFormat::Parquet => parquet::read(data, path, sink),
        DataFormat::Xlsx => formats::xlsx::read(data, path, sink),
        DataFormat::Lines => formats::lines::read(data, path, sink),
        DataFormat::Pool | DataFormat::Mixture => Ok(true),
        DataFormat::Range => Ok(range::read(data, sink)),
        DataFormat::Hf => huggingface::image_folder::read(data, path, sink),
    }
}

/// A sink that attaches the file to each row, normalizes the row, and passes it on if it is on the wanted side of a split.
struct FileSink<'a> {
    part: Arc<DataFile>,
    side: Option<&'a Side>,
    /// Known from the first row: the splitter, if the file has pairs that are read as labelled rows.
    pairs: OnceCell<Option<PairSplitter>>,
    sink: &'a mut (dyn Sink + Send),
}

impl Sink for FileSink<'_> {
    fn full(&self) -> bool {
        self.sink.full()
    }

    fn take(&mut self, row: Row, line: Option<(u64, &str)>) {
        let data = &self.part.data;
        let row = Row { part: Some(self.part.clone()), ..row };
        let pairs = self.pairs.get_or_init(|| PairSplitter::of(data, &row));
        // Half of a pair is no line of the file.
        let line = line.filter(|_| pairs.is_none());

        let mut pass_on = |row: Row| {
            if self.side.is_some_and(|side| !side.contains(data, &row)) {
                self.sink.skip(&row);
            } else if pairs.is_none() || !self.sink.full() {
                self.sink.take(row, line);
            }
        };
        match pairs.as_ref().filter(|pairs| pairs.is_pair(&row)) {
            Some(pairs) => pairs.split(row).into_iter().for_each(pass_on),
            None => pass_on(row.normalized(data)),
        }
    }
}

/// A sink that collects rows in memory.
struct RowBuffer<'a> {
    data: &'a Data,
    rows: Vec<Row>,
    limit: usize,
    /// Remaining byte budget for cells: a small compressed file can hold many long rows.
    budget: u64,
    /// Rows read past the limit in search of columns that no row has had yet.
    lookahead: usize,
    seen: SeenColumns,
    file: Option<Arc<str>>,
}

impl<'a> RowBuffer<'a> {
    fn new(data: &'a Data, extent: Extent) -> RowBuffer<'a> {
        RowBuffer {
            data,
            rows: vec![],
            limit: extent.rows(),
            budget: extent.bytes(),
            lookahead: 0,
            seen: SeenColumns::none(data),
            file: None,
        }
    }

    /// Returns the collected rows; `complete` if all files were read to their ends.
    fn rows(mut self, complete: bool) -> Rows {
        for row in &mut self.rows {
            self.seen.fill(self.data, row);
        }
        Rows { rows: self.rows, complete: complete && self.lookahead == 0 }
    }
}

impl Sink for RowBuffer<'_> {
    fn full(&self) -> bool {
        let is_column_search_over = || self.seen.all() || self.lookahead == MAX_LOOKAHEAD;
        self.budget == 0 || self.rows.len() == self.limit && is_column_search_over()
    }

    fn skip(&mut self, row: &Row) {
        self.seen.record(self.data, row);
    }

    fn take(&mut self, mut row: Row, _: Option<(u64, &str)>) {
        row.file = self.file.clone();
        let bytes: usize = row.object.values().map(stream::size).sum();
        self.budget = self.budget.saturating_sub(bytes as u64);
        self.seen.record(self.data, &row);
        if self.rows.len() == self.limit { self.lookahead += 1 } else { self.rows.push(row) }
    }
}

/// Indexes and type-checks all rows of a dataset. The rows stay on disk; formats other than JSON Lines are converted to a scratch
/// file in `scratch`.
///
/// D300 for an unreadable file, D301 for a missing column, D302 for a cell of the wrong type, D314 for files without rows.
pub fn load(data: &Data, folder: &Path, scratch: &Path) -> Result<Table> {
    load_observed(data, folder, scratch, None, &RewardColumns::default(), &mut |_| {})
}

/// [`load`], which shows each row to `observe` in the same pass, and holds a share out by an earlier `split`. The identities
/// of the rows cover the `reward_columns`.
pub fn load_observed(
    data: &Data,
    folder: &Path,
    scratch: &Path,
    split: Option<&Split>,
    reward_columns: &RewardColumns,
    observe: &mut (dyn FnMut(&Row) + Send),
) -> Result<Table> {
    let files = data_files(data, folder)?;
    let side = Side::of(&files, split).map_err(|error| error.1.into_diagnostic())?;

    let mut indices = vec![];
    let mut seen = SeenColumns::none(data);
    let mut account = Account::default();
    let mut digests = vec![];
    // This stays empty while the rows have only declared cells, so that most datasets need no second vector.
    let mut identities = vec![];
    let mut sources = RowSources::default();
    for (part, name) in files.iter().zip(sources::file_names(data, &files)) {
        let mut identify = |row: &Row| {
            let digest = row.declared_digest(data);
            let undeclared = row.undeclared_digest(data, reward_columns);
            if undeclared != 0 || !identities.is_empty() {
                identities.extend_from_slice(&digests[identities.len()..]);
                identities.push(digest.wrapping_add(undeclared));
            }
            digests.push(digest);
            sources.add(data, &name, row);
            observe(row);
        };

        let unreadable = |e: std::io::Error| jsonl::not_opened(&part.data, &e).into_diagnostic();
        let file = File::open(&part.path).map_err(unreadable)?;
        let mut builder = IndexBuilder::new(&part.data, file, scratch, &mut seen, &mut account, &mut identify);
        feed(&part.data, &part.path, Extent::All, side.as_ref(), &mut builder)
            .map_err(|error| error.into_diagnostic())?;
        indices.push(Arc::new(builder.finish(part)?));
    }

    digests.shrink_to_fit();
    identities.shrink_to_fit();
    let digests = Arc::new(digests);
    let identities = if identities.is_empty() { digests.clone() } else { Arc::new(identities) };
    let names = std::mem::take(&mut seen.names);
    let split = side.map(|side| side.split);
    let table = Table {
        data: data.clone(),
        parts: indices,
        account,
        names,
        digests,
        identities,
        sources,
        split,
        tasks: vec![],
    };
    let problem = match table.rows() {
        _ if !data.has_source() => None,
        0 => Some(no_rows(data)),
        _ => seen.problem(data),
    };
    problem.map_or(Ok(table), |error| Err(Box::new(error)))
}

/// The columns that a task or a setting such as `demos.prompt=question` has renamed. Rewards get these under both
/// names. A column that the program itself renames with `from` is not included: rewards know only its name in the file.
fn mapped_columns(data: &Data) -> impl Iterator<Item = &rlhf_graph::Column> {
    data.columns.iter().filter(|column| column.name != column.source && is_declared_outside_program(column))
}

/// Whether a column comes from a task or the command line. The program's own text is source file 0.
fn is_declared_outside_program(column: &rlhf_graph::Column) -> bool {
    column.span.file.0 != 0
}

/// The columns of [`FOR_REWARDS`] to read: none unless a reward could ask for them.
fn for_rewards(data: &Data) -> &'static [&'static str] {
    if data.has_python_reward { &FOR_REWARDS } else { &[] }
}

/// D300 at the declaration.
fn data_error(data: &Data, message: impl Into<String>, help: impl Into<String>) -> Box<Diagnostic> {
    Box::new(Diagnostic::error(Code::UnreadableData, data.path_span, message).help(help))
}

/// The level that a finding about unread input (D326, D333 or D339) has for a dataset. A run that began when these were only
/// warnings must still resume.
pub fn unread_input_level(data: &Data, level: Level) -> Level {
    if level == Level::Error && data.options.predates_message_check { Level::Warning } else { level }
}

/// D314: a file without rows.
pub fn no_rows(data: &Data) -> Diagnostic {
    if let Some(part) = data.options.part {
        let purpose = if part.is_held_out() { "evaluate" } else { "train" };
        let message = format!("`{}` has no rows to {purpose} on when {} of it is held out", data.path, part.share());
        return Diagnostic::error(Code::TooFewRows, data.path_span, message)
            .help("add rows, or hold out another share");
    }

    let message = format!("`{}` has no rows", data.path);
    let help = match data.format {
        DataFormat::Csv | DataFormat::Xlsx => "write the column names on the first line and one row per line after it",
        DataFormat::Json => "write a list of objects that have the declared columns",
        DataFormat::Parquet | DataFormat::Hf | DataFormat::Range | DataFormat::Pool | DataFormat::Mixture => {
            "a dataset has at least one row"
        }
        DataFormat::Lines => "write one text per line",
        DataFormat::Jsonl => "write one JSON object per line, with the declared columns",
    };
    Diagnostic::error(Code::TooFewRows, data.path_span, message).help(help)
}

/// `1 row`, `2 rows`
pub fn count(rows: usize) -> String {
    number::count(rows, "row")
}

/// The type of a JSON value, for messages.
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
