//! The formatter. It has no options.
//!
//! Layout is a function of the tokens, the positions of comments, and the blank lines between items and statements, so
//! formatting is idempotent. Text that does not parse is kept verbatim.

mod line;
mod print;

use crate::diag::Diagnostic;
use crate::source::FileId;
use crate::syntax::parse::{Parsed, parse_with_layout};
use crate::syntax::tokens::Tokens;

/// Lines longer than this are broken where a bracket allows it.
const WIDTH: usize = 100;

/// A formatted program.
#[derive(Clone, Debug)]
pub struct Formatted {
    /// The text.
    pub text: String,
    /// Syntax errors; their pieces are unchanged. Spans refer to the input text, as file 0.
    pub diagnostics: Vec<Diagnostic>,
}

/// Formats a program. Only white space, `;` and trailing commas change.
pub fn format(text: &str) -> Formatted {
    let parsed = parse_with_layout(FileId(0), text);
    let mut out = print::program(&parsed);
    let has_errors = !parsed.diagnostics.is_empty();
    // Leave the text unchanged if printing lost a token or is not idempotent. Error recovery reads indentation, so
    // reindenting around a syntax error can change how the text parses.
    if !same_words(&parsed, &out) || (has_errors && !is_fixed_point(&out)) {
        out = text.to_string();
    }
    Formatted { text: out, diagnostics: parsed.diagnostics }
}

/// Whether two programs differ at most in their comments and layout.
pub fn same_code(a: &str, b: &str) -> bool {
    // Line breaks can end statements, so the formatted texts are compared rather than the tokens.
    format(&without_comments(a)).text == format(&without_comments(b)).text
}

/// Removes comments and blank lines.
fn without_comments(text: &str) -> String {
    let tokens = Tokens::scan(FileId(0), text);
    let mut code = String::new();
    for (i, token) in tokens.code.iter().enumerate() {
        if token.line_start {
            code.push('\n');
            code += &" ".repeat(token.indent);
        } else {
            code.push(' ');
        }
        code += tokens.at(i);
    }
    code
}

/// Whether formatting leaves a text unchanged.
fn is_fixed_point(text: &str) -> bool {
    let again = parse_with_layout(FileId(0), text);
    let printed = print::program(&again);
    printed == text && same_words(&again, &printed)
}

/// Whether the printed text holds every token and comment of the parsed one, in order.
fn same_words(parsed: &Parsed<'_>, out: &str) -> bool {
    fn words<'a>(tokens: &'a Tokens<'_>) -> impl Iterator<Item = &'a str> {
        (0..tokens.code.len()).map(|i| tokens.at(i)).filter(|t| !matches!(*t, "," | ";"))
    }
    let printed = Tokens::scan(FileId(0), out);
    let comments = |tokens: &Tokens<'_>| -> Vec<String> { tokens.comments.iter().map(|c| c.text.clone()).collect() };
    words(&parsed.tokens).eq(words(&printed)) && comments(&parsed.tokens) == comments(&printed)
}
