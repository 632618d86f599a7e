//! Conversions between the language's spans and kinds and those of the protocol.

use lsp_types::{CompletionItemKind, DiagnosticSeverity, Position, Range, SymbolKind, TextEdit};
use rlhf_lang::diag::Level;
use rlhf_lang::ide;
use rlhf_lang::source::{Encoding, FileId, Source, Span};

/// Converter between byte offsets in one text and positions in the editor's encoding.
#[derive(Clone, Copy)]
pub struct Positions<'s> {
    pub source: &'s Source,
    pub encoding: Encoding,
}

impl Positions<'_> {
    pub fn position(&self, offset: u32) -> Position {
        let (line, character) = self.source.position(offset, self.encoding);
        Position { line, character }
    }

    pub fn range(&self, span: Span) -> Range {
        Range { start: self.position(span.lo), end: self.position(span.hi) }
    }

    pub fn offset(&self, position: Position) -> u32 {
        self.source.offset(position.line, position.character, self.encoding)
    }

    /// Converts a range, whose ends may be in either order, to a span.
    pub fn span(&self, range: Range) -> Span {
        let start = self.offset(range.start);
        let end = self.offset(range.end);
        Span { file: FileId(0), lo: start.min(end), hi: start.max(end) }
    }

    pub fn edits(&self, edits: &[(Span, String)]) -> Vec<TextEdit> {
        let edits = edits.iter().map(|(span, text)| TextEdit { range: self.range(*span), new_text: text.clone() });
        edits.collect()
    }
}

pub fn severity(level: Level) -> DiagnosticSeverity {
    match level {
        Level::Error => DiagnosticSeverity::ERROR,
        Level::Warning => DiagnosticSeverity::WARNING,
        Level::Hint => DiagnosticSeverity::HINT,
    }
}

pub fn completion_kind(kind: ide::CompletionKind) -> CompletionItemKind {
    use ide::CompletionKind as K;
    match kind {
        K::Keyword => CompletionItemKind::KEYWORD,
        K::Operator | K::Verb | K::Function | K::Reward => CompletionItemKind::FUNCTION,
        K::Module => CompletionItemKind::MODULE,
        K::Param => CompletionItemKind::CONSTANT,
        K::Data => CompletionItemKind::STRUCT,
        K::Column | K::Member => CompletionItemKind::FIELD,
        K::Model => CompletionItemKind::CLASS,
        K::State | K::Binding | K::Argument => CompletionItemKind::VARIABLE,
        K::Axis | K::Type => CompletionItemKind::TYPE_PARAMETER,
        K::Label => CompletionItemKind::PROPERTY,
        K::Choice => CompletionItemKind::ENUM_MEMBER,
    }
}

pub fn symbol_kind(kind: ide::SymbolKind) -> SymbolKind {
    use ide::SymbolKind as K;
    match kind {
        K::Param => SymbolKind::CONSTANT,
        K::Data => SymbolKind::STRUCT,
        K::Column => SymbolKind::FIELD,
        K::Model => SymbolKind::CLASS,
        K::Reward | K::Function => SymbolKind::FUNCTION,
        K::State | K::Binding => SymbolKind::VARIABLE,
        K::Step | K::Eval => SymbolKind::METHOD,
        K::Train => SymbolKind::EVENT,
        K::Place => SymbolKind::NAMESPACE,
    }
}
