//! Items: finding them, and building each from its piece.
//!
//! A *piece* is the unit that is parsed on its own: an item or statement without a block, or the head before a block's
//! `{`. An *item* is a top-level declaration. Positions are token indices: `start` is the item's first token, and
//! `limit` the next item boundary. Each item also gives a `Node`, which is its layout for the formatter.

use pest::iterators::Pair;

use super::ast::*;
use super::build::{Builder, children};
use super::explain::Piece;
use super::grammar::Rule;
use super::mistakes::{foreign_opening, swallowed, unknown_item};
use super::parse::{Node, Reader, doc_lines};
use super::split::{item_boundaries, item_end, statement_starts};
use crate::diag::{Code, Diagnostic};

impl Reader<'_, '_> {
    /// All items of the file, and their pieces.
    pub fn items(&self) -> (Vec<Item>, Vec<Node>) {
        let count = self.tokens.code.len();
        let mut starts = item_boundaries(self.tokens);
        starts.push(count);

        let mut items = vec![];
        let mut nodes = vec![];
        let mut previous_end = 0;
        for (boundary, limit) in starts.iter().zip(starts.iter().skip(1)) {
            let mut start = *boundary;
            while start < *limit {
                if self.tokens.at(start) == ";" {
                    start += 1;
                    continue;
                }

                let (kind, node) = self.item(start, *limit);
                let end = node.end().max(start + 1);
                let span = self.tokens.span(start, end);
                let doc = doc_lines(self.tokens, CommentKind::Doc, previous_end, span.lo as usize);
                previous_end = span.hi as usize;
                items.push(Item { span, doc, kind });
                nodes.push(node);
                start = end;
            }
        }
        (items, nodes)
    }

    pub fn item(&self, start: usize, limit: usize) -> (ItemKind, Node) {
        match self.tokens.at(start) {
            "use" => self.line(Piece::Use, start, limit, use_item),
            "param" => self.line(Piece::Param, start, limit, param),
            "data" => self.line(Piece::Data, start, limit, data),
            "model" => self.line(Piece::Model, start, limit, model),
            "reward" => self.line(Piece::Reward, start, limit, reward),
            "env" => self.line(Piece::Env, start, limit, environment),
            "state" => self.line(Piece::State, start, limit, state),
            "fn" => self.function(start, limit),
            "step" => self.block_item(Piece::Step, start, limit),
            "eval" => self.block_item(Piece::Eval, start, limit),
            "place" => self.block_item(Piece::Place, start, limit),
            _ => {
                let diagnostic =
                    foreign_opening(self.tokens, start).unwrap_or_else(|| unknown_item(self.tokens, start, limit));
                self.report(diagnostic);
                (self.bad_item(start, limit), Node::Verbatim { start, end: limit })
            }
        }
    }

    /// The placeholder for an item that does not parse. It keeps the item's name if there is one, so that later stages
    /// know which name is affected by the error.
    fn bad_item(&self, start: usize, end: usize) -> ItemKind {
        let keywords = ["param", "data", "model", "reward", "env", "state", "fn", "def"];
        let has_name = keywords.contains(&self.tokens.at(start)) && start + 1 < end && self.tokens.is_name(start + 1);
        ItemKind::Bad(has_name.then(|| Name {
            text: self.tokens.at(start + 1).to_string(),
            span: self.tokens.span(start + 1, start + 2),
        }))
    }

