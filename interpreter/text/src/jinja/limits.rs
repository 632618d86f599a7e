//! A template comes with a checkpoint, from anybody: how much one rendering may do.
//!
//! minijinja counts steps but not bytes, and a text that doubles fills the memory in thirty steps. So the values that a
//! template joins, repeats, filters or writes are counted too.

use std::cell::Cell;
use std::io;

use minijinja::machinery::{Token, WhitespaceConfig, tokenize};
use minijinja::value::Value;
use minijinja::{Environment, Error, ErrorKind, Template};
use serde::Serialize;

use super::Made;

/// Enough for a template that compares each of five hundred messages with all others.
const STEPS: u64 = 5_000_000;
/// Bytes of all values together.
const BYTES: usize = 256 << 20;
/// The filter that counts a value and leaves it as it is.
const COUNTED: &str = "counted_against_the_limit";

thread_local! {
    /// Of the rendering in this thread; none when it has asked for more.
    static LEFT: Cell<Option<usize>> = const { Cell::new(Some(BYTES)) };
}

pub(super) fn add(environment: &mut Environment) {
    environment.set_fuel(Some(STEPS));
    environment.add_filter(COUNTED, |value: Value| count(&value).map(|()| value));
}

/// Renders with a new allowance. Every limit ends in an error of the kind [`ErrorKind::OutOfFuel`].
pub fn render(template: &Template, variables: impl Serialize) -> Made<String> {
    LEFT.set(Some(BYTES));
    let mut written = Counted(vec![]);
    let made = template
        .render_captured_to(variables, &mut written)
        .map(drop);
    spend(0).and(made)?;
    Ok(String::from_utf8_lossy(&written.0).into_owned())
}

/// The output, with the template's own text.
struct Counted(Vec<u8>);

impl io::Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        spend(bytes.len()).map_err(io::Error::other)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Takes bytes from the allowance, before they are allocated.
pub(super) fn spend(bytes: usize) -> Made<()> {
    LEFT.set(LEFT.get().and_then(|left| left.checked_sub(bytes)));
    LEFT.get()
        .map(drop)
        .ok_or_else(|| Error::from(ErrorKind::OutOfFuel))
}

/// Spends the size of a text, or of a list without its items.
pub(super) fn count(value: &Value) -> Made<()> {
    let items = || value.len().unwrap_or(1).saturating_mul(size_of::<Value>());
    spend(value.as_str().map_or_else(items, str::len))
}

/// Spends what replacing adds to a text.
pub(super) fn replacing(text: &str, old: &str, new: &str) -> Made<()> {
    spend(text.matches(old).count().saturating_mul(new.len()))
}

/// Counts what stands before each `+`, `~`, `*` and `|`. A filter binds tighter than those, so no meaning changes.
pub(super) fn with_counting(source: &str) -> String {
    let (mut counted, mut done, mut is_behind_value) = (String::new(), 0, false);
    // What is no token is said when the template is parsed.
    for (token, span) in tokenize(
        source,
        false,
        Default::default(),
        WhitespaceConfig::default(),
    )
    .map_while(Result::ok)
    {
        if is_behind_value && matches!(token, Token::Plus | Token::Tilde | Token::Mul | Token::Pipe)
        {
            let at = span.start_offset as usize;
            counted.extend([&source[done..at], "|", COUNTED]);
            done = at;
        }
        // `f(*list)` multiplies nothing.
        is_behind_value = !matches!(token, Token::ParenOpen | Token::Comma);
    }
    counted + &source[done..]
}
