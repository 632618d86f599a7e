//! `logp(m, roll)[V]`: the vocabulary as an axis.
//!
//! A tensor with this axis is never materialised, so it is not part of any type. A side table tracks it from a forward
//! pass, through element-wise operations, to the reduction that removes it.

use std::collections::HashMap;

use crate::ast::{Arg, AxisBinder, AxisSize as Size, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Builtin, Elem, ExprRef, ForwardOutput, Member, NodeKind, Op, Reduce, Type};
use crate::sema::{Env, LocalKind, Sema, Val};
use crate::source::Span;

use super::args::MAX_GROUP;

/// The side table of vocabulary axes.
#[derive(Default)]
pub(crate) struct Table {
    /// The vocabulary axis of each expression that has one.
    axes: HashMap<ExprRef, AxisId>,
    /// The distribution that selects the tokens of each top-k axis.
    top_k_sources: HashMap<AxisId, ExprRef>,
    /// Expressions already narrowed, by original expression and row subset.
    narrowed: HashMap<(ExprRef, AxisId), ExprRef>,
}

impl Table {
    pub fn axis(&self, x: ExprRef) -> Option<AxisId> {
        self.axes.get(&x).copied()
    }
}

impl Sema<'_> {
    /// Lowers `logp(m, roll)[V]`, `logp(m, roll)[V: 64]`.
    pub(crate) fn distribution(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<Val> {
        let Val::Expr(hidden_states) = self.forward_call(ForwardOutput::Distribution, span, callee, args, env, name)?
        else {
            return None;
        };
        let axis = self.vocabulary_axis(axes, env)?;

        if let Op::Value(value) = self.graph.expr(hidden_states).op
            && self.served_call_of(value).is_some()
        {
            let k = self.stored_tokens(axis, "a server returns", span)?;
            let served = self.served_call_of(value)?;
            served.top_k = served.top_k.max(k);
        }
        self.along_vocabulary(hidden_states, axis, span)
    }

    /// Lowers `roll.logp[V: 8]`, the likeliest tokens of the weights that sampled.
    pub(crate) fn sampled_distribution(
        &mut self,
        (base, member): (&Expr, &Name),
        axes: &[AxisBinder],
        span: Span,
        env: &mut Env,
    ) -> Option<Val> {
        let rollout = match self.val(base, env)? {
            Val::Rollout(rollout) if member.text == "logp" => rollout,
            Val::Poison => return None,
            _ => {
                let error =
                    Diagnostic::error(Code::AxisBracket, span, format!("`.{}` introduces no axis", member.text));
                return self.fail(
                    error.help("only `.logp` takes a bracket, as in `roll.logp[V: 8]`; `pick` takes one element"),
                );
            }
        };

        let name = self.graph.rollout(rollout).name.clone();
        let (problem, help) = match &self.draft.nodes[self.draft.origins[rollout.0 as usize].node].kind {
            NodeKind::Generate { rollout: own, sampling, .. } if *own == rollout => {
                if sampling.temperature > 0.0 && sampling.scored_truncation().is_none() {
                    let axis = self.vocabulary_axis(axes, env)?;
                    let member = Member::Likeliest(self.stored_tokens(axis, "a sampler stores", span)?);
                    let stored = self.member_value(rollout, (member, Elem::Float), &format!("{name}.logp[…]"), span);
                    return self.along_vocabulary(stored, axis, span);
                }
                ("is sampled greedily or with `renormalize`", "sample at a temperature above 0, without `renormalize`")
            }
            _ => (
                "is not the result of `generate`",
                "take the bracket of that result, and select from what you compute with it",
            ),
        };
        let message = format!("`{name}` {problem}, so it has no likeliest tokens");
        self.fail(Diagnostic::error(Code::AxisBracket, span, message).help(help))
    }

    /// The size of an axis over stored top-k tokens. Nothing else is known of their distribution, so they must choose the tokens.
    fn stored_tokens(&mut self, axis: AxisId, source: &str, span: Span) -> Option<usize> {
        let is_new = !self.draft.vocabulary.top_k_sources.contains_key(&axis);
        self.graph.most(axis).filter(|_| is_new).or_else(|| {
            let error = Diagnostic::error(Code::AxisBracket, span, format!("{source} only its own likeliest tokens"));
            self.fail(
                error
                    .help("the bracket needs a new axis with a size above 0, as in `[K: 16]`; a loaded model can then be read at `[K]`"),
            )
        })
    }

    /// The log-probabilities of a call's distributions along a vocabulary axis.
    fn along_vocabulary(&mut self, distributions: ExprRef, axis: AxisId, span: Span) -> Option<Val> {
        let full_distribution =
            self.emit(Op::Vocabulary(axis), vec![distributions], self.ty(distributions).clone(), span);
        let is_top_k = self.graph.most(axis).is_some();
        if !is_top_k {
            return Some(Val::Expr(full_distribution));
        }

        // The first call with this axis chooses the top-k tokens for all later ones.
        let top_k_source = *self.draft.vocabulary.top_k_sources.entry(axis).or_insert(full_distribution);
        let axes =
            self.join_axes(&mut [(full_distribution, span), (top_k_source, self.graph.expr(top_k_source).span)], span)?;
        Some(Val::Expr(self.emit(
            Op::Likeliest(axis),
            vec![full_distribution, top_k_source],
            Type { elem: Elem::Float, axes },
            span,
        )))
    }

    pub(crate) fn over_vocabulary(&mut self, op: Reduce, x: ExprRef, elem: Elem, span: Span) -> Option<ExprRef> {
        if !op.properties().takes_vocabulary {
            let error = Diagnostic::error(
                Code::WrongKindOfAxis,
                span,
                format!("`{}` cannot reduce over the vocabulary", Builtin::Reduce(op).name()),
            );
            return self.fail(error.help("use `sum`, `mean`, `min` or `max`"));
        }
        Some(self.emit(
            Op::OverVocabulary(op, self.draft.vocabulary.axis(x)?),
            vec![x],
            Type { elem, ..self.ty(x).clone() },
            span,
        ))
    }

    /// Records whether a new expression has a vocabulary axis, and reports one that would materialise it.
    pub(crate) fn follow_vocabulary(&mut self, id: ExprRef) {
        let expr = self.graph.expr(id);
        let mut operand_axes = expr.args.iter().filter_map(|arg| self.draft.vocabulary.axis(*arg));
        let axis = match (&expr.op, operand_axes.next()) {
            (Op::Vocabulary(axis), _) => *axis,
            (Op::OverVocabulary(..), _) | (_, None) => return,
            (_, Some(axis)) => axis,
        };

        let name = self.axis_name(axis);
        let is_elementwise = matches!(
            expr.op,
            Op::Vocabulary(_) | Op::Likeliest(_) | Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop
        );
        if let Some(other) = operand_axes.find(|other| *other != axis) {
            let error = Diagnostic::error(
                Code::RaggedMismatch,
                expr.span,
                format!("`{name}` and `{}` are different vocabulary axes", self.axis_name(other)),
            );
            self.report(error.help(format!("write `[{name}]` after both calls so that they cover the same tokens")));
        } else if !is_elementwise || !matches!(expr.ty.elem, Elem::Float | Elem::Int | Elem::Bool) {
            let error = Diagnostic::error(
                Code::WrongKindOfAxis,
                expr.span,
                format!("the vocabulary axis `{name}` must be reduced: it is never stored in full"),
            );
            return self.report(error.help(format!("reduce over it first, as in `sum(exp(p) * (p - q), {name})`")));
        }
        self.draft.vocabulary.axes.insert(id, axis);
    }

    /// Narrows an expression with a vocabulary axis to a row subset, by narrowing its operands.
    pub(crate) fn narrow_operands(&mut self, x: ExprRef, subset: AxisId, ty: Type) -> ExprRef {
        if let Some(known) = self.draft.vocabulary.narrowed.get(&(x, subset)) {
            return *known;
        }
        let expr = self.graph.expr(x).clone();
        let args = expr.args.iter().map(|arg| self.narrow_to(*arg, subset)).collect();
        let narrowed = self.emit(expr.op, args, ty, expr.span);
        self.draft.vocabulary.narrowed.insert((x, subset), narrowed);
        narrowed
    }

    /// Resolves the bracket of `logp`. A new name introduces an axis: `[V]` over all tokens, `[V: 64]` over the 64
    /// likeliest, and a param that is 0 gives all. A name that is a vocabulary axis already refers to that axis.
    fn vocabulary_axis(&mut self, binders: &[AxisBinder], env: &mut Env) -> Option<AxisId> {
        let AxisBinder { name, size, span } = binders.first()?;
        let existing = env.find(&name.text).map(|local| local.val.clone());
        let top_k = match (binders.len(), size, existing) {
            (_, _, Some(Val::Poison)) => return None,
            (1, None, Some(Val::Axis(axis))) if matches!(self.graph.axis(axis).size, AxisSize::Vocabulary(_)) => {
                return Some(axis);
            }
            (1, None, None) => None,
            (1, Some(Size::Fixed(k)), None) => {
                let lowest = usize::from(matches!(k.kind, ExprKind::Number { .. }));
                Some(self.integer(k, env, &name.text, (lowest, MAX_GROUP))?).filter(|k| *k > 0)
            }
            _ => {
                let error = Diagnostic::error(
                    Code::AxisBracket,
                    *span,
                    "the bracket of `logp` names the vocabulary axis; only its first use can give a size",
                );
                return self.fail(error.help("`[V]` covers all tokens and `[V: 64]` the 64 likeliest; later calls write `[V]`. Omit the bracket to score the response's own tokens"));
            }
        };

        if !self.check_name_free(name, env) {
            return None;
        }
        let axis = self.new_axis(&name.text, AxisSize::Vocabulary(top_k), vec![], *span);
        self.record_val(name.span, Some(name.span), &Val::Axis(axis));
        env.push(name, Val::Axis(axis), LocalKind::Axis);
        Some(axis)
    }
}
