//! Common syntax mistakes, each with a specific message.
//!
//! A `Failure` describes an item or statement that the grammar rejected. Its tokens are `start..end`, and `at` is the
//! first unexpected one, or `end` if the text stops too early. Each detector looks at the tokens around `at`, and
//! returns `None` if they do not show its mistake.

use super::explain::{Failure, Piece, is_punct, shown};
use super::grammar::Rule;
use super::python;
use super::split::{FOREIGN, ITEMS, STATEMENTS, balance};
use super::tokens::{TokenKind, Tokens};
use crate::diag::{Code, Diagnostic};
use crate::source::Span;
use crate::spelling::nearest;

fn error(span: Span, message: impl Into<String>) -> Diagnostic {
    Diagnostic::error(Code::Syntax, span, message)
}

/// The known mistake behind a failure, if it is one.
pub(crate) fn find(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    lexical(tokens, failure)
        .or_else(|| swallowed(tokens, failure.start, failure.end))
        .or_else(|| comma_before_block(tokens, failure))
        .or_else(|| foreign_word(tokens, failure))
        .or_else(|| equals_sign(tokens, failure))
        .or_else(|| python::index(tokens, failure))
        .or_else(|| brackets(tokens, failure))
        .or_else(|| conditional(tokens, failure))
        .or_else(|| comma(tokens, failure))
        .or_else(|| python::find(tokens, failure))
        .or_else(|| unsupported_form(tokens, failure))
}

/// `a // 2]`: an intended division starts a comment, which hides the closing bracket.
pub(crate) fn swallowed(tokens: &Tokens, start: usize, end: usize) -> Option<Diagnostic> {
    let piece = tokens.span(start, end);
    let first_comment = tokens.comments.partition_point(|c| c.span.lo < piece.lo);
    let comments = tokens.comments[first_comment..].iter().zip(&tokens.comment_line_start[first_comment..]);
    for (comment, alone) in comments {
        let next = tokens.index_at(comment.span.lo as usize);
        if next > end || comment.span.lo > piece.hi + 1 {
            break;
        }

        // `#` begins a comment too, with a message of its own.
        let text = &tokens.text[comment.span.range()];
        let closer = innermost(tokens, start, next.min(end)).map(|opener| partner(tokens.at(opener)));
        let hides_closer = closer.is_some_and(|close| comment.text.contains(close));
        if !alone && hides_closer && text.starts_with("//") {
            let lo = comment.span.lo as usize;
            let slashes = Span::new(comment.span.file, lo, lo + 2);
            return Some(
                error(slashes, "`//` begins a comment, so the rest of this line is not read")
                    .help("`floor(a / b)` divides and rounds down"),
            );
        }
    }
    None
}

/// Tokens that the language does not have, up to where parsing stopped.
fn lexical(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let last = (failure.at + 1).min(failure.end);
    (failure.start..last).find_map(|i| {
        let here = tokens.span(i, i + 1);
        let replace = |right: &str| vec![(here, right.to_string())];
        let text = tokens.at(i);

        Some(match tokens.code[i].kind {
            TokenKind::OpenText if text.trim_start_matches('r').starts_with("\"\"\"") => {
                error(here, "this string has no closing `\"\"\"`")
                    .help("a string of several lines ends with three quotes")
            }
            TokenKind::OpenText => error(here, "this string has no closing `\"`")
                .help("a string must end on the same line, unless it is enclosed in `\"\"\"`"),
            TokenKind::BadNumber => error(here, format!("`{text}` is not a number"))
                .help("numbers are written `8`, `1_000`, `0.5`, `1e-5`; names begin with a letter"),
            TokenKind::Other if text.contains(['“', '”', '„', '‘', '’']) => {
                error(here, "strings use straight quotes, `\"`")
            }
            TokenKind::Other => error(here, format!("`{}` is not part of the language", shown(tokens, i)))
                .help("names have the letters a to z, digits and `_`; strings and comments may contain anything"),
            TokenKind::Punct => match text {
                "&&" => error(here, "`&&` is written `and`").fix("write `and`", replace("and")),
                "||" => error(here, "`||` is written `or`").fix("write `or`", replace("or")),
                "**" => error(here, "`**` is written `^`").fix("write `^`", replace("^")),
                "!" => error(here, "`!` is written `not`").fix("write `not`", replace("not ")),
                "'" => python::single_quotes(tokens, here),
                "&" => error(here, "`&` is written `and`").help("as in `a > 0 and b > 0`"),
                "+=" | "-=" | "*=" | "/=" => {
                    error(here, format!("`{text}` is not supported: names cannot be reassigned"))
                        .help("bind a new name, or carry a `state` to the next iteration with `next`")
                }
                ":=" => error(here, "`:=` is written `=`").fix("write `=`", replace("=")),
                "=>" => error(here, "`=>` has no meaning here").help("`>=` compares; `->` comes before a result type"),
                "?" => error(here, "`?` has no meaning here").help("choose with `if c then a else b`"),
                "@" | "$" | "~" | "`" | "\\" => error(here, format!("`{text}` has no meaning here")),
                _ => return None,
            },
            _ => return None,
        })
    })
}

