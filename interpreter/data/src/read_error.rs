//! D300: read errors, with their position in the data file.

use rlhf_graph::Data;
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::{Source, Sources, Span};

/// Longest line that is shown, in bytes; the message has its number anyway.
const MAX_SHOWN: usize = 300;
/// Bytes of a file that are kept to display an excerpt.
const MAX_PREFIX_BYTES: usize = 1 << 20;

/// An error that stopped the reading of a file.
#[derive(Clone, Debug)]
pub struct ReadError {
    diagnostic: Box<Diagnostic>,
    excerpt: Option<Excerpt>,
}

/// The text of a file before the current line, up to a size limit.
#[derive(Debug, Default)]
pub(crate) struct FilePrefix {
    text: String,
    truncated: bool,
}

impl FilePrefix {
    /// A prefix with all text before a line.
    pub(crate) fn of(text: &str) -> FilePrefix {
        let mut before = FilePrefix::default();
        before.push(text);
        before
    }

    /// Appends text that was read.
    pub(crate) fn push(&mut self, text: &str) {
        self.truncated |= self.text.len() + text.len() > MAX_PREFIX_BYTES;
        if self.truncated { self.text = String::new() } else { self.text.push_str(text) }
    }
}

/// The position of an error in a file.
#[derive(Clone, Debug)]
pub struct Excerpt {
    /// The file's text before the line, unless it is long.
    before: Option<String>,
    line: String,
    /// The byte of the line at which reading stopped.
    at: usize,
}

impl Excerpt {
    /// `at` is a byte of `line`. `None` for a line too long to show.
    pub(crate) fn new(before: &FilePrefix, line: &str, at: usize) -> Option<Excerpt> {
        let line = line.trim_end();
        if line.is_empty() || line.len() > MAX_SHOWN {
            return None;
        }
        let at = at.min(line.len() - 1);
        let at = (0..=at).rev().find(|i| line.is_char_boundary(*i))?;
        Some(Excerpt { before: (!before.truncated).then(|| before.text.clone()), line: line.into(), at })
    }
}

impl ReadError {
    /// D300 at the declaration.
    pub(crate) fn new(data: &Data, message: impl Into<String>, help: impl Into<String>) -> Box<ReadError> {
        ReadError::at(data, message, help, None)
    }

    /// D300 at a position in the file.
    pub(crate) fn at(
        data: &Data,
        message: impl Into<String>,
        help: impl Into<String>,
        excerpt: Option<Excerpt>,
    ) -> Box<ReadError> {
        Box::new(ReadError { diagnostic: crate::data_error(data, message, help), excerpt })
    }

    /// The diagnostic, pointing at the program, with the file's line in the help text.
    pub fn into_diagnostic(self) -> Box<Diagnostic> {
        let mut diagnostic = self.diagnostic;
        if let Some(excerpt) = self.excerpt {
            let help = diagnostic.help.take().unwrap_or_default();
            diagnostic.help = Some(format!("the line is `{}`; {help}", excerpt.line));
        }
        diagnostic
    }

    /// The diagnostic, pointing into the data file, whose start is added to `sources`; at the program if the line is too far down
    /// to show.
    pub fn with_excerpt(self, data: &Data, sources: &mut Sources) -> Box<Diagnostic> {
        let Some(Excerpt { before: Some(before), line, at }) = &self.excerpt else {
            return self.into_diagnostic();
        };

        let width = line[*at..].chars().next().map_or(0, char::len_utf8);
        let start = before.len() + at;
        let file = sources.add(Source::new(data.path.clone(), format!("{before}{line}")));

        let mut diagnostic = self.diagnostic;
        diagnostic.labels.clear();
        *diagnostic =
            diagnostic.label(Span::new(file, start, start + width), "here").label(data.path_span, "declared here");
        diagnostic
    }
}

/// Help text for a common JSON mistake; `rest` is the text from the syntax error on.
pub(crate) fn json_hint(reason: &str, rest: &str) -> Option<&'static str> {
    if reason == "trailing comma" || rest.starts_with(',') {
        return Some("JSON has no comma after the last item, nor between lines: leave it out");
    }
    if ["'", "None", "True", "False"].iter().any(|python| rest.starts_with(python)) {
        return Some("this is a Python literal; `json.dumps(row)` writes JSON");
    }
    let is_comment = rest.starts_with("//") || rest.starts_with('#');
    is_comment.then_some("JSON has no comments: leave it out")
}
