//! Links a diagnostic to the `name=value` that caused it. An override is in no source text, so no span can point at it.

use super::Sema;
use crate::diag::Diagnostic;

/// A diagnostic about one of the overrides of a compilation.
#[derive(Clone, Debug)]
pub struct OverrideProblem {
    /// The `name` of `name=value`.
    pub name: String,
    /// The kind of mistake.
    pub kind: OverrideProblemKind,
    /// A copy of the reported diagnostic.
    pub diagnostic: Diagnostic,
}

/// The ways in which an override can be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverrideProblemKind {
    /// The program has no param or item of this name.
    UnknownName,
    /// The value is refused.
    BadValue,
    /// The setting exists, but this run does not read it.
    NoEffect,
}

impl Sema<'_> {
    /// Reports a diagnostic about the param or item `name`, and links it to the override of that name, if there is one.
    pub(crate) fn report_override(&mut self, name: &str, kind: OverrideProblemKind, diagnostic: Diagnostic) {
        // `report` may move the diagnostic's labels, or drop it as a duplicate.
        let index = self.diagnostics.len();
        self.report(diagnostic);

        if let Some(diagnostic) = self.diagnostics.get(index).cloned()
            && self.overrides.iter().any(|(given, _)| given == name)
        {
            self.override_problems.push(OverrideProblem { name: name.into(), kind, diagnostic });
        }
    }

    /// Fails with an error about the value that was given for `name`.
    pub(crate) fn refuse_override<T>(&mut self, name: &str, error: Diagnostic) -> Option<T> {
        self.report_override(name, OverrideProblemKind::BadValue, error);
        None
    }
}
