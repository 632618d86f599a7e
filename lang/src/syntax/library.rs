//! The standard library, whose functions are tokenised and parsed on demand.
//!
//! It is larger than most programs, and a program uses little of it. Its modules are formatted, so every item starts at
//! the beginning of a line.

use std::ops::Range;

use super::ast::{File, Fn, Item, ItemKind, Name};
use super::parse::Reader;
use super::tokens::Tokens;
use crate::source::{FileId, Span};

/// A module of the standard library: functions and imports.
pub(crate) struct Library {
    file: FileId,
    text: &'static str,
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
    pub fn of(file: FileId, text: &'static str) -> Self {
        let mut functions = vec![];
        let mut items = vec![];
        for range in pieces(text) {
            match text[range.clone()].strip_prefix("fn ") {
                Some(rest) => {
                    let length = rest.find('(').unwrap_or(rest.len());
                    let lo = range.start + "fn ".len();
                    functions.push(LazyFn {
                        name: Name { text: rest[..length].to_string(), span: Span::new(file, lo, lo + length) },
                        range,
                    });
                }
                None => items.push(item(file, text, range)),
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
        match item(self.file, self.text, f.range.clone()).kind {
            ItemKind::Fn(f) => Some(f),
            _ => None,
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazy_parse_equals_full_parse_for_every_module() {
        for name in rlhf_stdlib::modules().iter().chain(&["std.prelude"]) {
            let text = rlhf_stdlib::module(name).expect("it is listed");
            let (whole, diagnostics) = crate::syntax::parse(FileId(3), text);
            assert!(diagnostics.is_empty(), "{name}: {diagnostics:?}");
            let library = Library::of(FileId(3), text);
            let mut functions = 0;
            for Item { kind, span, .. } in &whole.items {
                match kind {
                    ItemKind::Fn(f) => {
                        let lazy = library.function(functions).expect("one more function");
                        assert_eq!(without_ids(&lazy), without_ids(f), "{name}, function {functions}");
                        assert_eq!(library.name(functions).map(|n| n.span), Some(f.name.span));
                        functions += 1;
                    }
                    _ => assert!(library.rest.items.iter().any(|i| i.span == *span)),
                }
            }
            assert_eq!(library.names().count(), functions, "{name}");
        }
    }

    /// A tree as text, without its expression ids, which a lazy parse counts from the item's start.
    fn without_ids(tree: &Fn) -> String {
        let text = format!("{tree:#?}");
        let lines: Vec<&str> = text.lines().collect();
        let ids = |i: usize| i > 0 && lines[i - 1].contains("ExprId(");
        let kept = (0..lines.len()).filter(|i| !ids(*i)).map(|i| lines[i]);
        kept.collect::<Vec<_>>().join("\n")
    }
}
