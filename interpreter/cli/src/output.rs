//! Standard output and standard error, tolerant of closed pipes.
//!
//! Messages may quote untrusted names, rows and errors: [`out`] and [`err`] escape control characters so that a terminal does
//! not interpret them.

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;

use rlhf_base::secrets;
use serde_json::Value;

/// The first error of writing to standard output.
static FAILURE: OnceLock<String> = OnceLock::new();

/// Writes text for people to standard output.
pub fn out(text: &str) {
    raw(&escape(text));
}

/// Writes text for people to standard error.
pub fn err(text: &str) {
    styled(&escape(&secrets::mask(text)));
}

/// Writes one line of JSON to standard output.
pub fn object(value: &Value) {
    // JSON does not escape these characters. They occur only inside strings.
    let special = |c: char| c.is_control() && !c.is_ascii_control() || c == '\u{7f}';
    let mut line = String::new();
    for c in value.to_string().chars() {
        if special(c) { line += &format!("\\u{:04x}", u32::from(c)) } else { line.push(c) }
    }
    raw(&(line + "\n"));
}

/// Writes unescaped text to standard output: file contents, or input for a program. A closed pipe, as in `| head`, is no error.
/// Any other, such as a full disk, is kept for [`failure`], so that the command reports it once, at its end.
pub fn raw(text: &str) {
    let mut stream = std::io::stdout().lock();
    let written = stream.write_all(text.as_bytes()).and_then(|()| stream.flush());
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        // Only the first failure is reported.
        let _ = FAILURE.set(error.to_string());
    }
}

/// Writes text with its own ANSI colours to standard error. Its contents must have gone through [`escape`].
pub fn styled(text: &str) {
    let mut stream = std::io::stderr().lock();
    let _ = stream.write_all(text.as_bytes());
}

/// Returns the error that left standard output incomplete, if any.
pub fn failure() -> Option<&'static str> {
    FAILURE.get().map(String::as_str)
}

/// Replaces control characters other than tabs and line ends, and bidirectional overrides, with visible symbols.
pub fn escape(text: &str) -> Cow<'_, str> {
    let is_line_end = |at: usize| text[at..].starts_with("\r\n");
    let needs_escape = |(at, c): (usize, char)| match c {
        '\n' | '\t' => false,
        '\r' => !is_line_end(at),
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        c => c.is_control(),
    };
    if !text.char_indices().any(needs_escape) {
        return Cow::Borrowed(text);
    }

    let symbol = |c: char| match c {
        '\0'..='\u{1f}' => char::from_u32(0x2400 + u32::from(c)).unwrap_or('\u{fffd}'),
        '\u{7f}' => '␡',
        _ => '\u{fffd}',
    };
    let chars = text.char_indices();
    let chars = chars.map(|(at, c)| if needs_escape((at, c)) { symbol(c) } else { c });
    Cow::Owned(chars.collect())
}

/// Formats rows with their columns aligned at the left.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let cells = |column: usize| rows.iter().filter_map(move |row| row.get(column));
    let width = |column| cells(column).map(|cell| console::measure_text_width(cell)).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();

    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, width)| console::pad_str(cell, *width, console::Alignment::Left, None));
        format!("{}\n", Vec::from_iter(cells).join("   ").trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_replaces_control_characters() {
        for (text, expected) in [
            ("plain é\tword\r\nnext\n", "plain é\tword\r\nnext\n"),
            ("\u{1b}]0;title\u{7}", "␛]0;title␇"),
            ("over\rwritten\u{8}", "over␍written␈"),
            ("\u{9b}2J\u{7f}\u{202e}", "\u{fffd}2J␡\u{fffd}"),
        ] {
            assert_eq!(escape(text), expected);
        }
    }
}
