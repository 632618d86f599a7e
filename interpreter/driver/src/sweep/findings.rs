//! The diagnostics of a sweep's variants: each distinct one once, with the variants that have it.

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::{Sources, Span};

use crate::error::has_errors;
use crate::{Error, ErrorKind, Result};

/// Maximum number of variants that a diagnostic names.
const MAX_NAMED_VARIANTS: usize = 4;

/// Diagnostics, with the source texts that they point into.
#[derive(Debug, Default)]
pub struct Findings {
    /// Each distinct diagnostic, with the names of the variants that have it.
    entries: Vec<(Diagnostic, Vec<String>)>,
    sources: Sources,
    is_usage: bool,
}

impl Findings {
    /// Adds the diagnostics of a variant.
    pub fn add(&mut self, variant: &str, diagnostics: Vec<Diagnostic>, sources: &Sources) {
        for mut diagnostic in diagnostics {
            diagnostic.labels.retain_mut(|label| self.remap_span(&mut label.span, sources));
            for (span, _) in diagnostic.fix.iter_mut().flat_map(|fix| &mut fix.edits) {
                self.remap_span(span, sources);
            }
            match self.entries.iter_mut().find(|(known, _)| *known == diagnostic) {
                Some((_, variants)) if variants.last().is_some_and(|last| last == variant) => {}
                Some((_, variants)) => variants.push(variant.into()),
                None => self.entries.push((diagnostic, vec![variant.into()])),
            }
        }
    }

    /// Adds the error of a variant.
    pub fn add_error(&mut self, variant: &str, error: Error) {
        self.is_usage |= error.kind == ErrorKind::Usage;
        self.add(variant, error.diagnostics, &error.sources);
    }

    /// Whether a warning with this code and message is among the findings.
    pub fn has(&self, diagnostic: &Diagnostic) -> bool {
        let is_same =
            |(known, _): &(Diagnostic, _)| (&known.code, &known.message) == (&diagnostic.code, &diagnostic.message);
        diagnostic.level != Level::Error && self.entries.iter().any(is_same)
    }

    /// Returns the warnings, or fails if there is an error. A diagnostic that not all of the `total` variants have names them.
    pub fn conclude(&self, total: usize) -> Result<(Vec<Diagnostic>, Sources)> {
        let with_variant_names = |(diagnostic, variants): &(Diagnostic, Vec<String>)| {
            let mut diagnostic = diagnostic.clone();
            if variants.len() < total {
                let names = variants.iter().take(MAX_NAMED_VARIANTS).map(|name| format!("`{name}`"));
                let more = match variants.len().saturating_sub(MAX_NAMED_VARIANTS) {
                    0 => String::new(),
                    more => format!(" and {more} more"),
                };
                diagnostic.message += &format!(" (in {}{more})", Vec::from_iter(names).join(", "));
            }
            diagnostic
        };

        let diagnostics: Vec<Diagnostic> = self.entries.iter().map(with_variant_names).collect();
        if !has_errors(&diagnostics) {
            return Ok((diagnostics, self.sources.clone()));
        }

        let mut error = Error::from(diagnostics).with_sources(&self.sources);
        if self.is_usage {
            error.kind = ErrorKind::Usage;
        }
        Err(error)
    }

    /// Remaps a span from `sources` to the same text in the findings' sources; false if `sources` lacks its file.
    fn remap_span(&mut self, span: &mut Span, sources: &Sources) -> bool {
        let Some((_, source)) = sources.iter().find(|(id, _)| *id == span.file) else {
            return false;
        };
        let known = self.sources.iter().find(|(_, s)| s.name == source.name && s.text == source.text);
        let known = known.map(|(id, _)| id);
        span.file = known.unwrap_or_else(|| self.sources.add(source.clone()));
        true
    }
}
