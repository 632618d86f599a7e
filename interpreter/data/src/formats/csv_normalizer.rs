//! Normalizes two CSV variants that the `csv` crate misreads: spaces between a separator and an opening quote, and
//! backslash-escaped quotes as Spark and MySQL write them. It also ends every row with `\n`, by which that crate counts lines,
//! and notes the misplaced quotes that it would accept.

use std::collections::VecDeque;
use std::io::{Read, Result};

/// A reader that rewrites these variants to standard CSV.
pub(crate) struct Normalizer<R> {
    input: R,
    separator: u8,
    /// Every cell has a leading space, not only quoted ones.
    spaced: bool,
    /// Quotes inside a cell are escaped with a backslash.
    escaped: bool,
    /// The last byte was a backslash that may escape a quote.
    after_backslash: bool,
    /// The last byte was a carriage return that ended a row.
    after_return: bool,
    state: CellState,
    /// The index of the current cell in its row.
    cell: usize,
    /// The cells that open a quote and do not end with its closing one: an offset in the output, and the cell's index.
    pub misquoted: VecDeque<(u64, usize)>,
    /// Pending spaces that may still be dropped.
    pending_spaces: usize,
    /// The normalized text of the last chunk.
    output: Vec<u8>,
    /// Bytes of `output` that have been returned.
    output_position: usize,
    /// Bytes read from the input so far.
    pub bytes_read: u64,
    /// Bytes returned so far.
    pub bytes_returned: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum CellState {
    Start,
    Bare,
    Quoted,
    /// After a quote that closes the cell, or escapes the next one.
    Closed,
    /// In the spaces after a closing quote.
    Padded,
}

impl<R: Read> Normalizer<R> {
    pub(crate) fn new(input: R, separator: u8, spaced: bool, escaped: bool) -> Normalizer<R> {
        Normalizer {
            input,
            separator,
            spaced,
            escaped,
            after_backslash: false,
            after_return: false,
            state: CellState::Start,
            cell: 0,
            misquoted: VecDeque::new(),
            pending_spaces: 0,
            output: vec![],
            output_position: 0,
            bytes_read: 0,
            bytes_returned: 0,
        }
    }

    fn push(&mut self, byte: u8) {
        // Most bytes are within a cell and have no meaning.
        let is_special = matches!(byte, b'"' | b'\\' | b'\n' | b'\r') || byte == self.separator;
        if !is_special && !self.after_backslash && matches!(self.state, CellState::Bare | CellState::Quoted) {
            self.output.push(byte);
            return;
        }

        if std::mem::take(&mut self.after_return) && byte == b'\n' {
            return;
        }
        if self.escaped && self.state == CellState::Quoted {
            if self.after_backslash {
                self.after_backslash = false;
                // `\"` becomes `""`. Any other escape stays as it is.
                self.output.push(if byte == b'"' { b'"' } else { b'\\' });
                self.output.push(byte);
                return;
            }
            if byte == b'\\' {
                self.after_backslash = true;
                return;
            }
        }

        let ends_cell = byte == self.separator || matches!(byte, b'\n' | b'\r');
        if self.state == CellState::Start {
            if byte == b' ' && self.separator != b' ' {
                self.pending_spaces += 1;
                return;
            }
            if byte != b'"' && !self.spaced {
                self.output.extend(std::iter::repeat_n(b' ', self.pending_spaces));
            }
            self.pending_spaces = 0;
        }

        self.state = match (self.state, byte) {
            (CellState::Start | CellState::Closed, b'"') => CellState::Quoted,
            (CellState::Quoted, b'"') => CellState::Closed,
            (CellState::Quoted, _) => CellState::Quoted,
            _ if ends_cell => {
                self.cell = if byte == self.separator { self.cell + 1 } else { 0 };
                self.after_return = byte == b'\r';
                CellState::Start
            }
            (CellState::Closed | CellState::Padded, b' ' | b'\t') => CellState::Padded,
            (CellState::Closed | CellState::Padded, _) => {
                self.misquoted.push_back((self.bytes_returned + self.output.len() as u64, self.cell));
                CellState::Bare
            }
            _ => CellState::Bare,
        };
        self.output.push(if self.after_return { b'\n' } else { byte });
    }
}

impl<R: Read> Read for Normalizer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        while self.output_position == self.output.len() {
            self.output.clear();
            self.output_position = 0;
            let mut chunk = [0; 1 << 13];
            let read = self.input.read(&mut chunk)?;
            self.bytes_read += read as u64;
            chunk[..read].iter().for_each(|byte| self.push(*byte));
            if read == 0 {
                if std::mem::replace(&mut self.state, CellState::Start) == CellState::Quoted {
                    self.misquoted.push_back((self.bytes_returned - 1, self.cell));
                }
                if self.pending_spaces == 0 {
                    return Ok(0);
                }
                self.output.resize(self.pending_spaces, b' ');
                self.pending_spaces = 0;
            }
        }

        let size = buffer.len().min(self.output.len() - self.output_position);
        buffer[..size].copy_from_slice(&self.output[self.output_position..self.output_position + size]);
        self.output_position += size;
        self.bytes_returned += size as u64;
        Ok(size)
    }
}