/// Keywords of other languages at the failing token, or just before it.
fn foreign_word(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    let here = |i: usize| tokens.span(i, i + 1);
    let before = at.checked_sub(1).filter(|i| *i >= start);
    for i in before.into_iter().chain([at]).filter(|i| *i < end) {
        match tokens.at(i) {
            "lambda" if i < at => {
                return Some(
                    error(here(i), "there is no `lambda`: functions have names")
                        .help("as in `fn half(x: float[..]) -> float[..] = x / 2`"),
                );
            }
            "for" if i == at => {
                return Some(
                    error(here(i), "there is no `for`: operations work on whole axes")
                        .help("`x * y` multiplies element by element, `sum(x, T)` adds along `T`"),
                );
            }
            "elif" if i == at => {
                return Some(
                    error(here(i), "`elif` is written `else if`")
                        .fix("write `else if`", vec![(here(i), "else if".into())]),
                );
            }
            "is" if i == at => {
                return Some(error(here(i), "`is` is written `==`").fix("write `==`", vec![(here(i), "==".into())]));
            }
            "in" if i == at && failure.piece != Piece::Param => {
                return Some(
                    error(here(i), "`in` comes only after the type of a `param`")
                        .help("`contains(text, part)` searches a string"),
                );
            }
            _ => {}
        }
    }
    None
}

/// `=` where something else is meant.
fn equals_sign(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    if at >= end || tokens.at(at) != "=" || at == start {
        return None;
    }

    let here = tokens.span(at, at + 1);
    let in_condition = (start..at)
        .rev()
        .take_while(|i| !matches!(tokens.at(*i), "then" | "else"))
        .any(|i| matches!(tokens.at(i), "if" | "where"));
    if in_condition {
        return Some(
            error(here, "`=` gives a name to a value; `==` compares").fix("write `==`", vec![(here, "==".into())]),
        );
    }

    let opener = innermost(tokens, start, at)?;
    let follows_label = tokens.is_word(at - 1) && matches!(tokens.at(at - 2), "(" | "," | "{" | "[");
    if follows_label && opener < at {
        let word = tokens.at(at - 1);
        if matches!(word, "dim" | "axis") {
            let label = tokens.span(at - 1, at + 1);
            let diagnostic = error(label, "the axis is a positional argument, as in `mean(x, T)`");
            return Some(diagnostic.fix(format!("leave out `{word}=`"), vec![(label, String::new())]));
        }

        let gap = Span::new(here.file, tokens.code[at - 1].hi, here.hi as usize);
        let message = format!("the label `{word}` is followed by `:`, not `=`");
        return Some(error(here, message).fix("write `:`", vec![(gap, ":".into())]));
    }
    None
}

/// Unbalanced brackets.
fn brackets(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    let unmatched = balance(tokens, start, end);
    if let Some((open, close)) = unmatched.crossed.filter(|(_, close)| *close <= at) {
        let opener = tokens.at(open);
        let closer = tokens.at(close);
        let message = format!("this `{opener}` is closed by `{closer}`");
        let mut diagnostic =
            error(tokens.span(close, close + 1), message).label(tokens.span(open, open + 1), "opened here");
        diagnostic = diagnostic.help(format!("expected `{}`", partner(opener)));
        return Some(diagnostic);
    }

    if let Some(stray) = unmatched.stray.iter().find(|s| **s <= at) {
        let here = tokens.span(*stray, stray + 1);
        return Some(
            error(here, format!("this `{}` closes nothing", tokens.at(*stray)))
                .fix("remove it", vec![(here, String::new())]),
        );
    }

    // The innermost open bracket is the unclosed one.
    let open = *unmatched.open.iter().rfind(|o| **o < at.max(start + 1))?;
    // Two adjacent values on one line are a missing comma rather than an unclosed bracket.
    let adjacent = at < end && tokens.begins_value(at) && tokens.ends_value(at - 1);
    if adjacent && !tokens.begins_line(at) {
        return None;
    }
    Some(unclosed(tokens, open))
}

