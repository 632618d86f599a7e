//! Axes: broadcasting by name, and resolution of axis arguments.
//!
//! A *ragged* axis, such as the tokens `T`, has its own length for each element of its *parents*, such as `[B, G]`. A
//! *selection* is an axis that `rows`, `pick` or `top` derives from another one. Its *origin* is the axis before any
//! selection.

use crate::ast::{Expr, ExprKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Axis, AxisId, AxisSize, ExprRef};
use crate::sema::{Env, Sema, Val};
use crate::source::Span;

/// The maximum number of tokens that one call may sample or read, over all responses.
const MAX_TOKENS_PER_CALL: usize = 1_000_000_000_000;

impl Sema<'_> {
    /// Rejects a rollout whose total number of tokens exceeds [`MAX_TOKENS_PER_CALL`].
    pub(crate) fn check_call_size(&mut self, axes: &[AxisId], max: usize, span: Span) -> Option<()> {
        let responses = axes.iter().filter_map(|a| self.fixed_size(*a)).fold(1, usize::saturating_mul);
        if responses.saturating_mul(max) <= MAX_TOKENS_PER_CALL {
            return Some(());
        }
        self.fail(
            Diagnostic::error(
                Code::BadOption,
                span,
                format!("{responses} responses of up to {max} tokens are too many for one call"),
            )
            .help(format!("one call can have at most {MAX_TOKENS_PER_CALL} tokens in total")),
        )
    }

    pub(crate) fn new_axis(&mut self, name: &str, size: AxisSize, parents: Vec<AxisId>, span: Span) -> AxisId {
        self.graph.axes.push(Axis { name: name.into(), size, parents, of: None, span });
        AxisId(self.graph.axes.len() as u32 - 1)
    }

    pub(crate) fn is_ragged(&self, a: AxisId) -> bool {
        matches!(self.graph.axis(a).size, AxisSize::Ragged(_))
    }

    /// Sorts axes into canonical order: by introduction, with a ragged one last. A selection takes the position of its
    /// source axis.
    pub(crate) fn sorted_axes(&self, mut axes: Vec<AxisId>) -> Vec<AxisId> {
        axes.sort_by_key(|a| (self.is_ragged(*a), self.graph.origin(*a), *a));
        axes.dedup();
        axes
    }

    /// Broadcasts `operands` against each other, and returns the union of their axes.
    ///
    /// The operands are rewritten in place: they are narrowed to the row subsets that other operands have, and values
    /// per step get a common layout. Fails if they have two ragged axes, two selections of one axis, or rows of two
    /// datasets.
    pub(crate) fn join_axes(&mut self, operands: &mut [(ExprRef, Span)], span: Span) -> Option<Vec<AxisId>> {
        self.narrow(operands);
        self.align_steps(operands);

        let mut axes: Vec<AxisId> = vec![];
        let mut ragged: Option<(AxisId, Span)> = None;
        for (operand, at) in operands.iter() {
            for axis in self.ty(*operand).axes.clone() {
                if axes.contains(&axis) {
                    continue;
                }
                let same_origin =
                    axes.iter().copied().find(|existing| self.graph.origin(*existing) == self.graph.origin(axis));
                axes.push(axis);
                if !self.is_ragged(axis) {
                    if let Some(existing) = same_origin {
                        return self.selection_mismatch(existing, axis, span);
                    }
                    continue;
                }
                if let Some((first, first_at)) = ragged {
                    return self.ragged_mismatch(first, first_at, axis, *at, span);
                }
                ragged = Some((axis, *at));
            }
        }

        self.check_one_dataset(&axes, span)?;
        if let Some((tokens, at)) = ragged {
            let parents = self.graph.axis(tokens).parents.clone();
            let stray = axes.iter().find(|axis| **axis != tokens && !parents.contains(axis));
            if let Some(stray) = stray.copied() {
                return self.stray_axis(tokens, at, stray, span);
            }
        }
        Some(self.sorted_axes(axes))
    }

    /// E031 for two different selections of one axis.
    fn selection_mismatch<T>(&mut self, a: AxisId, b: AxisId, span: Span) -> Option<T> {
        let a_name = self.axis_name(a).to_string();
        let b_name = self.axis_name(b).to_string();
        let origin = self.axis_name(self.graph.origin(a)).to_string();
        let problem = if a_name == b_name {
            format!("these are two different selections of `{origin}`")
        } else {
            format!("`{a_name}` and `{b_name}` are different selections of `{origin}`")
        };
        self.fail(
            Diagnostic::error(
                Code::RaggedMismatch,
                span,
                format!("{problem} and cannot be combined element by element"),
            )
            .help(match self.graph.steps(a).or(self.graph.steps(b)) { Some(_) => "for rollouts that continue from steps, first reduce over the tokens and the group, which leaves one number per step", None => "reduce each first" }),
        )
    }

    /// Reports operands with two different ragged axes.
    fn ragged_mismatch<T>(&mut self, a: AxisId, a_at: Span, b: AxisId, b_at: Span, span: Span) -> Option<T> {
        let a_name = self.axis_name(a).to_string();
        let b_name = self.axis_name(b).to_string();
        let message = if a_name == b_name {
            format!("two different response axes, both named `{a_name}`, cannot be combined element by element")
        } else {
            format!("`{a_name}` and `{b_name}` are different response axes and cannot be combined element by element")
        };
        let help = format!(
            "reduce each first: `sum({}, {a_name})`, `sum({}, {b_name})`",
            self.quote(a_at).trim_matches('`'),
            self.quote(b_at).trim_matches('`'),
        );
        self.fail(
            Diagnostic::error(Code::RaggedMismatch, span, message)
                .label(a_at, format!("over `{a_name}`"))
                .label(b_at, format!("over `{b_name}`"))
                .help(help),
        )
    }

    /// Reports that the ragged axis `tokens` is combined with an axis that is not one of its parents.
    fn stray_axis<T>(&mut self, tokens: AxisId, at: Span, stray: AxisId, span: Span) -> Option<T> {
        let parents = self.graph.axis(tokens).parents.clone();
        let tokens_name = self.axis_name(tokens).to_string();
        let stray_name = self.axis_name(stray).to_string();
        let message = format!(
            "the response axis `{tokens_name}` has its own length for each of `{}`, so it cannot be combined with `{stray_name}`",
            self.show_axes(&parents)
        );
        self.fail(
            Diagnostic::error(Code::RaggedMismatch, span, message)
                .label(at, format!("over `{tokens_name}`"))
                .help(format!("reduce over `{tokens_name}` or `{stray_name}` first")),
        )
    }

    /// Resolves an axis argument such as `T` or `[B, G]`. `operand` is the value that must have these axes. `verb` is
    /// for messages, as "reduced over" is in "it cannot be reduced over `T`".
    pub(crate) fn axes_argument(
        &mut self,
        arg: &Expr,
        env: &mut Env,
        operand: Option<(ExprRef, Span)>,
        verb: &str,
    ) -> Option<Vec<(AxisId, Span)>> {
        match &arg.kind {
            ExprKind::Paren(inner) => self.axes_argument(inner, env, operand, verb),
            ExprKind::List(entries) => {
                let mut axes: Vec<(AxisId, Span)> = vec![];
                for entry in entries {
                    for (axis, at) in self.axes_argument(entry, env, operand, verb)? {
                        if let Some((_, first)) = axes.iter().find(|(a, _)| *a == axis) {
                            let name = self.axis_name(axis).to_string();
                            return self.fail(
                                Diagnostic::error(Code::WrongKindOfAxis, at, format!("`{name}` is named twice"))
                                    .label(*first, "named here first")
                                    .help("list each axis only once"),
                            );
                        }
                        axes.push((axis, at));
                    }
                }
                Some(axes)
            }
            ExprKind::Name(name) => {
                let local = env.find(name).map(|l| {
                    l.used = true;
                    (l.val.clone(), l.span)
                });
                if let Some((val, def)) = &local {
                    self.record_val(arg.span, Some(*def), val);
                }

                match local.map(|(val, _)| val) {
                    Some(Val::Axis(a)) => self.match_operand_axes(vec![(a, arg.span)], operand, verb),
                    Some(Val::Axes(axes)) => {
                        self.match_operand_axes(axes.into_iter().map(|a| (a, arg.span)).collect(), operand, verb)
                    }
                    Some(Val::Poison) => None,
                    Some(_) => self.not_an_axis(arg, operand),
                    None => match operand {
                        Some(x) if self.is_item(name, env) => self.not_an_axis(arg, Some(x)),
                        Some(_) if self.may_be_unparsed(name, env) => None,
                        Some(x) => self.no_such_axis(name, arg.span, x, verb),
                        None => self.unknown_name(name, arg.span, env),
                    },
                }
            }
            ExprKind::Bad => None,
            _ => self.not_an_axis(arg, operand),
        }
    }

    fn is_item(&self, name: &str, env: &Env) -> bool {
        self.modules.item(name, env.module).is_some()
    }

    /// Maps each axis to the operand's version of it, which may be a selection. Fails if the operand lacks one.
    fn match_operand_axes(
        &mut self,
        mut axes: Vec<(AxisId, Span)>,
        operand: Option<(ExprRef, Span)>,
        verb: &str,
    ) -> Option<Vec<(AxisId, Span)>> {
        if let Some(x) = operand {
            for (axis, span) in &mut axes {
                match self.axis_in(x.0, *axis) {
                    Some(matching) => *axis = matching,
                    None => {
                        let name = self.axis_name(*axis).to_string();
                        return self.no_such_axis(&name, *span, x, verb);
                    }
                }
            }
        }
        Some(axes)
    }

    pub(crate) fn no_such_axis<T>(
        &mut self,
        name: &str,
        span: Span,
        (x, at): (ExprRef, Span),
        verb: &str,
    ) -> Option<T> {
        let axes = self.ty(x).axes.clone();
        let quoted = self.quote(at);
        let message = if axes.is_empty() {
            format!("{quoted} is one number without axes, so it cannot be {verb} `{name}`")
        } else {
            format!("{quoted} has axes `{}`, so it cannot be {verb} `{name}`", self.show_axes(&axes))
        };
        let shown = self.show_axes(&axes);
        let mut error = Diagnostic::error(Code::NoSuchAxis, span, message).label(at, format!("axes `{shown}`"));

        let selection =
            axes.iter().find(|a| self.graph.axis(**a).of.is_some_and(|source| self.axis_name(source) == name));
        if axes.first().is_some_and(|a| self.graph.steps(*a).is_some()) {
            error = error.help(format!(
                "reduce over `{}` first; the result has the axes of the steps",
                self.show_axes(&axes[1..])
            ));
        } else if let Some(selection) = selection {
            error = error.help(format!("`{}` is the selected part of `{name}`", self.axis_name(*selection)));
        } else if !axes.is_empty() {
            let names: Vec<&str> = axes.iter().map(|a| self.axis_name(*a)).collect();
            error = error.help(format!("it can be {verb} `{}`", names.join("` or `")));
        }
        self.fail(error)
    }

    fn not_an_axis<T>(&mut self, arg: &Expr, operand: Option<(ExprRef, Span)>) -> Option<T> {
        let quoted = self.quote(arg.span);
        let mut error = Diagnostic::error(Code::NoSuchAxis, arg.span, format!("{quoted} is not an axis"));
        if let Some((x, _)) = operand {
            let axes = self.ty(x).axes.clone();
            error = error.help(format!("the axes here are `{}`", self.show_axes(&axes)));
        }
        self.fail(error)
    }

    /// E035 if a reduction keeps a ragged axis but removes an axis that it is ragged over.
    pub(crate) fn check_parents_kept(
        &mut self,
        removed: &[AxisId],
        kept: &[AxisId],
        at: Span,
        span: Span,
    ) -> Option<()> {
        let Some(ragged) = kept.iter().copied().find(|a| self.is_ragged(*a)) else {
            return Some(());
        };
        let parents = &self.graph.axis(ragged).parents;
        let Some(removed_parent) = removed.iter().copied().find(|a| parents.contains(a)) else {
            return Some(());
        };

        let ragged_name = self.axis_name(ragged).to_string();
        let parent_name = self.axis_name(removed_parent).to_string();
        let quoted = self.quote(at);
        self.fail(
            Diagnostic::error(
                Code::TokensRemain,
                span,
                format!("{quoted} cannot be reduced over `{parent_name}` while `{ragged_name}` remains: responses differ in length"),
            )
            .help(format!("reduce over `{ragged_name}` first, or over both: `[{parent_name}, {ragged_name}]`")),
        )
    }

    /// Checks that `axes` is a single axis that is not ragged, and returns its size, or `usize::MAX` if that is unknown.
    pub(crate) fn single_fixed_axis(&mut self, name: &str, axes: &[AxisId], span: Span) -> Option<usize> {
        let is_pool_rows =
            self.batches().iter().any(|batch| axes == [batch.rows] && self.graph.pool(batch.data).is_some());
        if is_pool_rows {
            let error = Diagnostic::error(
                Code::WrongKindOfAxis,
                span,
                format!("`{name}` has nothing to choose from while the pool is empty"),
            );
            return self.fail(error.help("choose a pool's rows on the `step` line, as in `kept[R: 2] by kept.score`"));
        }

        if let [a] = axes
            && !self.is_ragged(*a)
        {
            return Some(self.fixed_size(*a).unwrap_or(usize::MAX));
        }

        let names: Vec<&str> = axes.iter().map(|a| self.axis_name(*a)).collect();
        let problem = match axes {
            [] => "there is none".to_string(),
            [_] => format!("`{}` has a length for each response", names[0]),
            _ => format!("`[{}]` names {}", names.join(", "), axes.len()),
        };
        self.fail(
            Diagnostic::error(Code::WrongKindOfAxis, span, format!("`{name}` takes one axis of fixed size; {problem}"))
                .help(format!("as in `{name}(x, G)`")),
        )
    }

    /// Resolves the ragged axis of a sequence operator; `operand`, if given, must have it.
    pub(crate) fn sequence_axis(
        &mut self,
        arg: &Expr,
        env: &mut Env,
        operand: Option<(ExprRef, Span)>,
        operator: &str,
    ) -> Option<AxisId> {
        let axes = self.axes_argument(arg, env, operand, "taken along")?;
        let [(axis, _)] = axes[..] else {
            return self.fail(Diagnostic::error(
                Code::WrongKindOfAxis,
                arg.span,
                format!("`{operator}` works along one axis, and {} are named", axes.len()),
            ));
        };

        if self.is_ragged(axis) {
            return Some(axis);
        }
        if self.is_standalone {
            // In `rlhf eval`, a fixed axis may stand for tokens. Record it, so that the caller lowers the expression
            // again with this axis as a ragged one.
            self.sequences.insert(axis);
            return Some(axis);
        }

        let name = self.axis_name(axis).to_string();
        self.fail(
            Diagnostic::error(
                Code::WrongKindOfAxis,
                arg.span,
                format!("`{operator}` works along a response axis, and `{name}` is not one"),
            )
            .help("response axes are those written `..n`, as in `[T: ..64]`"),
        )
    }
}
