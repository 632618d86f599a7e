//! Conversion of diagnostics to the protocol's form.

use lsp_types::{
    Diagnostic, DiagnosticRelatedInformation, DiagnosticTag, Location, NumberOrString, PublishDiagnosticsParams, Range,
};
use rlhf_lang::diag;
use rlhf_lang::diag::Code;
use rlhf_lang::ide::Document;
use rlhf_lang::source::{Sources, Span};
use rlhf_lang::syntax::ast::{ItemKind, UsePath};

use crate::convert::{Positions, severity};
use crate::session::View;
use crate::{library, paths};

impl View<'_> {
    /// Collects all diagnostics of the document.
    pub fn diagnostics(&self) -> PublishDiagnosticsParams {
        let text = self.text;
        let compiled = self.document.compiled();
        let of_program = compiled.diagnostics.iter();
        let mut diagnostics: Vec<_> =
            of_program.map(|diagnostic| self.diagnostic(&compiled.sources, diagnostic)).collect();
        if let Some((sources, of_files)) = &text.file_diagnostics {
            diagnostics.extend(of_files.iter().map(|diagnostic| self.diagnostic(sources, diagnostic)));
        }
        PublishDiagnosticsParams::new(text.uri.clone(), diagnostics, Some(text.version))
    }

    pub fn diagnostic(&self, sources: &Sources, diagnostic: &diag::Diagnostic) -> Diagnostic {
        let document = self.document;
        let positions = self.positions;
        let this_file = document.compiled().file.id;
        let local_span = diagnostic.span().filter(|span| span.file == this_file);
        // A problem of an imported file is shown where it is imported.
        let span = local_span
            .or_else(|| import_of(document, sources, diagnostic.span()?))
            // A problem in a data file is shown where the program names that file.
            .or_else(|| diagnostic.labels.iter().map(|label| label.span).find(|span| span.file == this_file));
        let range = span.map_or(Range::default(), |span| positions.range(span));

        let mut message = diagnostic.message.clone();
        for note in [first_label(diagnostic), diagnostic.help.as_deref()].into_iter().flatten() {
            message.push('\n');
            message.push_str(note);
        }

        // If the first label is in this file, `range` shows it already. All other labels become links.
        let labels_shown = if local_span.is_some() { 1 } else { 0 };
        let other_labels = diagnostic.labels.iter().skip(labels_shown);
        let related: Vec<DiagnosticRelatedInformation> = other_labels
            .filter_map(|label| {
                let location = self.location(sources, label.span)?;
                let message = if label.text.is_empty() { diagnostic.message.clone() } else { label.text.clone() };
                Some(DiagnosticRelatedInformation { location, message })
            })
            .collect();

        let fix = diagnostic.fix.as_ref().filter(|fix| fix.edits.iter().all(|(span, _)| span.file == this_file));
        let data = fix.map(|fix| serde_json::json!({ "title": fix.title, "edits": positions.edits(&fix.edits) }));
        let unused = diagnostic.has_code_in(&[Code::UnusedBinding, Code::UnusedParam, Code::UnusedModel]);

        Diagnostic {
            range,
            severity: Some(severity(diagnostic.level)),
            code: (!diagnostic.code.is_empty()).then(|| NumberOrString::String(diagnostic.code.clone())),
            code_description: None,
            source: Some("rlhf".into()),
            message,
            related_information: (!related.is_empty()).then_some(related),
            tags: unused.then(|| vec![DiagnosticTag::UNNECESSARY]),
            data,
        }
    }

    /// Converts a span in any source of a compilation to a location.
    pub fn location(&self, sources: &Sources, span: Span) -> Option<Location> {
        // A diagnostic may refer to a source that is not in `sources`.
        let (_, source) = sources.iter().find(|(id, _)| *id == span.file)?;
        let name = &source.name;

        let uri = if span.file == self.document.compiled().file.id {
            self.text.uri.clone()
        } else if (name.starts_with("std.") || name.starts_with("task.")) && !name.ends_with(".rlhf") {
            // A standard library module is written to a file first.
            paths::uri_of(&library::write(&self.options.library, name, &source.text).ok()?)?
        } else {
            paths::uri_of(&paths::normalize(&self.text.folder().join(name)))?
        };

        let encoding = self.positions.encoding;
        let range = Positions { source, encoding }.range(span);
        Some(Location { uri, range })
    }
}

fn first_label(diagnostic: &diag::Diagnostic) -> Option<&str> {
    let text = diagnostic.labels.first()?.text.as_str();
    (!text.is_empty()).then_some(text)
}

/// Finds the span of the `use` path that imported a span's file.
fn import_of(document: &Document, sources: &Sources, span: Span) -> Option<Span> {
    let (_, source) = sources.iter().find(|(id, _)| *id == span.file)?;
    let items = document.compiled().file.items.iter();
    let mut uses = items.filter_map(|item| match &item.kind {
        ItemKind::Use(import) => Some(&import.path),
        _ => None,
    });
    uses.find_map(|path| match path {
        UsePath::File(name, span) => (*name == source.name).then_some(*span),
        UsePath::Dotted(_) => None,
    })
}
