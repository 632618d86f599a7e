//! Blocks: the statements between braces, one at a time.
//!
//! Positions are token indices: `start` is a statement's first token, `open` a block's `{`, and `limit` the end of the
//! enclosing item. Each statement gives a `Stmt` for the tree and a `Node` for the formatter. If the item's braces do
//! not balance, indentation decides where a block ends; the *margin* is the indentation of the line that opens it.

use pest::iterators::Pair;

use super::ast::*;
use super::build::{Builder, children};
use super::explain::Piece;
use super::grammar::Rule;
use super::mistakes::{foreign_opening, unclosed, unknown_statement};
use super::parse::{Node, Reader};
use super::split::{Braces, Opening, braces, opening, statement_end};
use crate::diag::{Code, Diagnostic};

/// Maximum nesting depth of blocks; the language itself needs two levels.
const MAX_BLOCKS: usize = 32;

/// The contents of a block.
pub(crate) struct Body {
    pub statements: Vec<Stmt>,
    /// The values of `return` statements, with their first tokens.
    pub returns: Vec<(usize, Expr)>,
    pub nodes: Vec<Node>,
    /// One past the block's last token.
    pub end: usize,
    /// Whether all braces in the block are balanced.
    pub balanced: bool,
}

impl Body {
    fn empty(end: usize) -> Self {
        Body { statements: vec![], returns: vec![], nodes: vec![], end, balanced: true }
    }

    /// The formatter's node for the block; a block with unbalanced braces is kept verbatim.
    pub fn node(&self, start: usize, open: usize) -> Node {
        if !self.balanced {
            return Node::Verbatim { start, end: self.end };
        }
        Node::Block { start, open, body: self.nodes.clone(), close: self.end - 1 }
    }
}

impl Reader<'_, '_> {
    /// The block of a `step` or `eval` whose `{` is token `open`.
    pub fn item_block(&self, open: usize, limit: usize) -> Body {
        let body = self.block(open, limit, 0, braces(self.tokens, open, limit));
        for (at, _) in &body.returns {
            let message = "`return` belongs in a `fn`";
            let here = self.tokens.span(*at, at + 1);
            self.report(
                Diagnostic::error(Code::Syntax, here, message)
                    .help("a block produces results through `log`, `minimize` and `next`"),
            );
        }
        body
    }

    /// Parses the block whose `{` is token `open`. `level` is its nesting depth, and `braces` the balance of its item.
    fn block(&self, open: usize, limit: usize, level: usize, braces: Braces) -> Body {
        let tokens = self.tokens;
        let mut body = Body::empty(limit);
        if level > MAX_BLOCKS {
            let message = format!("blocks nest deeper than {MAX_BLOCKS} levels");
            self.report(Diagnostic::error(Code::Syntax, tokens.span(open, open + 1), message));
            body.balanced = false;
            return body;
        }

        let margin = tokens.code[open].indent;
        let last_close = (open..limit).rev().find(|i| tokens.at(*i) == "}");
        let mut i = open + 1;
        loop {
            while i < limit && tokens.at(i) == ";" {
                i += 1;
            }
            if i >= limit {
                // An unclosed inner block that ran to the end has reported the missing `}` already.
                let is_reported = body.nodes.last().is_some_and(|n| n.end() >= limit) && !body.balanced;
                if !is_reported {
                    self.report(unclosed(tokens, open));
                }
                body.balanced = false;
                return body;
            }

            // If a `}` is missing, the block ends where the indentation does.
            let token = tokens.code[i];
            let is_close = tokens.at(i) == "}";
            let is_outdented = token.indent < margin || (!is_close && token.indent == margin && level > 0);
            if braces == Braces::Missing && token.line_start && is_outdented {
                self.report(unclosed(tokens, open));
                body.balanced = false;
                body.end = i;
                return body;
            }

            // If there is a `}` too many, it is one that does not line up with the block's head.
            let is_displaced = token.indent != margin || !token.line_start;
            if is_close && braces == Braces::Surplus && last_close != Some(i) && is_displaced {
                let message = "this `}` closes nothing";
                self.report(
                    Diagnostic::error(Code::Syntax, tokens.span(i, i + 1), message)
                        .fix("remove it", vec![(tokens.span(i, i + 1), String::new())]),
                );
                body.balanced = false;
                i += 1;
                continue;
            }

            if is_close {
                body.end = i + 1;
                return body;
            }
            i = self.statement(i, limit, level, braces, &mut body);
        }
    }

