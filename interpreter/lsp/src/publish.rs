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
        let (text, compiled) = (self.text, self.document.compiled());
        let own = compiled.diagnostics.iter();
        let mut all: Vec<_> = own.map(|d| self.diagnostic(&compiled.sources, d)).collect();
        if let Some((sources, of_files)) = &text.file_diagnostics {
            all.extend(of_files.iter().map(|d| self.diagnostic(sources, d)));
        }
        PublishDiagnosticsParams::new(text.uri.clone(), all, Some(text.version))
    }

    pub fn diagnostic(&self, sources: &Sources, d: &diag::Diagnostic) -> Diagnostic {
        let (document, positions) = (self.document, self.positions);
        let own = document.compiled().file.id;
        let inside = d.span().filter(|s| s.file == own);
        // A problem of an imported file is shown where it is imported.
        let span = inside
            .or_else(|| import_of(document, sources, d.span()?))
            // A problem in a data file is shown where the program names that file.
            .or_else(|| d.labels.iter().map(|l| l.span).find(|s| s.file == own));
        let range = span.map_or(Range::default(), |s| positions.range(s));
        let mut message = d.message.clone();
        for note in [first_label(d), d.help.as_deref()].into_iter().flatten() {
            message.push('\n');
            message.push_str(note);
        }
        let others = d.labels.iter().skip(usize::from(inside.is_some()));
        let related: Vec<DiagnosticRelatedInformation> = others
            .filter_map(|label| {
                let location = self.location(sources, label.span)?;
                let message = if label.text.is_empty() { d.message.clone() } else { label.text.clone() };
                Some(DiagnosticRelatedInformation { location, message })
            })
            .collect();
        let fix = d.fix.as_ref().filter(|f| f.edits.iter().all(|(s, _)| s.file == own));
        let data = fix.map(|f| serde_json::json!({ "title": f.title, "edits": positions.edits(&f.edits) }));
        let unused = d.has_code_in(&[Code::UnusedBinding, Code::UnusedParam, Code::UnusedModel]);
        Diagnostic {
            range,
            severity: Some(severity(d.level)),
            code: (!d.code.is_empty()).then(|| NumberOrString::String(d.code.clone())),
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

fn first_label(d: &diag::Diagnostic) -> Option<&str> {
    let text = d.labels.first()?.text.as_str();
    (!text.is_empty()).then_some(text)
}

/// Finds the span of the `use` path that imported a span's file.
fn import_of(document: &Document, sources: &Sources, span: Span) -> Option<Span> {
    let (_, source) = sources.iter().find(|(id, _)| *id == span.file)?;
    let items = document.compiled().file.items.iter();
    let mut uses = items.filter_map(|i| match &i.kind {
        ItemKind::Use(u) => Some(&u.path),
        _ => None,
    });
    uses.find_map(|path| match path {
        UsePath::File(name, span) => (*name == source.name).then_some(*span),
        UsePath::Dotted(_) => None,
    })
}
