//! The operators that are written as calls.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::expression::IndexedAxis;
use crate::graph::{AxisId, AxisSize, Binary, Builtin, Elem, ExprRef, Op, Reduce, TextOp, Type, Unary};
use crate::sema::{Env, Sema, Val};
use crate::source::Span;

use super::args::{label, optional, required};

impl Sema<'_> {
    /// Lowers a call of a built-in function on values, such as `exp`, `mean` or `contains`.
    pub(crate) fn operator(
        &mut self,
        builtin: Builtin,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = callee.text.as_str();
        match builtin {
            Builtin::Unary(op) => {
                let [x_arg] = self.fixed_arguments(callee, args, &[required("x")])?;
                let (x, at) = self.operand(x_arg, env)?;
                self.check_number(name, x, at)?;
                let elem = match op {
                    Unary::Abs | Unary::Relu => self.elem(x),
                    Unary::Sign | Unary::Floor | Unary::Ceil | Unary::Round => Elem::Int,
                    _ => Elem::Float,
                };
                let axes = self.ty(x).axes.clone();
                Some(self.emit(Op::Unary(op), vec![x], Type { elem, axes }, span))
            }
            Builtin::Stop => {
                let [x_arg] = self.fixed_arguments(callee, args, &[required("x")])?;
                let (x, at) = self.operand(x_arg, env)?;
                self.check_number(name, x, at)?;
                let ty = self.ty(x).clone();
                Some(self.emit(Op::Stop, vec![x], ty, span))
            }
            Builtin::Clamp => {
                let slots = [required("x"), required("lo"), required("hi")];
                let matched = self.arguments(callee, args, &slots)?;
                let mut operands = vec![];
                for argument in matched {
                    let (x, at) = self.operand(argument, env)?;
                    self.check_number(name, x, at)?;
                    operands.push((x, at));
                }
                self.check_clamp_limits(operands[1], operands[2])?;

                let axes = self.join_axes(&mut operands, span)?;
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
                let error = Diagnostic::error(Code::Misplaced, span, "`append` cannot appear here");
                self.fail(error.help("it adds rows to a `pool` after `next`: `next kept = append(B, said: roll)`"))
            }
            Builtin::Lerp => {
                let error = Diagnostic::error(Code::Misplaced, span, "`lerp` cannot appear here");
                self.fail(error.help("it blends models after `next`: `next anchor = lerp(anchor, policy, 0.01)`"))
            }
            _ => self.sequence_operator(builtin, span, callee, args, env),
        }
    }

    /// `uniform([B, G])`. It is a separate node, sampled once per iteration, so that minibatching does not change its
    /// numbers.
    fn uniform(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        if args.len() > 1 {
            let error = Diagnostic::error(Code::WrongArguments, span, "`uniform` takes its axes as one list");
            return self.fail(error.help("as in `uniform([B, G])`, from 0 to 1; scale the result for another range"));
        }

        let [axes_arg] = self.fixed_arguments(callee, args, &[optional("axes")])?;
        self.require_body(span, "uniform")?;

        let named_axes = match axes_arg {
            Some(e) => self.axes_argument(e, env, None, "drawn over")?,
            None => vec![],
        };
        // The operation gets one operand along each axis. Only their shapes matter, which may not be known before the
        // run.
        let mut shape_operands = vec![];
        for (axis, at) in named_axes {
            if let AxisSize::Vocabulary(_) = self.graph.axis(axis).size {
                return self.fail(
                    Diagnostic::error(Code::WrongKindOfAxis, at, "`uniform` cannot draw over the vocabulary")
                        .help("draw over rows, groups or tokens"),
                );
            }
            shape_operands.push((self.subset_condition(axis).unwrap_or_else(|| self.index(axis, at)), at));
        }

        let ty = Type { elem: Elem::Float, axes: self.join_axes(&mut shape_operands, span)? };
        // Each `uniform` of the program has its own random stream.
        let stream = self.graph.exprs.iter().filter(|e| matches!(e.op, Op::Uniform(_))).count();
        let samples =
            self.emit(Op::Uniform(stream as u32), shape_operands.into_iter().map(|(x, _)| x).collect(), ty, span);
        Some(self.add_map_node(callee, samples, span))
    }

    /// E018 if the lower limit of `clamp` exceeds the upper one.
    fn check_clamp_limits(&mut self, lo: (ExprRef, Span), hi: (ExprRef, Span)) -> Option<()> {
        let number = |x: ExprRef| self.as_const(x)?.number();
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

    /// Lowers a required argument, and returns it with its span.
    pub(crate) fn operand(&mut self, expr: Option<&Expr>, env: &mut Env) -> Option<(ExprRef, Span)> {
        let expr = expr?;
        Some((self.expr(expr, env)?, expr.span))
    }

    /// Lowers a reduction such as `mean(x, T)`; without axes it reduces over all of them. Two other forms use the same
    /// names and are passed on: those with `by:` or `upto:`, and `min(a, b)` where `b` is not an axis.
    fn reduction(&mut self, op: Reduce, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let name = callee.text.as_str();
        if args.iter().filter_map(|arg| arg.label.as_ref()).any(|l| matches!(l.text.as_str(), "by" | "upto")) {
            return self.keyed_reduction(op, span, callee, args, env);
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
            return self.pairwise_extremum(op, span, callee, args, env);
        }

        let mut slots = vec![required("x"), optional("axes")];
        if op.properties().is_spread {
            slots.push(label("biased"));
        }
        if op.properties().takes_key {
            slots.extend([label("by"), label("upto")]);
        }
        if op == Reduce::Quantile {
            slots = vec![required("x"), required("axes"), required("q")];
        }
        let matched = self.arguments(callee, args, &slots)?;
        let axes_arg = matched[1];
        let (x, at) = self.operand(matched[0], env)?;
        let elem = self.reduction_elem(op, name, x, at)?;
        // The third argument is the `q` of `quantile`, or the `biased:` of `std` and `var`.
        let (biased, quantile) = match matched.get(2).copied().flatten() {
            Some(expr) if op == Reduce::Quantile => {
                let q = self.real(expr, env, "q", (0.0, 1.0))?;
                (false, Some(self.number(q, false, expr.span)))
            }
            Some(expr) => (self.bool_of(expr, env, "biased")?, None),
            None => (false, None),
        };

        let x = match axes_arg {
            // Only constants are broadcast, as in `sum(1, G)`. Any other value that lacks the axis is probably a mistake.
            Some(expr) if op == Reduce::Sum && self.as_const(x).is_some() => self.broadcast((x, at), expr, env)?,
            Some(expr) => self.narrow_to_named(x, expr, env),
            None => x,
        };
        let operand_axes = self.ty(x).axes.clone();
        let axes: Vec<AxisId> = match axes_arg {
            Some(expr) => {
                let named = self.axes_argument(expr, env, Some((x, at)), "reduced over")?;
                named.into_iter().map(|(a, _)| a).collect()
            }
            None => operand_axes.clone(),
        };
        let mut axes = self.sorted_axes(axes);

        // The vocabulary axis is reduced first, by an operation of its own.
        let x = match self.draft.vocabulary.axis(x) {
            Some(vocabulary) if axes_arg.is_none() || axes.contains(&vocabulary) => {
                axes.retain(|a| *a != vocabulary);
                self.over_vocabulary(op, x, elem, span)?
            }
            _ => x,
        };
        let kept: Vec<AxisId> = operand_axes.into_iter().filter(|a| !axes.contains(a)).collect();
        self.check_parents_kept(&axes, &kept, at, span)?;
        if op == Reduce::Argmax {
            self.single_fixed_axis(name, &axes, span)?;
        }

        // `max(0)` was probably meant to be `max(0, x)`.
        let lacks_second_operand = pairwise.is_some() && axes_arg.is_none() && self.as_const(x).is_some();
        if axes.is_empty() && !lacks_second_operand && op.properties().keeps_scalar {
            return Some(x);
        }
        if axes.is_empty() {
            let quoted = self.quote(at);
            let error = Diagnostic::error(
                Code::NoSuchAxis,
                span,
                format!("{quoted} is a single number, so `{name}` has no axis to reduce"),
            );
            return self.fail(match pairwise {
                Some(_) => error.help(format!("`{name}(a, b)` chooses between two; `{name}(x, T)` along an axis")),
                None => error,
            });
        }

        let op = Op::Reduce { op, axes, biased };
        let args = [x].into_iter().chain(quantile).collect();
        Some(self.emit(op, args, Type { elem, axes: kept }, span))
    }

    /// Lowers the element-wise `min(a, b)` or `max(a, b)`.
    fn pairwise_extremum(
        &mut self,
        op: Binary,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let [a_arg, b_arg] = self.fixed_arguments(callee, args, &[required("a"), required("b")])?;
        // Both operands are lowered before failing, so that both report their errors.
        let a = self.operand(a_arg, env);
        let b = self.operand(b_arg, env);
        let a = a?;
        let b = b?;
        for x in [a, b] {
            self.check_number(&callee.text, x.0, x.1)?;
        }
        let elem = self.promoted(a.0, b.0);
        self.elementwise(op, a, b, elem, span)
    }

    /// The element type of a reduction.
    pub(super) fn reduction_elem(&mut self, op: Reduce, name: &str, x: ExprRef, at: Span) -> Option<Elem> {
        let elem = self.elem(x);
        let is_number = self.is_number(x);
        match op {
            Reduce::Any | Reduce::All if elem == Elem::Bool => Some(Elem::Bool),
            Reduce::Any | Reduce::All => self.wrong_type(&format!("`{name}`"), "a boolean", x, at),
            Reduce::Count if is_number || elem == Elem::Bool => Some(Elem::Int),
            Reduce::Mean if elem == Elem::Bool => Some(Elem::Float),
            Reduce::Sum if elem == Elem::Bool => Some(Elem::Int),
            _ if !is_number => self.wrong_type(&format!("`{name}`"), "a number", x, at),
            Reduce::Sum | Reduce::Min | Reduce::Max => Some(elem),
            Reduce::Argmax => Some(Elem::Int),
            _ => Some(Elem::Float),
        }
    }

    /// Lowers `index`, `len`, `first`, `last`, `at_last`, `prefix_sum`, `suffix_sum` and `shift`.
    fn sequence_operator(
        &mut self,
        builtin: Builtin,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = callee.text.as_str();
        let slots = match builtin {
            Builtin::Index => vec![required("axis")],
            Builtin::Shift => vec![required("x"), required("axis"), optional("by"), optional("fill")],
            Builtin::SuffixSum | Builtin::PrefixSum => vec![required("x"), required("axis"), optional("decay")],
            _ => vec![required("x"), required("axis")],
        };
        let matched = self.arguments(callee, args, &slots)?;

        if builtin == Builtin::Index {
            let axis = self.index_axis(matched[0]?, env)?;
            return Some(self.index(axis, span));
        }

        let x_arg = matched[0]?;
        let axis_arg = matched[1]?;
        if builtin == Builtin::Len
            && let Some(Val::Rollout(rollout)) = self.rollout_argument(x_arg, env)
        {
            return self.rollout_length(rollout, x_arg.span, axis_arg, env, span);
        }

        let (x, at) = self.operand(Some(x_arg), env)?;
        let axes = self.ty(x).axes.clone();
        let axes_without = |axis| -> Vec<AxisId> { axes.iter().copied().filter(|a| *a != axis).collect() };
        if builtin != Builtin::Len {
            self.check_number(name, x, at)?;
        }
        if builtin == Builtin::AtLast {
            let axis = self.sequence_axis(axis_arg, env, None, name)?;
            return self.at_last((x, at), axis, span);
        }

        let keeps_axis = matches!(builtin, Builtin::SuffixSum | Builtin::PrefixSum | Builtin::Shift);
        let x = if keeps_axis { self.broadcast((x, at), axis_arg, env)? } else { x };
        let axis = self.sequence_axis(axis_arg, env, Some((x, at)), name)?;
        let elem = self.elem(x);
        Some(match builtin {
            Builtin::Len => {
                let ty = Type { elem: Elem::Int, axes: axes_without(axis) };
                self.emit(Op::Len(axis), vec![x], ty, span)
            }
            Builtin::First | Builtin::Last => {
                let op = if builtin == Builtin::Last { Op::Last(axis) } else { Op::First(axis) };
                let ty = Type { elem, axes: axes_without(axis) };
                self.emit(op, vec![x], ty, span)
            }
            Builtin::SuffixSum | Builtin::PrefixSum => {
                let decay = match matched[2] {
                    Some(_) => self.operand(matched[2], env)?,
                    None => (self.number(1.0, true, span), span),
                };
                self.check_number(name, decay.0, decay.1)?;
                let op = if builtin == Builtin::SuffixSum { Op::SuffixSum(axis) } else { Op::PrefixSum(axis) };
                let mut operands = [(x, at), decay];
                let axes = self.join_axes(&mut operands, span)?;
                let elem = self.promoted(x, decay.0);
                let op = self.retarget(op, &axes);
                let [(x, _), (decay, _)] = operands;
                self.emit(op, vec![x, decay], Type { elem, axes }, span)
            }
            // `shift(x, axis, by, fill)`
            _ => {
                let by = match matched[2] {
                    Some(expr) => {
                        let by = self.real(expr, env, "by", (-1e9, 1e9))?;
                        if by.fract() != 0.0 {
                            return self.bad_option(expr, "by", "a whole number");
                        }
                        by as i64
                    }
                    None => 1,
                };
                let fill = match matched[3] {
                    Some(_) => self.operand(matched[3], env)?,
                    None => (self.number(0.0, true, span), span),
                };
                self.check_number(name, fill.0, fill.1)?;

                let mut operands = [(x, at), fill];
                let axes = self.join_axes(&mut operands, span)?;
                let elem = self.promoted(x, fill.0);
                let op = self.retarget(Op::Shift { axis, by }, &axes);
                let [(x, _), (fill, _)] = operands;
                self.emit(op, vec![x, fill], Type { elem, axes }, span)
            }
        })
    }

    /// Resolves the argument of `index`: a row axis, a group axis or a ragged axis.
    fn index_axis(&mut self, arg: &Expr, env: &mut Env) -> Option<AxisId> {
        if let [(axis, _)] = self.axes_argument(arg, env, None, "taken along")?[..] {
            // Inside `train` rows have no index, since minibatching would change it.
            let is_batch = self.batches().iter().any(|batch| batch.rows == axis);
            if is_batch && self.train_block.is_none() && !self.is_standalone {
                return Some(axis);
            }

            if self.is_group_axis(axis) && self.indexed_axis == IndexedAxis::Fixed {
                return Some(axis);
            }
        }
        self.sequence_axis(arg, env, None, "index")
    }

    /// Lowers `at_last(x, T)`, which places `x` on the last token of each response or step.
    pub(crate) fn at_last(&mut self, (x, at): (ExprRef, Span), axis: AxisId, span: Span) -> Option<ExprRef> {
        if self.ty(x).axes.contains(&axis) {
            let quoted = self.quote(at);
            let tokens = self.axis_name(axis);
            let message =
                format!("`at_last` takes one number per response, but {quoted} already has the token axis `{tokens}`");
            return self.fail(Diagnostic::error(Code::WrongKindOfAxis, at, message));
        }

        let positions = self.index(axis, span);
        if let Some(placed) = self.at_last_of_step((x, at), axis, span) {
            return Some(placed);
        }

        let mut operands = [(x, at), (positions, span)];
        let axes = self.join_axes(&mut operands, span)?;
        // On a row subset, the token axis is that of the subset.
        let axis = axes.iter().copied().find(|a| self.is_ragged(*a)).unwrap_or(axis);
        let ty = Type { elem: self.elem(x), axes };
        Some(self.emit(Op::AtLast(axis), vec![operands[0].0], ty, span))
    }

    /// Retargets a sequence operator to the ragged axis of its result, which differs on a row subset.
    fn retarget(&self, op: Op, axes: &[AxisId]) -> Op {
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

    /// The position of each element along `axis`.
    pub(crate) fn index(&mut self, axis: AxisId, span: Span) -> ExprRef {
        let mut axes = self.graph.axis(axis).parents.clone();
        axes.push(axis);
        let ty = Type { elem: Elem::Int, axes };
        self.emit(Op::Index(axis), vec![], ty, span)
    }

    /// Resolves an argument that may be a rollout: a local rollout, or a qualified column such as `kept.said`. Anything
    /// else gives `None` without an error.
    fn rollout_argument(&mut self, expr: &Expr, env: &mut Env) -> Option<Val> {
        if let ExprKind::Member { base, .. } = &expr.kind
            && self.named_batch(base, env).is_some()
        {
            return self.val(expr, env);
        }

        let ExprKind::Name(name) = &expr.kind else {
            return None;
        };
        let local = env.find(name)?;
        if !matches!(local.val, Val::Rollout(_)) {
            return None;
        }
        local.used = true;
        Some(local.val.clone())
    }

    /// Lowers `len(roll, T)`, or `len(steps, S)` for the number of steps.
    fn rollout_length(
        &mut self,
        rollout: crate::graph::RolloutId,
        at: Span,
        axis: &Expr,
        env: &mut Env,
        span: Span,
    ) -> Option<ExprRef> {
        let steps = self.graph.steps(self.graph.rollout(rollout).rows);
        let is_named = |steps: &AxisId| {
            let ExprKind::Name(name) = &axis.kind else { return false };
            env.find(name).is_some_and(|local| matches!(local.val, Val::Axis(bound) if bound == *steps))
        };
        let counted_axis = steps.filter(is_named).unwrap_or(self.graph.rollout(rollout).tokens);

        // A rollout is not an expression, so the positions along the axis stand in for it.
        let index = self.index(counted_axis, at);
        let named = self.sequence_axis(axis, env, Some((index, at)), "len")?;
        let mut axes = self.ty(index).axes.clone();
        axes.retain(|a| *a != named);
        let ty = Type { elem: Elem::Int, axes };
        Some(self.emit(Op::Len(named), vec![index], ty, span))
    }

    /// Whether an axis has a fixed size and is not a row axis, like the `G` of `generate(…)[G: 8, T: ..64]`.
    pub(crate) fn is_group_axis(&self, axis: AxisId) -> bool {
        self.fixed_size(axis).is_some() && !self.is_rows(axis)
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
pub(super) fn names_axes(expr: &Expr, env: &mut Env) -> bool {
    match &expr.kind {
        ExprKind::List(_) => true,
        ExprKind::Paren(inner) => names_axes(inner, env),
        ExprKind::Name(name) => env.find(name).is_some_and(|l| matches!(l.val, Val::Axis(_) | Val::Axes(_))),
        _ => false,
    }
}
