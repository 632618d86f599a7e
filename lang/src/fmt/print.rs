//! Items, blocks, comments and blank lines.
//!
//! The printer walks the parser's *pieces*, the items and statements. Comments are not part of them, but are kept in a
//! list in source order. Before each piece, the printer emits the comments that precede it.

use crate::syntax::parse::{Node, Parsed};
use crate::syntax::tokens::Tokens;

/// The text of a program.
pub(super) fn program(parsed: &Parsed<'_>) -> String {
    let mut printer = Printer { tokens: &parsed.tokens, out: String::new(), comment: 0 };
    printer.print_nodes(&parsed.nodes, 0, 0, parsed.tokens.text.len());
    if !printer.out.is_empty() {
        printer.out.push('\n');
    }
    printer.out
}

pub(super) struct Printer<'a, 't> {
    pub tokens: &'a Tokens<'t>,
    pub out: String,
    /// The first comment not printed yet.
    pub comment: usize,
}

impl Printer<'_, '_> {
    /// Prints the pieces between two offsets of the source, each on a line of its own.
    fn print_nodes(&mut self, nodes: &[Node], indent: usize, start: usize, end: usize) {
        let mut position = start;
        let mut has_output = false;
        let pads = self.alignment(nodes);
        for (node, pad) in nodes.iter().zip(pads) {
            let first = self.tokens.code[node.first()].lo;
            has_output |= self.print_comments_before(first, &mut position, indent, has_output);
            let blank = has_output && self.has_blank_line(position, first);
            self.newline(indent, blank);
            has_output = true;
            self.print_node(node, indent, pad);
            position = self.tokens.code[node.end() - 1].hi;
        }
        self.print_comments_before(end, &mut position, indent, has_output);
    }

    fn print_node(&mut self, node: &Node, indent: usize, pad: usize) {
        match node {
            Node::Line { start, end, bind } => self.line(*start, *end, indent, bind.then_some(pad)),
            Node::Verbatim { start, end } => {
                let span = self.tokens.span(*start, *end);
                self.out.push_str(&self.tokens.text[span.range()]);
                self.skip_comments(span.hi as usize);
            }
            Node::Block { start, open, body, close } => {
                self.line(*start, open + 1, indent, None);
                let body_start = self.tokens.code[*open].hi;
                let body_end = self.tokens.code[*close].lo;

                let length_before = self.out.len();
                self.print_nodes(body, indent + 2, body_start, body_end);
                if self.out.len() > length_before {
                    self.newline(indent, false);
                }
                self.out.push('}');
            }
        }
    }

    /// For each piece, the padded width of the name before its `=`: the widest in its run of adjacent bindings.
    fn alignment(&self, nodes: &[Node]) -> Vec<usize> {
        let mut pads = vec![0; nodes.len()];
        let mut run_start = 0;
        for i in 0..nodes.len() {
            let Node::Line { start, bind: true, .. } = nodes[i] else {
                run_start = i + 1;
                continue;
            };
            let continues_run = i > run_start && self.are_adjacent(&nodes[i - 1], &nodes[i]);
            if !continues_run {
                run_start = i;
            }

            let width = self.tokens.at(start).len();
            let widest = width.max(if continues_run { pads[i - 1] } else { 0 });
            pads[i] = widest;
            if continues_run && widest > pads[i - 1] {
                pads[run_start..i].fill(widest);
            }
        }
        pads
    }

    /// Whether two pieces have neither a blank line nor a comment line between them.
    fn are_adjacent(&self, upper: &Node, lower: &Node) -> bool {
        let from = self.tokens.code[upper.end() - 1].hi;
        let to = self.tokens.code[lower.first()].lo;
        let comments = &self.tokens.comments;
        let first = comments.partition_point(|c| (c.span.lo as usize) < from);
        let between = comments[first..]
            .iter()
            .zip(&self.tokens.comment_line_start[first..])
            .take_while(|(c, _)| (c.span.lo as usize) < to);

        let mut position = from;
        for (comment, alone) in between {
            if *alone {
                return false;
            }
            position = comment.span.hi as usize;
        }
        !self.has_blank_line(position, to)
    }

    /// Whether the source has an empty line between two offsets with no token between them.
    fn has_blank_line(&self, from: usize, to: usize) -> bool {
        let gap = self.tokens.text.get(from..to).unwrap_or("");
        gap.bytes().filter(|b| *b == b'\n').count() > 1
    }

    /// Prints the comments before `offset`, and advances `position`, the source offset printed so far. Returns whether
    /// any comment was put on its own line. `has_output` says whether the block has a line yet; a block never begins
    /// with a blank line.
    fn print_comments_before(&mut self, offset: usize, position: &mut usize, indent: usize, has_output: bool) -> bool {
        let mut started_line = false;
        while let Some(comment) = self.tokens.comments.get(self.comment) {
            if comment.span.lo as usize >= offset {
                break;
            }

            let is_trailing = !self.tokens.comment_line_start[self.comment];
            if is_trailing && !self.out.is_empty() && !started_line {
                self.out.push_str("  ");
            } else {
                let blank = (has_output || started_line) && self.has_blank_line(*position, comment.span.lo as usize);
                self.newline(indent, blank);
                started_line = true;
            }

            self.out.push_str(&self.tokens.text[comment.span.range()]);
            *position = comment.span.hi as usize;
            self.comment += 1;
        }
        started_line
    }

    /// Marks the comments before `offset` as printed, because they were copied as part of a verbatim piece.
    fn skip_comments(&mut self, offset: usize) {
        let comments = &self.tokens.comments;
        let inside = |c: &crate::syntax::ast::Comment| (c.span.lo as usize) < offset;
        while comments.get(self.comment).is_some_and(inside) {
            self.comment += 1;
        }
    }

    /// Whether an unprinted comment precedes `offset`.
    pub fn comment_before(&self, offset: usize) -> bool {
        let next = self.tokens.comments.get(self.comment);
        next.is_some_and(|c| (c.span.lo as usize) < offset)
    }

    /// Starts a new line, after an empty one if `blank`.
    pub fn newline(&mut self, indent: usize, blank: bool) {
        if !self.out.is_empty() {
            self.out.push('\n');
            if blank {
                self.out.push('\n');
            }
        }
        self.out.extend(std::iter::repeat_n(' ', indent));
    }

    /// Prints the comments before token `i` inside a line; returns whether there were any, in which case a new line
    /// must follow.
    pub fn inner_comments(&mut self, i: usize, indent: usize) -> bool {
        let offset = self.tokens.code[i].lo;
        let mut has_printed = false;
        while self.comment_before(offset) {
            let is_trailing = !self.tokens.comment_line_start[self.comment];
            if is_trailing && !has_printed {
                self.out.push_str("  ");
            } else {
                self.newline(indent, false);
            }
            let span = self.tokens.comments[self.comment].span;
            self.out.push_str(&self.tokens.text[span.range()]);
            self.comment += 1;
            has_printed = true;
        }
        has_printed
    }
}
