//! `split`: the steps of a response as an axis.
//!
//! Here a *step* is a part of a response, such as a line of reasoning or a turn of an episode, not the program's `step`.
//!
//! Responses differ in their number of steps, so the step axis `S` is ragged. But a value can have only one ragged axis,
//! and the tokens of each step would be a second. So values per step have two layouts, with the same elements in the
//! same order:
//!
//! * the *ragged* layout `[B, G, S]`, which is the default;
//! * *one row per step*, `[B·G·S]`, for a value that has a further axis or is passed to a call.

use crate::ast::{Arg, AxisBinder, AxisSize as Size, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, Const, Elem, ExprRef, Op, Rollout, RolloutId, Selection, Type};
use crate::sema::exprs::args::{MAX_GROUP, label, optional, required};
use crate::sema::{Env, LocalKind, Sema, Val};
use crate::source::Span;

const EXAMPLE: &str = "as in `steps = split(roll, \"\\n\")[S: ..8]`";

impl Sema<'_> {
    /// Refuses a list as the argument of `split`.
    pub(crate) fn refuse_split_of_list(&mut self, divided: &Val, span: Span) -> Option<()> {
        if !matches!(divided, Val::Expr(list) if self.elem(*list).is_json()) {
            return Some(());
        }
        let message =
            format!("a list such as {} cannot become an axis, and `split` divides only responses", self.quote(span));
        let help =
            "a Python reward takes the whole list, and `join` makes it a text. `rlhf explain E034` links to a recipe";
        self.fail(Diagnostic::error(Code::RewardSignature, span, message).help(help))
    }

    /// Lowers `split(roll, "\n")[S: ..8]`.
    pub(crate) fn split(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        let [rollout_arg, separator_arg, at_arg] =
            self.fixed_arguments(callee, args, &[required("rollout"), optional("separator"), label("at")])?;
        let scope = self.require_body(span, "split")?;
        let divided = self.val(rollout_arg?, env)?;
        self.refuse_split_of_list(&divided, rollout_arg?.span)?;
        let Val::Rollout(from) = divided else {
            let message = format!("`split` takes a rollout, and {} is not one", self.quote(rollout_arg?.span));
            return self.fail(Diagnostic::error(Code::WrongType, rollout_arg?.span, message).help(EXAMPLE));
        };

        let source = self.graph.rollout(from).clone();
        if self.graph.steps(source.rows).is_some() {
            let error = Diagnostic::error(
                Code::WrongType,
                rollout_arg?.span,
                format!("`{}` has turns or steps already", source.name),
            );
            return self.fail(error.help("split the rollout that they came from"));
        }

        // Episodes are split into their turns, and take no separator. Other rollouts need either a separator or `at:`.
        let separator = match (self.has_environment(from), separator_arg, at_arg) {
            (true, None, None) => None,
            (true, ..) => {
                let error = Diagnostic::error(
                    Code::WrongType,
                    rollout_arg?.span,
                    format!("`{}` has turns or steps already", source.name),
                );
                return self
                    .fail(error.help(format!("`split({})[S: ..8]` gives the turns of its episodes", source.name)));
            }
            (false, Some(expr), None) | (false, None, Some(expr)) => Some(self.step_boundary(expr, &source, env)?),
            _ => {
                return self.fail(
                    Diagnostic::error(Code::WrongArguments, span, "`split` needs either a separator or `at:`")
                        .help(EXAMPLE),
                );
            }
        };

        let [AxisBinder { name: axis_name, size: Some(Size::Ragged(max_steps)), span: at }] = axes else {
            return self.fail(
                Diagnostic::error(
                    Code::AxisBracket,
                    span,
                    "`split` needs one axis with the maximum number of steps per response",
                )
                .help(EXAMPLE),
            );
        };
        let max_steps = self.integer(max_steps, env, &axis_name.text, (1, MAX_GROUP))?;
        if let Some(turns) = self.environment_of(from).and_then(|env| env.turns).filter(|turns| *turns > max_steps) {
            let error = Diagnostic::error(
                Code::BadOption,
                *at,
                format!("an episode may have {turns} turns, more than {max_steps}"),
            );
            return self.fail(error.help(format!("write `{}: ..{turns}`", axis_name.text)));
        }

        if !self.check_name_free(axis_name, env) {
            return None;
        }
        let source_tokens = self.graph.axis(source.tokens).clone();
        let axis = self.new_axis(&axis_name.text, AxisSize::Ragged(max_steps), source_tokens.parents.clone(), *at);
        self.record_val(axis_name.span, Some(axis_name.span), &Val::Axis(axis));
        env.push(axis_name, Val::Axis(axis), LocalKind::Axis);

        // The new rollout has one row per step, along an axis named like `B·G·S`.
        let axis_names: Vec<&str> = source_tokens.parents.iter().chain([&axis]).map(|a| self.axis_name(*a)).collect();
        let rows = self.new_axis(&axis_names.join("·"), AxisSize::Steps(axis), vec![], *at);
        let tokens = self.new_axis(&source_tokens.name, source_tokens.size, vec![rows], source_tokens.span);
        self.graph.axes[rows.0 as usize].of = Some(source.rows);
        self.graph.axes[tokens.0 as usize].of = Some(source.tokens);
        let steps = Rollout { name: name.text.clone(), rows, over: vec![], group: None, tokens };
        Some(Val::Rollout(self.derived_rollout(from, Selection::Steps { separator, axis }, steps, scope, span)))
    }

    /// A constant separator, or a boolean for each token of `source`.
    fn step_boundary(&mut self, expr: &Expr, source: &Rollout, env: &mut Env) -> Option<ExprRef> {
        if let ExprKind::List(_) = expr.kind {
            return self.bad_option(expr, "separator", "one text");
        }
        let x = self.expr(expr, env)?;
        if self.elem(x) == Elem::Bool && self.train_block.is_none() && self.ty(x).axes.last() == Some(&source.tokens) {
            return Some(x);
        }
        match self.as_const(x) {
            Some(Const::Text(text)) if text.is_empty() => self.bad_option(expr, "separator", "one character or more"),
            Some(Const::Text(_)) => Some(x),
            _ => self.bad_option(expr, "separator", "a constant text, or above `train` a boolean per token"),
        }
    }

    /// Converts a value with one row per step and no other axis to the ragged layout.
    pub(crate) fn with_ragged_steps(&mut self, x: ExprRef) -> ExprRef {
        let [rows] = self.ty(x).axes[..] else {
            return x;
        };
        let Some(steps) = self.graph.steps(rows) else {
            return x;
        };
        self.regrouped(x, steps, [&self.graph.axis(steps).parents[..], &[steps]].concat())
    }

    /// Converts a value with a step axis to one row per step.
    pub(crate) fn with_row_per_step(&mut self, x: ExprRef) -> ExprRef {
        self.steps_of(x).map_or(x, |steps| self.regroup_along(x, self.graph.rollout(steps).rows))
    }

    /// Converts `x` to one row per step if `other` has that layout.
    pub(crate) fn match_step_layout(&mut self, x: ExprRef, other: ExprRef) -> ExprRef {
        self.ty(other).axes.first().copied().map_or(x, |rows| self.regroup_along(x, rows))
    }

    /// Gives the operands of an element-wise operation a common layout, by adapting each operand to every other one. If
    /// the other has one row per step, the operand is converted to that layout. If the other has a value per token, a
    /// value per step is repeated on the tokens of its step.
    pub(crate) fn align_steps(&mut self, operands: &mut [(ExprRef, Span)]) {
        for i in 0..operands.len() {
            let other = operands[i].0;
            for (x, at) in operands.iter_mut() {
                *x = self.match_step_layout(*x, other);
                let tokens = self.ty(other).axes.last().copied();
                if let Some(step) = tokens.and_then(|tokens| self.step_of_tokens(*x, tokens, *at)) {
                    let ty = Type { elem: self.elem(*x), ..self.ty(step).clone() };
                    *x = self.emit(Op::AtSteps, vec![*x, step], ty, *at);
                }
            }
        }
    }

    /// Places a per-step number on each step's last token; `None` if `x` has no steps of these tokens.
    pub(crate) fn at_last_of_step(&mut self, x: (ExprRef, Span), tokens: AxisId, span: Span) -> Option<ExprRef> {
        let step = self.step_of_tokens(x.0, tokens, span)?;
        let ty = self.ty(step).clone();
        // A token is the last of its step if the next token has another step index. Past the response's end, that index
        // is -1.
        let [past_end, zero] = [-1.0, 0.0].map(|n| self.number(n, true, span));
        let next_step = self.emit(Op::Shift { axis: *ty.axes.last()?, by: -1 }, vec![step, past_end], ty, span);
        let is_last_token = self.elementwise(Binary::Ne, (step, span), (next_step, span), Elem::Bool, span)?;
        self.select((is_last_token, span), x, (zero, span), span)
    }

    /// The index of the step that each token belongs to, narrowed to the rows of `x`. Returns `None` unless `x` has one
    /// value per step, and those steps were split from the token axis `tokens`.
    fn step_of_tokens(&mut self, x: ExprRef, tokens: AxisId, span: Span) -> Option<ExprRef> {
        let steps = self.steps_of(x).filter(|steps| self.same_axis(self.graph.rollout(*steps).tokens, tokens))?;
        let step = self.member(steps, "step", span)?;
        let step = self.narrow_to(step, self.ty(x).axes[0]);

        let (_, step_parents) = self.ty(step).axes.split_last()?;
        let (_, x_parents) = self.ty(x).axes.split_last()?;
        (step_parents == x_parents).then_some(step)
    }

    /// The rollout made by the `split` whose step axis is the last axis of `x`, if there is one.
    fn steps_of(&self, x: ExprRef) -> Option<RolloutId> {
        let last = self.graph.origin(*self.ty(x).axes.last()?);
        let index = self.graph.rollouts.iter().position(|r| self.graph.steps(r.rows) == Some(last));
        Some(RolloutId(index? as u32))
    }

    /// Converts `x` to one row per step, along `rows`. It is not converted if `rows` is an ordinary axis, if `x` is a
    /// scalar, or if `x` has an axis that the steps lack.
    fn regroup_along(&mut self, x: ExprRef, rows: AxisId) -> ExprRef {
        let Some(steps) = self.graph.steps(rows) else {
            return x;
        };
        let parents = self.graph.axis(steps).parents.clone();
        let x = self.narrow_to(x, parents[0]);
        let axes = &self.ty(x).axes;
        if axes.is_empty() || !axes.iter().all(|a| *a == steps || parents.contains(a)) {
            return x;
        }
        self.regrouped(x, steps, vec![rows])
    }

    fn regrouped(&mut self, x: ExprRef, steps: AxisId, axes: Vec<AxisId>) -> ExprRef {
        self.intern(Op::Regroup(steps), vec![x], Type { elem: self.elem(x), axes }, self.graph.expr(x).span)
    }
}
