//! Formatting and fixes as edits.

use crate::source::{FileId, Span};

use super::Document;

/// A code action: the fix of a diagnostic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// A short description.
    pub title: String,
    /// Index of the diagnostic that the action fixes.
    pub diagnostic: usize,
    /// Replacements in this document, none overlapping another.
    pub edits: Vec<(Span, String)>,
}

/// The edit that formats a text; `None` if it is already formatted.
pub fn format(text: &str) -> Option<(Span, String)> {
    let new = crate::fmt::format(text).text;
    if new == text {
        return None;
    }

    // Replace only the part between the common prefix and the common suffix.
    let same = |(a, b): &(char, char)| a == b;
    let width = |(c, _): (char, char)| c.len_utf8();
    let prefix_len: usize = text.chars().zip(new.chars()).take_while(same).map(width).sum();
    let old_rest = &text[prefix_len..];
    let new_rest = &new[prefix_len..];
    let backwards = old_rest.chars().rev().zip(new_rest.chars().rev());
    let suffix_len: usize = backwards.take_while(same).map(width).sum();

    let span = Span::new(FileId(0), prefix_len, text.len() - suffix_len);
    Some((span, new_rest[..new_rest.len() - suffix_len].to_string()))
}

impl Document {
    /// The fixes of diagnostics that touch a range of this text.
    pub fn actions(&self, range: Span) -> Vec<Action> {
        let main_file = self.compiled.file.id;
        let diagnostics = self.compiled.diagnostics.iter().enumerate();
        diagnostics
            .filter_map(|(i, problem)| {
                let at = problem.span()?;
                let fix = problem.fix.as_ref()?;
                let touches = at.file == main_file && at.lo <= range.hi && range.lo <= at.hi;
                let is_local = fix.edits.iter().all(|(s, _)| s.file == main_file);
                (touches && is_local).then(|| Action {
                    title: fix.title.clone(),
                    diagnostic: i,
                    edits: fix.edits.clone(),
                })
            })
            .collect()
    }
}
