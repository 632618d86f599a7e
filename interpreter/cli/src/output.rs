//! Standard output and standard error, for text that may be cut short by a closed pipe.
//!
//! What a person reads may hold names, rows and messages of others: [`out`] and [`err`] show their control
//! characters instead of letting a terminal obey them.

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;

use serde_json::Value;

/// What kept standard output from being written, once something did.
static FAILURE: OnceLock<String> = OnceLock::new();

/// Writes text for people to standard output.
pub fn out(text: &str) {
    exact(&shown(text));
}

/// Writes text for people to standard error.
pub fn err(text: &str) {
    drawn(&shown(text));
}

/// Writes an object for scripts to standard output, on a line.
pub fn object(value: &Value) {
    // JSON leaves these as they are; outside of its strings there are none.
    let special = |c: char| c.is_control() && !c.is_ascii_control() || c == '\u{7f}';
    let mut line = String::new();
    for c in value.to_string().chars() {
        if special(c) {
            line += &format!("\\u{:04x}", u32::from(c))
        } else {
            line.push(c)
        }
    }
    exact(&(line + "\n"));
}

/// Writes text as it is to standard output: a file, or what a program reads. A reader that went away, as in
/// `| head`, is not an error; another failure, such as a full disk, is kept for [`failure`], so that a command
/// says it once, at its end.
pub fn exact(text: &str) {
    let mut stream = std::io::stdout().lock();
    let written = stream
        .write_all(text.as_bytes())
        .and_then(|()| stream.flush());
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        // Only the first failure is told.
        let _ = FAILURE.set(error.to_string());
    }
}

/// Writes a picture that has colours of its own to standard error. Its words went through [`shown`].
pub fn drawn(picture: &str) {
    let mut stream = std::io::stderr().lock();
    let _ = stream.write_all(picture.as_bytes());
}

/// Why standard output is incomplete, if it is.
pub fn failure() -> Option<&'static str> {
    FAILURE.get().map(String::as_str)
}

/// A text as a terminal may have it: a sign stands for each control character but those that end lines, and
/// for each that turns the direction of writing.
pub fn shown(text: &str) -> Cow<'_, str> {
    let ends = |at: usize| text[at..].starts_with("\r\n");
    let obeyed = |(at, c): (usize, char)| match c {
        '\n' | '\t' => false,
        '\r' => !ends(at),
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        c => c.is_control(),
    };
    if !text.char_indices().any(obeyed) {
        return Cow::Borrowed(text);
    }
    let sign = |c: char| match c {
        '\0'..='\u{1f}' => char::from_u32(0x2400 + u32::from(c)).unwrap_or('\u{fffd}'),
        '\u{7f}' => '␡',
        _ => '\u{fffd}',
    };
    let chars = text.char_indices();
    let chars = chars.map(|(at, c)| if obeyed((at, c)) { sign(c) } else { c });
    Cow::Owned(chars.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_signs_for_what_it_would_obey() {
        for (text, expected) in [
            ("plain é\tword\r\nnext\n", "plain é\tword\r\nnext\n"),
            ("\u{1b}]0;title\u{7}", "␛]0;title␇"),
            ("over\rwritten\u{8}", "over␍written␈"),
            ("\u{9b}2J\u{7f}\u{202e}", "\u{fffd}2J␡\u{fffd}"),
        ] {
            assert_eq!(shown(text), expected);
        }
    }
}
