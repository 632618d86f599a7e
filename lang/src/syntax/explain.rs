//! Error messages for pieces that do not parse.
//!
//! Known mistakes are tried first (`mistakes.rs`). Otherwise the message says what was expected and after what, in the
//! language's own terms.

use super::grammar::Rule;
use super::mistakes;
use super::tokens::{TokenKind, Tokens};
use crate::diag::{Code, Diagnostic};

/// The kind of a piece: an item, a statement or a block's head, which is parsed on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Piece {
    Use,
    Param,
    Data,
    Model,
    Reward,
    Env,
    State,
    Fn,
    FnExpr,
    Step,
    Eval,
    Place,
    PlaceCall,
    Bind,
    Rows,
    Train,
    Minimize,
    Assert,
    Log,
    Next,
    Return,
    Expression,
}

impl Piece {
    /// The grammar rule that must match the whole piece.
    pub fn rule(self) -> Rule {
        match self {
            Piece::Use => Rule::whole_use,
            Piece::Param => Rule::whole_param,
            Piece::Data => Rule::whole_data,
            Piece::Model => Rule::whole_model,
            Piece::Reward => Rule::whole_reward,
            Piece::Env => Rule::whole_env,
            Piece::State => Rule::whole_state,
            Piece::Fn => Rule::whole_fn,
            Piece::FnExpr => Rule::whole_fn_expr,
            Piece::Step => Rule::whole_step,
            Piece::Eval => Rule::whole_eval,
            Piece::Place => Rule::whole_place,
            Piece::PlaceCall => Rule::whole_place_call,
            Piece::Bind => Rule::whole_bind,
            Piece::Rows => Rule::whole_rows,
            Piece::Train => Rule::whole_train,
            Piece::Minimize => Rule::whole_minimize,
            Piece::Assert => Rule::whole_assert,
            Piece::Log => Rule::whole_log,
            Piece::Next => Rule::whole_next,
            Piece::Return => Rule::whole_return,
            Piece::Expression => Rule::whole_value,
        }
    }

    /// The piece's name in messages.
    pub fn noun(self) -> &'static str {
        match self {
            Piece::Use => "`use`",
            Piece::Param => "`param`",
            Piece::Data => "`data`",
            Piece::Model => "`model`",
            Piece::Reward => "`reward`",
            Piece::Env => "`env`",
            Piece::State => "`state`",
            Piece::Fn | Piece::FnExpr => "`fn`",
            Piece::Step => "`step`",
            Piece::Eval => "`eval`",
            Piece::Place => "`place`",
            Piece::PlaceCall => "line of the plan",
            Piece::Bind => "binding",
            Piece::Rows => "`rows`",
            Piece::Train => "`train`",
            Piece::Minimize => "`minimize`",
            Piece::Assert => "`assert`",
            Piece::Log => "`log`",
            Piece::Next => "`next`",
            Piece::Return => "`return`",
            Piece::Expression => "expression",
        }
    }

    /// A correct example, for the help line.
    pub fn example(self) -> &'static str {
        match self {
            Piece::Use => "as in `use std.kl { k1, k3 }`",
            Piece::Param => "as in `param clip: float in 0..1 = 0.2`",
            Piece::Data => "as in `data d = jsonl(\"d.jsonl\") { question: text, answer: text }`",
            Piece::Model => "as in `model policy = causal(base)`",
            Piece::Reward => "as in `reward exact(response: text) -> float = python(\"score.py:exact\")`",
            Piece::Env => "as in `env game(word: text) = python(\"game.py:Game\", turns: 4)`",
            Piece::State => "as in `state beta: float = 0.1`",
            Piece::Fn | Piece::FnExpr => "as in `fn half(x: float[..]) -> float[..] = x / 2`",
            Piece::Step => "as in `step over d[B: 8], iterations: 60 { … }`",
            Piece::Eval => "as in `eval every 20 over held { … }`",
            Piece::Place => "as in `place grpo on cluster(nodes: 1, gpus: 8) { … }`",
            Piece::PlaceCall => "as in `train policy on gpus(0, 8) { dp: 8 }`",
            Piece::Bind => "as in `adv = r - mean(r, G)`",
            Piece::Rows => "as in `rows D = B where std(r, G) > 0, limit: 64`",
            Piece::Train => "as in `train policy, minibatch: 4, epochs: 2 { … }`",
            Piece::Minimize => "as in `minimize mean(loss, [B, G, T])`",
            Piece::Assert => "as in `assert r >= 0, \"rewards are not negative\"`",
            Piece::Log => "as in `log reward: mean(r), length: mean(len(roll, T))`",
            Piece::Next => "as in `next beta = beta * 1.5`",
            Piece::Return => "as in `return y`",
            Piece::Expression => "as in `mean(x, T) + 1`",
        }
    }
}

/// A piece that did not parse.
pub(crate) struct Failure {
    pub piece: Piece,
    /// The piece's tokens are `start..end`.
    pub start: usize,
    pub end: usize,
    /// The first unexpected token; `end` when the piece ends too early.
    pub at: usize,
    /// The rules that the grammar expected at `at`.
    pub expected: Vec<Rule>,
}

impl Failure {
    /// Whether the grammar expected `rule`.
    pub fn expects(&self, rule: Rule) -> bool {
        self.expected.contains(&rule)
    }
}

