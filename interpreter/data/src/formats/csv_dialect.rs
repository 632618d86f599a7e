//! Sniffs a CSV file's dialect, such as its separator and header row, using the declared column names.

use std::sync::LazyLock;

use csv::{ByteRecord, ReaderBuilder};
use regex::bytes::Regex;
use rlhf_graph::Data;

use super::csv_normalizer::Normalizer;

/// Candidate separators in order of preference.
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// Bytes that are sniffed.
pub(crate) const SNIFFED_BYTES: u64 = 1 << 16;

/// Rows that are sniffed.
const SNIFFED_ROWS: usize = 32;

/// The dialect of a CSV file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Dialect {
    /// The cell separator.
    pub separator: u8,
    /// Rows above the header: a title, or Excel's `sep=` line.
    pub above: usize,
    /// A space follows every separator.
    pub spaced: bool,
    /// Quotes inside cells are escaped with a backslash.
    pub escaped: bool,
    /// Rows start with an index column that has no header.
    pub numbered: bool,
}

impl Dialect {
    /// Sniffs the start of a file. If no declared name is found, the separator that gives most columns wins.
    pub(crate) fn of(data: &Data, start: &[u8]) -> Dialect {
        let escaped = escaped(start);
        let mut best = None;
        let mut dialect = Dialect { separator: b',', escaped, ..Dialect::default() };
        for separator in SEPARATORS {
            let records = records(start, separator, escaped);
            let Some((above, score)) = names(data, &records) else {
                continue;
            };
            if Some(score) > best {
                best = Some(score);
                dialect = Dialect {
                    separator,
                    above,
                    spaced: spaced(&records[above]),
                    escaped,
                    numbered: numbered(&records[above..]),
                };
            }
        }
        dialect
    }

    /// Converts a decimal comma, common with other separators, to a point. A comma before three digits may be a thousands
    /// separator, and is left alone.
    pub(crate) fn decimal(&self, cell: &str) -> Option<String> {
        let (whole, fraction) = cell.trim().split_once(',')?;
        let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let whole_digits = whole.trim_start_matches(['-', '+']);
        let thousands = fraction.len() == 3 && whole_digits.len() <= 3 && whole_digits != "0";
        let plain = digits(whole_digits) && digits(fraction) && !thousands;
        (self.separator != b',' && plain).then(|| format!("{whole}.{fraction}"))
    }
}

fn records(start: &[u8], separator: u8, escaped: bool) -> Vec<ByteRecord> {
    let mut reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator)
        .from_reader(Normalizer::new(start, separator, false, escaped));
    let records = reader.byte_records().map_while(Result::ok);
    let mut records: Vec<ByteRecord> = records.take(SNIFFED_ROWS).collect();
    // The last record may be truncated.
    if start.len() as u64 == SNIFFED_BYTES && records.len() > 1 {
        records.pop();
    }
    records
}

/// The header's index and its score: the number of declared names in it, or without any its number of cells.
fn names(data: &Data, records: &[ByteRecord]) -> Option<(usize, (usize, usize))> {
    let full = |record: &ByteRecord| record.iter().filter(|c| !c.trim_ascii().is_empty()).count();
    let named = |record: &ByteRecord| {
        let has = |source: &str| record.iter().any(|cell| is_root(cell.trim_ascii(), source.as_bytes()));
        let has_form = record.iter().any(|cell| crate::forms::is_leading_column(data, &String::from_utf8_lossy(cell)));
        data.columns.iter().filter(|c| has(&c.source)).count().max(has_form.into())
    };
    let mut best = (0, named(records.first()?));
    for (index, record) in records.iter().enumerate().skip(1) {
        // One declared name may occur in any row; rows above a header have a single cell.
        let certain =
            |found: usize| found > 1 || full(record) > 1 && records[..index].iter().all(|above| full(above) <= 1);
        let found = named(record);
        if found > best.1 && certain(found) {
            best = (index, found);
        }
    }
    match best {
        (_, 0) => {
            let widest = records.iter().map(full).max()?;
            let index = records.iter().position(|record| 2 * full(record) > widest)?;
            Some((index, (0, records[index].len())))
        }
        (index, found) => Some((index, (found, 0))),
    }
}

/// Whether a column of the file is a declared one, or contains it as a nested field.
fn is_root(name: &[u8], source: &[u8]) -> bool {
    let rest =
        source.split_at_checked(name.len()).and_then(|(root, rest)| root.eq_ignore_ascii_case(name).then_some(rest));
    !name.is_empty() && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"."))
}

fn spaced(names: &ByteRecord) -> bool {
    names.len() > 1 && names.iter().skip(1).all(|name| name.starts_with(b" "))
}

/// Whether a quoted cell continues after a backslash and a quote: a closing quote is followed by no text, and a standard escaped
/// quote by another quote.
fn escaped(start: &[u8]) -> bool {
    static CELL: LazyLock<Regex> = LazyLock::new(|| {
        let pattern = r#"(?m)(?:^|[,;|\t]) *"[^"]*\\"\w"#;
        Regex::new(pattern).expect("the pattern is constant")
    });
    CELL.is_match(start)
}

/// Whether rows start with an index column without a header, as R writes it.
fn numbered(records: &[ByteRecord]) -> bool {
    let Some((names, rows)) = records.split_first() else {
        return false;
    };
    let number = |row: &ByteRecord| str::from_utf8(row.get(0)?).ok()?.parse::<usize>().ok();
    let counts = |pair: &[ByteRecord]| matches!((number(&pair[0]), number(&pair[1])), (Some(a), Some(b)) if b == a + 1);
    rows.len() > 1 && rows.iter().all(|row| row.len() == names.len() + 1) && rows.windows(2).all(counts)
}
