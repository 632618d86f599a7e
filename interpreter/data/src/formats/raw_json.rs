//! Raw JSON: iterates over the source text of a value's items or fields, and replaces Python's `NaN` and `Infinity`.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;
use rlhf_text::pattern;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value as Json};

/// A JSON syntax error.
#[derive(Debug)]
pub(crate) struct SyntaxError {
    /// Byte offset in the text.
    pub at: usize,
    /// The parser's message.
    pub reason: String,
    /// Whether the text ends too early.
    pub is_eof: bool,
}

impl SyntaxError {
    fn new(at: usize, reason: &str) -> SyntaxError {
        SyntaxError { at, reason: reason.into(), is_eof: false }
    }

    /// Converts a parser error in a text that starts at byte `from`.
    pub(crate) fn of(error: &serde_json::Error, text: &str, from: usize) -> SyntaxError {
        let reason = error.to_string();
        let lines = text.split_inclusive('\n').take(error.line().saturating_sub(1));
        let at = lines.map(str::len).sum::<usize>() + error.column().saturating_sub(1);
        SyntaxError {
            at: from + at.min(text.len()),
            reason: reason.split(" at line ").next().unwrap_or(&reason).into(),
            is_eof: error.is_eof(),
        }
    }
}

/// Iterator over the items of a list or the fields of an object, each with its index or key.
pub(crate) struct Entries<'a> {
    text: &'a str,
    at: usize,
    count: usize,
    /// The closing bracket; `None` once exhausted.
    close: Option<u8>,
}

impl<'a> Entries<'a> {
    /// Iterates over a text that starts with a bracket.
    pub(crate) fn of(text: &'a str) -> Entries<'a> {
        let mut entries = Entries { text, at: 0, count: 0, close: None };
        entries.close = match entries.peek() {
            Some(b'[') => Some(b']'),
            Some(b'{') => Some(b'}'),
            _ => None,
        };
        entries.at += 1;
        entries
    }

    /// The byte after the consumed entries.
    pub(crate) fn end(&self) -> usize {
        self.at
    }

    /// The next non-whitespace byte.
    fn peek(&mut self) -> Option<u8> {
        let rest = self.text.as_bytes().get(self.at..)?;
        self.at += rest.iter().position(|b| !b" \t\r\n".contains(b))?;
        self.text.as_bytes().get(self.at).copied()
    }

    fn next_entry(&mut self, close: u8) -> Result<Option<(String, &'a str)>, SyntaxError> {
        match (self.peek(), self.count) {
            (Some(byte), _) if byte == close => {
                self.at += 1;
                return Ok(None);
            }
            (_, 0) => {}
            (Some(b','), _) => {
                self.at += 1;
                if self.peek() == Some(close) {
                    return Err(SyntaxError::new(self.at, "trailing comma"));
                }
            }
            (Some(_), _) if close == b']' => {
                return Err(SyntaxError::new(self.at, "expected `,` or `]`"));
            }
            (Some(_), _) => return Err(SyntaxError::new(self.at, "expected `,` or `}`")),
            (None, _) => {}
        }

        let mut name = self.count.to_string();
        if close == b'}' {
            let at = self.at;
            let key = self.value()?;
            name = serde_json::from_str(key).map_err(|_| SyntaxError::new(at, "key must be a string"))?;
            if self.peek().is_some_and(|byte| byte != b':') {
                return Err(SyntaxError::new(self.at, "expected `:`"));
            }
            self.at += 1;
        }

        self.count += 1;
        Ok(Some((name, self.value()?)))
    }

    fn value(&mut self) -> Result<&'a str, SyntaxError> {
        // Peeking skips whitespace.
        self.peek();
        let (value, end) = value(self.text, self.at.min(self.text.len()))?;
        self.at = end;
        Ok(value)
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<(String, &'a str), SyntaxError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.next_entry(self.close?).transpose();
        if !matches!(entry, Some(Ok(_))) {
            self.close = None;
        }
        entry
    }
}

/// The first value at or after byte `from`, and the byte after it.
pub(crate) fn value(text: &str, from: usize) -> Result<(&str, usize), SyntaxError> {
    let rest = &text[from..];
    let mut values = Deserializer::from_str(rest).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => {
            let end = values.byte_offset();
            Ok((rest[..end].trim(), from + end))
        }
        Some(Err(error)) => Err(SyntaxError::of(&error, rest, from)),
        None => Err(SyntaxError { is_eof: true, ..SyntaxError::new(text.len(), "EOF while parsing a value") }),
    }
}

/// Looks up a path as [`crate::path::find`] does, returning numbers verbatim as strings.
pub(crate) fn find(text: &str, path: &str) -> Option<Json> {
    let text = text.trim();
    if path.is_empty() {
        return parse_verbatim(text);
    }

    match text.as_bytes().first()? {
        b'{' | b'[' => {
            let entries: Vec<_> = Entries::of(text).collect::<Result<_, _>>().ok()?;
            // The last of duplicate keys wins.
            let entry = |name: &str| entries.iter().rev().find(|(n, _)| n == name).map(|(_, p)| *p);

            // A key that contains the dots takes precedence over nested fields.
            let direct = entry(path).map(|entry| (entry, ""));
            let dots = path.match_indices('.');
            let nested = dots.filter_map(|(dot, _)| Some((entry(&path[..dot])?, &path[dot + 1..])));
            let mut candidates = direct.into_iter().chain(nested);
            candidates.find_map(|(entry, rest)| find(entry, rest))
        }
        b'"' => find(&serde_json::from_str::<String>(text).ok()?, path),
        _ => None,
    }
}

/// Replaces Python's `NaN` and `Infinity`, which are not JSON, with null. Byte offsets are preserved, except after a `NaN` without
/// a space before it.
pub(crate) fn without_non_finite(text: &str) -> Cow<'_, str> {
    /// Strings are matched too, so that their contents stay unchanged.
    static WORDS: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?s)"(?:[^"\\]|\\.)*"| ?\bNaN\b|-?\bInfinity\b"#));
    if !text.contains("NaN") && !text.contains("Infinity") {
        return Cow::Borrowed(text);
    }

    let mut replaced = String::new();
    let mut copied = 0;
    let words = WORDS.find_iter(text);
    for word in words.filter(|word| !word.as_str().starts_with('"')) {
        replaced += &text[copied..word.start()];
        replaced += &format!("{:width$}", "null", width = word.len());
        copied = word.end();
    }
    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(replaced + &text[copied..]),
    }
}

/// Parses a value, with its numbers as strings of their source text.
fn parse_verbatim(text: &str) -> Option<Json> {
    match text.as_bytes().first()? {
        b'-' | b'0'..=b'9' => Some(Json::String(text.into())),
        b'[' => Entries::of(text).map(|entry| parse_verbatim(entry.ok()?.1)).collect(),
        _ => serde_json::from_str(text).ok(),
    }
}