    /// Parses the statement at `start` into `body`; returns the token after it.
    fn statement(&self, start: usize, limit: usize, level: usize, braces: Braces, body: &mut Body) -> usize {
        let opening = opening(self.tokens, start);
        if opening == Some(Opening::Train) {
            return self.train(start, limit, level, braces, body);
        }
        let last_on_line = (start + 1..limit).take_while(|i| !self.tokens.begins_line(*i)).last();
        if opening.is_none()
            && let Some(open) = last_on_line.filter(|last| self.tokens.at(*last) == "{")
        {
            return self.unknown_block(start, open, limit, level, braces, body);
        }

        let end = statement_end(self.tokens, start, limit, braces).max(start + 1);
        let kind = match opening {
            Some(Opening::Bind) => self.statement_piece(Piece::Bind, start, end, bind),
            Some(Opening::Rows) => self.statement_piece(Piece::Rows, start, end, rows),
            Some(Opening::Log) => self.statement_piece(Piece::Log, start, end, log),
            Some(Opening::Assert) => self.statement_piece(Piece::Assert, start, end, assertion),
            Some(Opening::Next) => self.statement_piece(Piece::Next, start, end, next),
            Some(Opening::Minimize) => self.statement_piece(Piece::Minimize, start, end, |builder, pair| {
                let value = children(pair).next()?;
                Some(StmtKind::Minimize(builder.value(value)))
            }),
            Some(Opening::Return) => {
                // The parse cache stores a `StmtKind`, which has no variant for `return`. So the value is wrapped in
                // `Minimize` for the cache, and unwrapped below.
                let value = self.statement_piece(Piece::Return, start, end, |builder, pair| {
                    let value = children(pair).next()?;
                    Some(StmtKind::Minimize(builder.value(value)))
                });
                let value = value.and_then(|kind| match kind {
                    StmtKind::Minimize(value) => Some(value),
                    _ => None,
                });
                let is_verbatim = value.is_none();
                let value = value.unwrap_or_else(|| self.bad(self.tokens.span(start + 1, end)));
                body.returns.push((start, value));
                body.nodes.push(if is_verbatim {
                    Node::Verbatim { start, end }
                } else {
                    Node::Line { start, end, bind: false }
                });
                return end;
            }
            Some(Opening::Train) => None,
            None => {
                let diagnostic =
                    foreign_opening(self.tokens, start).unwrap_or_else(|| unknown_statement(self.tokens, start, end));
                self.report(diagnostic);
                None
            }
        };

        let bind = opening == Some(Opening::Bind);
        body.nodes.push(match kind {
            Some(_) => Node::Line { start, end, bind },
            None => Node::Verbatim { start, end },
        });

        let is_parsed = kind.is_some();
        let kind = kind.unwrap_or_else(|| self.recover_statement(opening, start, end));
        let span = self.tokens.span(start, end);
        body.statements.push(Stmt { span, kind });
        if !is_parsed && bind {
            body.statements.extend(self.further_names(start, end));
        }
        end
    }

    /// Error recovery for `x = 1 y = 2`: binds the names after the first too.
    fn further_names(&self, start: usize, end: usize) -> Vec<Stmt> {
        let tokens = self.tokens;
        let mut depth = 0usize;
        let mut names = vec![];
        for i in start + 2..end {
            match tokens.at(i) {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => depth = depth.saturating_sub(1),
                "=" if depth == 0 && tokens.is_name(i - 1) => names.push(i - 1),
                _ => {}
            }
        }

        let statement = |i: usize| Stmt {
            span: tokens.span(i, i + 1),
            kind: StmtKind::Bind {
                name: Name { text: tokens.at(i).to_string(), span: tokens.span(i, i + 1) },
                value: self.bad(tokens.span(i, i + 1)),
            },
        };
        names.into_iter().map(statement).collect()
    }

    /// Error recovery for `train policy:`: reports it once and parses the indented lines as its block.
    fn colon_block(
        &self,
        (start, colon): (usize, usize),
        limit: usize,
        level: usize,
        braces: Braces,
        body: &mut Body,
    ) -> usize {
        let tokens = self.tokens;
        self.report(
            Diagnostic::error(
                Code::Syntax,
                tokens.span(colon, colon + 1),
                "the block of `train` goes in `{ … }`, not after `:`",
            )
            .help(Piece::Train.example()),
        );

        let head = self.statement_piece(Piece::Train, start, colon, train_head);
        let margin = tokens.code[start].indent;
        let mut inner = Body::empty(limit);
        let mut i = colon + 1;
        while i < limit && tokens.code[i].indent > margin && tokens.at(i) != "}" {
            i = self.statement(i, limit, level + 1, braces, &mut inner);
        }

        let is_at_margin = tokens.code.get(i).is_some_and(|t| t.line_start && t.indent == margin);
        if i < limit && tokens.at(i) == "}" && is_at_margin && braces == Braces::Surplus {
            i += 1;
        }

        body.nodes.push(Node::Verbatim { start, end: i });
        let kind = match head {
            Some(StmtKind::Train { model, over, options, .. }) => {
                StmtKind::Train { model, over, options, body: inner.statements }
            }
            _ => StmtKind::Bad,
        };
        body.statements.push(Stmt { span: tokens.span(start, i), kind });
        i
    }

