//! The entry points, and the parsing of one piece.
//!
//! A *piece* is the unit that is parsed on its own: an item or statement without a block, or the head before a block's
//! `{`. An error in one piece does not stop the others from being parsed.

use std::cell::{Cell, RefCell};

use pest::Parser as _;
use pest::error::InputLocation;
use pest::iterators::Pair;

use super::ast::{self, CommentKind, ExprKind};
use super::build::Builder;
use super::cache::{self, Cached};
use super::explain::{Failure, Piece, explain};
use super::grammar::{Grammar, Rule};
use super::tokens::Tokens;
use crate::diag::{Code, Diagnostic};
use crate::edit;
use crate::source::{FileId, Span};

/// Maximum nesting depth of brackets and `if`s in one piece.
const MAX_NESTING: usize = 200;

/// Verifying a fix parses the text again, so only this many are verified. Later diagnostics get no fix.
const TRIED_FIXES: usize = 8;

/// Parses a text into a tree and its syntax errors. Every text gives a tree.
pub fn parse(file: FileId, text: &str) -> (ast::File, Vec<Diagnostic>) {
    let mut parsed = parse_with_layout(file, text);
    retain_valid_fixes(file, text, &mut parsed.diagnostics);
    (parsed.file, parsed.diagnostics)
}

/// Applies each fix on trial and parses the result. A fix is dropped if the number of errors grows and one of them
/// touches the edit, as when a word is corrected to `model` but no declaration follows.
fn retain_valid_fixes(file: FileId, text: &str, diagnostics: &mut [Diagnostic]) {
    let errors_before = diagnostics.len();
    let mut tried = 0;
    for diagnostic in diagnostics.iter_mut().filter(|diagnostic| diagnostic.fix.is_some()) {
        tried += 1;
        let is_valid = |applied: &edit::Applied| {
            let errors_after = parse_with_layout(file, &applied.text).diagnostics;
            let touches_edit = |at: Span| (applied.places.iter()).any(|p| p.lo <= at.hi && at.lo <= p.hi);
            errors_after.len() <= errors_before || !errors_after.iter().filter_map(Diagnostic::span).any(touches_edit)
        };

        let applied = match tried {
            ..=TRIED_FIXES => edit::apply(text, file, std::slice::from_ref(diagnostic)),
            _ => None,
        };
        if !applied.as_ref().is_some_and(is_valid) {
            diagnostic.fix = None;
        }
    }
}

/// Parses a text that is one expression.
pub fn parse_expression(file: FileId, text: &str) -> (ast::Expr, Vec<Diagnostic>) {
    let tokens = Tokens::scan(file, text);
    let reader = Reader::new(&tokens);
    let end = tokens.code.len();
    let expr = if end == 0 {
        let span = Span::new(file, 0, text.len());
        reader.report(Diagnostic::error(Code::Syntax, span, "expected an expression").help("as in `mean(x, T) + 1`"));
        None
    } else {
        reader.piece(Piece::Expression, 0, end, |builder, pair| builder.value(pair))
    };
    let expr = expr.unwrap_or_else(|| reader.bad(tokens.span(0, end)));
    (expr, reader.into_diagnostics())
}

/// A piece of a file for the formatter, in token indices.
#[derive(Clone, Debug)]
pub(crate) enum Node {
    /// An item or statement without a block.
    Line {
        start: usize,
        end: usize,
        /// Whether the line is a binding, `name = …`, in a block.
        bind: bool,
    },
    /// `head { body }`
    Block { start: usize, open: usize, body: Vec<Node>, close: usize },
    /// A piece that did not parse.
    Verbatim { start: usize, end: usize },
}

impl Node {
    /// The first token.
    pub fn first(&self) -> usize {
        match self {
            Node::Line { start, .. } | Node::Block { start, .. } | Node::Verbatim { start, .. } => *start,
        }
    }

    /// One past the last token.
    pub fn end(&self) -> usize {
        match self {
            Node::Line { end, .. } | Node::Verbatim { end, .. } => *end,
            Node::Block { close, .. } => close + 1,
        }
    }
}

/// A tree with the tokens and nodes that the formatter needs.
pub(crate) struct Parsed<'t> {
    pub file: ast::File,
    pub diagnostics: Vec<Diagnostic>,
    pub tokens: Tokens<'t>,
    pub nodes: Vec<Node>,
}

