//! The standard library, whose functions are tokenised and parsed on demand.
//!
//! It is larger than most programs, and a program uses little of it. Its modules are formatted, so every item starts at
//! the beginning of a line.

use std::borrow::Cow;
use std::ops::Range;

use super::ast::{File, Fn, Item, ItemKind, Name};
use super::parse::Reader;
use super::tokens::Tokens;
use crate::source::{FileId, Span};

/// A module of the standard library: functions and imports.
pub struct Library {
    file: FileId,
    text: Cow<'static, str>,
    functions: Vec<LazyFn>,
    /// The items other than functions.
    pub rest: File,
}

/// A function that is not parsed yet.
struct LazyFn {
    name: Name,
    range: Range<usize>,
}

impl Library {
    /// Finds the functions of a module's text.
    pub fn of(file: FileId, text: Cow<'static, str>) -> Self {
        let mut functions = vec![];
        let mut items = vec![];
        for range in pieces(&text) {
            match text[range.clone()].strip_prefix("fn ") {
                Some(rest) => {
                    let length = rest.find('(').unwrap_or(rest.len());
                    let lo = range.start + "fn ".len();
                    functions.push(LazyFn {
                        name: Name { text: rest[..length].to_string(), span: Span::new(file, lo, lo + length) },
                        range,
                    });
                }
                None => items.push(item(file, &text, range)),
            }
        }
        Library {
            file,
            text,
            functions,
            rest: File { id: file, doc: String::new(), items, comments: vec![], exprs: 0 },
        }
    }

    /// The names of its functions, in order.
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.functions.iter().map(|f| &f.name)
    }

    /// The name of a function.
    pub fn name(&self, i: usize) -> Option<&Name> {
        self.functions.get(i).map(|f| &f.name)
    }

    /// A function, parsed.
    pub fn function(&self, i: usize) -> Option<Fn> {
        let f = self.functions.get(i)?;
        match item(self.file, &self.text, f.range.clone()).kind {
            ItemKind::Fn(f) => Some(f),
            _ => None,
        }
    }

    /// Each name that the module exports, with the text of an item that defines only that name.
    fn definitions(&self) -> Vec<(&str, String)> {
        let mut definitions = vec![];
        for item in &self.rest.items {
            let ItemKind::Use(import) = &item.kind else { continue };
            let (start, _) = self.text[item.span.range()].split_once('{').unwrap_or_default();
            definitions.extend(import.names.iter().map(|name| (&*name.text, format!("{start}{{ {} }}\n", name.text))));
        }
        definitions.extend(self.functions.iter().map(|f| (&*f.name.text, self.text[f.range.clone()].to_string())));
        definitions
    }
}

/// The `shipped` text of a module, followed by the functions and imports that only a run's `stored` copy of it has. A
/// resumed run thereby gets today's corrections, and still finds a function that is no longer shipped.
pub(crate) fn with_retired_items(shipped: &'static str, stored: String) -> String {
    let current = Library::of(FileId(0), shipped.into());
    let current = current.definitions();
    let stored = Library::of(FileId(0), stored.into());

    let mut text = shipped.to_string();
    for (name, definition) in stored.definitions() {
        if current.iter().all(|(known, _)| *known != name) {
            text += &definition;
        }
    }
    text
}

/// The byte range of each item, up to the start of the next.
fn pieces(text: &str) -> Vec<Range<usize>> {
    let mut starts = vec![];
    let mut offset = 0;
    for line in text.split_inclusive('\n') {
        if line.starts_with("fn ") || line.starts_with("use ") {
            starts.push(offset);
        }
        offset += line.len();
    }

    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    starts.iter().copied().zip(ends).map(|(a, b)| a..b).collect()
}

fn item(file: FileId, text: &str, range: Range<usize>) -> Item {
    let tokens = Tokens::part(file, text, range);
    let (kind, node) = Reader::new(&tokens).item(0, tokens.code.len());
    Item { span: tokens.span(0, node.end()), doc: None, kind }
}
