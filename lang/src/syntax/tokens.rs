//! The token stream of any text, used by splitting, error messages and the formatter.

use std::ops::Range;

use pest::Parser as _;

use super::ast::{Comment, CommentKind};
use super::grammar::{Grammar, Rule};
use crate::source::{FileId, Span};

/// The kind of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    Word,
    Number,
    BadNumber,
    Text,
    /// A text without its closing quote; it ends with its line.
    OpenText,
    Punct,
    /// Characters the language does not use.
    Other,
}

/// One token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    pub kind: TokenKind,
    pub lo: usize,
    pub hi: usize,
    /// Whether only white space precedes the token on its line.
    pub line_start: bool,
    /// Bytes of white space before the first token of its line.
    pub indent: usize,
}

/// The tokens of a text, with comments kept separately.
#[derive(Clone, Debug)]
pub(crate) struct Tokens<'t> {
    pub file: FileId,
    pub text: &'t str,
    pub code: Vec<Token>,
    pub comments: Vec<Comment>,
    /// For each comment, whether it is alone on its line.
    pub comment_line_start: Vec<bool>,
}

impl<'t> Tokens<'t> {
    /// Tokenises a text; this never fails.
    pub fn scan(file: FileId, text: &'t str) -> Self {
        Tokens::part(file, text, 0..text.len())
    }

    /// Tokenises a range of whole lines.
    pub fn part(file: FileId, text: &'t str, part: Range<usize>) -> Self {
        let mut tokens = Tokens { file, text, code: vec![], comments: vec![], comment_line_start: vec![] };
        let mut previous_end = part.start;
        let mut indent = 0;
        let pairs = Grammar::parse(Rule::tokens, &text[part.clone()]).expect("the rule `tokens` matches any text");

        // Whether the line so far contains only `;`, which the formatter removes.
        let mut line_is_empty = true;
        for pair in pairs.flat_map(|root| root.into_inner()) {
            let kind = match pair.as_rule() {
                Rule::EOI => break,
                Rule::comment => None,
                Rule::word => Some(TokenKind::Word),
                Rule::number => Some(TokenKind::Number),
                Rule::bad_number => Some(TokenKind::BadNumber),
                Rule::text => Some(TokenKind::Text),
                Rule::open_text => Some(TokenKind::OpenText),
                Rule::mark => Some(TokenKind::Punct),
                _ => Some(TokenKind::Other),
            };

            let span = pair.as_span();
            let lo = part.start + span.start();
            let hi = part.start + span.end();
            let gap = &text.as_bytes()[previous_end..lo];
            let newline = gap.iter().rposition(|b| matches!(b, b'\n' | b'\r'));
            let line_start = newline.is_some() || previous_end == part.start;
            if line_start {
                indent = gap.len() - newline.map_or(0, |n| n + 1);
                line_is_empty = true;
            }
            previous_end = hi;

            let Some(kind) = kind else {
                tokens.comments.push(comment(file, lo, &text[lo..hi]));
                tokens.comment_line_start.push(line_is_empty);
                continue;
            };
            line_is_empty &= &text[lo..hi] == ";";
            tokens.code.push(Token { kind, lo, hi, line_start, indent });
        }
        tokens
    }

    /// The text of token `i`; empty past the end.
    pub fn at(&self, i: usize) -> &'t str {
        self.code.get(i).map_or("", |t| &self.text[t.lo..t.hi])
    }

    /// Whether token `i` is a word.
    pub fn is_word(&self, i: usize) -> bool {
        self.code.get(i).is_some_and(|t| t.kind == TokenKind::Word)
    }

    /// Whether token `i` is a word that can be a name.
    pub fn is_name(&self, i: usize) -> bool {
        self.is_word(i) && !is_reserved(self.at(i))
    }

    /// Whether token `i` begins a line or follows a `;`.
    pub fn begins_line(&self, i: usize) -> bool {
        self.code.get(i).is_some_and(|t| t.line_start) || (i > 0 && self.at(i - 1) == ";")
    }

    /// Whether an expression can end with token `i`.
    pub fn ends_value(&self, i: usize) -> bool {
        let Some(token) = self.code.get(i) else {
            return false;
        };
        match token.kind {
            TokenKind::Word => !is_reserved(self.at(i)) || matches!(self.at(i), "true" | "false"),
            TokenKind::Number | TokenKind::BadNumber => true,
            TokenKind::Text | TokenKind::OpenText => true,
            TokenKind::Punct => matches!(self.at(i), ")" | "]" | "}"),
            TokenKind::Other => false,
        }
    }

    /// Whether token `i` can begin an expression but cannot continue one.
    pub fn begins_value(&self, i: usize) -> bool {
        let Some(token) = self.code.get(i) else {
            return false;
        };
        match token.kind {
            TokenKind::Word => !matches!(self.at(i), "then" | "else" | "and" | "or"),
            TokenKind::Punct => self.at(i) == "{",
            TokenKind::Other => false,
            _ => true,
        }
    }

    /// The span of the tokens `start..end`; an empty range gives the empty span before `start`.
    pub fn span(&self, start: usize, end: usize) -> Span {
        let lo = self.code.get(start).map_or(self.text.len(), |t| t.lo);
        let hi = match end.checked_sub(1).and_then(|last| self.code.get(last)) {
            Some(last) if end > start => last.hi,
            _ => lo,
        };
        Span::new(self.file, lo, hi)
    }

    /// `lo..hi` without the white space and comments at its end.
    pub fn trim(&self, lo: usize, hi: usize) -> Span {
        let after = self.code.partition_point(|t| t.hi <= hi);
        let end = after.checked_sub(1).map_or(lo, |last| self.code[last].hi);
        Span::new(self.file, lo, end.max(lo))
    }

    /// The first token that ends after `offset`.
    pub fn index_at(&self, offset: usize) -> usize {
        self.code.partition_point(|t| t.hi <= offset)
    }
}

/// Words that cannot be names.
pub(crate) fn is_reserved(word: &str) -> bool {
    matches!(word, "if" | "then" | "else" | "and" | "or" | "not" | "true" | "false")
}

fn comment(file: FileId, lo: usize, text: &str) -> Comment {
    let text = text.trim_end();
    let (kind, marker) = if text.starts_with("//!") {
        (CommentKind::Module, 3)
    } else if text.starts_with("///") && !text.starts_with("////") {
        (CommentKind::Doc, 3)
    } else {
        (CommentKind::Line, if text.starts_with('#') { 1 } else { 2 })
    };
    Comment { span: Span::new(file, lo, lo + text.len()), kind, text: text[marker..].to_string() }
}