/// Parses, keeping tokens and pieces.
pub(crate) fn parse_with_layout(file: FileId, text: &str) -> Parsed<'_> {
    let tokens = Tokens::scan(file, text);
    let reader = Reader::new(&tokens);
    let (items, nodes) = reader.items();
    let exprs = reader.ids.get();
    let diagnostics = reader.into_diagnostics();
    let doc = doc_lines(&tokens, CommentKind::Module, 0, text.len()).unwrap_or_default();
    let file = ast::File { id: file, doc, items, comments: tokens.comments.clone(), exprs };
    Parsed { file, diagnostics, tokens, nodes }
}

/// The comments of one kind that are alone on their lines in `lo..hi`, each without its first space.
pub(crate) fn doc_lines(tokens: &Tokens, kind: CommentKind, lo: usize, hi: usize) -> Option<String> {
    let from = tokens.comments.partition_point(|c| (c.span.lo as usize) < lo);
    let lines: Vec<&str> = tokens.comments[from..]
        .iter()
        .zip(&tokens.comment_line_start[from..])
        .take_while(|(c, _)| (c.span.hi as usize) <= hi)
        .filter(|(c, alone)| c.kind == kind && **alone)
        .map(|(c, _)| c.text.strip_prefix(' ').unwrap_or(&c.text))
        .collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Reads a file piece by piece.
pub(crate) struct Reader<'a, 't> {
    pub tokens: &'a Tokens<'t>,
    pub ids: Cell<u32>,
    pub diagnostics: RefCell<Vec<Diagnostic>>,
}

impl<'a, 't> Reader<'a, 't> {
    pub fn new(tokens: &'a Tokens<'t>) -> Self {
        let reader = Reader { tokens, ids: Cell::new(0), diagnostics: RefCell::new(vec![]) };
        reader.report_hash_comments();
        reader.report_floor_divisions();
        reader
    }

    /// `# …` is read as a comment and reported once.
    fn report_hash_comments(&self) {
        let text = self.tokens.text.as_bytes();
        let comments = self.tokens.comments.iter();
        // In `'#'` the error is the single quotes.
        let is_quoted = |lo: usize| lo > 0 && text[lo - 1] == b'\'';
        let mut hashes = comments.filter(|c| {
            let lo = c.span.lo as usize;
            text.get(lo) == Some(&b'#') && !is_quoted(lo)
        });
        let Some(first) = hashes.next() else {
            return;
        };

        let lo = first.span.lo as usize;
        let mut edits = vec![(Span::new(first.span.file, lo, lo + 1), "//".to_string())];
        for other in hashes {
            let lo = other.span.lo as usize;
            edits.push((Span::new(other.span.file, lo, lo + 1), "//".to_string()));
        }
        let message = match edits.len() {
            1 => "a comment begins with `//`, not `#`".to_string(),
            n => format!("comments begin with `//`, not `#` ({n} in this file)"),
        };
        self.report(Diagnostic::error(Code::Syntax, edits[0].0, message).fix("write `//`", edits));
    }

    /// `x = r // 3`: a trailing comment that is only a number was meant as a division.
    fn report_floor_divisions(&self) {
        let comments = self.tokens.comments.iter().zip(&self.tokens.comment_line_start);
        for (comment, alone) in comments {
            let is_number = comment.text.trim().trim_end_matches(')').parse::<f64>().is_ok();
            if comment.kind != CommentKind::Line || *alone || !is_number {
                continue;
            }
            self.report(
                Diagnostic::error(Code::Syntax, comment.span, "`//` begins a comment, so nothing is divided here")
                    .help("`a / b` divides, `floor(a / b)` rounds down"),
            );
        }
    }

    pub fn report(&self, diagnostic: Diagnostic) {
        self.diagnostics.borrow_mut().push(diagnostic);
    }

    /// The number of diagnostics so far.
    pub fn reported(&self) -> usize {
        self.diagnostics.borrow().len()
    }

    /// The diagnostics, in source order.
    fn into_diagnostics(self) -> Vec<Diagnostic> {
        let mut diagnostics = self.diagnostics.into_inner();
        diagnostics.sort_by_key(|d| d.span().map_or(0, |s| s.lo));
        diagnostics
    }

    /// A `Bad` expression for text that did not parse.
    pub fn bad(&self, span: Span) -> ast::Expr {
        let id = self.ids.get();
        self.ids.set(id + 1);
        ast::Expr { id: ast::ExprId(id), span, kind: ExprKind::Bad }
    }

    /// Parses the tokens `start..end` as one piece and builds its node; a failure is reported.
    pub fn piece<T>(
        &self,
        piece: Piece,
        start: usize,
        end: usize,
        build: impl FnOnce(&Builder, Pair<'_, Rule>) -> T,
    ) -> Option<T> {
        let tokens = self.tokens;
        if let Some(deep) = too_deep(tokens, start, end) {
            self.report(
                Diagnostic::error(
                    Code::Syntax,
                    tokens.span(deep, deep + 1),
                    format!("this nests deeper than {MAX_NESTING} levels"),
                )
                .help("bind parts of it to names of their own"),
            );
            return None;
        }

        let range = tokens.span(start, end).range();
        let offset = range.start;
        match Grammar::parse(piece.rule(), &tokens.text[range]) {
            Ok(mut pairs) => {
                let builder =
                    Builder { tokens, offset, ids: &self.ids, diagnostics: &self.diagnostics, depth: Cell::new(0) };
                pairs.next().map(|pair| build(&builder, pair))
            }
            Err(error) => {
                let at = match error.location {
                    InputLocation::Pos(at) | InputLocation::Span((at, _)) => offset + at,
                };
                let expected = match error.variant {
                    pest::error::ErrorVariant::ParsingError { positives, .. } => positives,
                    pest::error::ErrorVariant::CustomError { .. } => vec![],
                };
                let failure = Failure { piece, start, end, at: tokens.index_at(at).clamp(start, end), expected };
                self.report(explain(tokens, &failure));
                None
            }
        }
    }

    /// Like [`Reader::piece`], for a statement, with caching.
    pub fn statement_piece(
        &self,
        piece: Piece,
        start: usize,
        end: usize,
        build: impl FnOnce(&Builder, Pair<'_, Rule>) -> Option<ast::StmtKind>,
    ) -> Option<ast::StmtKind> {
        let from_cache = |k| match k {
            Cached::Statement(s) => Some(s),
            Cached::Item(_) => None,
        };
        let parse = || self.piece(piece, start, end, build).flatten();
        self.cached(piece, start, end, from_cache, parse, Cached::Statement)
    }

    /// Like [`Reader::piece`], for an item without a block.
    pub fn item_piece(
        &self,
        piece: Piece,
        start: usize,
        end: usize,
        build: impl FnOnce(&Builder, Pair<'_, Rule>) -> Option<ast::ItemKind>,
    ) -> Option<ast::ItemKind> {
        let from_cache = |k| match k {
            Cached::Item(i) => Some(i),
            Cached::Statement(_) => None,
        };
        let parse = || self.piece(piece, start, end, build).flatten();
        self.cached(piece, start, end, from_cache, parse, Cached::Item)
    }

    /// Takes a piece from the cache, or else parses it and caches it if it has no diagnostics.
    fn cached<T: Clone>(
        &self,
        piece: Piece,
        start: usize,
        end: usize,
        from_cache: impl FnOnce(Cached) -> Option<T>,
        parse: impl FnOnce() -> Option<T>,
        to_cache: impl FnOnce(T) -> Cached,
    ) -> Option<T> {
        let span = self.tokens.span(start, end);
        let text = &self.tokens.text[span.range()];
        let origin = cache::Origin { file: span.file, lo: span.lo as usize, id: self.ids.get() };
        if let Some((entry, ids)) = cache::lookup(piece, text, origin)
            && let Some(entry) = from_cache(entry)
        {
            self.ids.set(origin.id + ids);
            return Some(entry);
        }

        let reported_before = self.reported();
        let parsed = parse()?;
        if self.reported() == reported_before {
            let ids = self.ids.get() - origin.id;
            cache::insert(piece, text, origin, ids, to_cache(parsed.clone()));
        }
        Some(parsed)
    }

    /// The token after the match, if `rule` matches a prefix of `start..limit`.
    pub fn prefix(&self, rule: Rule, start: usize, limit: usize) -> Option<usize> {
        if too_deep(self.tokens, start, limit).is_some() {
            return None;
        }

        let range = self.tokens.span(start, limit).range();
        let offset = range.start;
        let text = &self.tokens.text[range];
        let matched = cache::prefix_len(rule, text, || {
            let pair = Grammar::parse(rule, text).ok()?.next()?;
            Some(pair.as_span().end())
        })?;

        let end_offset = self.tokens.trim(offset, offset + matched).hi;
        Some(self.tokens.index_at(end_offset as usize).clamp(start, limit))
    }
}

/// The token at which `start..end` exceeds the nesting limit.
fn too_deep(tokens: &Tokens, start: usize, end: usize) -> Option<usize> {
    let mut depth = 0usize;
    for i in start..end {
        match tokens.at(i) {
            "(" | "[" | "{" | "if" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > MAX_NESTING {
            return Some(i);
        }
    }
    None
}
