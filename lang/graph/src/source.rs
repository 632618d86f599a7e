//! Source text and positions in it.
//!
//! A [`Span`] is three integers, so it can travel from the tree through the graph into a rank's
//! instructions: a failure at run time points at the line of the program that asked for it.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// Index of a source file in [`Sources`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId(pub u32);

/// A half-open byte range `lo..hi` of one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    /// The file.
    pub file: FileId,
    /// First byte.
    pub lo: u32,
    /// One past the last byte.
    pub hi: u32,
}

impl Span {
    /// The bytes `lo..hi` of `file`.
    pub fn new(file: FileId, lo: usize, hi: usize) -> Self {
        Span { file, lo: lo as u32, hi: hi as u32 }
    }

    /// The smallest span that covers both; they must lie in one file, else `self` is returned.
    pub fn to(self, other: Span) -> Span {
        if self.file != other.file {
            return self;
        }
        Span { file: self.file, lo: self.lo.min(other.lo), hi: self.hi.max(other.hi) }
    }

    /// Whether `other` lies within this span.
    pub fn contains(self, other: Span) -> bool {
        self.file == other.file && self.lo <= other.lo && other.hi <= self.hi
    }

    /// The range as `usize`, for slicing the text.
    pub fn range(self) -> std::ops::Range<usize> {
        self.lo as usize..self.hi as usize
    }
}

/// The unit in which an editor counts columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Bytes.
    Utf8,
    /// UTF-16 code units; a character outside the basic plane has two.
    Utf16,
}

/// One text with its name and line table.
#[derive(Clone, Debug)]
pub struct Source {
    /// The name in diagnostics: a path as the user gave it, or `std.kl`.
    pub name: String,
    /// The text.
    pub text: String,
    /// Byte offsets of the line starts, computed lazily.
    lines: OnceLock<Vec<u32>>,
}

impl Source {
    /// A text under the name that diagnostics print.
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Self {
        Source { name: name.into(), text: text.into(), lines: OnceLock::new() }
    }

    fn lines(&self) -> &[u32] {
        self.lines.get_or_init(|| {
            let bytes = self.text.as_bytes();
            let starts = bytes
                .iter()
                .enumerate()
                // A line ends in `\n`, in `\r\n`, or in `\r` alone.
                .filter(|(i, b)| **b == b'\n' || (**b == b'\r' && bytes.get(i + 1) != Some(&b'\n')))
                .map(|(i, _)| i as u32 + 1);
            std::iter::once(0).chain(starts).collect()
        })
    }

    /// The 1-based line and the 1-based column, in characters, of a byte offset.
    pub fn line_column(&self, offset: u32) -> (usize, usize) {
        let offset = offset.min(self.text.len() as u32);
        let line = self.lines().partition_point(|start| *start <= offset).max(1);
        let start = self.lines()[line - 1] as usize;
        let column = self.text.get(start..offset as usize).map_or(0, |t| t.chars().count());
        (line, column + 1)
    }

    /// A line by its 1-based number, including its terminator.
    pub fn line(&self, number: usize) -> Option<&str> {
        let start = *self.lines().get(number.checked_sub(1)?)? as usize;
        let end = self.lines().get(number).map_or(self.text.len(), |e| *e as usize);
        self.text.get(start..end)
    }

    /// The 0-based line and column of a byte offset, in units of `encoding`.
    pub fn position(&self, offset: u32, encoding: Encoding) -> (u32, u32) {
        let mut offset = (offset as usize).min(self.text.len());
        while !self.text.is_char_boundary(offset) {
            offset -= 1;
        }

        let line = self.lines().partition_point(|l| *l as usize <= offset).max(1) - 1;
        let before = &self.text[self.lines()[line] as usize..offset];
        let units = match encoding {
            Encoding::Utf8 => before.len(),
            Encoding::Utf16 => before.encode_utf16().count(),
        };
        (line as u32, units as u32)
    }

    /// The byte offset of a 0-based line and column. A position past the end of a line maps to its end, and one inside
    /// a character to its start.
    pub fn offset(&self, line: u32, units: u32, encoding: Encoding) -> u32 {
        let Some(start) = self.lines().get(line as usize) else {
            return self.text.len() as u32;
        };
        let text = self.line(line as usize + 1).unwrap_or_default();
        let text = text.trim_end_matches(['\n', '\r']);

        let mut remaining_units = units as usize;
        for (at, c) in text.char_indices() {
            let width = match encoding {
                Encoding::Utf8 => c.len_utf8(),
                Encoding::Utf16 => c.len_utf16(),
            };
            if remaining_units < width {
                return start + at as u32;
            }
            remaining_units -= width;
        }
        start + text.len() as u32
    }

    /// The text of a span of this file; empty when the span does not fit.
    pub fn slice(&self, span: Span) -> &str {
        self.text.get(span.range()).unwrap_or("")
    }
}

/// Whether a source's name is that of a shipped module, such as `std.kl`, and not a path.
pub fn is_shipped_library(name: &str) -> bool {
    matches!(name.split_once('.'), Some(("task" | "std", _))) && !name.ends_with(".rlhf") && !name.contains('/')
}

/// Every text of one compilation: the program first, then what it imports.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    files: Vec<Source>,
    /// Pairs of a region and the span at which messages about that region are shown.
    redirects: Vec<(Span, Span)>,
}

impl Sources {
    /// Adds a text and gives it its id.
    pub fn add(&mut self, source: Source) -> FileId {
        self.files.push(source);
        FileId(self.files.len() as u32 - 1)
    }

    /// The text of an id. Ids come only from [`Sources::add`] of the same value.
    pub fn get(&self, id: FileId) -> &Source {
        &self.files[id.0 as usize]
    }

    /// Has messages about `region` shown at `target`, such as the argument that has replaced the region's value.
    pub fn redirect(&mut self, region: Span, target: Span) {
        self.redirects.push((region, target));
    }

    /// The span at which a message about `span` is shown. Redirects apply in the order of their addition.
    pub fn redirected(&self, span: Span) -> Span {
        self.redirects.iter().fold(span, |span, (region, target)| if region.contains(span) { *target } else { span })
    }

    /// All texts in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (FileId, &Source)> {
        self.files.iter().enumerate().map(|(i, s)| (FileId(i as u32), s))
    }
}
