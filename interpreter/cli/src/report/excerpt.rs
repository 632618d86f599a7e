//! Source text for display: long lines are truncated around their marked spans, and control characters are escaped.
//!
//! A mark is a byte range that a diagnostic underlines. Truncating and escaping both move bytes, so the marks are
//! mapped through each of the two steps.

use std::ops::Range;

use miette::{MietteError, MietteSpanContents, SourceCode, SourceSpan, SpanContents};
use rlhf_lang::source::Source;

use crate::output::escape;

/// Placeholder for truncated text.
const ELLIPSIS: &str = "…";
/// Minimum number of characters kept of a mark that is itself too long.
const MIN_MARK_CHARS: usize = 8;

/// Source text with truncated lines.
#[derive(Debug)]
pub struct Excerpt {
    name: String,
    text: String,
    /// Start offset of each mark in `text`, with its 0-based column in the original line, in characters.
    columns: Vec<(usize, usize)>,
}

impl Excerpt {
    /// Truncates the lines of `source` to `width` characters. Returns the marks, which are byte ranges on character boundaries,
    /// mapped into the truncated text.
    pub fn new(source: &Source, marks: &[Range<usize>], width: usize) -> (Self, Vec<Range<usize>>) {
        let mut text = String::new();
        let mut mapped: Vec<Range<usize>> = marks.to_vec();
        let mut start = 0;
        for line in source.text.split_inclusive('\n') {
            let end = start + line.len();
            let kept = kept_ranges(line, start, marks, width);
            for (mark, mapped) in marks.iter().zip(&mut mapped) {
                let is_last_line = end == source.text.len();
                if (start..end).contains(&mark.start) || (is_last_line && mark.start == end) {
                    mapped.start = text.len() + truncated_offset(&kept, mark.start - start);
                }
                if (start < mark.end && mark.end <= end) || (mark.is_empty() && mark.end == start) {
                    mapped.end = text.len() + truncated_offset(&kept, mark.end - start);
                }
            }
            write_kept(&mut text, line, &kept);
            start = end;
        }

        // Maps an offset into the escaped text, where a symbol may have more bytes than the control character that it
        // replaces. An offset inside `\r\n` is special: the `\r` would be escaped if it ended the text.
        let escaped_offset = |at: usize| {
            if text[..at].ends_with('\r') && text[at..].starts_with('\n') {
                escape(&text[..at - 1]).len() + 1
            } else {
                escape(&text[..at]).len()
            }
        };
        for mapped in &mut mapped {
            *mapped = escaped_offset(mapped.start)..escaped_offset(mapped.end.max(mapped.start));
        }
        let text = escape(&text).into_owned();

        let column = |mark: &Range<usize>| source.line_column(mark.start as u32).1 - 1;
        let starts = mapped.iter().map(|m| m.start);
        let columns = starts.zip(marks.iter().map(column)).collect();
        let name = escape(&source.name).into();
        let excerpt = Excerpt { name, text, columns };
        (excerpt, mapped)
    }
}

/// Returns the byte ranges of a line that stay visible, sorted and disjoint. `start` is the line's offset in the text.
///
/// If the line is too long, its marks share `width` equally. Each gets a window that is centred on it, or that shows
/// its beginning if the mark itself is too long. A line without marks keeps its beginning.
fn kept_ranges(line: &str, start: usize, marks: &[Range<usize>], width: usize) -> Vec<Range<usize>> {
    let whole = 0..line.len();
    let body_end = line.trim_end_matches(['\n', '\r']).len();
    if line[..body_end].chars().count() <= width {
        return vec![whole];
    }

    let is_on_line = |mark: &&Range<usize>| mark.start < start + body_end && mark.end >= start;
    let mut line_marks: Vec<Range<usize>> = marks
        .iter()
        .filter(is_on_line)
        .map(|mark| mark.start.saturating_sub(start)..(mark.end - start).min(body_end))
        .collect();
    if line_marks.is_empty() {
        line_marks.push(0..0);
    }
    line_marks.sort_by_key(|mark| mark.start);

    // Maximum length of a kept range; the ellipses beside it take one character each.
    let limit = (width / line_marks.len()).saturating_sub(2).max(MIN_MARK_CHARS);
    let mut parts: Vec<Range<usize>> = vec![];
    for mark in line_marks {
        let length = line[mark.clone()].chars().count();
        let part = if length >= limit {
            let from = backward(line, mark.start, limit / 4);
            from..forward(line, from, limit).min(body_end)
        } else {
            let before = (limit - length) / 2;
            let from = backward(line, mark.start, before);
            // Width unused on one side goes to the other.
            let part = from..forward(line, from, limit).min(body_end);
            backward(line, part.end, limit).min(part.start)..part.end
        };
        match parts.last_mut() {
            Some(last) if part.start <= last.end => last.end = last.end.max(part.end),
            _ => parts.push(part),
        }
    }

    // The line ending is kept, so that line numbers stay right.
    if body_end < line.len() {
        match parts.last_mut() {
            Some(last) if last.end == body_end => last.end = line.len(),
            _ => parts.push(body_end..line.len()),
        }
    }
    parts
}