    /// The recoverable part of a statement that does not parse: its name, or the presence of a loss.
    fn recover_statement(&self, opening: Option<Opening>, start: usize, end: usize) -> StmtKind {
        let name = |i: usize| Name { text: self.tokens.at(i).to_string(), span: self.tokens.span(i, i + 1) };
        let rest = |from: usize| self.bad(self.tokens.span(from.min(end), end));
        match opening {
            Some(Opening::Bind) => StmtKind::Bind { name: name(start), value: rest(start + 2) },
            Some(Opening::Next) if self.tokens.at(start + 2) == "=" => {
                StmtKind::Next { name: name(start + 1), value: rest(start + 3) }
            }
            Some(Opening::Minimize) => StmtKind::Minimize(rest(start + 1)),
            _ => StmtKind::Bad,
        }
    }

    /// Error recovery for `trian policy { … }` or `for x in d { … }`: reports it once and still parses the statements
    /// inside.
    fn unknown_block(
        &self,
        start: usize,
        open: usize,
        limit: usize,
        level: usize,
        braces: Braces,
        body: &mut Body,
    ) -> usize {
        let diagnostic =
            foreign_opening(self.tokens, start).unwrap_or_else(|| unknown_statement(self.tokens, start, open));
        self.report(diagnostic);

        let inner = self.block(open, limit, level + 1, braces);
        body.balanced &= inner.balanced;
        body.nodes.push(Node::Verbatim { start, end: inner.end });
        let span = self.tokens.span(start, inner.end);
        body.statements.push(Stmt { span, kind: StmtKind::Bad });
        inner.end
    }

    /// Parses a `train` statement with its block into `body`; returns the token after it.
    fn train(&self, start: usize, limit: usize, level: usize, braces: Braces, body: &mut Body) -> usize {
        let tokens = self.tokens;
        let after_head = self.prefix(Rule::train_head, start, self.head_limit(start, limit));
        if let Some(colon) = after_head.filter(|head_end| *head_end < limit && tokens.at(*head_end) == ":")
            && tokens.begins_line(colon + 1)
        {
            return self.colon_block((start, colon), limit, level, braces, body);
        }

        let open_after_head = after_head.filter(|head_end| *head_end < limit && tokens.at(*head_end) == "{");
        let Some(open) = open_after_head.or_else(|| self.body_open(start, limit)) else {
            let end = statement_end(tokens, start, limit, braces).max(start + 1);
            let reported_before = self.reported();

            // Parse the head only to report its errors.
            self.piece(Piece::Train, start, end, |_, _| ());
            if self.reported() == reported_before {
                let message = "expected `{` after the head of this `train`";
                let here = tokens.span(end - 1, end);
                let help = Piece::Train.example();
                self.report(Diagnostic::error(Code::Syntax, here, message).help(help));
            }

            let span = tokens.span(start, end);
            body.statements.push(Stmt { span, kind: StmtKind::Bad });
            body.nodes.push(Node::Verbatim { start, end });
            return end;
        };

        let head = self.statement_piece(Piece::Train, start, open, train_head);
        let inner = self.block(open, limit, level + 1, braces);
        body.balanced &= inner.balanced;
        body.nodes.push(match head {
            Some(_) => inner.node(start, open),
            None => Node::Verbatim { start, end: inner.end },
        });

        let span = tokens.span(start, inner.end);
        body.returns.extend(inner.returns);
        let kind = match head {
            Some(StmtKind::Train { model, over, options, .. }) => {
                StmtKind::Train { model, over, options, body: inner.statements }
            }
            _ => StmtKind::Bad,
        };
        body.statements.push(Stmt { span, kind });
        inner.end
    }