/// E001 for an unclosed bracket.
pub(crate) fn unclosed(tokens: &Tokens, open: usize) -> Diagnostic {
    let opener = tokens.at(open);
    error(tokens.span(open, open + 1), format!("this `{opener}` is never closed"))
        .help(format!("expected a `{}`", partner(opener)))
}

fn partner(opener: &str) -> &'static str {
    match opener {
        "(" => ")",
        "[" => "]",
        _ => "}",
    }
}

/// `if` without `then` or `else`, and Python's order.
fn conditional(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    let help = "`if` gives a value: `if c then a else b`";
    if failure.expects(Rule::kw_where) {
        return None;
    }
    if at < end && tokens.at(at) == "if" && at > start && tokens.ends_value(at - 1) {
        return Some(error(tokens.span(at, at + 1), "`if` comes before the value it chooses").help(help));
    }
    if at < end && tokens.at(at) == "else" && !failure.expects(Rule::kw_else) {
        return Some(error(tokens.span(at, at + 1), "this `else` has no `if … then` before it").help(help));
    }

    let missing = match (failure.expects(Rule::kw_then), failure.expects(Rule::kw_else)) {
        (true, _) => "then",
        (_, true) => "else",
        _ => return None,
    };

    // The `if` whose part is missing: going back, each `else` pairs with an earlier `if`.
    let mut unpaired_elses = 0usize;
    let if_token = (start..at).rev().find(|i| match tokens.at(*i) {
        "else" => {
            unpaired_elses += 1;
            false
        }
        "if" if unpaired_elses > 0 => {
            unpaired_elses -= 1;
            false
        }
        "if" => true,
        _ => false,
    })?;
    let adjacent = at < end && tokens.begins_value(at) && tokens.ends_value(at - 1);
    if adjacent && !matches!(tokens.at(at), "if" | "not") && missing == "else" && has_else(tokens, at, end) {
        return None;
    }

    let mut diagnostic = error(tokens.span(if_token, if_token + 1), format!("this `if` has no `{missing}`")).help(help);
    if at < end {
        let text = format!("expected `{missing}` here");
        diagnostic = diagnostic.label(tokens.span(at, at + 1), text);
    }
    Some(diagnostic)
}

fn has_else(tokens: &Tokens, from: usize, to: usize) -> bool {
    (from..to).any(|i| tokens.at(i) == "else")
}

