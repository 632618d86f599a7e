//! Editor features: offsets in, plain structs out.
//!
//! A [`Document`] is a compiled text with its names resolved once; every query takes much less than a millisecond, and
//! works on texts with errors too. Offsets are bytes of the document's own text; spans in results may lie in the
//! standard library or in an imported file.

mod arguments;
mod candidates;
mod complete;
mod context;
mod edits;
mod hints;
mod hover;
mod library;
mod names;
mod navigate;
mod rename;
mod symbols;
mod walk;

use std::cell::OnceCell;
use std::collections::HashMap;

use crate::compile::Compiled;
use crate::facts::NameKind;
use crate::graph::Type;
use crate::source::{FileId, Source, Span};
use crate::syntax::ast;

pub use complete::{Completion, CompletionKind};
pub use edits::{Action, format};
pub use hints::Hint;
pub use hover::Hover;
pub use library::one_line;
pub use names::DefKind;
pub use symbols::{Symbol, SymbolKind};

pub(crate) use names::Names;
use names::{Def, Mention, Target};

/// A compiled text, indexed for queries.
pub struct Document {
    compiled: Compiled,
    names: Names,
    /// For the span of a name, its index in `compiled.facts.names`, where the compiler records what it resolved to.
    meanings: HashMap<Span, usize>,
    /// For the span of an expression, its index in `compiled.facts.values`, which holds its type.
    values: HashMap<Span, usize>,
    /// Full trees of the standard library's modules, parsed on demand; compiling parses only the called functions.
    standard: Vec<(FileId, OnceCell<ast::File>)>,
}

impl Document {
    /// Looks up the names of a compiled text.
    pub fn new(compiled: Compiled) -> Self {
        let text = &compiled.sources.get(compiled.file.id).text;
        let names = Names::of(&compiled.file, text);

        let mut meanings: HashMap<Span, usize> = HashMap::new();
        for (i, occurrence) in compiled.facts.names.iter().enumerate() {
            let chosen = meanings.entry(occurrence.span).or_insert(i);
            // A function is lowered at every call; the first resolved occurrence counts.
            if compiled.facts.names[*chosen].kind == NameKind::Unknown {
                *chosen = i;
            }
        }

        let mut values = HashMap::new();
        for (i, (span, _)) in compiled.facts.values.iter().enumerate() {
            values.entry(*span).or_insert(i);
        }

        let sources = compiled.sources.iter();
        let standard = sources.filter(|(_, s)| rlhf_stdlib::module(&s.name).is_some());
        let standard = standard.map(|(id, _)| (id, OnceCell::new())).collect();
        Document { compiled, names, meanings, values, standard }
    }

    /// The result of compiling the text.
    pub fn compiled(&self) -> &Compiled {
        &self.compiled
    }

    /// The document's source.
    pub fn source(&self) -> &Source {
        self.compiled.sources.get(self.compiled.file.id)
    }

    fn text(&self, span: Span) -> &str {
        self.compiled.sources.get(span.file).slice(span)
    }

    /// The resolution of the name at a span, if lowering reached it.
    fn meaning(&self, span: Span) -> Option<&NameKind> {
        let index = *self.meanings.get(&span)?;
        let kind = &self.compiled.facts.names[index].kind;
        (*kind != NameKind::Unknown).then_some(kind)
    }

    /// The type of the expression with exactly this span.
    fn value(&self, span: Span) -> Option<&Type> {
        let index = *self.values.get(&span)?;
        Some(&self.compiled.facts.values[index].1)
    }

    /// The tree of a file.
    fn tree(&self, file: FileId) -> Option<&ast::File> {
        if file == self.compiled.file.id {
            return Some(&self.compiled.file);
        }
        if let Some((id, module)) = self.standard.iter().find(|(id, _)| *id == file) {
            let text = &self.compiled.sources.get(*id).text;
            return Some(module.get_or_init(|| crate::syntax::parse(*id, text).0));
        }
        self.compiled.libraries.iter().find(|f| f.id == file)
    }

    /// The function whose name has this span, in any file.
    fn function(&self, at: Span) -> Option<(&ast::Item, &ast::Fn)> {
        let items = self.tree(at.file)?.items.iter();
        let mut functions = items.filter_map(|item| match &item.kind {
            ast::ItemKind::Fn(f) => Some((item, f)),
            _ => None,
        });
        functions.find(|(_, f)| f.name.span == at)
    }

    /// The span of a mention's definition, in any file.
    fn defined(&self, mention: &Mention) -> Option<Span> {
        let from_facts = || {
            let index = *self.meanings.get(&mention.span)?;
            self.compiled.facts.names[index].def
        };
        match mention.target {
            Target::Def(id) => {
                let def = self.names.def(id);
                match def.kind {
                    DefKind::Import => self.imported(def),
                    _ => Some(def.span),
                }
            }
            Target::Open => from_facts().or_else(|| self.prelude(self.text(mention.span))),
            Target::Word(_) | Target::Label(_) => None,
        }
    }

    /// The function that an import names.
    fn imported(&self, import: &Def) -> Option<Span> {
        let index = *self.meanings.get(&import.span)?;
        let at = self.compiled.facts.names[index].def?;
        (at.file != import.span.file).then_some(at)
    }

    /// A function of the prelude.
    fn prelude(&self, name: &str) -> Option<Span> {
        let mut sources = self.compiled.sources.iter();
        let (file, _) = sources.find(|(_, s)| s.name == library::PRELUDE)?;
        let items = self.tree(file)?.items.iter();
        let names = items.filter_map(|item| match &item.kind {
            ast::ItemKind::Fn(f) => Some(&f.name),
            _ => None,
        });
        names.into_iter().find(|n| n.text == name).map(|n| n.span)
    }

    /// The function named by the first word of a span.
    fn called(&self, callee: Span) -> Option<(&ast::Item, &ast::Fn)> {
        let mention = self.names.at(callee.lo)?;
        self.function(self.defined(mention)?)
    }
}

/// The identifier that a text begins with.
fn first_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}
