//! Handlers of LSP requests.

use lsp_types::{
    CodeAction, CodeActionKind, CodeActionOrCommand, CodeActionParams, CompletionItem, CompletionParams,
    CompletionResponse, CompletionTextEdit, DocumentFormattingParams, DocumentSymbol, DocumentSymbolParams,
    DocumentSymbolResponse, Documentation, GotoDefinitionParams, GotoDefinitionResponse, Hover, HoverContents,
    HoverParams, InlayHint, InlayHintKind, InlayHintLabel, InlayHintParams, Location, MarkupContent, MarkupKind,
    PrepareRenameResponse, ReferenceParams, RenameParams, TextDocumentPositionParams, TextEdit, WorkspaceEdit,
};
use rlhf_lang::ide;
use rlhf_lang::source::Span;

use crate::convert::{Positions, completion_kind, symbol_kind};
use crate::session::{Session, View};

/// A request's result, or its error message.
pub type Answer<T> = Result<Option<T>, String>;

impl Session<'_> {
    /// Returns the document at a position, and the byte offset in it.
    fn view_at(&mut self, params: &TextDocumentPositionParams) -> Option<(View<'_>, u32)> {
        let view = self.view(&params.text_document.uri)?;
        let offset = view.positions.offset(params.position);
        Some((view, offset))
    }

    pub fn hover(&mut self, params: HoverParams) -> Option<Hover> {
        let (view, offset) = self.view_at(&params.text_document_position_params)?;
        let hover = view.document.hover(offset)?;
        Some(Hover {
            contents: HoverContents::Markup(markdown(hover.markdown())),
            range: Some(view.positions.range(hover.span)),
        })
    }

    pub fn hints(&mut self, params: InlayHintParams) -> Option<Vec<InlayHint>> {
        let view = self.view(&params.text_document.uri)?;
        let hints = view.document.hints(view.positions.span(params.range));
        let hints = hints.into_iter().map(|hint| InlayHint {
            position: view.positions.position(hint.offset),
            label: InlayHintLabel::String(hint.text),
            kind: Some(InlayHintKind::TYPE),
            text_edits: None,
            tooltip: None,
            padding_left: None,
            padding_right: None,
            data: None,
        });
        Some(hints.collect())
    }

    pub fn complete(&mut self, params: CompletionParams) -> Option<CompletionResponse> {
        let (view, offset) = self.view_at(&params.text_document_position)?;
        let items = view.document.complete(offset).into_iter();
        let items = items.enumerate().map(|(order, completion)| CompletionItem {
            kind: Some(completion_kind(completion.kind)),
            detail: (!completion.detail.is_empty()).then_some(completion.detail),
            documentation: (!completion.doc.is_empty()).then(|| Documentation::MarkupContent(markdown(completion.doc))),
            sort_text: Some(format!("{order:04}")),
            filter_text: Some(completion.label.clone()),
            text_edit: Some(CompletionTextEdit::Edit(TextEdit {
                range: view.positions.range(completion.replace),
                new_text: completion.insert,
            })),
            additional_text_edits: (!completion.also.is_empty()).then(|| view.positions.edits(&completion.also)),
            label: completion.label,
            ..CompletionItem::default()
        });
        Some(CompletionResponse::Array(items.collect()))
    }

    pub fn definition(&mut self, params: GotoDefinitionParams) -> Option<GotoDefinitionResponse> {
        let (view, offset) = self.view_at(&params.text_document_position_params)?;
        let span = view.document.definition(offset)?;
        let location = view.location(&view.document.compiled().sources, span);
        location.map(GotoDefinitionResponse::Scalar)
    }

    pub fn references(&mut self, params: ReferenceParams) -> Option<Vec<Location>> {
        let (view, offset) = self.view_at(&params.text_document_position)?;
        let definition = view.document.definition(offset);
        let spans = view.document.references(offset).into_iter();
        let spans = spans.filter(|span| params.context.include_declaration || Some(*span) != definition);
        let location = |span| Location::new(view.text.uri.clone(), view.positions.range(span));
        Some(spans.map(location).collect())
    }

    pub fn renamable(&mut self, params: TextDocumentPositionParams) -> Answer<PrepareRenameResponse> {
        let Some((view, offset)) = self.view_at(&params) else {
            return Ok(None);
        };
        let span = view.document.renamable(offset)?;
        Ok(Some(PrepareRenameResponse::RangeWithPlaceholder {
            range: view.positions.range(span),
            placeholder: view.document.source().slice(span).to_string(),
        }))
    }

    pub fn rename(&mut self, params: RenameParams) -> Answer<WorkspaceEdit> {
        let Some((view, offset)) = self.view_at(&params.text_document_position) else {
            return Ok(None);
        };
        let edits = view.document.rename(offset, &params.new_name)?;
        Ok(Some(workspace_edit(&view, &edits)))
    }

    pub fn format(&mut self, params: DocumentFormattingParams) -> Option<Vec<TextEdit>> {
        let source = &self.texts.get(&params.text_document.uri)?.source;
        let edits = Vec::from_iter(ide::format(&source.text));
        let encoding = self.encoding;
        Some(Positions { source, encoding }.edits(&edits))
    }

    pub fn symbols(&mut self, params: DocumentSymbolParams) -> Option<DocumentSymbolResponse> {
        let view = self.view(&params.text_document.uri)?;
        let symbols = view.document.symbols().into_iter();
        let symbols = symbols.map(|symbol| document_symbol(symbol, &view.positions)).collect();
        Some(DocumentSymbolResponse::Nested(symbols))
    }

    pub fn actions(&mut self, params: CodeActionParams) -> Option<Vec<CodeActionOrCommand>> {
        let view = self.view(&params.text_document.uri)?;
        let compiled = view.document.compiled();
        let actions = view.document.actions(view.positions.span(params.range));
        let actions = actions.into_iter().map(|action| {
            let fixed = compiled.diagnostics.get(action.diagnostic);
            CodeActionOrCommand::CodeAction(CodeAction {
                title: action.title,
                kind: Some(CodeActionKind::QUICKFIX),
                diagnostics: fixed.map(|diagnostic| vec![view.diagnostic(&compiled.sources, diagnostic)]),
                edit: Some(workspace_edit(&view, &action.edits)),
                is_preferred: Some(true),
                ..CodeAction::default()
            })
        });
        Some(actions.collect())
    }
}

fn workspace_edit(view: &View, edits: &[(Span, String)]) -> WorkspaceEdit {
    WorkspaceEdit::new([(view.text.uri.clone(), view.positions.edits(edits))].into())
}

fn markdown(value: String) -> MarkupContent {
    MarkupContent { kind: MarkupKind::Markdown, value }
}

fn document_symbol(symbol: ide::Symbol, positions: &Positions) -> DocumentSymbol {
    let children: Vec<DocumentSymbol> =
        symbol.children.into_iter().map(|child| document_symbol(child, positions)).collect();
    #[allow(deprecated)] // the field has no default and no builder
    DocumentSymbol {
        name: symbol.name,
        detail: (!symbol.detail.is_empty()).then_some(symbol.detail),
        kind: symbol_kind(symbol.kind),
        tags: None,
        deprecated: None,
        range: positions.range(symbol.span),
        selection_range: positions.range(symbol.selection),
        children: (!children.is_empty()).then_some(children),
    }
}
