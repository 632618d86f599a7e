//! Diagnostics as JSON objects, for editors and scripts: one object per problem, one problem per line.
//!
//! | key | value |
//! |---|---|
//! | `format_version` | 1; grows when a key changes its meaning or goes away |
//! | `code` | `"E031"`, the page that `rlhf explain` prints; `""` for what has no page |
//! | `level` | `"error"`, `"warning"` or `"hint"` |
//! | `message` | one line |
//! | `file`, `line`, `column`, `end_line`, `end_column` | the text to change first, or nulls; lines and columns count from 1, columns in characters, and the end is one past the last character |
//! | `help` | what would work, or null |
//! | `labels` | a list of places, each with its `text`; the first is the one above |
//! | `fix` | null, or an object of a `title` and of `edits`: places, each with the `text` to put there |

use rlhf_formats::versions;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::source::{Sources, Span};
use serde_json::{Value, json};

/// Converts a diagnostic to the object above.
pub fn object(sources: &Sources, diagnostic: &Diagnostic) -> Value {
    let text = |span, text: &str| joined([location(sources, Some(span)), json!({ "text": text })]);
    let labels: Value = diagnostic.labels.iter().map(|label| text(label.span, &label.text)).collect();
    let fix = diagnostic.fix.as_ref().map(|fix| {
        let edits: Value = fix.edits.iter().map(|(span, replacement)| text(*span, replacement)).collect();
        json!({ "title": fix.title, "edits": edits })
    });
    joined([
        json!({
            "format_version": versions::JSON_DIAGNOSTICS,
            "code": diagnostic.code,
            "level": diagnostic.level,
            "message": diagnostic.message,
        }),
        location(sources, diagnostic.span()),
        json!({ "help": diagnostic.help, "labels": labels, "fix": fix }),
    ])
}

/// Converts diagnostics to a list of objects.
pub fn objects(sources: &Sources, diagnostics: &[Diagnostic]) -> Value {
    diagnostics.iter().map(|diagnostic| object(sources, diagnostic)).collect()
}

/// Converts a diagnostic to an event of `rlhf run --json`.
pub fn event(sources: &Sources, diagnostic: &Diagnostic) -> Value {
    joined([json!({ "event": "diagnostic" }), object(sources, diagnostic)])
}

fn location(sources: &Sources, span: Option<Span>) -> Value {
    let file = span.map(|span| &sources.get(span.file).name);
    let (line, column) = span.map(|s| sources.get(s.file).line_column(s.lo)).unzip();
    let (end_line, end_column) = span.map(|s| sources.get(s.file).line_column(s.hi)).unzip();
    json!({ "file": file, "line": line, "column": column, "end_line": end_line, "end_column": end_column })
}

/// Concatenates the entries of objects.
fn joined<const N: usize>(objects: [Value; N]) -> Value {
    let entries = objects.iter().filter_map(Value::as_object).flatten();
    entries.map(|(key, value)| (key, value.clone())).collect()
}
