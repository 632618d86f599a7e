//! `logp(m, roll)[V]`: the vocabulary as an axis.
//!
//! A tensor with this axis is never materialised, so it is not part of any type. A side table tracks it from a forward
//! pass, through element-wise operations, to the reduction that removes it.

use std::collections::HashMap;

use crate::ast::{Arg, AxisBinder, AxisSize as Size, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Builtin, Elem, ExprRef, ForwardOutput, Op, Reduce, Type};
use crate::source::Span;

use super::args::GROUP;
use super::{Env, LocalKind, Sema, Val};

#[derive(Default)]
pub(crate) struct Table {
    axes: HashMap<ExprRef, AxisId>,
    /// The distribution that selects the tokens of each top-k axis.
    top_k_sources: HashMap<AxisId, ExprRef>,
    narrowed: HashMap<(ExprRef, AxisId), ExprRef>,
}

impl Table {
    pub fn axis(&self, x: ExprRef) -> Option<AxisId> {
        self.axes.get(&x).copied()
    }
}

impl Sema<'_> {
    /// `logp(m, roll)[V]`, `logp(m, roll)[V: 64]`
    pub(crate) fn distribution(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<Val> {
        let Val::Expr(states) = self.score(ForwardOutput::Distribution, span, callee, args, env, name)? else {
            return None;
        };
        let axis = self.vocabulary_axis(axes, env)?;
        let all = self.emit(Op::Vocabulary(axis), vec![states], self.ty(states).clone(), span);
        if self.graph.most(axis).is_none() {
            return Some(Val::Expr(all));
        }
        let leader = *self.vocabulary.top_k_sources.entry(axis).or_insert(all);
        let axes = self.join(&mut [(all, span), (leader, self.graph.expr(leader).span)], span)?;
        Some(Val::Expr(self.emit(Op::Likeliest(axis), vec![all, leader], Type { elem: Elem::Float, axes }, span)))
    }

    pub(crate) fn over_vocabulary(&mut self, op: Reduce, x: ExprRef, elem: Elem, span: Span) -> Option<ExprRef> {
        if !matches!(op, Reduce::Sum | Reduce::Mean | Reduce::Min | Reduce::Max) {
            let d = Diagnostic::error(
                Code::WrongKindOfAxis,
                span,
                format!("`{}` cannot reduce over the vocabulary", Builtin::Reduce(op).name()),
            );
            return self.fail(d.help("use `sum`, `mean`, `min` or `max`"));
        }
        Some(self.emit(
            Op::OverVocabulary(op, self.vocabulary.axis(x)?),
            vec![x],
            Type { elem, ..self.ty(x).clone() },
            span,
        ))
    }

    /// Records whether a new expression has a vocabulary axis, and reports one that would materialise it.
    pub(crate) fn follow_vocabulary(&mut self, e: ExprRef) {
        let expr = self.graph.expr(e);
        let mut met = expr.args.iter().filter_map(|arg| self.vocabulary.axis(*arg));
        let axis = match (&expr.op, met.next()) {
            (Op::Vocabulary(axis), _) => *axis,
            (Op::OverVocabulary(..), _) | (_, None) => return,
            (_, Some(axis)) => axis,
        };
        let v = self.axis_name(axis);
        let is_elementwise = matches!(
            expr.op,
            Op::Vocabulary(_) | Op::Likeliest(_) | Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop
        );
        if let Some(other) = met.find(|other| *other != axis) {
            let d = Diagnostic::error(
                Code::RaggedMismatch,
                expr.span,
                format!("`{v}` and `{}` are different vocabulary axes", self.axis_name(other)),
            );
            self.report(d.help(format!("write `[{v}]` after both calls so that they cover the same tokens")));
        } else if !is_elementwise || !matches!(expr.ty.elem, Elem::Float | Elem::Int | Elem::Bool) {
            let d = Diagnostic::error(
                Code::WrongKindOfAxis,
                expr.span,
                format!("the vocabulary axis `{v}` must be reduced: it is never stored in full"),
            );
            return self.report(d.help(format!("reduce over it first, as in `sum(exp(p) * (p - q), {v})`")));
        }
        self.vocabulary.axes.insert(e, axis);
    }

    /// Narrows an expression with a vocabulary axis to a row subset, by narrowing its operands.
    pub(crate) fn narrowed_below(&mut self, x: ExprRef, part: AxisId, ty: Type) -> ExprRef {
        if let Some(known) = self.vocabulary.narrowed.get(&(x, part)) {
            return *known;
        }
        let expr = self.graph.expr(x).clone();
        let args = expr.args.iter().map(|arg| self.narrow_to(*arg, part)).collect();
        let narrowed = self.emit(expr.op, args, ty, expr.span);
        self.vocabulary.narrowed.insert((x, part), narrowed);
        narrowed
    }

    fn vocabulary_axis(&mut self, binders: &[AxisBinder], env: &mut Env) -> Option<AxisId> {
        let AxisBinder { name, size, span } = binders.first()?;
        let known = env.find(&name.text).map(|local| local.val.clone());
        let most = match (binders.len(), size, known) {
            (_, _, Some(Val::Poison)) => return None,
            (1, None, Some(Val::Axis(axis))) if matches!(self.graph.axis(axis).size, AxisSize::Vocabulary(_)) => {
                return Some(axis);
            }
            (1, None, None) => None,
            (1, Some(Size::Fixed(k)), None) => Some(self.integer(k, env, &name.text, (1, GROUP))?),
            _ => {
                let d = Diagnostic::error(
                    Code::AxisBracket,
                    *span,
                    "the bracket of `logp` names the vocabulary axis; only its first use can give a size",
                );
                return self.fail(d.help("`[V]` covers all tokens and `[V: 64]` the 64 likeliest; later calls write `[V]`. Omit the bracket to score the response's own tokens"));
            }
        };
        self.free_name(name, env).then_some(())?;
        let axis = self.new_axis(&name.text, AxisSize::Vocabulary(most), vec![], *span);
        self.record_val(name.span, Some(name.span), &Val::Axis(axis));
        env.push(name, Val::Axis(axis), LocalKind::Axis);
        Some(axis)
    }
}
