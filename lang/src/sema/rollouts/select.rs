//! Selections from rollouts and values: `pick`, `top`, and the same responses with another prompt.

use crate::ast::{Arg, Expr, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, AxisSize, Binary, Builtin, Const, Elem, ExprRef, ModelId, Node, NodeKind, Op, Reduce, Rollout, RolloutId,
    Scope, Selection, Type,
};
use crate::sema::exprs::args::{MAX_GROUP, label, required};
use crate::sema::{Env, Origin, Sema, Val};
use crate::source::Span;

/// The arguments of a `pick` or a `top`.
struct Choice {
    axis: AxisId,
    /// The index of `pick`, or the sort key of `top`.
    by: ExprRef,
    at: Span,
    /// The new axis of the entries that `top` keeps; `None` for `pick`.
    into: Option<AxisId>,
    /// A key that is equal for equal selections.
    key: String,
}

impl Choice {
    fn is_pick(&self) -> bool {
        self.into.is_none()
    }
}

impl Sema<'_> {
    /// `pick(x, G, index)` and `top(x, G, by: s, k: n)`, of a value or of a rollout.
    pub(crate) fn select_along(
        &mut self,
        builtin: Builtin,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<Val> {
        let slots = match builtin {
            Builtin::Top => vec![required("x"), required("axis"), label("by"), label("k")],
            _ => vec![required("x"), required("axis"), required("index")],
        };
        let matched = self.arguments(callee, args, &slots)?;
        let x_arg = matched[0]?;
        let at = x_arg.span;

        match self.val(x_arg, env)? {
            // A task may have one prompt for all rows.
            Val::Prompt(prompt) if prompt.is_of_task() && self.ty(prompt.content).axes.is_empty() => {
                Some(Val::Prompt(prompt))
            }
            Val::Prompt(prompt) => {
                let choice = self.choice(builtin, callee, &matched, (prompt.content, at), env)?;
                Some(Val::Prompt(prompt.with(self.select_value(prompt.content, choice, at, span)?)))
            }
            Val::Expr(x) => {
                let choice = self.choice(builtin, callee, &matched, (x, at), env)?;
                Some(Val::Expr(self.select_value(x, choice, at, span)?))
            }
            Val::Rollout(rollout) => {
                let tokens = self.graph.rollout(rollout).tokens;
                // A rollout is not an expression, so its token positions stand in for it: they have the same axes.
                let index = self.index(tokens, at);
                let choice = self.choice(builtin, callee, &matched, (index, at), env)?;
                self.select_rollout(rollout, choice, callee, span, name).map(Val::Rollout)
            }
            Val::Poison => None,
            other => {
                let text = self.quote(at);
                let actual = self.describe_val(&other);
                let verb = &callee.text;
                self.fail(Diagnostic::error(
                    Code::WrongType,
                    at,
                    format!("`{verb}` selects from a rollout or a value, and {text} is {actual}"),
                ))
            }
        }
    }

    /// Lowers the arguments after the operand: the axis, then the index of `pick`, or the `by:` and `k:` of `top`.
    fn choice(
        &mut self,
        builtin: Builtin,
        callee: &Name,
        matched: &[Option<&Expr>],
        operand: (ExprRef, Span),
        env: &mut Env,
    ) -> Option<Choice> {
        let name = callee.text.as_str();
        let verb = match builtin {
            Builtin::Top => "selected along",
            _ => "picked along",
        };
        let named = self.axes_argument(matched[1]?, env, Some(operand), verb)?;
        let axes: Vec<AxisId> = named.iter().map(|(a, _)| *a).collect();
        let size = self.single_fixed_axis(name, &axes, matched[1]?.span)?;
        let axis = axes[0];

        if builtin != Builtin::Top {
            let (by, at) = self.operand(matched[2], env)?;
            self.check_number(name, by, at)?;
            let by = self.match_step_layout(by, operand.0);
            let has_tokens = [operand.0, by].iter().any(|x| self.ty(*x).axes.iter().any(|a| self.is_ragged(*a)));
            // The index may usually vary along the axis. That is refused if tokens are involved, and along the rows
            // inside `train`, where the picked row may be in another minibatch.
            if has_tokens || (self.is_rows(axis) && self.train_block.is_some()) {
                self.check_index_axes(by, at, axis, name)?;
            }
            self.check_index(by, at, axis, size)?;
            return Some(Choice { axis, by, at, into: None, key: format!("pick {} {}", axis.0, by.0) });
        }

        let (Some(by), Some(k)) = (matched[2], matched[3]) else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, callee.span, "`top` needs `by:` and `k:`")
                    .help("as in `top(roll, G, by: r, k: 4)`"),
            );
        };
        let (by, at) = self.operand(Some(by), env)?;
        self.check_number(name, by, at)?;
        if self.axis_in(by, axis).is_none() {
            let text = self.quote(at);
            let axis_name = self.axis_name(axis).to_string();
            return self.fail(Diagnostic::error(
                Code::NoSuchAxis,
                at,
                format!("{text} has no axis `{axis_name}`, so it cannot order the responses along it"),
            ));
        }

        let count = self.integer(k, env, "k", (1, MAX_GROUP))?;
        if count > size {
            let axis_name = self.axis_name(axis).to_string();
            let introduced = self.graph.axis(axis).span;
            return self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    k.span,
                    format!("`k: {count}` is more than the {size} entries of `{axis_name}`"),
                )
                .label(introduced, format!("{size} entries"))
                .help(format!("`k` may be 1 to {size}")),
            );
        }

        let key = format!("top {} {} {count}", axis.0, by.0);
        Some(self.top_choice(axis, (by, at), count, key))
    }

    /// The choice of the `count` largest entries along an axis, with a new axis for them.
    fn top_choice(&mut self, axis: AxisId, (by, at): (ExprRef, Span), count: usize, key: String) -> Choice {
        let into = self.derived_axis(axis, &key, axis, None);
        self.graph.axes[into.0 as usize].size = AxisSize::Fixed(count);
        Choice { axis, by, at, into: Some(into), key }
    }

    /// E030 if an index has the selected axis or a ragged axis.
    fn check_index_axes(&mut self, index: ExprRef, at: Span, axis: AxisId, name: &str) -> Option<()> {
        let axes = self.ty(index).axes.clone();
        let extra_axis = axes.iter().copied().find(|a| *a == axis || self.is_ragged(*a));
        let Some(extra_axis) = extra_axis else {
            return Some(());
        };

        let text = self.quote(at);
        let extra_axis = self.axis_name(extra_axis).to_string();
        let along = self.axis_name(axis).to_string();
        let message = format!("`{name}` along `{along}` takes one index, and {text} still has the axis `{extra_axis}`");
        let help = match self.elem(index) {
            Elem::Int => format!(
                "an index per response picks numbers or texts without tokens, and other rows only outside `train`; `argmax(x, {extra_axis})` is a single index"
            ),
            _ => format!("`argmax({}, {extra_axis})` is the index of the largest", text.trim_matches('`')),
        };
        self.fail(Diagnostic::error(Code::NoSuchAxis, at, message).help(help))
    }

    /// E017 or E018 for an invalid index: a reduction other than `argmax`, a float, or a constant out of range.
    fn check_index(&mut self, index: ExprRef, at: Span, axis: AxisId, size: usize) -> Option<()> {
        let text = self.quote(at);
        let axis_name = self.axis_name(axis).to_string();
        if let Op::Reduce { op, axes, .. } = &self.graph.expr(index).op
            && *op != Reduce::Argmax
            && axes.iter().any(|a| self.same_axis(*a, axis))
        {
            return self.fail(
                Diagnostic::error(Code::BadOption, at, format!("{text} is a number over `{axis_name}`, not an index"))
                    .help(format!("`argmax(x, {axis_name})` gives the index of the largest")),
            );
        }
        if self.elem(index) == Elem::Float {
            return self.fail(
                Diagnostic::error(Code::WrongType, at, format!("an index must be an integer, but {text} is a float"))
                    .help(format!("`argmax(x, {axis_name})`, or `floor(…)` of a number")),
            );
        }
        match self.as_const(index) {
            Some(Const::Int(i)) if i < 0 || i as usize >= size => self.fail(
                Diagnostic::error(Code::BadOption, at, format!("`{axis_name}` has no entry {i}"))
                    .help(format!("it has {size}, from 0 to {}", size.saturating_sub(1))),
            ),
            _ => Some(()),
        }
    }

    /// The axes of `old` after a choice.
    fn chosen_axes(&mut self, old: &[AxisId], choice: &Choice) -> Vec<AxisId> {
        let mut axes = vec![];
        for a in old.iter().copied() {
            if a == choice.axis {
                axes.extend(choice.into);
            } else if self.graph.axis(a).parents.contains(&choice.axis) {
                axes.push(self.derived_axis(a, &choice.key, choice.axis, choice.into));
            } else {
                axes.push(a);
            }
        }
        self.sorted_axes(axes)
    }

    /// Applies a `pick` or a `top` to a value.
    fn select_value(&mut self, x: ExprRef, choice: Choice, at: Span, span: Span) -> Option<ExprRef> {
        // A sort key with a row axis selects separately in each row.
        let mut operands = [(x, at), (choice.by, choice.at)];
        let joined = self.join_axes(&mut operands, span)?;
        let [(x, _), (by, _)] = operands;

        let operand_axes = self.ty(x).axes.clone();
        let mut axes = self.chosen_axes(&operand_axes, &choice);
        for axis in joined {
            if axis != choice.axis && !operand_axes.contains(&axis) {
                axes.push(axis);
            }
        }
        // An index that itself varies along the axis picks one entry per position, like a gather, so the axis remains.
        if choice.is_pick() && self.ty(by).axes.contains(&choice.axis) {
            axes.push(choice.axis);
        }

        let ty = Type { elem: self.elem(x), axes: self.sorted_axes(axes) };
        let op = match choice.into {
            Some(into) => Op::Top { axis: choice.axis, into },
            None => Op::Pick(choice.axis),
        };
        Some(self.emit(op, vec![x, by], ty, span))
    }

    /// Applies a `pick` or a `top` to a rollout.
    fn select_rollout(
        &mut self,
        from: RolloutId,
        choice: Choice,
        callee: &Name,
        span: Span,
        name: Option<&Name>,
    ) -> Option<RolloutId> {
        let scope = self.require_body(span, &callee.text)?;
        if self.train_block.is_some() {
            return self.fail(
                Diagnostic::error(
                    Code::Misplaced,
                    span,
                    format!("`{}` of a rollout cannot appear in a `train` block", callee.text),
                )
                .help("select above `train`"),
            );
        }

        let source = self.graph.rollout(from).clone();
        let allowed = source.axes();
        let stray = self.ty(choice.by).axes.iter().copied().find(|a| !allowed.contains(a));
        if let Some(stray) = stray {
            let axis_name = self.axis_name(stray).to_string();
            let rollout_name = source.name.clone();
            return self.fail(Diagnostic::error(
                Code::NoSuchAxis,
                span,
                format!("`{rollout_name}` has no axis `{axis_name}`, but the value that selects its responses does"),
            ));
        }

        let is_one_row = choice.axis == source.rows && choice.is_pick() && self.ty(choice.by).axes.is_empty();
        let choice = if is_one_row { self.pick_as_top(choice, callee)? } else { choice };
        if choice.axis == source.rows && (choice.is_pick() || self.ty(choice.by).axes != [source.rows]) {
            let error = Diagnostic::error(
                Code::WrongKindOfAxis,
                span,
                "rows of a rollout are chosen by `top`, with one number per row",
            );
            return self.fail(error.help(format!(
                "as in `top({}, {}, by: mean(r, G), k: 1)`",
                source.name,
                self.axis_name(source.rows)
            )));
        }

        let result_name = match name {
            Some(bound) => bound.text.clone(),
            None => format!("{}({})", callee.text, source.name),
        };
        let tokens = self.derived_axis(source.tokens, &choice.key, choice.axis, choice.into);
        let selected_axis = |a: Option<AxisId>| {
            if a == Some(choice.axis) { choice.into } else { a }
        };
        let rollout = Rollout {
            name: result_name,
            rows: selected_axis(Some(source.rows))?,
            over: source.over.iter().filter_map(|a| selected_axis(Some(*a))).collect(),
            group: selected_axis(source.group),
            tokens,
        };
        let by = match choice.into {
            Some(into) => Selection::Top { axis: choice.axis, by: choice.by, into },
            None => Selection::Pick { axis: choice.axis, index: choice.by },
        };
        Some(self.derived_rollout(from, by, rollout, scope, span))
    }

    /// Rewrites `pick(roll, B, i)` as `top(roll, B, by: if index(B) == i then 1 else 0, k: 1)`. A `pick` would remove
    /// the row axis, which every rollout must have.
    fn pick_as_top(&mut self, Choice { axis, by, at, key, .. }: Choice, callee: &Name) -> Option<Choice> {
        let [one, zero] = [1.0, 0.0].map(|n| (self.number(n, true, at), at));
        let position = self.index(axis, at);
        let is_picked = self.elementwise(Binary::Eq, (position, at), (by, at), Elem::Bool, at)?;
        let score = self.select((is_picked, at), one, zero, at)?;
        let by = self.add_map_node(callee, score, at);
        let key = format!("row {key}");
        Some(self.top_choice(axis, (by, at), 1, key))
    }

    /// Lowers the `prompt:` of a forward pass to a rollout that has the responses of `from` after other prompts. Passes
    /// with the same model and prompt share that rollout.
    pub(crate) fn with_prompt(
        &mut self,
        from: RolloutId,
        model: ModelId,
        expr: &Expr,
        env: &mut Env,
    ) -> Option<RolloutId> {
        let (prompt, chat) = self.prompt_argument(expr, env)?;
        let source = self.graph.rollout(from).clone();
        let tokens = self.index(source.tokens, expr.span);
        let prompt = self.narrow_to(prompt, source.rows);
        let prompt = self.match_step_layout(prompt, tokens);
        if let Some(stray) = self.ty(prompt).axes.iter().find(|a| !self.ty(tokens).axes.contains(a)) {
            let error = Diagnostic::error(
                Code::NoSuchAxis,
                expr.span,
                format!("this prompt has the axis `{}`, which `{}` does not have", self.axis_name(*stray), source.name),
            );
            return self.fail(error.help("a response has one prompt: `pick` chooses among several"));
        }

        let selection = Selection::Prompt { prompt, chat, model };
        let existing = self.draft.nodes.iter().find(
            |node| matches!(node.kind, NodeKind::Select { from: input, by, .. } if (input, by) == (from, selection)),
        );
        if let Some(node) = existing {
            return node.kind.rollout();
        }
        let rollout = Rollout { name: format!("prompt({})", source.name), ..source };
        Some(self.derived_rollout(from, selection, rollout, self.body.as_ref()?.scope, expr.span))
    }

    /// Adds a `Select` node, and the rollout that it derives from `from`.
    pub(crate) fn derived_rollout(
        &mut self,
        from: RolloutId,
        by: Selection,
        declaration: Rollout,
        scope: Scope,
        span: Span,
    ) -> RolloutId {
        let rollout = RolloutId(self.graph.rollouts.len() as u32);
        self.draft.origins.push(Origin { node: self.draft.nodes.len(), ..self.draft.origins[from.0 as usize] });
        self.draft.nodes.push(Node {
            name: declaration.name.clone(),
            scope,
            kind: NodeKind::Select { from, by, rollout, members: vec![] },
            span,
        });
        self.graph.rollouts.push(declaration);
        rollout
    }
}
