//! The operators that are written as calls.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::expression::IndexedAxis;
use crate::graph::{AxisId, AxisSize, Binary, Builtin, Const, Elem, ExprRef, Op, Reduce, TextOp, Type, Unary};
use crate::source::Span;

use super::args::{label, optional, required};
use super::{Env, Sema, Val};

impl Sema<'_> {
    /// A built-in operator other than the verbs.
    pub(crate) fn operator(
        &mut self,
        b: Builtin,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = callee.text.as_str();
        match b {
            Builtin::Unary(op) => {
                let found = self.arguments(callee, args, &[required("x")])?;
                let (x, at) = self.operand(found[0], env)?;
                self.need_number(name, x, at)?;
                let elem = match op {
                    Unary::Abs | Unary::Relu => self.elem(x),
                    Unary::Sign | Unary::Floor | Unary::Ceil | Unary::Round => Elem::Int,
                    _ => Elem::Float,
                };
                let axes = self.ty(x).axes.clone();
                Some(self.emit(Op::Unary(op), vec![x], Type { elem, axes }, span))
            }
            Builtin::Stop => {
                let found = self.arguments(callee, args, &[required("x")])?;
                let (x, at) = self.operand(found[0], env)?;
                self.need_number(name, x, at)?;
                let ty = self.ty(x).clone();
                Some(self.emit(Op::Stop, vec![x], ty, span))
            }
            Builtin::Clamp => {
                let slots = [required("x"), required("lo"), required("hi")];
                let found = self.arguments(callee, args, &slots)?;
                let mut operands = vec![];
                for f in found {
                    let (x, at) = self.operand(f, env)?;
                    self.need_number(name, x, at)?;
                    operands.push((x, at));
                }
                self.limits(operands[1], operands[2])?;
                let axes = self.join(&mut operands, span)?;
                let elem = self.promoted(operands[0].0, operands[1].0);
                let elem = if elem == Elem::Int { self.elem(operands[2].0) } else { elem };
                let args = operands.iter().map(|(x, _)| *x).collect();
                Some(self.emit(Op::Clamp, args, Type { elem, axes }, span))
            }
            Builtin::Reduce(op) => self.reduction(op, span, callee, args, env),
            Builtin::Text(op @ (TextOp::CommonPrefix | TextOp::RemovePrefix)) => {
                self.prefix_operator(op, span, callee, args, env)
            }
            Builtin::Text(TextOp::Tokens) => self.token_count(span, callee, args, env),
            Builtin::Text(TextOp::Opening) => self.opening(span, callee, args, env),
            Builtin::Text(TextOp::Text) => self.text(span, callee, args, env),
            Builtin::Text(TextOp::Join) => self.join_items(span, callee, args, env),
            Builtin::Text(op) => self.text_operator(op, span, callee, args, env),
            Builtin::Replaced => self.is_replaced(span, callee, args),
            Builtin::Uniform => self.uniform(span, callee, args, env),
            Builtin::Append => {
                let d = Diagnostic::error(Code::Misplaced, span, "`append` cannot appear here");
                self.fail(d.help("it adds rows to a `pool` after `next`: `next kept = append(B, said: roll)`"))
            }
            Builtin::Lerp => {
                let d = Diagnostic::error(Code::Misplaced, span, "`lerp` cannot appear here");
                self.fail(d.help("it blends models after `next`: `next anchor = lerp(anchor, policy, 0.01)`"))
            }
            _ => self.sequence(b, span, callee, args, env),
        }
    }

    /// `uniform([B, G])`. It is a separate node, sampled once per iteration, so that minibatching does not change its
    /// numbers.
    fn uniform(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        if args.len() > 1 {
            let d = Diagnostic::error(Code::WrongArguments, span, "`uniform` takes its axes as one list");
            return self.fail(d.help("as in `uniform([B, G])`, from 0 to 1; scale the result for another range"));
        }
        let found = self.arguments(callee, args, &[optional("axes")])?;
        self.in_body(span, "uniform")?;
        let named = found[0].map_or(Some(vec![]), |e| self.axes_argument(e, env, None, "drawn over"))?;
        let mut lengths = vec![];
        for (axis, at) in named {
            if let AxisSize::Vocabulary(_) = self.graph.axis(axis).size {
                return self.fail(
                    Diagnostic::error(Code::WrongKindOfAxis, at, "`uniform` cannot draw over the vocabulary")
                        .help("draw over rows, groups or tokens"),
                );
            }
            lengths.push((self.condition(axis).unwrap_or_else(|| self.index(axis, at)), at));
        }
        let ty = Type { elem: Elem::Float, axes: self.join(&mut lengths, span)? };
        let stream = self.graph.exprs.iter().filter(|e| matches!(e.op, Op::Uniform(_))).count();
        let drawn = self.emit(Op::Uniform(stream as u32), lengths.into_iter().map(|(x, _)| x).collect(), ty, span);
        Some(self.map(callee, drawn, span))
    }

    /// E018 if the lower limit of `clamp` exceeds the upper one.
    fn limits(&mut self, lo: (ExprRef, Span), hi: (ExprRef, Span)) -> Option<()> {
        let number = |x: ExprRef| match self.as_const(x) {
            Some(Const::Float(v)) => Some(v),
            Some(Const::Int(v)) => Some(v as f64),
            _ => None,
        };
        match (number(lo.0), number(hi.0)) {
            (Some(low), Some(high)) if low > high => self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    hi.1,
                    format!("the upper limit {high} of `clamp` is below the lower limit {low}"),
                )
                .label(lo.1, "the lower limit")
                .help("as in `clamp(x, lo, hi)`: the lower one first"),
            ),
            _ => Some(()),
        }
    }

    pub(crate) fn operand(&mut self, e: Option<&Expr>, env: &mut Env) -> Option<(ExprRef, Span)> {
        let e = e?;
        Some((self.expr(e, env)?, e.span))
    }

    /// `mean(x, T)`, and `min(a, b)` when `b` is not an axis.
    fn reduction(&mut self, op: Reduce, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let name = callee.text.as_str();
        if args.iter().filter_map(|arg| arg.label.as_ref()).any(|l| matches!(l.text.as_str(), "by" | "upto")) {
            return self.keyed(op, span, callee, args, env);
        }
        let pairwise = match op {
            Reduce::Min => Some(Binary::Min),
            Reduce::Max => Some(Binary::Max),
            _ => None,
        };
        if let Some(op) = pairwise
            && let [_, second] = args
            && second.label.is_none()
            && !names_axes(&second.value, env)
        {
            let found = self.arguments(callee, args, &[required("a"), required("b")])?;
            let a = self.operand(found[0], env);
            let b = self.operand(found[1], env);
            let a = a?;
            let b = b?;
            for x in [a, b] {
                self.need_number(name, x.0, x.1)?;
            }
            let elem = self.promoted(a.0, b.0);
            return self.pair(op, a, b, elem, span);
        }
        let mut slots = vec![required("x"), optional("axes")];
        if matches!(op, Reduce::Std | Reduce::Var) {
            slots.push(label("biased"));
        }
        if op != Reduce::Argmax {
            slots.extend([label("by"), label("upto")]);
        }
        if op == Reduce::Quantile {
            slots = vec![required("x"), required("axes"), required("q")];
        }
        let found = self.arguments(callee, args, &slots)?;
        let (x, at) = self.operand(found[0], env)?;
        let elem = self.reduced(op, name, x, at)?;
        let (biased, share) = match found.get(2).copied().flatten() {
            Some(e) if op == Reduce::Quantile => {
                let q = self.real(e, env, "q", (0.0, 1.0))?;
                (false, Some(self.number(q, false, e.span)))
            }
            Some(e) => (self.bool_of(e, env, "biased")?, None),
            None => (false, None),
        };
        let x = match found[1] {
            // Any other value without the axis was more likely reduced once too often.
            Some(e) if op == Reduce::Sum && self.as_const(x).is_some() => self.broadcast((x, at), e, env)?,
            Some(e) => self.narrow_to_named(x, e, env),
            None => x,
        };
        let all = self.ty(x).axes.clone();
        let axes: Vec<AxisId> = match found[1] {
            Some(e) => {
                let named = self.axes_argument(e, env, Some((x, at)), "reduced over")?;
                named.into_iter().map(|(a, _)| a).collect()
            }
            None => all.clone(),
        };
        let mut axes = self.ordered(axes);
        let x = match self.vocabulary.axis(x) {
            Some(v) if found[1].is_none() || axes.contains(&v) => {
                axes.retain(|a| *a != v);
                self.over_vocabulary(op, x, elem, span)?
            }
            _ => x,
        };
        let kept: Vec<AxisId> = all.into_iter().filter(|a| !axes.contains(a)).collect();
        self.keeps_parents(&axes, &kept, at, span)?;
        if op == Reduce::Argmax {
            self.one_fixed(name, &axes, span)?;
        }
        let alone = pairwise.is_some() && found[1].is_none() && self.as_const(x).is_some();
        if axes.is_empty() && !alone && !matches!(op, Reduce::Count | Reduce::Std | Reduce::Var) {
            // A scalar is its own reduction.
            return Some(x);
        }
        if axes.is_empty() {
            let what = self.quote(at);
            let d = Diagnostic::error(
                Code::NoSuchAxis,
                span,
                format!("{what} is a single number, so `{name}` has no axis to reduce"),
            );
            return self.fail(match pairwise {
                Some(_) => d.help(format!("`{name}(a, b)` chooses between two; `{name}(x, T)` along an axis")),
                None => d,
            });
        }
        let op = Op::Reduce { op, axes, biased };
        let args = [x].into_iter().chain(share).collect();
        Some(self.emit(op, args, Type { elem, axes: kept }, span))
    }

    /// The element type of a reduction.
    pub(super) fn reduced(&mut self, op: Reduce, name: &str, x: ExprRef, at: Span) -> Option<Elem> {
        let is = self.elem(x);
        let number = self.is_number(x);
        match op {
            Reduce::Any | Reduce::All if is == Elem::Bool => Some(Elem::Bool),
            Reduce::Any | Reduce::All => self.wrong_type(&format!("`{name}`"), "a boolean", x, at),
            Reduce::Count if number || is == Elem::Bool => Some(Elem::Int),
            Reduce::Mean if is == Elem::Bool => Some(Elem::Float),
            Reduce::Sum if is == Elem::Bool => Some(Elem::Int),
            _ if !number => self.wrong_type(&format!("`{name}`"), "a number", x, at),
            Reduce::Sum | Reduce::Min | Reduce::Max => Some(is),
            Reduce::Argmax => Some(Elem::Int),
            _ => Some(Elem::Float),
        }
    }

    /// Operators along one axis.
    fn sequence(&mut self, b: Builtin, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let name = callee.text.as_str();
        let slots = match b {
            Builtin::Index => vec![required("axis")],
            Builtin::Shift => vec![required("x"), required("axis"), optional("by"), optional("fill")],
            Builtin::SuffixSum | Builtin::PrefixSum => vec![required("x"), required("axis"), optional("decay")],
            _ => vec![required("x"), required("axis")],
        };
        let found = self.arguments(callee, args, &slots)?;
        if b == Builtin::Index {
            // Inside `train` rows have no index, since minibatching would change it.
            let axis = match self.axes_argument(found[0]?, env, None, "taken along")?[..] {
                [(rows, _)]
                    if self.live.is_none() && self.batches().iter().any(|batch| batch.rows == rows) && !self.bare =>
                {
                    rows
                }
                [(group, _)]
                    if self.fixed_size(group).is_some()
                        && !self.is_rows(group)
                        && self.indexed_axis == IndexedAxis::Group =>
                {
                    group
                }
                _ => self.sequence_axis(found[0]?, env, None, name)?,
            };
            return Some(self.index(axis, span));
        }
        if b == Builtin::Len
            && let Some(Val::Rollout(r)) = self.rollout_argument(found[0]?, env)
        {
            return self.rollout_length(r, found[0]?.span, found[1]?, env, span);
        }
        let (x, at) = self.operand(found[0], env)?;
        let axes = self.ty(x).axes.clone();
        let without = |axis| -> Vec<AxisId> { axes.iter().copied().filter(|a| *a != axis).collect() };
        if b != Builtin::Len {
            self.need_number(name, x, at)?;
        }
        if b == Builtin::AtLast {
            let axis = self.sequence_axis(found[1]?, env, None, name)?;
            if axes.contains(&axis) {
                let what = self.quote(at);
                let t = self.axis_name(axis).to_string();
                return self.fail(Diagnostic::error(
                    Code::WrongKindOfAxis,
                    at,
                    format!("`at_last` takes one number per response, but {what} already has the token axis `{t}`"),
                ));
            }
            let i = self.index(axis, span);
            if let Some(placed) = self.at_last_of_step((x, at), axis, span) {
                return Some(placed);
            }
            let mut operands = [(x, at), (i, span)];
            let axes = self.join(&mut operands, span)?;
            // On a row subset, the token axis is that of the subset.
            let axis = axes.iter().copied().find(|a| self.is_ragged(*a)).unwrap_or(axis);
            let ty = Type { elem: self.elem(x), axes };
            return Some(self.emit(Op::AtLast(axis), vec![operands[0].0], ty, span));
        }

        let keeps_axis = matches!(b, Builtin::SuffixSum | Builtin::PrefixSum | Builtin::Shift);
        let x = if keeps_axis { self.broadcast((x, at), found[1]?, env)? } else { x };
        let axis = self.sequence_axis(found[1]?, env, Some((x, at)), name)?;
        let elem = self.elem(x);
        Some(match b {
            Builtin::Len => {
                let ty = Type { elem: Elem::Int, axes: without(axis) };
                self.emit(Op::Len(axis), vec![x], ty, span)
            }
            Builtin::First | Builtin::Last => {
                let op = if b == Builtin::Last { Op::Last(axis) } else { Op::First(axis) };
                let ty = Type { elem, axes: without(axis) };
                self.emit(op, vec![x], ty, span)
            }
            Builtin::SuffixSum | Builtin::PrefixSum => {
                let decay = match found[2] {
                    Some(_) => self.operand(found[2], env)?,
                    None => (self.number(1.0, true, span), span),
                };
                self.need_number(name, decay.0, decay.1)?;
                let op = if b == Builtin::SuffixSum { Op::SuffixSum(axis) } else { Op::PrefixSum(axis) };
                let mut operands = [(x, at), decay];
                let axes = self.join(&mut operands, span)?;
                let elem = self.promoted(x, decay.0);
                let op = self.along(op, &axes);
                let [(x, _), (decay, _)] = operands;
                self.emit(op, vec![x, decay], Type { elem, axes }, span)
            }
            _ => {
                let by = match found[2] {
                    Some(e) => {
                        let by = self.real(e, env, "by", (-1e9, 1e9))?;
                        if by.fract() != 0.0 {
                            return self.bad_option(e, "by", "a whole number");
                        }
                        by as i64
                    }
                    None => 1,
                };
                let fill = match found[3] {
                    Some(_) => self.operand(found[3], env)?,
                    None => (self.number(0.0, true, span), span),
                };
                self.need_number(name, fill.0, fill.1)?;
                let mut operands = [(x, at), fill];
                let axes = self.join(&mut operands, span)?;
                let elem = self.promoted(x, fill.0);
                let op = self.along(Op::Shift { axis, by }, &axes);
                let [(x, _), (fill, _)] = operands;
                self.emit(op, vec![x, fill], Type { elem, axes }, span)
            }
        })
    }

    /// Retargets a sequence operator to the ragged axis of its result, which differs on a row subset.
    fn along(&self, op: Op, axes: &[AxisId]) -> Op {
        let Some(axis) = axes.iter().copied().find(|a| self.is_ragged(*a)) else {
            return op;
        };
        match op {
            Op::SuffixSum(_) => Op::SuffixSum(axis),
            Op::PrefixSum(_) => Op::PrefixSum(axis),
            Op::Shift { by, .. } => Op::Shift { axis, by },
            op => op,
        }
    }

    pub(crate) fn index(&mut self, axis: AxisId, span: Span) -> ExprRef {
        let mut axes = self.graph.axis(axis).parents.clone();
        axes.push(axis);
        let ty = Type { elem: Elem::Int, axes };
        self.emit(Op::Index(axis), vec![], ty, span)
    }

    /// The rollout that an argument names; reports nothing if it is something else.
    fn rollout_argument(&mut self, e: &Expr, env: &mut Env) -> Option<Val> {
        if let ExprKind::Member { base, .. } = &e.kind
            && self.named_batch(base, env).is_some()
        {
            return self.val(e, env);
        }
        let ExprKind::Name(name) = &e.kind else {
            return None;
        };
        let local = env.find(name)?;
        if !matches!(local.val, Val::Rollout(_)) {
            return None;
        }
        local.used = true;
        Some(local.val.clone())
    }

    /// `len(roll, T)`
    fn rollout_length(
        &mut self,
        r: crate::graph::RolloutId,
        at: Span,
        axis: &Expr,
        env: &mut Env,
        span: Span,
    ) -> Option<ExprRef> {
        let steps = self.graph.steps(self.graph.rollout(r).rows);
        let is_named = |steps: &AxisId| matches!(&axis.kind, ExprKind::Name(name) if matches!(env.find(name).map(|l| &l.val), Some(Val::Axis(a)) if a == steps));
        let tokens = steps.filter(is_named).unwrap_or(self.graph.rollout(r).tokens);
        let index = self.index(tokens, at);
        let named = self.sequence_axis(axis, env, Some((index, at)), "len")?;
        let mut axes = self.ty(index).axes.clone();
        axes.retain(|a| *a != named);
        let ty = Type { elem: Elem::Int, axes };
        Some(self.emit(Op::Len(named), vec![index], ty, span))
    }

    /// The size of a fixed axis.
    pub(crate) fn fixed_size(&self, a: AxisId) -> Option<usize> {
        match self.graph.axis(a).size {
            AxisSize::Fixed(n) => Some(n),
            _ => None,
        }
    }
}

/// Whether an argument is written as axes.
pub(super) fn names_axes(e: &Expr, env: &mut Env) -> bool {
    match &e.kind {
        ExprKind::List(_) => true,
        ExprKind::Paren(inner) => names_axes(inner, env),
        ExprKind::Name(name) => env.find(name).is_some_and(|l| matches!(l.val, Val::Axis(_) | Val::Axes(_))),
        _ => false,
    }
}
