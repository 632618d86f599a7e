//! E015 for programs that later stages could not handle: long chains, many bindings, and huge constant texts.

use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, Op};
use crate::sema::{MAX_VISITS, Sema};
use crate::source::Span;

/// Maximum length of a chain of dependent operations. Lints and the planner recurse along such a chain.
const MAX_CHAIN: usize = 5000;

/// Maximum number of nodes. The time to check and to run a graph grows with its square.
const MAX_NODES: usize = 5000;

/// Maximum size of all texts that are concatenated from constants.
const MAX_TEXT_BYTES: usize = 32_000_000;

/// The size of the program so far.
#[derive(Default)]
pub(crate) struct Size {
    /// For each expression, the length of the longest chain of operations that ends in it.
    chains: Vec<usize>,
    text_bytes: usize,
    /// Tree nodes visited.
    pub visits: usize,
    /// Current nesting of expressions and function calls.
    pub depth: usize,
}

impl Size {
    /// Whether E015 has ended the lowering of expressions.
    pub(crate) fn is_too_large(&self) -> bool {
        self.visits > MAX_VISITS
    }
}

impl Sema<'_> {
    /// Records the length of the chain that ends in the new expression `e`, and checks it against [`MAX_CHAIN`].
    pub(super) fn count_expr(&mut self, e: ExprRef) {
        let expr = self.graph.expr(e);
        let chain = expr.args.iter().map(|arg| self.size.chains[arg.0 as usize] + 1).max().unwrap_or(0);
        self.size.chains.push(chain);

        if chain > MAX_CHAIN {
            let message = format!("this value ends a chain of more than {MAX_CHAIN} operations");
            self.too_large(expr.span, message, "compute along an axis instead, with a reduction or `prefix_sum`");
        }
    }

    /// Checks the number of nodes after a new binding. `value` is the expression that reads the binding; it continues
    /// the chain of the bound expression `definition`.
    pub(crate) fn count_binding(&mut self, value: ExprRef, definition: ExprRef, span: Span) {
        self.size.chains[value.0 as usize] = self.size.chains[definition.0 as usize];

        if self.draft.nodes.len() > MAX_NODES {
            let message = format!("the program has more than {MAX_NODES} bindings and calls");
            self.too_large(span, message, "put values of one kind along an axis, and compute them in one binding");
        }
    }

    /// Records a concatenation before it is folded. `None` if constant texts become too large.
    pub(crate) fn count_concatenation(&mut self, operands: [ExprRef; 2], span: Span) -> Option<()> {
        let [Op::Text(left), Op::Text(right)] = operands.map(|e| &self.graph.expr(e).op) else { return Some(()) };
        self.count_text_bytes(left.len() + right.len(), span)
    }

    /// Records the result of a function on texts, if it was folded. `None` if constant texts become too large.
    pub(crate) fn count_text(&mut self, result: ExprRef, span: Span) -> Option<()> {
        let Op::Text(text) = &self.graph.expr(result).op else { return Some(()) };
        self.count_text_bytes(text.len(), span)
    }

    fn count_text_bytes(&mut self, bytes: usize, span: Span) -> Option<()> {
        self.size.text_bytes += bytes;
        if self.size.text_bytes <= MAX_TEXT_BYTES {
            return Some(());
        }

        let limit = MAX_TEXT_BYTES / 1_000_000;
        let message = format!("with this text of {bytes} bytes, the program's constant texts exceed {limit} MB");
        self.too_large(span, message, "a text doubles each time it is added to itself; long texts belong in the data");
        None
    }

    /// Reports E015 once. It also uses up the budget of visited tree nodes, so that no further expression is lowered.
    fn too_large(&mut self, span: Span, message: String, help: &str) {
        if !self.size.is_too_large() {
            self.report(Diagnostic::error(Code::TooLarge, span, message).help(help));
            self.size.visits = MAX_VISITS + 1;
        }
    }
}
