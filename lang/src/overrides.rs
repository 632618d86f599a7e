//! An *override* is a `name=value` of a run. Each is a source text of its own, so a diagnostic can point at it.

use crate::source::{Source, Sources, Span};

/// The name of the source texts that hold overrides.
pub const COMMAND_LINE: &str = "command line";

/// A parsed `name=value`.
#[derive(Clone, Debug)]
pub struct Override {
    /// The name of a param or of an item, or the path of an option, such as `policy.optim.eps`.
    pub name: String,
    /// The value as it is written.
    pub value: String,
    /// The whole of `name=value`.
    pub span: Span,
}

impl Override {
    /// Adds `name=value` to the sources.
    pub(crate) fn new(name: &str, value: &str, sources: &mut Sources) -> Override {
        let text = format!("{name}={value}");
        let span = Span::new(sources.add(Source::new(COMMAND_LINE, &text)), 0, text.len());
        Override { name: name.into(), value: value.into(), span }
    }

    /// The span before the `=`.
    pub fn name_span(&self) -> Span {
        Span { hi: self.value_span().lo - 1, ..self.span }
    }

    /// The span after the `=`.
    pub fn value_span(&self) -> Span {
        Span { lo: self.span.hi - self.value.len() as u32, ..self.span }
    }

    /// The first name of the path: `policy` of `policy.optim.eps`.
    pub(crate) fn item(&self) -> &str {
        self.name.split('.').next().unwrap_or_default()
    }
}