/// Explains two values with nothing between them: a missing `,` or `:`, a stray `,` before `where`, or a string prefix
/// as in `f"…"`.
fn comma(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { piece, start, end, at, .. } = failure;
    if at >= end || at == start || !tokens.ends_value(at - 1) || !tokens.begins_value(at) {
        return None;
    }

    let previous_end = tokens.code[at - 1].hi;
    let insert = |title: &str, mark: &str| {
        let point = Span::new(tokens.file, previous_end, previous_end);
        (title.to_string(), vec![(point, mark.to_string())])
    };

    if piece == Piece::Step && tokens.at(at - 1) == "where" && tokens.at(at - 2) == "," {
        let here = tokens.span(at - 2, at - 1);
        return Some(error(here, "no `,` goes before `where`").fix("remove it", vec![(here, String::new())]));
    }
    let missing_colon = || {
        let (title, edits) = insert("add a colon", ":");
        let message = format!("expected `:` after `{}`", shown(tokens, at - 1));
        Some(error(tokens.span(at, at + 1), message).fix(title, edits))
    };

    // Outside brackets, a comma can only be missing between options.
    let Some(open) = innermost(tokens, start, at) else {
        let takes_options = matches!(piece, Piece::Train | Piece::Step | Piece::Log | Piece::Rows);
        if takes_options && tokens.is_word(at) && tokens.at(at + 1) == ":" {
            let (title, edits) = insert("add a comma", ",");
            let message = format!("expected `,` before `{}`", shown(tokens, at));
            return Some(error(tokens.span(at, at + 1), message).fix(title, edits));
        }
        let is_label = takes_options && failure.expects(Rule::colon) && tokens.at(at - 2) == ",";
        return if is_label { missing_colon() } else { None };
    };

    if !failure.expects(Rule::comma) {
        return None;
    }
    let is_axis_bracket = tokens.at(open) == "[" && open > start && tokens.ends_value(open - 1);
    if is_axis_bracket && failure.expects(Rule::colon) && !tokens.is_word(at) {
        return missing_colon();
    }

    let between = match tokens.at(open) {
        "(" if open > start && tokens.is_name(open - 1) => "arguments",
        "(" => return None,
        "[" => "the parts of this list",
        _ => "the parts of this `{ … }`",
    };
    let (title, edits) = insert("add a comma", ",");
    let here = tokens.span(at, at + 1);
    if tokens.code[at].lo == previous_end && matches!(tokens.code[at].kind, TokenKind::Text) {
        let prefix = tokens.span(at - 1, at);
        let message = format!("strings do not take the prefix `{}`", shown(tokens, at - 1));
        return Some(
            error(prefix, message).help("join strings with `+`: `\"Make \" + text(target) + \" from \" + question`"),
        );
    }
    Some(
        error(here, format!("expected `,` between {between}"))
            .label(tokens.span(open, open + 1), "in here")
            .fix(title, edits),
    )
}

/// `train m, { … }`
fn comma_before_block(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let heads = [Piece::Train, Piece::Step, Piece::Eval, Piece::Place];
    if !heads.contains(&failure.piece) {
        return None;
    }
    let stray = |i: &usize| tokens.at(*i) == "," && tokens.at(i + 1) == "{";
    let i = (failure.start..failure.at).find(stray)?;
    let here = tokens.span(i, i + 1);
    let message = "no `,` goes before the `{` of a block";
    Some(error(here, message).fix("remove it", vec![(here, String::new())]))
}

/// The last opener of `start..at` that is still open at `at`.
fn innermost(tokens: &Tokens, start: usize, at: usize) -> Option<usize> {
    balance(tokens, start, at).open.last().copied()
}

/// Unsupported forms: indexing, method calls, numbers without a leading digit.
fn unsupported_form(tokens: &Tokens, failure: &Failure) -> Option<Diagnostic> {
    let &Failure { start, end, at, .. } = failure;
    let kind = |i: usize| tokens.code.get(i).map(|t| t.kind);
    let is_number = |i: usize| kind(i) == Some(TokenKind::Number);
    if at >= start + 2 && tokens.at(at - 1) == "." && is_number(at - 2) {
        let point = tokens.span(at - 2, at);
        let message = "a decimal point needs a digit after it, as in `1.0`";
        return Some(error(point, message));
    }

    if at >= end || at == start {
        return None;
    }
    let here = tokens.span(at, at + 1);
    let opener = innermost(tokens, start, at).filter(|open| *open > start);
    match tokens.at(at) {
        "[" if tokens.ends_value(at - 1) => Some(
            error(here, "values are not indexed with brackets")
                .help("`pick(x, G, index)` selects; a bracket after a call names axes, as in `[G: 8, T: ..64]`"),
        ),
        ":" if opener.is_some_and(|o| tokens.at(o) == "[" && !tokens.ends_value(o - 1)) => {
            Some(error(here, "list elements cannot have labels").help(
                "start a conversation with `chat(question, system: \"…\")`, and continue it with `chat(roll, text)`",
            ))
        }
        "(" if at >= 2 && tokens.at(at - 2) == "." => Some(
            error(here, format!("`.{}` is a member, not a function", shown(tokens, at - 1)))
                .help("functions take the value as an argument, as in `mean(x, T)`"),
        ),
        "." if is_number(at + 1) && !tokens.ends_value(at - 1) => {
            Some(error(here, "a number begins with a digit, as in `0.5`"))
        }
        "," if opener.is_some_and(|o| tokens.at(o) == "(" && !tokens.is_name(o - 1)) => {
            Some(error(here, "parentheses hold one value").help("a list goes in brackets, as in `[B, G]`"))
        }
        ".." if opener.is_some_and(|o| tokens.at(o) == "[" && tokens.ends_value(o - 1)) => Some(
            error(here, "the length of an axis is `n` or at most `..n`")
                .help("as in `[G: 8, T: ..64]`; `min_tokens:` sets the minimum length of a response"),
        ),
        "=" if failure.piece == Piece::Expression => {
            Some(error(here, "a name cannot be bound inside an expression").help("`==` compares"))
        }
        ";" | "{" | "}" | ")" | "]" => None,
        _ if is_punct(tokens, at)
            && is_punct(tokens, at - 1)
            && is_infix(tokens.at(at))
            && is_infix(tokens.at(at - 1)) =>
        {
            let first = tokens.at(at - 1);
            let second = tokens.at(at);
            let message = format!("a value is missing between `{first}` and `{second}`");
            Some(error(here, message))
        }
        _ => None,
    }
}

