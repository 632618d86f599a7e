//! Inlay hints with inferred types.

use crate::facts::NameKind;
use crate::source::Span;

use super::Document;
use super::names::DefKind;

/// An inlay hint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The byte offset at which the hint is shown.
    pub offset: u32,
    /// The hint's text.
    pub text: String,
}

impl Document {
    /// The types of bindings and of functions' arguments within a range of the text.
    pub fn hints(&self, range: Span) -> Vec<Hint> {
        let defs = self.names.defs.iter();
        let mut hints: Vec<Hint> = defs
            .filter(|d| range.lo <= d.span.lo && d.span.hi <= range.hi)
            .filter_map(|def| {
                let meaning = self.meaning(def.span)?;
                match (def.kind, meaning) {
                    (DefKind::Binding, NameKind::Value(_) | NameKind::Rollout(_) | NameKind::Prompt) => {
                        Some(Hint { offset: def.span.hi, text: format!(": {}", self.show(meaning)?) })
                    }
                    (DefKind::Argument, _) => {
                        let declared = def.ty?;
                        let shown = self.show(meaning)?;
                        // No hint is needed if the declared type is the same.
                        (self.text(declared) != shown)
                            .then(|| Hint { offset: declared.hi, text: format!(" as {shown}") })
                    }
                    _ => None,
                }
            })
            .collect();
        hints.sort_by_key(|h| h.offset);
        hints
    }
}