    /// An item without a block.
    fn line(
        &self,
        piece: Piece,
        start: usize,
        limit: usize,
        build: impl FnOnce(&Builder, Pair<'_, Rule>) -> Option<ItemKind>,
    ) -> (ItemKind, Node) {
        let end = item_end(self.tokens, start, limit);
        match self.item_piece(piece, start, end, build) {
            Some(kind) => (kind, Node::Line { start, end, bind: false }),
            None => (self.bad_item(start, end), Node::Verbatim { start, end }),
        }
    }

    fn function(&self, start: usize, limit: usize) -> (ItemKind, Node) {
        let Some(after_head) = self.prefix(Rule::fn_head, start, self.fn_head_limit(start, limit)) else {
            let end = item_end(self.tokens, start, limit);
            let head_end = self.body_open(start, end).unwrap_or(end);

            // Parse the head only to report its errors.
            self.piece(Piece::Fn, start, head_end, |_, _| ());
            return (self.bad_item(start, end), Node::Verbatim { start, end });
        };

        if self.tokens.at(after_head) != "{" {
            return self.line(Piece::FnExpr, start, limit, |builder, pair| {
                let mut parts = children(pair);
                let (name, params, result) = fn_head(builder, parts.next()?)?;
                Some(ItemKind::Fn(Fn { name, params, result, bindings: vec![], value: builder.value(parts.next()?) }))
            });
        }

        let signature = self.item_piece(Piece::Fn, start, after_head, fn_without_body);
        let (value, body) = self.fn_body(after_head, limit);
        let node = body.node(start, after_head);
        let fallback = self.bad_item(start, after_head);
        let kind = match signature {
            Some(ItemKind::Fn(f)) => ItemKind::Fn(Fn { bindings: body.statements, value, ..f }),
            _ => fallback,
        };
        (kind, node)
    }

    /// The first statement that begins a line after the head at `start`, or `limit`.
    pub fn head_limit(&self, start: usize, limit: usize) -> usize {
        let starts = |i: &usize| statement_starts(self.tokens, *i);
        (start + 1..limit).find(starts).unwrap_or(limit)
    }

    /// The index after the first `{` or `=` outside the parentheses of the `fn` at `start`.
    fn fn_head_limit(&self, start: usize, limit: usize) -> usize {
        let mut depth = 0usize;
        for i in start..limit {
            match self.tokens.at(i) {
                "(" | "[" => depth += 1,
                ")" | "]" => depth = depth.saturating_sub(1),
                "{" | "=" if depth == 0 => return i + 1,
                _ => {}
            }
        }
        limit
    }

    /// `step`, `eval` and `place`: a head and a block.
    fn block_item(&self, piece: Piece, start: usize, limit: usize) -> (ItemKind, Node) {
        let head_rule = match piece {
            Piece::Step => Rule::step_head,
            Piece::Eval => Rule::eval_head,
            _ => Rule::place_head,
        };
        let head_end = self.prefix(head_rule, start, self.head_limit(start, limit));
        let Some(open) = head_end.filter(|head_end| self.tokens.at(*head_end) == "{" && *head_end < limit) else {
            return (ItemKind::Bad(None), self.broken_block(piece, start, head_end, limit));
        };

        if piece == Piece::Place {
            let head = self.piece(piece, start, open, place_head).flatten();
            let (calls, body) = self.place_calls(open, limit);
            let node = body.node(start, open);
            let kind = head
                .map_or(ItemKind::Bad(None), |(program, cluster)| ItemKind::Place(Place { program, cluster, calls }));
            return (kind, node);
        }

        let head = self.item_piece(piece, start, open, block_head);
        let body = self.item_block(open, limit);
        let node = body.node(start, open);
        let kind = match head {
            Some(ItemKind::Step(step)) => ItemKind::Step(Step { body: body.statements, ..step }),
            Some(ItemKind::Eval(eval)) => ItemKind::Eval(Eval { body: body.statements, ..eval }),
            _ => ItemKind::Bad(None),
        };
        (kind, node)
    }

    /// Reports a head that does not parse, and still parses the statements after it.
    fn broken_block(&self, piece: Piece, start: usize, head_end: Option<usize>, limit: usize) -> Node {
        let Some(open) = self.body_open(start, limit) else {
            let end = head_end.unwrap_or_else(|| item_end(self.tokens, start, limit));
            let reported_before = self.reported();
            self.piece(piece, start, end, |_, _| ());
            if self.reported() == reported_before {
                let noun = piece.noun();
                let at = self.tokens.span(end - 1, end);
                let message = format!("expected `{{` after the head of this {noun}");
                let missing_brace = || Diagnostic::error(Code::Syntax, at, message).help(piece.example());
                self.report(swallowed(self.tokens, start, limit).unwrap_or_else(missing_brace));
            }
            return Node::Verbatim { start, end: limit };
        };

        self.piece(piece, start, open, |_, _| ());
        let block_end = match piece {
            Piece::Place => self.place_calls(open, limit).1.end,
            _ => self.item_block(open, limit).end,
        };
        Node::Verbatim { start, end: block_end }
    }

    /// The `{` that opens the block of the item or statement at `start`: the last token of its line.
    pub fn body_open(&self, start: usize, limit: usize) -> Option<usize> {
        (start..limit)
            .take_while(|i| *i == start || !statement_starts(self.tokens, *i))
            .find(|i| self.tokens.at(*i) == "{" && self.tokens.begins_line(i + 1))
    }
}

/// The head of a `step` or `eval`; its body is parsed separately.
fn block_head(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let is_eval = pair.as_rule() == Rule::eval_head;
    let mut every = None;
    let mut batches = vec![];
    let mut options = vec![];
    for part in children(pair) {
        match part.as_rule() {
            Rule::expr => every = Some(builder.expr(part)),
            Rule::name => batches.push(Batch { over: builder.name(part), axes: vec![], filter: None, priority: None }),
            Rule::priority => {
                let mut parts = children(part);
                batches.last_mut()?.priority = Some((builder.name(parts.next()?), builder.value(parts.next()?)));
            }
            Rule::value => batches.last_mut()?.filter = Some(builder.value(part)),
            Rule::axes => batches.last_mut()?.axes = builder.axes(part),
            Rule::arg => options.extend(builder.arg(part)),
            _ => {}
        }
    }

    let body = vec![];
    Some(if is_eval {
        let Batch { over, axes, .. } = batches.pop()?;
        ItemKind::Eval(Eval { every: every?, over, axes, body })
    } else {
        ItemKind::Step(Step { batches, options, body })
    })
}

fn place_head(builder: &Builder, pair: Pair<'_, Rule>) -> Option<(Name, Expr)> {
    let mut parts = children(pair);
    let program = builder.name(parts.next()?);
    Some((program, builder.expr(parts.next()?)))
}

fn use_item(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    let from = parts.next()?;
    let path = match from.as_rule() {
        Rule::text => UsePath::File(builder.text(&from), builder.span(&from)),
        _ => UsePath::Dotted(children(from).map(|n| builder.name(n)).collect()),
    };
    let names = children(parts.next()?).map(|n| builder.name(n)).collect();
    Some(ItemKind::Use(Use { path, names }))
}

fn param(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let ty = builder.ty(parts.next()?);

    let mut range = None;
    let mut default = None;
    for part in parts {
        let rule = part.as_rule();
        let value = builder.value(children(part).next()?);
        if rule != Rule::range {
            default = Some(value);
            continue;
        }
        if !matches!(value.kind, ExprKind::Range { .. }) {
            let message = "expected a range after `in`";
            builder.report(
                Diagnostic::error(Code::Syntax, value.span, message)
                    .help("ranges include both ends and may be open: `0..1`, `1..`, `..64`"),
            );
            continue;
        }
        range = Some(value);
    }
    Some(ItemKind::Param(Param { name, ty, range, default }))
}

fn data(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let source = builder.expr(parts.next()?);
    let columns = parts.flat_map(children).filter_map(|c| column(builder, c)).collect();
    Some(ItemKind::Data(Data { name, source, columns }))
}

fn column(builder: &Builder, pair: Pair<'_, Rule>) -> Option<Column> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let ty = builder.ty(parts.next()?);
    let from =
        parts.next().and_then(|source| children(source).next()).map(|text| (builder.text(&text), builder.span(&text)));
    Some(Column { name, ty, from })
}

fn model(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let value = builder.value(parts.next()?);
    Some(ItemKind::Model(Model { name, value }))
}

fn reward(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    Some(ItemKind::Reward(Reward {
        name: builder.name(parts.next()?),
        params: params(builder, parts.next()?),
        result: Some(builder.ty(parts.next()?)),
        source: builder.expr(parts.next()?),
    }))
}

fn environment(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    Some(ItemKind::Reward(Reward {
        name: builder.name(parts.next()?),
        params: params(builder, parts.next()?),
        result: None,
        source: builder.expr(parts.next()?),
    }))
}

fn state(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let mut parts = children(pair);
    Some(ItemKind::State(State {
        name: builder.name(parts.next()?),
        ty: builder.ty(parts.next()?),
        init: builder.value(parts.next()?),
    }))
}

type FnHead = (Name, Vec<FnParam>, Option<Type>);

fn fn_head(builder: &Builder, pair: Pair<'_, Rule>) -> Option<FnHead> {
    let mut parts = children(pair);
    let name = builder.name(parts.next()?);
    let params = params(builder, parts.next()?);
    Some((name, params, parts.next().map(|ty| builder.ty(ty))))
}

/// The head of a function; its block is parsed separately.
fn fn_without_body(builder: &Builder, pair: Pair<'_, Rule>) -> Option<ItemKind> {
    let span = builder.span(&pair);
    let (name, params, result) = fn_head(builder, pair)?;
    Some(ItemKind::Fn(Fn { name, params, result, bindings: vec![], value: builder.make(span, ExprKind::Bad) }))
}

fn params(builder: &Builder, pair: Pair<'_, Rule>) -> Vec<FnParam> {
    children(pair)
        .filter_map(|pair| {
            let mut parts = children(pair);
            let name = builder.name(parts.next()?);
            let ty = builder.ty(parts.next()?);
            let default = parts.next().and_then(|d| children(d).next()).map(|value| builder.value(value));
            Some(FnParam { name, ty, default })
        })
        .collect()
}
