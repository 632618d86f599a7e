//! Formatting of one item head or statement: spacing and line breaking.
//!
//! Such a head or statement is called a *piece*, and `start..end` is always a range of token indices. A *group* is a
//! pair of brackets with their content. It is printed either *flat*, on one line, or *broken*, with one element per
//! line.

use super::WIDTH;
use super::print::Printer;
use crate::syntax::tokens::{Tokens, is_reserved};

/// A line with more bracket groups than this has all of them broken at once.
const MANY_GROUPS: usize = 40;

/// The piece that a token belongs to.
#[derive(Clone, Copy)]
struct Piece {
    /// The piece's first token.
    first: usize,
    /// For a binding, the width to which its name is padded so that adjacent `=` signs line up; otherwise `None`.
    pad: Option<usize>,
}

/// A matched pair of brackets, by their tokens.
#[derive(Clone, Copy)]
struct Group {
    open: usize,
    close: usize,
}

impl Printer<'_, '_> {
    /// Prints the tokens `start..end` at the current position of a line with this indentation.
    pub fn line(&mut self, start: usize, end: usize, indent: usize, pad: Option<usize>) {
        let piece = Piece { first: start, pad };
        let width = indent + flat_width(self.tokens, piece, start, end);
        let has_comment = end > start && self.comment_before(self.tokens.code[end - 1].lo);
        if self.tokens.at(start) == "log" && pad.is_none() && width > WIDTH && !has_comment {
            return self.print_metrics(piece, start, end, indent);
        }
        self.print_tokens(piece, start, end, indent, 0);
    }

    /// Prints a long `log` with one metric per line.
    fn print_metrics(&mut self, piece: Piece, start: usize, end: usize, indent: usize) {
        // Split at the commas, with `log` standing in for an opening bracket.
        let metrics = parts(self.tokens, Group { open: start, close: end });
        let inner_indent = indent + "log ".len();
        self.out.push_str("log ");
        for (k, (from, to)) in metrics.iter().enumerate() {
            if k > 0 {
                self.out.push(',');
                self.newline(inner_indent, false);
            }
            self.print_tokens(piece, *from, *to, inner_indent, 1);
        }
    }

    /// Prints `start..end`, and breaks groups if it does not fit. `tail` is the number of columns to leave free at the
    /// end of the line, for a comma.
    fn print_tokens(&mut self, piece: Piece, start: usize, end: usize, indent: usize, tail: usize) {
        if end <= start {
            return;
        }

        let has_comment = self.comment_before(self.tokens.code[end - 1].lo);
        let width = flat_width(self.tokens, piece, start, end);
        if !has_comment && self.column() + width + tail <= WIDTH {
            for i in start..end {
                self.print_token(piece, start, end, i, indent);
            }
            return;
        }

        let broken = self.broken_groups(piece, start, end, indent, tail);
        let mut i = start;
        while i < end {
            self.print_token(piece, start, end, i, indent);
            match broken.iter().find(|g| g.open == i) {
                Some(group) => {
                    self.print_group(piece, *group, indent);
                    i = group.close + 1;
                }
                None => i += 1,
            }
        }
    }

    /// Prints token `i` of `start..end`, with the comments or spaces before it.
    fn print_token(&mut self, piece: Piece, start: usize, end: usize, i: usize, indent: usize) {
        if is_trailing_comma(self.tokens, i, end) {
            return;
        }
        if self.inner_comments(i, indent + 2) {
            self.newline(indent + 2, false);
        } else if i > start {
            let spaces = spaces(self.tokens, piece, i);
            self.out.extend(std::iter::repeat_n(' ', spaces));
        }
        self.out.push_str(self.tokens.at(i));
    }

    /// Prints a broken group with one element per line, and its closing bracket.
    fn print_group(&mut self, piece: Piece, group: Group, indent: usize) {
        let inner_indent = indent + 2;
        let parts = parts(self.tokens, group);
        let has_commas = parts.len() > 1;
        for (from, to) in &parts {
            // Comments on their own lines stay above the element that they precede.
            self.inner_comments(*from, inner_indent);
            self.newline(inner_indent, false);
            self.print_tokens(piece, *from, *to, inner_indent, usize::from(has_commas));
            if has_commas {
                self.out.push(',');
            }
        }

        self.inner_comments(group.close, inner_indent);
        self.newline(indent, false);
        self.out.push_str(self.tokens.at(group.close));
    }

    /// The groups of `start..end` that are broken: those with comments in them, then the widest ones until
    /// the lines fit.
    fn broken_groups(&self, piece: Piece, start: usize, end: usize, indent: usize, tail: usize) -> Vec<Group> {
        let tokens = self.tokens;

        let has_comment = |group: &Group| {
            let lo = tokens.code[group.open].hi;
            let hi = tokens.code[group.close].lo;
            let next = tokens.comments.partition_point(|c| (c.span.lo as usize) < lo);
            tokens.comments.get(next).is_some_and(|c| (c.span.lo as usize) < hi)
        };

        let (mut broken, mut flat): (Vec<Group>, Vec<Group>) =
            groups(tokens, start, end).into_iter().partition(|group| has_comment(group));
        // An empty pair of brackets has nothing to break.
        flat.retain(|group| group.close > group.open + 1);
        if flat.len() > MANY_GROUPS {
            broken.append(&mut flat);
            broken.sort_by_key(|group| group.open);
            return broken;
        }

        flat.sort_by_key(|group| flat_width(tokens, piece, group.open, group.close + 1));
        while self.widest_line(piece, start, end, indent, &broken) + tail > WIDTH {
            let Some(next) = flat.pop() else {
                break;
            };
            broken.push(next);
            broken.sort_by_key(|group| group.open);
        }
        broken
    }