    /// `{ a = …; return … }`: the value and the bindings.
    pub fn fn_body(&self, open: usize, limit: usize) -> (Expr, Body) {
        let tokens = self.tokens;
        let mut body = self.block(open, limit, 0, braces(tokens, open, limit));
        for statement in &body.statements {
            if !matches!(statement.kind, StmtKind::Bind { .. } | StmtKind::Bad) {
                let first = tokens.index_at(statement.span.lo as usize);
                let message = format!("`{}` cannot appear in a `fn`", tokens.at(first));
                self.report(
                    Diagnostic::error(Code::Syntax, tokens.span(first, first + 1), message)
                        .help("a `fn` body contains bindings followed by one `return`"),
                );
            }
        }

        let mut returns = std::mem::take(&mut body.returns).into_iter();
        let Some((at, value)) = returns.next() else {
            let has_bad_statement = body.statements.iter().any(|s| matches!(s.kind, StmtKind::Bad));
            if body.balanced && !has_bad_statement {
                let message = "this `fn` has no `return`";
                self.report(
                    Diagnostic::error(Code::Syntax, tokens.span(open, open + 1), message)
                        .help("as in `fn half(x: float[..]) -> float[..] { y = x / 2; return y }`"),
                );
            }
            let span = tokens.span(open, open + 1);
            return (self.bad(span), body);
        };

        let return_span = tokens.span(at, at + 1);
        if let Some((second, _)) = returns.next() {
            let message = "a `fn` has one `return`";
            self.report(
                Diagnostic::error(Code::Syntax, tokens.span(second, second + 1), message)
                    .label(return_span, "the first is here")
                    .help("choose between values with `if c then a else b`"),
            );
        } else if let Some(late) = body.statements.iter().find(|s| s.span.lo > return_span.lo) {
            self.report(
                Diagnostic::error(Code::Syntax, late.span, "this comes after the `return`")
                    .label(return_span, "the `fn` ends here"),
            );
        }
        (value, body)
    }

    /// The lines of a plan.
    pub fn place_calls(&self, open: usize, limit: usize) -> (Vec<PlaceCall>, Body) {
        let tokens = self.tokens;
        let braces = braces(tokens, open, limit);
        let mut body = Body::empty(limit);
        let mut calls = vec![];

        let mut i = open + 1;
        loop {
            match tokens.at(i) {
                _ if i >= limit => {
                    self.report(unclosed(tokens, open));
                    body.balanced = false;
                    return (calls, body);
                }
                ";" => i += 1,
                "}" => {
                    body.end = i + 1;
                    return (calls, body);
                }
                _ => {
                    let end = statement_end(tokens, i, limit, braces).max(i + 1);
                    let parsed = self.piece(Piece::PlaceCall, i, end, place_call).flatten();
                    body.nodes.push(match parsed {
                        Some(_) => Node::Line { start: i, end, bind: false },
                        None => Node::Verbatim { start: i, end },
                    });
                    let span = tokens.span(i, end);
                    calls.extend(parsed.map(|call| PlaceCall { span, ..call }));
                    i = end;
                }
            }
        }
    }
}

fn bind(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let value = builder.value(parts.next()?);
    Some(StmtKind::Bind { name, value })
}

fn next(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let value = builder.value(parts.next()?);
    Some(StmtKind::Next { name, value })
}

fn assertion(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let mut parts = children(pair).map(|part| builder.value(part));
    Some(StmtKind::Assert { condition: parts.next()?, message: parts.next() })
}

fn rows(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let mut parts = children(pair);
    Some(StmtKind::Rows {
        name: builder.name(parts.next()?),
        of: builder.name(parts.next()?),
        cond: builder.value(parts.next()?),
        options: parts.filter_map(|arg| builder.arg(arg)).collect(),
    })
}

fn log(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let metrics = children(pair).filter_map(|metric| {
        let mut parts = children(metric);
        let name = builder.name(parts.next()?);
        Some((name, builder.value(parts.next()?)))
    });
    Some(StmtKind::Log(metrics.collect()))
}

/// The head of a `train`; its body is parsed separately.
fn train_head(builder: &Builder, pair: Pair<'_, Rule>) -> Option<StmtKind> {
    let mut parts = children(pair).filter(|p| p.as_rule() != Rule::kw_train).peekable();
    let model = builder.name(parts.next()?);
    let over = parts.next_if(|p| p.as_rule() == Rule::name).map(|p| builder.name(p));
    Some(StmtKind::Train { model, over, options: parts.filter_map(|arg| builder.arg(arg)).collect(), body: vec![] })
}

fn place_call(builder: &Builder, pair: Pair<'_, Rule>) -> Option<PlaceCall> {
    let span = builder.span(&pair);
    let mut train = false;
    let mut name = None;
    let mut devices = None;
    let mut options = vec![];
    for part in children(pair) {
        match part.as_rule() {
            Rule::kw_train => train = true,
            Rule::name => name = Some(builder.name(part)),
            Rule::expr => devices = Some(builder.expr(part)),
            _ => options = builder.args(part),
        }
    }
    Some(PlaceCall { span, train, name: name?, devices: devices?, options })
}
