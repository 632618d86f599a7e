//! Go to definition and find references.

use crate::source::Span;

use super::names::{Mention, Target};
use super::{Document, first_word};

impl Document {
    /// The definition of the name at an offset: in this text, in an imported file or in the standard library. For the
    /// path of a `use`, the first line of that file.
    pub fn definition(&self, offset: u32) -> Option<Span> {
        if self.in_comment(offset) {
            return None;
        }
        match self.names.at(offset) {
            Some(m) => self.defined(m).or_else(|| self.argument(m)),
            None => self.used_file(offset),
        }
    }

    /// Every mention of the name at a byte in this text, its definition included.
    pub fn references(&self, offset: u32) -> Vec<Span> {
        let Some(mention) = self.names.at(offset) else {
            return vec![];
        };
        match mention.target {
            Target::Def(id) => self.names.mentions_of(id).map(|m| m.span).collect(),
            Target::Label(_) => vec![],
            Target::Word(_) | Target::Open => {
                let word = self.text(mention.span);
                let same = |m: &&Mention| m.target == mention.target && self.text(m.span) == word;
                let mentions = self.names.mentions.iter();
                mentions.filter(same).map(|m| m.span).collect()
            }
        }
    }

    /// The parameter, in another file, that a label refers to.
    fn argument(&self, mention: &Mention) -> Option<Span> {
        let Target::Label(head) = mention.target else {
            return None;
        };
        let (_, function) = self.called(head)?;
        let label = first_word(self.text(mention.span));
        let param = function.params.iter().find(|param| param.name.text == label)?;
        Some(param.name.span)
    }

    /// The file that the path of a `use` at a byte names.
    fn used_file(&self, offset: u32) -> Option<Span> {
        use crate::syntax::ast::{ItemKind, UsePath};
        let items = self.compiled.file.items.iter();
        let mut uses = items.filter_map(|i| match &i.kind {
            ItemKind::Use(import) => Some(import),
            _ => None,
        });
        let (name, _) = uses.find_map(|import| {
            let (name, span) = match &import.path {
                UsePath::File(path, span) => (path.clone(), *span),
                UsePath::Dotted(names) => {
                    let span = names.first()?.span.to(names.last()?.span);
                    (self.text(span).to_string(), span)
                }
            };
            (span.lo <= offset && offset <= span.hi).then_some((name, span))
        })?;

        let mut sources = self.compiled.sources.iter();
        // A file cannot import itself, so the program's own source is skipped.
        let (file, _) = sources.find(|(f, s)| s.name == name && *f != self.compiled.file.id)?;
        Some(Span::new(file, 0, 0))
    }
}