/// The diagnostic of a failure.
pub(crate) fn explain(tokens: &Tokens, failure: &Failure) -> Diagnostic {
    mistakes::find(tokens, failure).unwrap_or_else(|| generic_error(tokens, failure))
}

/// The message for a failure that is no known mistake: `expected … after …`.
fn generic_error(tokens: &Tokens, failure: &Failure) -> Diagnostic {
    let &Failure { piece, start, end, at, .. } = failure;
    let after = after(tokens, failure);
    let span = if at < end {
        tokens.span(at, at + 1)
    } else {
        // At the end of the piece, point at its last token.
        tokens.span(end - 1, end)
    };

    let wanted = match wanted(failure) {
        Some("a value") if at > start && tokens.at(at - 1) == "in" => Some("a range"),
        Some("`{`") if piece == Piece::Data => Some("the columns in `{ … }`"),
        Some("`{`") if piece == Piece::Use => Some("the names to take in `{ … }`"),
        wanted => wanted,
    };
    let message = match wanted {
        Some(wanted) => format!("expected {wanted} {after}"),
        None if at < end && at > start => format!("`{}` does not fit {after}", shown(tokens, at)),
        None => format!("this {} does not parse", piece.noun()),
    };

    let mut diagnostic = Diagnostic::error(Code::Syntax, span, message).help(piece.example());
    if at < end {
        let token = shown(tokens, at);
        diagnostic = diagnostic.here(format!("found `{token}`"));
        if wanted.is_none() && tokens.begins_value(at) && tokens.ends_value(at - 1) {
            diagnostic = diagnostic.help(match piece {
                Piece::Expression => "an operator is missing between the two",
                _ => "an operator or a line break is missing between the two",
            });
        }
    } else {
        diagnostic = diagnostic.here("it ends here");
    }
    diagnostic
}

/// The `after …` part of a message.
fn after(tokens: &Tokens, failure: &Failure) -> String {
    let &Failure { piece, start, at, .. } = failure;
    let noun = piece.noun();
    let has_keyword = !matches!(piece, Piece::Bind | Piece::Expression | Piece::PlaceCall);
    match at - start {
        0 => format!("at the start of this {noun}"),
        1 if has_keyword => format!("after {noun}"),
        2 if has_keyword
            && tokens.is_name(at - 1)
            && !matches!(piece, Piece::Log | Piece::Minimize | Piece::Assert) =>
        {
            match piece {
                Piece::Step | Piece::Eval | Piece::Return => {
                    format!("after `{}`", shown(tokens, at - 1))
                }
                _ => format!("after the name of this {noun}"),
            }
        }
        _ => format!("after `{}`", shown(tokens, at - 1)),
    }
}

/// A token's text, truncated if it is long.
pub(crate) fn shown(tokens: &Tokens, i: usize) -> String {
    let text = tokens.at(i);
    match text.char_indices().nth(24) {
        Some((cut, _)) => format!("{}…", &text[..cut]),
        None => text.to_string(),
    }
}

/// The one expected item to name in the message. `None` if the preceding text is complete, so that only an end or an
/// operator could follow.
fn wanted(failure: &Failure) -> Option<&'static str> {
    let first_expected =
        |pairs: &[(Rule, &'static str)]| pairs.iter().find(|(rule, _)| failure.expects(*rule)).map(|(_, word)| *word);

    let keyword = first_expected(&[
        (Rule::kw_then, "`then`"),
        (Rule::kw_else, "`else`"),
        (Rule::kw_over, "`over`"),
        (Rule::kw_every, "`every`"),
        (Rule::kw_where, "`where`"),
        (Rule::kw_on, "`on`"),
    ]);
    if keyword.is_some() {
        return keyword;
    }
    if failure.expects(Rule::EOI) {
        return None;
    }

    first_expected(&[
        (Rule::fn_param, "an argument such as `x: float[..]`"),
        (Rule::metric, "a metric such as `reward: mean(r)`"),
        (Rule::column, "a column such as `question: text`"),
        (Rule::binder, "an axis such as `G: 8` or `T: ..64`"),
        (Rule::type_, "a type"),
        (Rule::value, "a value"),
        (Rule::expr, "a value"),
        (Rule::operand, "a value"),
        (Rule::arg, "an argument"),
        (Rule::named, "a value"),
        (Rule::params, "the arguments in `( … )`"),
        (Rule::names, "the names to take in `{ … }`"),
        (Rule::columns, "the columns in `{ … }`"),
        (Rule::dotted, "where to import from"),
        (Rule::text, "a string"),
        (Rule::arrow, "`->`"),
        (Rule::colon, "`:`"),
        (Rule::equals, "`=`"),
        (Rule::name, "a name"),
        (Rule::label, "a name"),
        (Rule::close_paren, "`)`"),
        (Rule::close_bracket, "`]`"),
        (Rule::close_brace, "`}`"),
        (Rule::open_brace, "`{`"),
        (Rule::kw_in, "`in`"),
    ])
}

/// Whether token `i` is punctuation or an operator symbol.
pub(crate) fn is_punct(tokens: &Tokens, i: usize) -> bool {
    tokens.code.get(i).is_some_and(|t| t.kind == TokenKind::Punct)
}