fn is_infix(mark: &str) -> bool {
    matches!(mark, "+" | "-" | "*" | "/" | "%" | "^" | "==" | "!=" | "<" | "<=" | ">" | ">=")
}

/// A line that begins as in another language.
pub(crate) fn foreign_opening(tokens: &Tokens, start: usize) -> Option<Diagnostic> {
    let word = tokens.at(start);
    let here = tokens.span(start, start + 1);
    if !FOREIGN.contains(&word) && word != "if" {
        return None;
    }
    if let Some(diagnostic) = python::import(tokens, start) {
        return Some(diagnostic);
    }

    let (message, help) = match word {
        "def" | "function" | "func" => {
            (format!("`{word}` is written `fn`"), "as in `fn half(x: float[..]) -> float[..] = x / 2`")
        }
        "import" | "from" => (format!("`{word}` is written `use`"), "as in `use std.kl { k1, k3 }`"),
        "for" | "while" => (
            format!("there is no `{word}`: a program has no loops"),
            "`step over d[B: 8], iterations: 60 { … }` is one iteration; operations work on whole axes",
        ),
        "let" | "const" | "var" => (
            format!("a binding is written without `{word}`"),
            "as in `adv = r - mean(r, G)`; declare a `param` for a value that can be overridden",
        ),
        "if" => (
            "`if` is not a statement".to_string(),
            "it is an expression: `x = if c then a else b`; to train conditionally, use `rows D = B where c`, then `train m over D { … }`",
        ),
        "assert" => ("`assert` needs a condition, in `step` or `train`".to_string(), Piece::Assert.example()),
        "print" => (
            "there is no `print`".to_string(),
            "`log name: value` reports a number, and `rlhf run --inspect 1` shows every binding",
        ),
        "return" => (
            "`return` belongs in a `fn`".to_string(),
            "as in `fn half(x: float[..]) -> float[..] { y = x / 2; return y }`",
        ),
        _ => (
            format!("`{word}` has no meaning here"),
            "a program has `use param data model reward env state fn step eval place`",
        ),
    };
    Some(error(here, message).help(help))
}

/// A line outside any block that begins no item.
pub(crate) fn unknown_item(tokens: &Tokens, start: usize, end: usize) -> Diagnostic {
    let word = tokens.at(start);
    let here = tokens.span(start, start + 1);
    let is_statement = STATEMENTS.contains(&word) || (tokens.is_name(start) && tokens.at(start + 1) == "=");

    if tokens.at(start + 1) != "="
        && let Some(similar) = nearest(word, ITEMS.into_iter())
    {
        let diagnostic =
            error(here, format!("`{word}` does not start a declaration")).help(format!("similar: `{similar}`"));
        // An item's keyword is followed by a name or a file.
        return if tokens.is_name(start + 1) || tokens.at(start + 1).starts_with('"') {
            diagnostic.fix(format!("write `{similar}`"), vec![(here, similar.into())])
        } else {
            diagnostic
        };
    }
    if matches!(word, ")" | "]" | "}") {
        return error(here, format!("this `{word}` closes nothing")).fix("remove it", vec![(here, String::new())]);
    }

    if is_statement {
        let what = match tokens.at(start + 1) {
            "=" => "a binding".to_string(),
            _ => format!("`{word}`"),
        };
        return error(here, format!("{what} belongs in a block, not outside"))
            .help("as in `step over d[B: 8], iterations: 60 { … }`; outside, a `param` names a value");
    }

    if ITEMS.contains(&word) {
        let help = match word {
            "step" => Piece::Step.example(),
            "eval" => Piece::Eval.example(),
            _ => "a declaration starts with a keyword and a name, as in `model policy = causal(base)`",
        };
        return error(here, format!("this `{word}` is not complete")).help(help);
    }

    if let Some(diagnostic) = lexical(tokens, &failure_at_end(start, end)) {
        return diagnostic;
    }
    error(here, format!("`{}` does not start a declaration", shown(tokens, start)))
        .help("declarations start with `use param data model reward env state fn step eval place`")
}

