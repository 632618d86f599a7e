//! A cache of parsed pieces.
//!
//! An edit changes one statement; the rest of the file, and the standard library, come from this cache. A piece is
//! keyed by its text, with spans and expression ids relative to its start, so the tree is the same as without the
//! cache. The cache is thread-local and bounded.

use std::cell::RefCell;
use std::collections::HashMap;

use super::ast::{ItemKind, StmtKind};
use super::explain::Piece;
use super::grammar::Rule;
use super::shift::{Move, Shift};
use crate::source::FileId;

/// Capacity of the cache, in bytes of source text.
const LIMIT: usize = 1 << 20;

/// The cached parse of a piece.
#[derive(Clone)]
pub(crate) enum Known {
    Statement(StmtKind),
    Item(ItemKind),
}

struct Entry {
    known: Known,
    /// The number of expression ids that the piece uses.
    ids: u32,
}

#[derive(Default)]
struct Memo {
    entries: HashMap<(Piece, Box<str>), Entry>,
    /// The length of the prefix that a rule matches in a text.
    fronts: HashMap<(Rule, Box<str>), Option<usize>>,
    bytes: usize,
}

impl Memo {
    /// Accounts for a new text; a full cache is cleared.
    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes > LIMIT {
            *self = Memo::default();
            self.bytes = bytes;
        }
    }
}

thread_local! {
    static MEMO: RefCell<Memo> = RefCell::default();
}

/// A piece's position, and the first free expression id.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub file: FileId,
    pub lo: usize,
    pub id: u32,
}

/// The cached piece, shifted to its position, with the number of ids that it uses.
pub(crate) fn recall(piece: Piece, text: &str, at: Origin) -> Option<(Known, u32)> {
    MEMO.with_borrow(|memo| {
        let entry = memo.entries.get(&(piece, text.into()))?;
        let mut known = entry.known.clone();
        let to = Move { file: at.file, bytes: at.lo as i64, ids: i64::from(at.id) };
        match &mut known {
            Known::Statement(s) => s.shift(to),
            Known::Item(i) => i.shift(to),
        }
        Some((known, entry.ids))
    })
}

/// Caches a piece that parsed without diagnostics.
pub(crate) fn remember(piece: Piece, text: &str, at: Origin, ids: u32, mut known: Known) {
    let back = Move { file: FileId(0), bytes: -(at.lo as i64), ids: -i64::from(at.id) };
    match &mut known {
        Known::Statement(s) => s.shift(back),
        Known::Item(i) => i.shift(back),
    }
    MEMO.with_borrow_mut(|memo| {
        memo.grow(text.len());
        memo.entries.insert((piece, text.into()), Entry { known, ids });
    });
}

/// The length of the prefix of `text` that `rule` matches, computed by `find` on a cache miss.
pub(crate) fn front(rule: Rule, text: &str, find: impl FnOnce() -> Option<usize>) -> Option<usize> {
    let key = (rule, Box::from(text));
    if let Some(known) = MEMO.with_borrow(|memo| memo.fronts.get(&key).copied()) {
        return known;
    }
    let found = find();
    MEMO.with_borrow_mut(|memo| {
        memo.grow(text.len());
        memo.fronts.insert(key, found);
    });
    found
}

/// Clears the cache, so that the next parse is cold.
pub fn forget() {
    MEMO.with_borrow_mut(|memo| *memo = Memo::default());
}
