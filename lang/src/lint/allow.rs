//! `// allow(M109): reason` silences a rule on its own line or on the next line with code.

use super::RULES;
use crate::ast::{CommentKind, File};
use crate::diag::{Code, Diagnostic, Level};
use crate::source::{FileId, Source, Sources, Span};

struct Allow {
    code: String,
    span: Span,
    /// The line that the comment applies to.
    line: usize,
    reason: bool,
    used: bool,
}

impl Allow {
    fn is_retired(&self) -> bool {
        RULES.iter().any(|rule| rule.code == self.code && rule.is_retired())
    }

    fn covers(&self, code: &str) -> bool {
        self.code == code || code == Code::FailedTrial.as_str() && self.is_retired()
    }
}

/// Removes allowed diagnostics, and reports an `allow` without a reason (L007) or an effect (L008). Codes that start
/// with E cannot be allowed: such a program has no meaning.
pub(crate) fn allow(file: &File, sources: &Sources, found: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let mut allows = allowances(file, sources);
    if allows.is_empty() {
        return found;
    }
    let text = sources.get(file.id);
    let failed = found.iter().any(|d| d.level == Level::Error && d.is_language_error());
    let mut kept: Vec<Diagnostic> = found
        .into_iter()
        .filter(|d| {
            let Some(span) = d.span().filter(|s| s.file == file.id) else {
                return true;
            };
            let (line, _) = text.line_column(span.lo);
            let allowed = allows.iter_mut().find(|a| a.covers(&d.code) && a.line == line && !d.is_language_error());
            match allowed {
                Some(a) => {
                    a.used = true;
                    false
                }
                None => true,
            }
        })
        .collect();
    for a in allows {
        if !a.reason {
            kept.push(
                Diagnostic::warning(Code::UnexplainedAllow, a.span, format!("`allow({})` gives no reason", a.code))
                    .help(format!("as in `// allow({}): the reason`", a.code)),
            );
        }
        // Graph rules do not run after errors, and data rules run elsewhere. Released programs allow M112 at token
        // means, where it is not reported.
        let is_exempt = a.code == Code::LengthWeightedLoss || a.is_retired();
        if !a.used && !is_exempt && !failed && !RULES.iter().any(|r| r.code == a.code && r.is_reported_later()) {
            kept.push(
                Diagnostic::warning(Code::UselessAllow, a.span, format!("`allow({})` silences nothing here", a.code))
                    .help("remove it, or move it directly above the line it applies to"),
            );
        }
    }
    kept
}

fn allowances(file: &File, sources: &Sources) -> Vec<Allow> {
    let text = sources.get(file.id);
    let mut allows = vec![];
    for c in file.comments.iter().filter(|c| c.kind == CommentKind::Line) {
        let Some(rest) = c.text.trim().strip_prefix("allow(") else {
            continue;
        };
        let Some((code, reason)) = rest.split_once(')') else {
            continue;
        };
        let (own, _) = text.line_column(c.span.lo);
        let mut line = own;
        let is_comment =
            |n: usize| text.line(n).is_some_and(|l| l.trim_start().starts_with("//") || l.trim().is_empty());
        while is_comment(line) {
            line += 1;
        }
        allows.push(Allow {
            code: code.trim().into(),
            span: c.span,
            line,
            reason: !reason.trim_start_matches(':').trim().is_empty(),
            used: false,
        });
    }
    allows
}

/// Whether a comment on a line, counted from 1, or on the comment lines above it, allows a code.
pub fn allowed(source: &Source, line: usize, code: &str) -> bool {
    let (file, _) = crate::syntax::parse(FileId(0), &source.text);
    let mut sources = Sources::default();
    sources.add(source.clone());
    let mut allows = allowances(&file, &sources).into_iter();
    allows.any(|a| a.code == code && a.line == line)
}