/// A line in a block that begins no statement.
pub(crate) fn unknown_statement(tokens: &Tokens, start: usize, end: usize) -> Diagnostic {
    let word = tokens.at(start);
    let here = tokens.span(start, start + 1);
    if let Some(diagnostic) = lexical(tokens, &failure_at_end(start, end)) {
        return diagnostic;
    }
    if matches!(word, ")" | "]" | "}") {
        return error(here, format!("this `{word}` closes nothing")).fix("remove it", vec![(here, String::new())]);
    }

    let has_more_tokens = end > start + 1;

    // A keyword that is incomplete or misplaced.
    if STATEMENTS.contains(&word) && start < end {
        let piece = match word {
            "rows" => Piece::Rows,
            "train" => Piece::Train,
            "minimize" => Piece::Minimize,
            "assert" => Piece::Assert,
            "log" => Piece::Log,
            "next" => Piece::Next,
            _ => Piece::Return,
        };
        if word == "log" && matches!(tokens.at(start + 1), "(" | "{") {
            let open = tokens.span(start + 1, start + 2);
            let message = format!("`log` takes `name: value`, without `{}`", tokens.at(start + 1));
            return error(open, message).help(piece.example());
        }
        return error(here, format!("this `{word}` is not complete")).help(piece.example());
    }
    if ITEMS.contains(&word) && tokens.is_name(start + 1) && has_more_tokens {
        return error(here, format!("`{word}` belongs outside blocks")).help("move it above the `step`");
    }

    // A misspelled keyword.
    if matches!(word, "maximize" | "maximise" | "max") && tokens.is_word(start) && has_more_tokens {
        return error(here, "there is no `maximize`: a loss is always minimized")
            .help("to maximize an objective, negate it: `minimize -…`");
    }
    let similar = nearest(word, STATEMENTS.into_iter()).or(match word {
        "minimise" | "loss" | "min" => Some("minimize"),
        _ => None,
    });
    if tokens.is_word(start)
        && has_more_tokens
        && let Some(similar) = similar
    {
        return error(here, format!("`{word}` does not start a statement"))
            .help(format!("similar: `{similar}`"))
            .fix(format!("write `{similar}`"), vec![(here, similar.into())]);
    }

    // A binding with something else in place of its `=`.
    match tokens.at(start + 1) {
        _ if !has_more_tokens => {}
        "==" if tokens.is_name(start) => {
            let equals = tokens.span(start + 1, start + 2);
            return error(equals, "`==` compares; `=` gives a name to a value")
                .fix("write `=`", vec![(equals, "=".into())]);
        }
        ":" if tokens.is_name(start) => {
            let colon = tokens.span(start + 1, start + 2);
            return error(colon, format!("expected `=` after the name `{word}`"))
                .help("as in `adv = r - mean(r, G)`; types are not written in a block");
        }
        "," if tokens.is_name(start) => {
            return error(tokens.span(start + 1, start + 2), "a binding has one name")
                .help("bind each value on a line of its own");
        }
        _ => {}
    }
    if tokens.is_name(start) && tokens.begins_value(start + 1) && has_more_tokens {
        return error(tokens.span(start + 1, start + 2), format!("expected `=` after the name `{word}`"))
            .help("a statement is `name = …` or begins with `rows train minimize log next assert`");
    }

    error(tokens.span(start, end), "this value has no name and no effect")
        .help("bind it, as in `x = …`, or report it with `log name: …`")
}

/// A stand-in failure that makes `lexical` search all of `start..end`.
fn failure_at_end(start: usize, end: usize) -> Failure {
    Failure { piece: Piece::Bind, start, end, at: end, expected: vec![] }
}
