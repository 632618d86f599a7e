//! Selections from rollouts and values: `pick`, `top`, and the same responses with another prompt.

use crate::ast::{Arg, Expr, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, AxisSize, Binary, Builtin, Const, Elem, ExprRef, ModelId, Node, NodeKind, Op, Reduce, Rollout, RolloutId,
    Scope, Selection, Type,
};
use crate::source::Span;

use super::args::{GROUP, label, required};
use super::{Env, Origin, Sema, Val};

/// The arguments of a `pick` or a `top`.
struct Choice {
    axis: AxisId,
    /// The index of `pick`, or the sort key of `top`.
    by: ExprRef,
    at: Span,
    /// The axis of the entries that `top` keeps.
    into: Option<AxisId>,
    /// A key that is equal for equal selections.
    key: String,
}

impl Sema<'_> {
    /// `pick(x, G, index)` and `top(x, G, by: s, k: n)`, of a value or of a rollout.
    pub(crate) fn select_along(
        &mut self,
        b: Builtin,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<Val> {
        let slots = match b {
            Builtin::Top => vec![required("x"), required("axis"), label("by"), label("k")],
            _ => vec![required("x"), required("axis"), required("index")],
        };
        let found = self.arguments(callee, args, &slots)?;
        let at = found[0]?.span;
        let operand = if self.task_prompt_name(found[0]?, env).is_some() {
            // It gets the settings that it would get in a call, such as `system`.
            let (prompt, is_chat) = self.prompt_argument(found[0]?, env)?;
            let operand =
                if is_chat && self.elem(prompt) == Elem::Text { Val::Prompt(prompt) } else { Val::Expr(prompt) };
            if self.ty(prompt).axes.is_empty() {
                return Some(operand);
            }
            operand
        } else {
            self.val(found[0]?, env)?
        };

        match operand {
            Val::Prompt(x) => {
                let choice = self.choice(b, callee, &found, (x, at), env)?;
                Some(Val::Prompt(self.selected(x, choice, at, span)?))
            }
            Val::Expr(x) => {
                let choice = self.choice(b, callee, &found, (x, at), env)?;
                Some(Val::Expr(self.selected(x, choice, at, span)?))
            }
            Val::Rollout(r) => {
                let tokens = self.graph.rollout(r).tokens;
                let index = self.index(tokens, at);
                let choice = self.choice(b, callee, &found, (index, at), env)?;
                self.selected_rollout(r, choice, callee, span, name).map(Val::Rollout)
            }
            Val::Poison => None,
            other => {
                let text = self.quote(at);
                let is = self.describe_val(&other);
                let verb = &callee.text;
                self.fail(Diagnostic::error(
                    Code::WrongType,
                    at,
                    format!("`{verb}` selects from a rollout or a value, and {text} is {is}"),
                ))
            }
        }
    }

    fn choice(
        &mut self,
        b: Builtin,
        callee: &Name,
        found: &[Option<&Expr>],
        of: (ExprRef, Span),
        env: &mut Env,
    ) -> Option<Choice> {
        let name = callee.text.as_str();
        let along = match b {
            Builtin::Top => "selected along",
            _ => "picked along",
        };
        let named = self.axes_argument(found[1]?, env, Some(of), along)?;
        let axes: Vec<AxisId> = named.iter().map(|(a, _)| *a).collect();
        let size = self.one_fixed(name, &axes, found[1]?.span)?;
        let axis = axes[0];
        if b != Builtin::Top {
            let (by, at) = self.operand(found[2], env)?;
            self.need_number(name, by, at)?;
            let by = self.match_step_layout(by, of.0);
            let has_tokens = [of.0, by].iter().any(|x| self.ty(*x).axes.iter().any(|a| self.is_ragged(*a)));
            // Inside `train`, another row may be in another minibatch.
            if has_tokens || (self.is_rows(axis) && self.live.is_some()) {
                self.outside(by, at, axis, name)?;
            }
            self.is_index(by, at, axis, size)?;
            return Some(Choice { axis, by, at, into: None, key: format!("pick {} {}", axis.0, by.0) });
        }
        let (Some(by), Some(k)) = (found[2], found[3]) else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, callee.span, "`top` needs `by:` and `k:`")
                    .help("as in `top(roll, G, by: r, k: 4)`"),
            );
        };
        let (by, at) = self.operand(Some(by), env)?;
        self.need_number(name, by, at)?;
        if self.axis_in(by, axis).is_none() {
            let text = self.quote(at);
            let g = self.axis_name(axis).to_string();
            return self.fail(Diagnostic::error(
                Code::NoSuchAxis,
                at,
                format!("{text} has no axis `{g}`, so it cannot order the responses along it"),
            ));
        }
        let count = self.integer(k, env, "k", (1, GROUP))?;
        if count > size {
            let g = self.axis_name(axis).to_string();
            let introduced = self.graph.axis(axis).span;
            return self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    k.span,
                    format!("`k: {count}` is more than the {size} entries of `{g}`"),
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
        let into = self.derived(axis, &key, axis, None);
        self.graph.axes[into.0 as usize].size = AxisSize::Fixed(count);
        Choice { axis, by, at, into: Some(into), key }
    }

    /// E030 if an index has the selected axis or a ragged axis.
    fn outside(&mut self, x: ExprRef, at: Span, axis: AxisId, name: &str) -> Option<()> {
        let axes = self.ty(x).axes.clone();
        let bad = axes.iter().copied().find(|a| *a == axis || self.is_ragged(*a));
        let Some(bad) = bad else {
            return Some(());
        };
        let text = self.quote(at);
        let bad = self.axis_name(bad).to_string();
        let along = self.axis_name(axis).to_string();
        let message = format!("`{name}` along `{along}` takes one index, and {text} still has the axis `{bad}`");
        let help = match self.elem(x) {
            Elem::Int => format!(
                "an index per response picks numbers or texts without tokens, and other rows only outside `train`; `argmax(x, {bad})` is a single index"
            ),
            _ => format!("`argmax({}, {bad})` is the index of the largest", text.trim_matches('`')),
        };
        self.fail(Diagnostic::error(Code::NoSuchAxis, at, message).help(help))
    }

    /// E017 or E018 for an invalid index: a reduction other than `argmax`, a float, or a constant out of range.
    fn is_index(&mut self, x: ExprRef, at: Span, axis: AxisId, size: usize) -> Option<()> {
        let text = self.quote(at);
        let g = self.axis_name(axis).to_string();
        if let Op::Reduce { op, axes, .. } = &self.graph.expr(x).op
            && *op != Reduce::Argmax
            && axes.iter().any(|a| self.same_axis(*a, axis))
        {
            return self.fail(
                Diagnostic::error(Code::BadOption, at, format!("{text} is a number over `{g}`, not an index"))
                    .help(format!("`argmax(x, {g})` gives the index of the largest")),
            );
        }
        if self.elem(x) == Elem::Float {
            return self.fail(
                Diagnostic::error(Code::WrongType, at, format!("an index must be an integer, but {text} is a float"))
                    .help(format!("`argmax(x, {g})`, or `floor(…)` of a number")),
            );
        }
        match self.as_const(x) {
            Some(Const::Int(i)) if i < 0 || i as usize >= size => self.fail(
                Diagnostic::error(Code::BadOption, at, format!("`{g}` has no entry {i}"))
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
                axes.push(self.derived(a, &choice.key, choice.axis, choice.into));
            } else {
                axes.push(a);
            }
        }
        self.ordered(axes)
    }

    fn selected(&mut self, x: ExprRef, choice: Choice, at: Span, span: Span) -> Option<ExprRef> {
        // A sort key with a row axis selects separately in each row.
        let mut operands = [(x, at), (choice.by, choice.at)];
        let joined = self.join(&mut operands, span)?;
        let x = operands[0].0;
        let old = self.ty(x).axes.clone();
        let mut axes = self.chosen_axes(&old, &choice);
        for a in joined {
            if a != choice.axis && !old.contains(&a) {
                axes.push(a);
            }
        }
        if choice.into.is_none() && self.ty(operands[1].0).axes.contains(&choice.axis) {
            axes.push(choice.axis);
        }
        let ty = Type { elem: self.elem(x), axes: self.ordered(axes) };
        let op = match choice.into {
            Some(into) => Op::Top { axis: choice.axis, into },
            None => Op::Pick(choice.axis),
        };
        Some(self.emit(op, vec![operands[0].0, operands[1].0], ty, span))
    }

    fn selected_rollout(
        &mut self,
        r: RolloutId,
        choice: Choice,
        callee: &Name,
        span: Span,
        name: Option<&Name>,
    ) -> Option<RolloutId> {
        let scope = self.in_body(span, &callee.text)?;
        if self.live.is_some() {
            return self.fail(
                Diagnostic::error(
                    Code::Misplaced,
                    span,
                    format!("`{}` of a rollout cannot appear in a `train` block", callee.text),
                )
                .help("select above `train`"),
            );
        }
        let of = self.graph.rollout(r).clone();
        let allowed = of.axes();
        let stray = self.ty(choice.by).axes.iter().copied().find(|a| !allowed.contains(a));
        if let Some(stray) = stray {
            let s = self.axis_name(stray).to_string();
            let n = of.name.clone();
            return self.fail(Diagnostic::error(
                Code::NoSuchAxis,
                span,
                format!("`{n}` has no axis `{s}`, but the value that selects its responses does"),
            ));
        }
        let is_one_row = choice.axis == of.rows && choice.into.is_none() && self.ty(choice.by).axes.is_empty();
        let choice = if is_one_row { self.one_row(choice, callee)? } else { choice };
        if choice.axis == of.rows && (choice.into.is_none() || self.ty(choice.by).axes != [of.rows]) {
            let d = Diagnostic::error(
                Code::WrongKindOfAxis,
                span,
                "rows of a rollout are chosen by `top`, with one number per row",
            );
            return self.fail(d.help(format!(
                "as in `top({}, {}, by: mean(r, G), k: 1)`",
                of.name,
                self.axis_name(of.rows)
            )));
        }
        let shown = match name {
            Some(n) => n.text.clone(),
            None => format!("{}({})", callee.text, of.name),
        };
        let tokens = self.derived(of.tokens, &choice.key, choice.axis, choice.into);
        let kept = |a: Option<AxisId>| {
            if a == Some(choice.axis) { choice.into } else { a }
        };
        let rollout = Rollout {
            name: shown,
            rows: kept(Some(of.rows))?,
            over: of.over.iter().filter_map(|a| kept(Some(*a))).collect(),
            group: kept(of.group),
            tokens,
        };
        let by = match choice.into {
            Some(into) => Selection::Top { axis: choice.axis, by: choice.by, into },
            None => Selection::Pick { axis: choice.axis, index: choice.by },
        };
        Some(self.derived_rollout(r, by, rollout, scope, span))
    }

    /// A `pick` along the rows as a `top` of one, since a rollout keeps its row axis.
    fn one_row(&mut self, Choice { axis, by, at, key, .. }: Choice, callee: &Name) -> Option<Choice> {
        let [one, zero] = [1.0, 0.0].map(|n| (self.number(n, true, at), at));
        let position = self.index(axis, at);
        let is_picked = self.pair(Binary::Eq, (position, at), (by, at), Elem::Bool, at)?;
        let score = self.select((is_picked, at), one, zero, at)?;
        let by = self.map(callee, score, at);
        let key = format!("row {key}");
        Some(self.top_choice(axis, (by, at), 1, key))
    }

    /// `prompt:` of a forward pass: the tokens of `from` with other prompts, over the same axes.
    pub(crate) fn with_prompt(
        &mut self,
        from: RolloutId,
        model: ModelId,
        e: &Expr,
        env: &mut Env,
    ) -> Option<RolloutId> {
        let (prompt, chat) = self.prompt_argument(e, env)?;
        let of = self.graph.rollout(from).clone();
        let tokens = self.index(of.tokens, e.span);
        let prompt = self.narrow_to(prompt, of.rows);
        let prompt = self.match_step_layout(prompt, tokens);
        if let Some(stray) = self.ty(prompt).axes.iter().find(|a| !self.ty(tokens).axes.contains(a)) {
            let d = Diagnostic::error(
                Code::NoSuchAxis,
                e.span,
                format!("this prompt has the axis `{}`, which `{}` does not have", self.axis_name(*stray), of.name),
            );
            return self.fail(d.help("a response has one prompt: `pick` chooses among several"));
        }
        let wanted = Selection::Prompt { prompt, chat, model };
        let known = self
            .nodes
            .iter()
            .find(|node| matches!(node.kind, NodeKind::Select { from: of, by, .. } if (of, by) == (from, wanted)));
        if let Some(node) = known {
            return node.kind.rollout();
        }
        let rollout = Rollout { name: format!("prompt({})", of.name), ..of };
        Some(self.derived_rollout(from, wanted, rollout, self.body.as_ref()?.scope, e.span))
    }

    pub(crate) fn derived_rollout(
        &mut self,
        from: RolloutId,
        by: Selection,
        made: Rollout,
        scope: Scope,
        span: Span,
    ) -> RolloutId {
        let rollout = RolloutId(self.graph.rollouts.len() as u32);
        self.origins.push(Origin { node: self.nodes.len(), ..self.origins[from.0 as usize] });
        self.nodes.push(Node {
            name: made.name.clone(),
            scope,
            kind: NodeKind::Select { from, by, rollout, members: vec![] },
            span,
        });
        self.graph.rollouts.push(made);
        rollout
    }
}
