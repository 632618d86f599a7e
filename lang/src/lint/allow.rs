//! `// allow(M109): reason` silences a rule on its own line or on the next line with code.

use super::RULES;
use crate::ast::{CommentKind, File, ItemKind};
use crate::diag::{Code, Diagnostic, Level};
use crate::overrides::COMMAND_LINE;
use crate::source::{FileId, Source, Sources, Span};

/// One `// allow(CODE): reason` comment.
struct Allow {
    code: String,
    span: Span,
    /// The line that the comment applies to.
    line: usize,
    reason: bool,
    used: bool,
}

/// Removes allowed diagnostics, and reports an `allow` without a reason (L007) or an effect (L008). Codes that start
/// with E cannot be allowed: such a program has no meaning.
pub(crate) fn allow(file: &File, sources: &Sources, diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let mut allows = allowances(file, sources);
    if allows.is_empty() {
        return diagnostics;
    }

    let source = sources.get(file.id);
    let has_errors = diagnostics.iter().any(|d| d.level == Level::Error && d.is_language_error());
    let has_task =
        file.items.iter().any(|item| matches!(&item.kind, ItemKind::Use(import) if import.names_shipped_task()));

    let mut kept = vec![];
    for diagnostic in diagnostics {
        // A diagnostic about an override is allowed at the declaration that it labels.
        let mut spans = diagnostic.labels.iter().map(|label| label.span);
        let span = spans.find(|span| sources.get(span.file).name != COMMAND_LINE).filter(|span| span.file == file.id);
        let line = span.map(|span| source.line_column(span.lo).0);
        match allows.iter_mut().find(|comment| comment.code == diagnostic.code && Some(comment.line) == line) {
            Some(comment) if !diagnostic.is_language_error() => comment.used = true,
            _ => kept.push(diagnostic),
        }
    }

    for comment in allows {
        if !comment.reason {
            kept.push(
                Diagnostic::warning(
                    Code::UnexplainedAllow,
                    comment.span,
                    format!("`allow({})` gives no reason", comment.code),
                )
                .help(format!("as in `// allow({}): the reason`", comment.code)),
            );
        }

        // Graph rules do not run after errors, and some rules run only after compiling.
        let may_be_needed = has_errors || RULES.iter().any(|r| r.code == comment.code && r.is_reported_later());
        // M121 is about calls, and a score may be a call in one task and an expression in another.
        let depends_on_task = comment.code == Code::UnusedReward && has_task;
        if !comment.used && !may_be_needed && !depends_on_task {
            kept.push(
                Diagnostic::warning(
                    Code::UselessAllow,
                    comment.span,
                    format!("`allow({})` silences nothing here", comment.code),
                )
                .help("remove it, or move it directly above the line it applies to"),
            );
        }
    }
    kept
}

fn allowances(file: &File, sources: &Sources) -> Vec<Allow> {
    let source = sources.get(file.id);
    let mut allows = vec![];
    for comment in file.comments.iter().filter(|comment| comment.kind == CommentKind::Line) {
        let Some(rest) = comment.text.trim().strip_prefix("allow(") else {
            continue;
        };
        let Some((code, reason)) = rest.split_once(')') else {
            continue;
        };

        // A comment on a line of its own applies to the next line with code.
        let (mut line, _) = source.line_column(comment.span.lo);
        let is_comment =
            |n: usize| source.line(n).is_some_and(|l| l.trim_start().starts_with("//") || l.trim().is_empty());
        while is_comment(line) {
            line += 1;
        }

        allows.push(Allow {
            code: code.trim().into(),
            span: comment.span,
            line,
            reason: !reason.trim_start_matches(':').trim().is_empty(),
            used: false,
        });
    }
    allows
}

/// Whether a comment allows a code on any line of a span.
pub fn allowed_within(source: &Source, span: Span, code: Code) -> bool {
    let [first, last] = [span.lo, span.hi].map(|offset| source.line_column(offset).0);
    (first..=last).any(|line| allowed(source, line, code.as_str()))
}

/// Whether a comment on a line, counted from 1, or on the comment lines above it, allows a code.
pub fn allowed(source: &Source, line: usize, code: &str) -> bool {
    // Most programs allow nothing, and every check asks.
    if !source.text.contains("allow(") {
        return false;
    }

    let (file, _) = crate::syntax::parse(FileId(0), &source.text);
    let mut sources = Sources::default();
    sources.add(source.clone());
    let mut allows = allowances(&file, &sources).into_iter();
    allows.any(|a| a.code == code && a.line == line)
}
