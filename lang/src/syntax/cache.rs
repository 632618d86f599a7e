//! A cache of parsed pieces.
//!
//! An edit changes one statement; the rest of the file, and the standard library, come from this cache. A piece is
//! keyed by its text, with spans and expression ids relative to its start, so the tree is the same as without the
//! cache. The cache is thread-local and bounded.
//!
//! A *piece* is the unit that is parsed on its own: an item or statement without a block, or the head before a block's
//! `{`.

use std::cell::RefCell;
use std::collections::HashMap;

use super::ast::{ItemKind, StmtKind};
use super::explain::Piece;
use super::grammar::Rule;
use super::shift::{Offset, Shift};
use crate::source::FileId;

/// Capacity of the cache, in bytes of source text.
const LIMIT: usize = 1 << 20;

/// The cached parse of a piece.
#[derive(Clone)]
pub(crate) enum Cached {
    Statement(StmtKind),
    Item(ItemKind),
}

struct Entry {
    cached: Cached,
    /// The number of expression ids that the piece uses.
    ids: u32,
}

#[derive(Default)]
struct Cache {
    entries: HashMap<(Piece, Box<str>), Entry>,
    /// The length of the prefix that a rule matches in a text.
    prefixes: HashMap<(Rule, Box<str>), Option<usize>>,
    bytes: usize,
}

impl Cache {
    /// Accounts for a new text; a full cache is cleared.
    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes > LIMIT {
            *self = Cache::default();
            self.bytes = bytes;
        }
    }
}

thread_local! {
    static CACHE: RefCell<Cache> = RefCell::default();
}

/// A piece's position, and the first free expression id.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub file: FileId,
    pub lo: usize,
    pub id: u32,
}

/// The cached piece, shifted to its position, with the number of ids that it uses.
pub(crate) fn lookup(piece: Piece, text: &str, origin: Origin) -> Option<(Cached, u32)> {
    CACHE.with_borrow(|cache| {
        let entry = cache.entries.get(&(piece, text.into()))?;
        let mut cached = entry.cached.clone();
        let to_absolute = Offset { file: origin.file, bytes: origin.lo as i64, ids: i64::from(origin.id) };
        match &mut cached {
            Cached::Statement(s) => s.shift(to_absolute),
            Cached::Item(i) => i.shift(to_absolute),
        }
        Some((cached, entry.ids))
    })
}

/// Caches a piece that parsed without diagnostics.
pub(crate) fn insert(piece: Piece, text: &str, origin: Origin, ids: u32, mut cached: Cached) {
    let to_relative = Offset { file: FileId(0), bytes: -(origin.lo as i64), ids: -i64::from(origin.id) };
    match &mut cached {
        Cached::Statement(s) => s.shift(to_relative),
        Cached::Item(i) => i.shift(to_relative),
    }
    CACHE.with_borrow_mut(|cache| {
        cache.grow(text.len());
        cache.entries.insert((piece, text.into()), Entry { cached, ids });
    });
}

/// The length of the prefix of `text` that `rule` matches, computed by `find` on a cache miss.
pub(crate) fn prefix_len(rule: Rule, text: &str, find: impl FnOnce() -> Option<usize>) -> Option<usize> {
    let key = (rule, Box::from(text));
    if let Some(cached) = CACHE.with_borrow(|cache| cache.prefixes.get(&key).copied()) {
        return cached;
    }

    let length = find();
    CACHE.with_borrow_mut(|cache| {
        cache.grow(text.len());
        cache.prefixes.insert(key, length);
    });
    length
}

/// Clears the cache, so that the next parse is cold.
pub fn forget() {
    CACHE.with_borrow_mut(|cache| *cache = Cache::default());
}
