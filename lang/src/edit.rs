//! Applies the edits of fixes to a text, without checking the result.

use crate::diag::Diagnostic;
use crate::source::{FileId, Span};

/// A text with fixes applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The text.
    pub text: String,
    /// The number of fixes applied.
    pub count: usize,
    /// The spans of the inserted text, in the new text.
    pub places: Vec<Span>,
}

/// Applies the fixes of `diagnostics` to `file` in one pass; `None` if none applies.
///
/// The first of overlapping fixes wins. A fix that edits another file or does not fit the text is skipped.
pub fn apply(text: &str, file: FileId, diagnostics: &[Diagnostic]) -> Option<Applied> {
    let mut edits: Vec<(Span, &str)> = vec![];
    let mut count = 0;
    for fix in diagnostics.iter().filter_map(|d| d.fix.as_ref()) {
        let accepted = edits.len();
        for (span, new) in &fix.edits {
            let changes_text = span.file == file && text.get(span.range()).is_some_and(|old| old != new);
            if !changes_text || edits.iter().any(|(other, _)| overlap(*span, *other)) {
                // A fix is applied completely or not at all.
                edits.truncate(accepted);
                break;
            }
            edits.push((*span, new));
        }
        if edits.len() > accepted {
            count += 1;
        }
    }
    if edits.is_empty() {
        return None;
    }

    edits.sort_by_key(|(span, _)| span.lo);
    let mut out = String::new();
    let mut places = vec![];
    let mut copied_to = 0;
    for (span, new) in edits {
        out.push_str(&text[copied_to..span.range().start]);
        let lo = out.len();
        out.push_str(new);
        places.push(Span::new(file, lo, out.len()));
        copied_to = span.range().end;
    }
    out.push_str(&text[copied_to..]);
    Some(Applied { text: out, count, places })
}

/// Whether two edits conflict: they share a byte or start at the same one.
fn overlap(a: Span, b: Span) -> bool {
    (a.lo < b.hi && b.lo < a.hi) || a.lo == b.lo
}