    /// The widest of the lines that `start..end` takes, the content of broken groups left out.
    fn widest_line(&self, piece: Piece, start: usize, end: usize, indent: usize, broken: &[Group]) -> usize {
        let mut column = self.column();
        let mut widest = 0;
        let mut from = start;
        for group in broken {
            column += flat_width(self.tokens, piece, from, group.open + 1);
            widest = widest.max(column);
            column = indent;
            from = group.close;
        }
        widest.max(column + flat_width(self.tokens, piece, from, end))
    }

    /// Columns taken on the current line.
    fn column(&self) -> usize {
        let line = self.out.rfind('\n').map_or(0, |n| n + 1);
        self.out[line..].chars().count()
    }
}

/// The outermost groups of `start..end`, in order.
fn groups(tokens: &Tokens, start: usize, end: usize) -> Vec<Group> {
    let mut outermost = vec![];
    let mut open = vec![];
    for i in start..end {
        match tokens.at(i) {
            "(" | "[" | "{" => open.push(i),
            ")" | "]" | "}" => {
                if let Some(opener) = open.pop()
                    && open.is_empty()
                {
                    outermost.push(Group { open: opener, close: i });
                }
            }
            _ => {}
        }
    }
    outermost
}

/// The comma-separated elements of a group.
fn parts(tokens: &Tokens, group: Group) -> Vec<(usize, usize)> {
    let mut elements = vec![];
    let mut depth = 0usize;
    let mut from = group.open + 1;
    for i in group.open + 1..group.close {
        match tokens.at(i) {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            "," if depth == 0 => {
                elements.push((from, i));
                from = i + 1;
            }
            _ => {}
        }
    }
    if from < group.close {
        elements.push((from, group.close));
    }
    elements
}

/// Whether token `i` is a trailing comma, which is not printed; a broken group adds its own.
fn is_trailing_comma(tokens: &Tokens, i: usize, end: usize) -> bool {
    tokens.at(i) == "," && (i + 1 == end || matches!(tokens.at(i + 1), ")" | "]" | "}"))
}

/// The width of `start..end` on one line.
fn flat_width(tokens: &Tokens, piece: Piece, start: usize, end: usize) -> usize {
    (start..end)
        .filter(|i| !is_trailing_comma(tokens, *i, end))
        .map(|i| {
            let before = if i > start { spaces(tokens, piece, i) } else { 0 };
            before + tokens.at(i).chars().count()
        })
        .sum()
}

/// The number of spaces before token `i`.
fn spaces(tokens: &Tokens, piece: Piece, i: usize) -> usize {
    match piece.pad {
        Some(pad) if i == piece.first + 1 => (pad + 1).saturating_sub(tokens.at(piece.first).len()).max(1),
        _ => usize::from(has_space_before(tokens, piece, i)),
    }
}

fn has_space_before(tokens: &Tokens, piece: Piece, i: usize) -> bool {
    let before = i - 1;
    let left = tokens.at(before);
    let right = tokens.at(i);
    let after_value = tokens.ends_value(before) && !is_keyword(tokens, piece, before);

    match (left, right) {
        (_, "," | ";" | ":" | ")" | "]") => false,
        ("(" | "[" | ".", _) | (_, ".") => false,
        ("{", "}") => false,
        ("{", _) | (_, "}") => true,
        ("-", _) if is_prefix(tokens, piece, before) => false,
        (_, "..") => !after_value,
        ("..", "=") => true,
        ("..", _) => false,
        (_, "(") => !tokens.is_word(before) || is_reserved(left) || is_keyword(tokens, piece, before),
        (_, "[") => !after_value,
        _ => true,
    }
}

/// Whether token `i` is a `-` before its only operand.
fn is_prefix(tokens: &Tokens, piece: Piece, i: usize) -> bool {
    tokens.at(i) == "-" && (i == piece.first || !tokens.ends_value(i - 1) || is_keyword(tokens, piece, i - 1))
}

/// Whether the word at `i` is used as a keyword rather than as a name.
fn is_keyword(tokens: &Tokens, piece: Piece, i: usize) -> bool {
    let is_binding = piece.pad.is_some();
    if is_binding {
        return false;
    }

    let word = tokens.at(i);
    if i == piece.first {
        return matches!(word, "minimize" | "assert" | "return");
    }
    // These words are valid names too, so they are keywords only past the tokens where names stand: after `param name
    // :`, `rows D = B` and `step over data`.
    match tokens.at(piece.first) {
        "param" => word == "in" && i > piece.first + 2,
        "rows" => word == "where" && i > piece.first + 3,
        "step" => {
            matches!(word, "where" | "by" | "weight")
                && tokens.ends_value(i - 1)
                && i > piece.first + 2
                && !is_keyword(tokens, piece, i - 1)
        }
        "eval" => word == "every" && i == piece.first + 1,
        _ => word == "on" && i > piece.first,
    }
}
