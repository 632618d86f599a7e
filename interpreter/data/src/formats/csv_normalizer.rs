//! Normalizes two CSV variants that the `csv` crate misreads: spaces between a separator and an opening quote, and
//! backslash-escaped quotes as Spark and MySQL write them.

use std::io::{Read, Result};

/// A reader that rewrites these variants to standard CSV.
pub(crate) struct Normalizer<R> {
    from: R,
    separator: u8,
    /// Every cell has a leading space, not only quoted ones.
    spaced: bool,
    /// Quotes inside a cell are escaped with a backslash.
    escaped: bool,
    /// The last byte was a backslash that may escape a quote.
    slash: bool,
    place: CellState,
    /// Pending spaces that may still be dropped.
    held: usize,
    /// Output that has not been returned yet.
    ready: Vec<u8>,
    given: usize,
    /// Bytes read from the input so far.
    pub taken: u64,
    /// Bytes returned so far.
    pub passed: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum CellState {
    Start,
    Bare,
    Quoted,
    /// After a quote that closes the cell, or escapes the next one.
    Closed,
}

impl<R: Read> Normalizer<R> {
    pub(crate) fn new(from: R, separator: u8, spaced: bool, escaped: bool) -> Normalizer<R> {
        Normalizer {
            from,
            separator,
            spaced,
            escaped,
            slash: false,
            place: CellState::Start,
            held: 0,
            ready: vec![],
            given: 0,
            taken: 0,
            passed: 0,
        }
    }

    fn push(&mut self, byte: u8) {
        if self.escaped && self.place == CellState::Quoted {
            if std::mem::take(&mut self.slash) {
                self.ready.push(if byte == b'"' { b'"' } else { b'\\' });
                self.ready.push(byte);
                return;
            }
            if byte == b'\\' {
                self.slash = true;
                return;
            }
        }
        let ends = byte == self.separator || matches!(byte, b'\n' | b'\r');
        if self.place == CellState::Start {
            if byte == b' ' && self.separator != b' ' {
                self.held += 1;
                return;
            }
            if byte != b'"' && !self.spaced {
                self.ready.extend(std::iter::repeat_n(b' ', self.held));
            }
            self.held = 0;
        }
        self.place = match (self.place, byte) {
            (CellState::Start | CellState::Closed, b'"') => CellState::Quoted,
            (CellState::Quoted, b'"') => CellState::Closed,
            (CellState::Quoted, _) => CellState::Quoted,
            _ if ends => CellState::Start,
            (CellState::Closed, _) => CellState::Closed,
            _ => CellState::Bare,
        };
        self.ready.push(byte);
    }
}

impl<R: Read> Read for Normalizer<R> {
    fn read(&mut self, into: &mut [u8]) -> Result<usize> {
        while self.given == self.ready.len() {
            self.ready.clear();
            self.given = 0;
            let mut chunk = [0; 1 << 13];
            let read = self.from.read(&mut chunk)?;
            self.taken += read as u64;
            chunk[..read].iter().for_each(|byte| self.push(*byte));
            if read == 0 {
                if self.held == 0 {
                    return Ok(0);
                }
                self.ready.resize(self.held, b' ');
                self.held = 0;
            }
        }
        let size = into.len().min(self.ready.len() - self.given);
        into[..size].copy_from_slice(&self.ready[self.given..self.given + size]);
        self.given += size;
        self.passed += size as u64;
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tight(text: &str, spaced: bool) -> String {
        let mut out = String::new();
        let escaped = text.contains('\\');
        let mut tight = Normalizer::new(text.as_bytes(), b',', spaced, escaped);
        tight.read_to_string(&mut out).expect("text stays text");
        out
    }

    #[test]
    fn a_quote_after_a_space_begins_a_cell() {
        let text = "a, \"b,  \"\"c\"\",  d\"\n  \"e\" , f \"g\"\n  ";
        assert_eq!(tight(text, false), "a,\"b,  \"\"c\"\",  d\"\n\"e\" , f \"g\"\n  ");
        assert_eq!(tight(" a, b c,  d\r\n e", true), "a,b c,d\r\ne");
    }

    #[test]
    fn a_backslash_before_a_quote_is_a_second_quote() {
        let text = r#""say \"hi\", \frac{1}{2}","b""#;
        assert_eq!(tight(text, false), r#""say ""hi"", \frac{1}{2}","b""#);
    }
}
