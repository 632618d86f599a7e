//! The terms of each loss, for `--inspect`: `mean(a - b)` has the terms `mean(a - 0)` and `mean(0 - b)`.
//!
//! A sum is split only below linear operations, so the terms add up to the loss, and so do their gradients.

use crate::graph::show::formula;
use crate::graph::{Binary, BoundValue, Elem, Expr, ExprRef, Graph, LossTerm, NodeKind, Op, Type, Unary};
use crate::source::Sources;

use super::inspection::as_written;

/// The maximum number of operations that the search visits in one loss. Shared subexpressions could otherwise give
/// exponentially many terms.
const MAX_VISITS: usize = 48;

/// Fills in the terms of [`Graph::inspection`].
pub(crate) fn add_terms(graph: &mut Graph, sources: &Sources) {
    let mut inspection = graph.inspection.clone();
    for kind in graph.kinds() {
        let NodeKind::Train(train) = kind else { continue };
        let has_gradient = graph.depends_on(&kind.values().into_iter().collect(), Expr::differentiable_args);
        let mut search = TermSearch { graph, sources, has_gradient, visits: 0, added: &mut inspection.exprs };

        for Term { text, is_negated, expr } in search.split(train.loss).unwrap_or_default() {
            let text = if is_negated { format!("-{text}") } else { text };
            inspection.terms.push(LossTerm { model: train.model, text, expr });
        }
    }
    graph.inspection = inspection;
}

/// A summand of some subexpression of a loss.
struct Term {
    text: String,
    is_negated: bool,
    /// The subexpression without its other summands.
    expr: ExprRef,
}

struct TermSearch<'a> {
    graph: &'a Graph,
    sources: &'a Sources,
    /// Whether each expression of the graph has a gradient, by its id.
    has_gradient: Vec<bool>,
    visits: usize,
    /// The expressions that only `--inspect` needs. Their ids continue after those of the graph.
    added: &'a mut Vec<Expr>,
}

impl TermSearch<'_> {
    /// Splits an expression into terms; `None` if it is a single term. The search descends through linear operations
    /// until it finds a sum, and then wraps each summand in copies of those operations.
    fn split(&mut self, id: ExprRef) -> Option<Vec<Term>> {
        self.visits += 1;
        if self.visits > MAX_VISITS || !self.has_gradient(id) {
            return None;
        }
        let expr = self.graph.expr(id);
        if matches!(expr.op, Op::Binary(Binary::Add | Binary::Sub)) {
            return self.split_sum(expr);
        }

        let operand = self.linear_operand(expr)?;
        let mut terms = self.split(expr.args[operand])?;
        for term in &mut terms {
            term.is_negated ^= expr.op == Op::Unary(Unary::Neg);
            term.expr = self.with_operand(expr, operand, term.expr);
        }
        Some(terms)
    }

    /// Splits `a + b` into `a + 0` and `0 + b`, and splits `a` and `b` further where possible.
    fn split_sum(&mut self, sum: &Expr) -> Option<Vec<Term>> {
        // A per-token library formula such as `k3` is kept as one term. It is recognised by its spans: every operation
        // of an imported function has the span of the call.
        let is_scalar = sum.ty.axes.is_empty();
        let is_library_formula = sum.args.iter().any(|arg| self.graph.expr(*arg).span == sum.span);
        if !is_scalar && is_library_formula {
            return None;
        }

        // A per-token difference from a constant, such as `lp - ref`, is not split either.
        let sides = [0, 1].map(|side| self.split(sum.args[side]));
        let has_constant_side = !sum.args.iter().all(|arg| self.has_gradient(*arg));
        if !is_scalar && has_constant_side && sides.iter().all(Option::is_none) {
            return None;
        }

        let zero = self.add(Expr { op: Op::Number(0.0), args: vec![], ty: Type::scalar(Elem::Int), span: sum.span });
        let sum_of_zeros = Expr { args: vec![zero; 2], ..sum.clone() };
        let mut terms = vec![];
        for (side, side_terms) in sides.into_iter().enumerate() {
            for mut term in side_terms.unwrap_or_else(|| vec![self.unsplit_term(sum.args[side], sum)]) {
                let is_subtracted = side == 1 && sum.op == Op::Binary(Binary::Sub);
                term.is_negated ^= is_subtracted;
                term.expr = self.with_operand(&sum_of_zeros, side, term.expr);
                terms.push(term);
            }
        }
        Some(terms)
    }

    /// The index of the only operand with a gradient, if the operation is linear in it.
    fn linear_operand(&self, expr: &Expr) -> Option<usize> {
        let is_zero = |index: usize| self.graph.expr(expr.args[index]).op == Op::Number(0.0);
        match expr.op {
            Op::Reduce { op, .. } if op.properties().is_linear => Some(0),
            Op::Unary(Unary::Neg) | Op::Restrict(_) | Op::Pick(_) | Op::Top { .. } => Some(0),
            Op::Binary(Binary::Mul | Binary::Div) if !self.has_gradient(expr.args[1]) => Some(0),
            Op::Binary(Binary::Mul) if !self.has_gradient(expr.args[0]) => Some(1),
            // `if c then x else 0` and `if c then 0 else x` are linear in `x`.
            Op::Select if is_zero(2) => Some(1),
            Op::Select if is_zero(1) => Some(2),
            _ => None,
        }
    }

    /// An operand of a sum as one term, under its name if it has one.
    fn unsplit_term(&self, id: ExprRef, sum: &Expr) -> Term {
        let expr = self.graph.expr(id);
        let binding = self.graph.inspection.bindings.iter().find(|binding| binding.value == BoundValue::Expr(id));
        let text = match binding {
            Some(binding) => binding.name.clone(),
            None if expr.span == sum.span || expr.args.is_empty() => formula(self.graph, id),
            None => as_written(self.sources, expr.span),
        };
        Term { text, is_negated: false, expr: id }
    }

    fn has_gradient(&self, id: ExprRef) -> bool {
        self.has_gradient[id.0 as usize]
    }

    fn with_operand(&mut self, expr: &Expr, index: usize, operand: ExprRef) -> ExprRef {
        let mut changed = expr.clone();
        changed.args[index] = operand;
        self.add(changed)
    }

    fn add(&mut self, expr: Expr) -> ExprRef {
        self.added.push(expr);
        ExprRef((self.graph.exprs.len() + self.added.len() - 1) as u32)
    }
}
