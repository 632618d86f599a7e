//! Boundaries of items and statements, decided on tokens alone.
//!
//! The openings (`data d`, `name =`, `train m` at the start of a line) cannot occur inside a correct expression, so a
//! missing bracket in one statement never swallows the next one.

use super::tokens::Tokens;
use crate::spelling::nearest;

/// Words that begin an item.
pub(crate) const ITEMS: [&str; 11] =
    ["use", "param", "data", "model", "reward", "env", "state", "fn", "step", "eval", "place"];

/// Keywords that begin a statement; a binding, `name = …`, has none.
pub(crate) const STATEMENTS: [&str; 7] = ["rows", "train", "minimize", "log", "next", "assert", "return"];

/// Keywords of other languages. They begin a separate piece, so that the message is about them.
pub(crate) const FOREIGN: [&str; 17] = [
    "def", "class", "import", "from", "for", "while", "let", "const", "var", "function", "func", "lambda", "return",
    "with", "try", "print", "assert",
];

/// The kind of a statement, by its first tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    Bind,
    Rows,
    Train,
    Minimize,
    Assert,
    Log,
    Next,
    Return,
}

/// The first token of each item.
///
/// A line such as `data d = …` can appear while a bracket is still open. If it is indented no deeper than the current
/// item, the closing bracket was forgotten, and a new item begins. Otherwise it is a misplaced line of a block.
pub(crate) fn item_boundaries(tokens: &Tokens) -> Vec<usize> {
    let mut starts = vec![];
    let mut depth = 0usize;
    let mut margin = 0;
    for (i, token) in tokens.code.iter().enumerate() {
        if i == 0 || ((depth == 0 || token.indent <= margin) && item_starts(tokens, i)) {
            starts.push(i);
            depth = 0;
            margin = token.indent;
        }
        match tokens.at(i) {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    starts
}

/// Whether an item begins with token `i`.
fn item_starts(tokens: &Tokens, i: usize) -> bool {
    if !tokens.begins_line(i) || !tokens.is_word(i) {
        return false;
    }

    let next = tokens.at(i + 1);
    match tokens.at(i) {
        "step" => next == "over",
        "eval" => next == "every",
        "use" => tokens.is_word(i + 1) || next.starts_with('"'),
        // `reward on gpus(0, 1)` is a line of a plan.
        word if ITEMS.contains(&word) && next == "on" => {
            matches!(tokens.at(i + 2), "=" | ":" | "(")
        }
        word if ITEMS.contains(&word) => tokens.is_name(i + 1),
        word => {
            // A foreign or misspelled keyword begins an item too, so that it gets an error message of its own.
            let at_margin = tokens.code[i].line_start && tokens.code[i].indent == 0;
            at_margin
                && tokens.is_name(i + 1)
                && !STATEMENTS.contains(&word)
                && (FOREIGN.contains(&word) || nearest(word, ITEMS.into_iter()).is_some())
        }
    }
}

/// The kind of the statement that begins with token `i`, if one does.
pub(crate) fn opening(tokens: &Tokens, i: usize) -> Option<Opening> {
    if !tokens.is_name(i) {
        return None;
    }
    if tokens.at(i + 1) == "=" {
        return Some(Opening::Bind);
    }

    let next_is_name = tokens.is_name(i + 1);
    let statement_follows =
        tokens.begins_line(i + 1) && (tokens.at(i + 2) == "=" || STATEMENTS.contains(&tokens.at(i + 1)));
    let value_follows =
        (tokens.begins_value(i + 1) && !statement_follows) || matches!(tokens.at(i + 1), "(" | "[" | "-");

    match tokens.at(i) {
        "rows" if next_is_name => Some(Opening::Rows),
        "train" if next_is_name => Some(Opening::Train),
        "next" if next_is_name => Some(Opening::Next),
        "log" if tokens.is_word(i + 1) => Some(Opening::Log),
        "minimize" if value_follows => Some(Opening::Minimize),
        "assert" if value_follows => Some(Opening::Assert),
        "return" if value_follows => Some(Opening::Return),
        _ => None,
    }
}

/// Whether a statement begins with token `i`, regardless of the preceding text.
pub(crate) fn statement_starts(tokens: &Tokens, i: usize) -> bool {
    if !tokens.begins_line(i) {
        return false;
    }

    // In `rows D = …` and `next s = …`, the name may be on the line after the keyword.
    let follows_keyword = i > 0 && tokens.begins_line(i - 1) && matches!(tokens.at(i - 1), "rows" | "next");
    match opening(tokens, i) {
        Some(Opening::Bind) if follows_keyword => false,
        None => false,
        // A line `minimize (x)` could continue the previous line.
        Some(Opening::Minimize | Opening::Assert | Opening::Return) if matches!(tokens.at(i + 1), "(" | "-" | "[") => {
            i == 0 || tokens.ends_value(i - 1) || matches!(tokens.at(i - 1), "{" | ";")
        }
        Some(_) => true,
    }
}

/// Whether token `i` begins a line that cannot continue the piece that began at `first`.
fn cannot_continue(tokens: &Tokens, first: usize, i: usize) -> bool {
    let word = tokens.at(i);
    let follows_lone_keyword =
        i == first + 1 && (STATEMENTS.contains(&tokens.at(first)) || ITEMS.contains(&tokens.at(first)));
    let is_closer = matches!(word, ")" | "]" | "}");

    tokens.begins_line(i)
        && (is_closer || (tokens.begins_value(i) && word != "{"))
        && tokens.ends_value(i - 1)
        && !follows_lone_keyword
        // A joining word continues the line above, except in `every on gpus(…)`, where it is the name of a call.
&& (!joins(word) || tokens.at(i + 1) == "on")
        && !joins(tokens.at(i - 1))
}

/// Keywords that join two parts of an item or statement.
fn joins(word: &str) -> bool {
    matches!(word, "in" | "from" | "on" | "over" | "where" | "every")
}

/// Whether an item has as many `{` as `}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Braces {
    Even,
    /// More `{` than `}`: indentation shows which block is unclosed.
    Missing,
    /// More `}` than `{`.
    Surplus,
}

/// Counts the braces of `start..end`.
pub(crate) fn braces(tokens: &Tokens, start: usize, end: usize) -> Braces {
    let count = |brace| (start..end).filter(|i| tokens.at(*i) == brace).count();
    match count("{").cmp(&count("}")) {
        std::cmp::Ordering::Equal => Braces::Even,
        std::cmp::Ordering::Greater => Braces::Missing,
        std::cmp::Ordering::Less => Braces::Surplus,
    }
}

/// The end of the statement that begins at `first`: one past its last token, at most `limit`.
pub(crate) fn statement_end(tokens: &Tokens, first: usize, limit: usize, braces: Braces) -> usize {
    let mut open_brackets = Vec::new();
    for i in first..limit {
        if i > first {
            if statement_starts(tokens, i) {
                return i;
            }
            if open_brackets.is_empty() && cannot_continue(tokens, first, i) {
                return i;
            }
        }

        match tokens.at(i) {
            ";" if open_brackets.is_empty() => return i,
            "(" | "[" | "{" => open_brackets.push(tokens.at(i)),
            ")" | "]" => {
                open_brackets.pop();
            }
            // With unbalanced braces, trust the indentation: an outdented `}` closes the enclosing block.
            "}" if braces != Braces::Even
                && tokens.code[i].line_start
                && tokens.code[i].indent < tokens.code[first].indent =>
            {
                return i;
            }
            "}" => match open_brackets.iter().rposition(|o| *o == "{") {
                Some(at) => open_brackets.truncate(at),
                None => return i,
            },
            _ => {}
        }
    }
    limit
}

/// The end of the item without a block that begins at `first`.
pub(crate) fn item_end(tokens: &Tokens, first: usize, limit: usize) -> usize {
    let mut depth = 0usize;
    for i in first..limit {
        match tokens.at(i) {
            _ if i > first && depth == 0 && cannot_continue(tokens, first, i) => return i,
            ";" if depth == 0 => return i,
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    limit
}

/// Unmatched brackets of a range of tokens.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// Unclosed opening brackets.
    pub open: Vec<usize>,
    /// Unmatched closing brackets.
    pub stray: Vec<usize>,
    /// An opening bracket and the mismatched bracket that closes it.
    pub crossed: Option<(usize, usize)>,
}

/// Matches the brackets of the tokens `start..end`.
pub(crate) fn balance(tokens: &Tokens, start: usize, end: usize) -> Balance {
    let mut unmatched = Balance::default();
    for i in start..end {
        let opener = match tokens.at(i) {
            "(" | "[" | "{" => {
                unmatched.open.push(i);
                continue;
            }
            ")" => "(",
            "]" => "[",
            "}" => "{",
            _ => continue,
        };

        match unmatched.open.last() {
            Some(top) if tokens.at(*top) == opener => {
                unmatched.open.pop();
            }
            Some(top) => {
                let top = *top;
                match unmatched.open.iter().rposition(|o| tokens.at(*o) == opener) {
                    Some(at) => {
                        unmatched.crossed.get_or_insert((top, i));
                        unmatched.open.truncate(at);
                    }
                    None => {
                        unmatched.crossed.get_or_insert((top, i));
                        unmatched.stray.push(i);
                    }
                }
            }
            None => unmatched.stray.push(i),
        }
    }
    unmatched
}
