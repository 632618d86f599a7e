//! `where:` of calls, and `prefix:` and `keep:` of `generate`.

use crate::ast::Expr;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, Elem, ExprRef, NodeKind, Op, Prefix, RolloutId, Start, Type};
use crate::source::Span;

use super::{Env, Sema, Val};

/// The arguments of a `generate` call that make its [`Start`].
#[derive(Clone, Copy)]
pub(super) struct StartArguments<'e> {
    pub condition: Option<&'e Expr>,
    pub prefix: Option<&'e Expr>,
    pub keep: Option<&'e Expr>,
}

impl Sema<'_> {
    /// Lowers the `where:` of a call, which has one boolean per response.
    pub(super) fn call_condition(&mut self, e: &Expr, env: &mut Env) -> Option<ExprRef> {
        let x = self.expr(e, env)?;
        if self.elem(x) != Elem::Bool {
            return self.wrong_type("`where:`", "a boolean", x, e.span);
        }
        self.per_response(x, "where", e.span)
    }

    pub(super) fn start(&mut self, args: StartArguments, env: &mut Env) -> Option<Start> {
        let mut start = Start::default();
        if let Some(e) = args.condition {
            start.condition = Some(self.call_condition(e, env)?);
        }
        if let Some(e) = args.prefix {
            start.prefix = Some(self.prefix(e, env)?);
        }
        if let Some(e) = args.keep {
            if start.prefix.is_none() {
                let d = Diagnostic::error(
                    Code::WrongArguments,
                    e.span,
                    "`keep:` counts the tokens of a `prefix:`, and this call has none",
                );
                return self.fail(d.help("add `prefix:`, or choose responses with `where:`"));
            }
            let x = self.expr(e, env)?;
            if !matches!(self.elem(x), Elem::Int | Elem::Float) {
                return self.wrong_type("`keep:`", "a number of tokens", x, e.span);
            }
            if let Op::Number(count) = self.graph.expr(x).op
                && (count < 0.0 || count.fract() != 0.0)
            {
                let d =
                    Diagnostic::error(Code::BadOption, e.span, format!("`keep:` is a number of tokens, not {count}"));
                return self.fail(d.help("for a share, multiply by the prefix's `len`"));
            }
            start.keep = Some(self.per_response(x, "keep", e.span)?);
        }
        Some(start)
    }

    /// Broadcasts a start with the `others` of its call's operands, and returns their joint axes.
    pub(super) fn join_start(
        &mut self,
        start: &mut Start,
        others: Vec<&mut ExprRef>,
        span: Span,
    ) -> Option<Vec<AxisId>> {
        let source = start.source();
        let all = Vec::from_iter(others.into_iter().chain(start.operands()));
        let mut operands = Vec::from_iter(all.iter().map(|x| (**x, self.graph.expr(**x).span)));
        let of_source = source.map_or(vec![], |source| self.graph.rollout(source).axes());
        for axis in &of_source {
            operands
                .push((self.emit(Op::Index(*axis), vec![], Type { elem: Elem::Int, axes: vec![*axis] }, span), span));
        }
        let axes = self.join(&mut operands, span)?;
        all.into_iter().zip(operands).for_each(|(x, (joined, _))| *x = joined);
        if let Some(lost) = of_source.iter().skip(1).find(|axis| !axes.contains(axis)) {
            let message = format!("the prefix has all of `{}`, and the call only a selection", self.axis_name(*lost));
            return self.fail(
                Diagnostic::error(Code::RaggedMismatch, span, message).help("pass the selected responses as `prefix:`"),
            );
        }
        Some(axes)
    }

    fn prefix(&mut self, e: &Expr, env: &mut Env) -> Option<Prefix> {
        match self.val(e, env)? {
            Val::Poison => None,
            Val::Expr(x) if self.elem(x) == Elem::Text => self.per_response(x, "prefix", e.span).map(Prefix::Text),
            Val::Rollout(r) if !self.has_environment(r) && self.split_source(r).is_none() => {
                Some(self.rollout_prefix(r))
            }
            _ => {
                let message = format!(
                    "`prefix:` takes a text or whole responses of one turn, and {} is neither",
                    self.quote(e.span)
                );
                self.fail(
                    Diagnostic::error(Code::WrongType, e.span, message)
                        .help("steps, episodes and chats are continued as the prompt"),
                )
            }
        }
    }

    fn rollout_prefix(&self, r: RolloutId) -> Prefix {
        let declared = self.graph.rollout(r);
        match (&self.nodes[self.origins[r.0 as usize].node].kind, self.graph.most(declared.tokens)) {
            (&NodeKind::Answer { text, end: None, .. }, Some(limit))
                if self.elem(text) == Elem::Text && self.ty(text).axes == declared.axes() =>
            {
                Prefix::Answer { text, limit }
            }
            _ => Prefix::Rollout(r),
        }
    }

    pub(super) fn per_response(&mut self, x: ExprRef, label: &str, at: Span) -> Option<ExprRef> {
        let x = self.by_step(x);
        let Some(tokens) = self.ty(x).axes.iter().copied().find(|axis| self.is_ragged(*axis)) else {
            return Some(x);
        };
        let tokens = self.axis_name(tokens).to_string();
        let message =
            format!("`{label}:` takes one value per response, and {} has the token axis `{tokens}`", self.quote(at));
        self.fail(Diagnostic::error(Code::AxisBracket, at, message).help(format!("reduce over `{tokens}` first")))
    }
}
