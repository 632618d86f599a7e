//! Completion at the cursor.

use crate::source::Span;

use super::Document;
use super::context::{Context, Cursor};

/// The kind of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionKind {
    Keyword,
    Operator,
    Verb,
    Function,
    Module,
    Param,
    Data,
    Column,
    Model,
    Reward,
    State,
    Argument,
    Axis,
    Binding,
    Label,
    Member,
    Type,
    Choice,
}

/// A completion candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The text shown in the list.
    pub label: String,
    /// The kind of completion.
    pub kind: CompletionKind,
    /// A type or signature; may be empty.
    pub detail: String,
    /// Documentation, as Markdown; may be empty.
    pub doc: String,
    /// The text to insert.
    pub insert: String,
    /// The span to replace.
    pub replace: Span,
    /// Sort rank; 0 is best.
    pub rank: u8,
    /// Additional edits, such as an import.
    pub also: Vec<(Span, String)>,
}

impl Document {
    /// Completions at an offset, best first; the editor filters them by the typed prefix.
    pub fn complete(&self, offset: u32) -> Vec<Completion> {
        let source = self.source();
        let mut offset = offset.min(source.text.len() as u32);
        while !source.text.is_char_boundary(offset as usize) {
            offset -= 1;
        }

        let cursor = Cursor::at(&source.text, offset);
        let replace = Span { file: self.compiled.file.id, lo: cursor.word.0, hi: cursor.word.1 };
        let mut candidates = super::candidates::Candidates::new(self, replace);

        match &cursor.context {
            Context::Nothing => {}
            Context::Member(dot) => candidates.members(*dot),
            Context::Module => candidates.modules(),
            Context::Import(path) => candidates.functions_of(path),
            Context::Item => candidates.item_keywords(),
            Context::Statement(body) => candidates.statement(body),
            Context::Type => candidates.types(),
            Context::TypeAxes => candidates.axes(),
            Context::Data => candidates.named(&[CompletionKind::Data]),
            Context::Model => candidates.named(&[CompletionKind::Model]),
            Context::Next => candidates.named(&[CompletionKind::State, CompletionKind::Model]),
            Context::Kind(item) => candidates.kinds(item),
            Context::Choice => candidates.choices(),
            Context::Words(words) => candidates.words(words),
            Context::Plan => candidates.plan(),
            Context::Value(call) => {
                if let Some(call) = call {
                    candidates.arguments(call);
                }
                let only_axes = call.as_ref().is_some_and(|c| c.list.is_some());
                if !(only_axes && candidates.has_axes()) {
                    candidates.values();
                }
            }
        }
        candidates.sorted()
    }
}