fn write_kept(text: &mut String, line: &str, kept: &[Range<usize>]) {
    let mut at = 0;
    for part in kept {
        if part.start > at {
            text.push_str(ELLIPSIS);
        }
        text.push_str(&line[part.clone()]);
        at = part.end;
    }
    if at < line.len() {
        text.push_str(ELLIPSIS);
    }
}

/// Maps a byte offset of a line into its truncated form; a removed byte maps to the truncation point.
fn truncated_offset(kept: &[Range<usize>], byte: usize) -> usize {
    let mut offset = 0;
    let mut at = 0;
    for part in kept {
        if part.start > at {
            if byte < part.start {
                return offset;
            }
            offset += ELLIPSIS.len();
        }
        if byte <= part.end {
            return offset + byte - part.start;
        }
        offset += part.len();
        at = part.end;
    }
    offset
}

/// Returns the offset `count` characters before a byte.
fn backward(line: &str, from: usize, count: usize) -> usize {
    let mut before = line[..from].char_indices().rev();
    match count {
        0 => from,
        n => before.nth(n - 1).map_or(0, |(i, _)| i),
    }
}

/// Returns the offset `count` characters after a byte.
fn forward(line: &str, from: usize, count: usize) -> usize {
    let mut after = line[from..].char_indices();
    after.nth(count).map_or(line.len(), |(i, _)| from + i)
}

impl SourceCode for Excerpt {
    fn read_span<'a>(
        &'a self,
        span: &SourceSpan,
        before: usize,
        after: usize,
    ) -> Result<Box<dyn SpanContents<'a> + 'a>, MietteError> {
        let contents = self.text.read_span(span, before, after)?;
        // The heading shows the column in the original line.
        let original = self.columns.iter().find(|(at, _)| *at == span.offset());
        let column = match original {
            Some((_, column)) if before == 0 => *column,
            _ => contents.column(),
        };
        Ok(Box::new(MietteSpanContents::new_named(
            self.name.clone(),
            contents.data(),
            *contents.span(),
            contents.line(),
            column,
            contents.line_count(),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn excerpt(text: &str, mark: Range<usize>, width: usize) -> (String, String) {
        let source = Source::new("a.rlhf", text);
        let (excerpt, mapped) = Excerpt::new(&source, std::slice::from_ref(&mark), width);
        let marked = excerpt.text[mapped[0].clone()].to_string();
        (excerpt.text, marked)
    }

    #[test]
    fn excerpt_keeps_short_lines() {
        let text = "one\ntwo three\r\n";
        assert_eq!(excerpt(text, 4..7, 20), (text.into(), "two".into()));
        assert_eq!(excerpt("", 0..0, 20), ("".into(), "".into()));
        assert_eq!(excerpt("ab", 2..2, 20), ("ab".into(), "".into()));
    }

    #[test]
    fn excerpt_shifts_marks_past_escaped_characters() {
        let (text, marked) = excerpt("a\u{1b}[31m b\r\nc\u{9b}d\n", 13..14, 40);
        assert_eq!((text.as_str(), marked.as_str()), ("a␛[31m b\r\nc\u{fffd}d\n", "d"));
    }

    #[test]
    fn excerpt_truncates_a_long_line_around_the_mark() {
        let text = format!("short\n{}here{}\nend\n", "a".repeat(500), "ä".repeat(500));
        let (cut, marked) = excerpt(&text, 506..510, 40);

        assert_eq!(marked, "here");
        let lines: Vec<&str> = cut.lines().collect();
        assert_eq!((lines[0], lines[2]), ("short", "end"));
        assert_eq!(lines[1].chars().count(), 40);
        assert!(lines[1].starts_with("…a") && lines[1].ends_with("ä…"), "{cut}");
    }

    #[test]
    fn excerpt_keeps_marks_at_either_end_of_a_line() {
        let text = format!("here{}\n{}there", "a".repeat(500), "b".repeat(500));

        let (cut, marked) = excerpt(&text, 0..4, 40);
        assert_eq!((marked.as_str(), cut.lines().count()), ("here", 2));
        assert!(cut.lines().all(|l| l.chars().count() <= 40), "{cut}");

        let (cut, marked) = excerpt(&text, text.len() - 5..text.len(), 40);
        assert_eq!(marked, "there");
        assert!(cut.lines().all(|l| l.chars().count() <= 40), "{cut}");
    }

    #[test]
    fn excerpt_keeps_the_beginning_of_an_overlong_mark() {
        let text = format!("x = {}", "a".repeat(500));
        let (cut, marked) = excerpt(&text, 4..504, 40);
        assert!(cut.chars().count() <= 40, "{cut}");
        assert!(marked.len() >= 30 && marked.starts_with("aaa"), "{marked}");
    }

    #[test]
    fn excerpt_keeps_distant_marks_on_one_line() {
        let text = format!("{}one{}two{}", " ".repeat(300), "-".repeat(300), " ".repeat(300));
        let source = Source::new("a.rlhf", text);
        let (excerpt, mapped) = Excerpt::new(&source, &[603..606, 300..303], 60);

        assert_eq!(&excerpt.text[mapped[0].clone()], "two");
        assert_eq!(&excerpt.text[mapped[1].clone()], "one");
        assert!(excerpt.text.chars().count() <= 60, "{}", excerpt.text);
        let contents = excerpt.read_span(&mapped[0].clone().into(), 0, 0);
        assert_eq!(contents.expect("it is inside").column(), 603);
    }
}
