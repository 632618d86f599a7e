//! The expression arena: hash-consing and constant folding.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;

use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Elem, Expr, ExprRef, Op, Type};
use crate::sema::{MAX_VISITS, Sema};
use crate::source::Span;

use super::fold::fold;

impl Sema<'_> {
    /// Adds an expression by [`Sema::intern`]. A result with one row per step of a `split` is then converted to the
    /// ragged layout, which `rollouts/steps.rs` describes.
    pub(crate) fn emit(&mut self, op: Op, args: Vec<ExprRef>, ty: Type, span: Span) -> ExprRef {
        let e = self.intern(op, args, ty, span);
        self.with_ragged_steps(e)
    }

    /// Adds an expression to the graph, or returns an equal one that exists. An operation on constants is folded, and a
    /// `clamp` without limits is dropped.
    pub(crate) fn intern(&mut self, op: Op, args: Vec<ExprRef>, ty: Type, span: Span) -> ExprRef {
        if !args.is_empty()
            && ty.axes.is_empty()
            && let Some(folded) = fold(&self.graph, &op, &args, ty.elem)
        {
            return self.emit(folded, vec![], ty, span);
        }
        if op == Op::Clamp && self.is_unlimited(&args) {
            return args[0];
        }

        // Inside an imported function, the span is that of the call in the program.
        let user_file = self.responsible_file(span);
        let span = match self.inlining.call_sites.iter().find(|s| s.span.file == user_file) {
            Some(site) if span.file != user_file => site.span,
            _ => span,
        };

        let key = fingerprint(&op, &args, ty.elem);
        let is_equal = |id: &ExprRef| {
            let known = self.graph.expr(*id);
            known.op == op && known.args == args && known.ty == ty
        };
        if let Some(known) =
            self.draft.interned.get(&key).and_then(|candidates| candidates.iter().find(|id| is_equal(id)))
        {
            return *known;
        }

        let id = ExprRef(self.graph.exprs.len() as u32);
        self.graph.exprs.push(Expr { op, args, ty, span });
        self.draft.interned.entry(key).or_default().push(id);
        self.count_expr(id);
        self.follow_vocabulary(id);
        self.refuse_reading_other_tasks(id);
        id
    }

    /// Whether a `clamp` has limits of ±1e30 or more, which functions use as "no limit" defaults.
    fn is_unlimited(&self, args: &[ExprRef]) -> bool {
        let bound = |i: usize| match args.get(i).and_then(|a| self.as_const(*a)) {
            Some(Const::Float(f)) => f,
            _ => 0.0,
        };
        bound(1) <= -1e30 && bound(2) >= 1e30
    }

    /// A constant number.
    pub(crate) fn number(&mut self, value: f64, is_int: bool, span: Span) -> ExprRef {
        let elem = if is_int { Elem::Int } else { Elem::Float };
        self.emit(Op::Number(value), vec![], Type::scalar(elem), span)
    }

    /// The value of a constant expression.
    pub(crate) fn as_const(&self, expr: ExprRef) -> Option<Const> {
        let expr = self.graph.expr(expr);
        match &expr.op {
            Op::Number(v) if expr.ty.elem == Elem::Int => Some(Const::Int(*v as i64)),
            Op::Number(v) => Some(Const::Float(*v)),
            Op::Bool(b) => Some(Const::Bool(*b)),
            Op::Text(t) => Some(Const::Text(t.clone())),
            _ => None,
        }
    }

    /// Counts a visited tree node; false, with one message, when there are too many.
    pub(crate) fn visit(&mut self, span: Span) -> bool {
        self.size.visits += 1;
        if self.size.visits == MAX_VISITS + 1 {
            self.report(
                Diagnostic::error(Code::TooLarge, span, "inlining the functions of this program makes it too large")
                    .help("the size doubles at each level where a function calls another twice; call it once and bind the result"),
            );
        }
        self.size.visits <= MAX_VISITS
    }
}

/// A structural hash: equal operations on equal operands hash equally.
fn fingerprint(op: &Op, args: &[ExprRef], elem: Elem) -> u64 {
    let mut hash = DefaultHasher::new();
    discriminant(op).hash(&mut hash);
    match op {
        Op::Number(v) => v.to_bits().hash(&mut hash),
        Op::Bool(b) => b.hash(&mut hash),
        Op::Text(t) => t.hash(&mut hash),
        Op::Value(v) => v.hash(&mut hash),
        Op::State(s) => s.hash(&mut hash),
        Op::Unary(u) => discriminant(u).hash(&mut hash),
        Op::Binary(b) => discriminant(b).hash(&mut hash),
        Op::Uniform(stream) => stream.hash(&mut hash),
        Op::Reduce { op, axes, biased } | Op::Keyed { op, axes, biased, .. } => {
            (discriminant(op), axes, biased).hash(&mut hash)
        }
        Op::Shift { axis, by } => (axis, by).hash(&mut hash),
        Op::Top { axis, into } => (axis, into).hash(&mut hash),
        Op::First(a)
        | Op::Last(a)
        | Op::AtLast(a)
        | Op::SuffixSum(a)
        | Op::PrefixSum(a)
        | Op::Len(a)
        | Op::Index(a)
        | Op::Pick(a)
        | Op::Vocabulary(a)
        | Op::Likeliest(a)
        | Op::OverVocabulary(_, a)
        | Op::JoinAlong(a)
        | Op::Regroup(a)
        | Op::Restrict(a) => a.hash(&mut hash),
        Op::OnText(t) => discriminant(t).hash(&mut hash),
        Op::Iteration | Op::Iterations | Op::Select | Op::Clamp | Op::Stop | Op::AtSteps => {}
    }
    (args, elem).hash(&mut hash);
    hash.finish()
}
