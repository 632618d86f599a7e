//! Python idioms, each with its equivalent in this language.
//!
//! A `Failure` describes an item or statement that the grammar rejected. Its tokens are `start..end`, and `at` is the
//! first unexpected one, or `end` if the text stops too early. Each detector looks at the tokens around `at`, and
//! returns `None` if they do not show its mistake.

use super::explain::{Failure, Piece, shown};
use super::tokens::{TokenKind, Tokens};
use crate::diag::{Code, Diagnostic};
use crate::graph::Builtin;
use crate::source::Span;

/// Libraries that commonly appear as a prefix, as in `torch.exp`.
const LIBRARIES: [&str; 8] = ["torch", "np", "numpy", "jnp", "jax", "math", "tf", "F"];

fn error(span: Span, message: impl Into<String>) -> Diagnostic {
    Diagnostic::error(Code::Syntax, span, message)
}

/// Methods, names of libraries, and a second statement on one line.
pub(crate) fn find(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    if at >= end || at < start + 2 {
        return None;
    }
    match tokens.at(at) {
        "(" if at >= start + 3 && tokens.at(at - 2) == "." => Some(method(tokens, at)),
        _ => second_statement(tokens, failure),
    }
}

/// Explains a method call such as `x.mean()` or `torch.exp(x)`. Token `at` is the `(`, so the three tokens before it
/// are the receiver, the dot and the name.
fn method(tokens: &Tokens, at: usize) -> Diagnostic {
    let name = tokens.at(at - 1);
    let base = tokens.at(at - 3);
    let whole = tokens.span(at - 3, at);
    if LIBRARIES.contains(&base) {
        let prefix = Span::new(tokens.file, tokens.code[at - 3].lo, tokens.code[at - 1].lo);
        return error(whole, format!("`{base}.{name}` is written `{name}`"))
            .help("functions have no module prefix; import library functions, as in `use std.kl { k3 }`")
            .fix(format!("write `{name}`"), vec![(prefix, String::new())]);
    }

    let here = tokens.span(at - 2, at);
    match name {
        "detach" => error(here, "`x.detach()` is written `stop(x)`")
            .help("values computed above `train` are already constants inside it"),
        "item" | "float" | "int" | "cpu" | "numpy" | "tolist" => {
            error(here, format!("`.{name}()` has no meaning here"))
                .help("values need no conversion or transfer between devices")
        }
        "view" | "reshape" | "unsqueeze" | "squeeze" | "expand" | "repeat" | "permute" => {
            error(here, format!("`.{name}()` does not exist: axes have names and are never reshaped"))
                .help("values are broadcast by axis name")
        }
        "pow" => error(here, "`x.pow(2)` is written `x ^ 2`"),
        _ if matches!(Builtin::named(name), Some(Builtin::Reduce(_))) => {
            error(here, format!("`x.{name}()` is written `{name}(x)`"))
                .help(format!("with the axes to remove, as in `{name}(x, T)`"))
        }
        _ => {
            let shown = shown(tokens, at - 1);
            error(here, format!("`.{shown}` is a member, not a function"))
                .help("functions take the value as an argument, as in `mean(x, T)`")
        }
    }
}

/// `lp = logp(policy, roll) loss = …`
fn second_statement(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { piece, start, at, .. } = failure;
    if !matches!(piece, Piece::Bind | Piece::Minimize | Piece::Assert | Piece::Next | Piece::Log) {
        return None;
    }

    let depth = (start..at).fold(0i32, |depth, i| match tokens.at(i) {
        "(" | "[" | "{" => depth + 1,
        ")" | "]" | "}" => depth - 1,
        _ => depth,
    });
    let begins_binding = depth == 0 && tokens.is_name(at) && tokens.at(at + 1) == "=";
    if !begins_binding || !tokens.ends_value(at - 1) || tokens.begins_line(at) {
        return None;
    }

    let name = shown(tokens, at);
    let gap = Span::new(tokens.file, tokens.code[at - 1].hi, tokens.code[at].lo);
    let indent = " ".repeat(tokens.code[at].indent);
    Some(
        error(tokens.span(at, at + 2), format!("`{name} =` begins a second statement on this line"))
            .fix("begin a new line", vec![(gap, format!("\n{indent}"))]),
    )
}

/// `x[0]`, `x[:, -1]`: a bracket after a value that names no axes.
pub(crate) fn index(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    let mut open = vec![];
    for i in start..=at.min(end.saturating_sub(1)) {
        match tokens.at(i) {
            "(" | "[" | "{" => open.push(i),
            ")" | "]" | "}" if i < at => {
                open.pop();
            }
            _ => {}
        }
    }
    let bracket = open.last().copied().filter(|i| tokens.at(*i) == "[" && *i > start)?;
    if !tokens.ends_value(bracket - 1) {
        return None;
    }

    let inside = bracket + 1;
    let is_number = tokens.code.get(inside).is_some_and(|t| t.kind == TokenKind::Number);
    let is_slice = matches!(tokens.at(inside), ":" | "-" | "...");
    // An axis bracket never follows a plain name.
    let follows_name = tokens.is_name(bracket - 1) && bracket == at;
    if !is_number && !is_slice && !follows_name {
        return None;
    }

    let close = (inside..end).find(|i| tokens.at(*i) == "]" || tokens.begins_line(*i));
    let after_bracket = close.filter(|i| tokens.at(*i) == "]").map_or(bracket + 1, |i| i + 1);
    let span = tokens.span(bracket, after_bracket);
    Some(
        error(span, "values are not indexed with brackets")
            .help("`pick(x, G, index)` selects along an axis, `first(x, T)` and `last(x, T)` at the ends"),
    )
}

/// `from std.kl import k3`
pub(crate) fn import(tokens: &Tokens, start: usize) -> Option<Diagnostic> {
    if tokens.at(start) != "from" {
        return None;
    }
    let end = (start + 1..tokens.code.len()).find(|i| tokens.begins_line(*i)).unwrap_or(tokens.code.len());
    let import = (start + 1..end).find(|i| tokens.at(*i) == "import")?;
    let is_plain = |i: usize| tokens.is_name(i) || matches!(tokens.at(i), "." | ",");
    let path: String = (start + 1..import).map(|i| tokens.at(i)).collect();
    if path.is_empty() || import + 1 >= end || !(start + 1..end).all(is_plain) {
        return None;
    }

    let names: Vec<&str> = (import + 1..end).filter(|i| tokens.is_name(*i)).map(|i| tokens.at(i)).collect();
    let names = names.join(", ");
    let whole = tokens.span(start, end);
    Some(
        error(whole, "`from … import …` is written `use … { … }`")
            .fix(format!("write `use {path} {{ {names} }}`"), vec![(whole, format!("use {path} {{ {names} }}"))]),
    )
}

/// `'yes'`, with a fix if the closing quote is on the same line.
pub(super) fn single_quotes(tokens: &Tokens, here: Span) -> Diagnostic {
    let diagnostic = error(here, "strings use double quotes, `\"`");
    let rest = &tokens.text[here.hi as usize..];
    let line = rest.lines().next().unwrap_or_default();
    let inside = line.split('\'').next().unwrap_or_default();
    let is_unclosed = inside.len() == line.len();
    if is_unclosed || inside.contains(['"', '\\']) {
        return diagnostic;
    }

    let close = here.hi as usize + inside.len();
    let quote = |lo: usize| (Span::new(here.file, lo, lo + 1), "\"".to_string());
    diagnostic.fix("write double quotes", vec![quote(here.lo as usize), quote(close)])
}
