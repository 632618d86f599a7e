//! The group axis of a task's `score`.
//!
//! A function of a task names the group by a pattern such as `text[.., G]`. If the rollout has one response per prompt, as in an
//! evaluation, that pattern would take the axis of the prompts. So such a score gets a group of one. The axis is added only to
//! the arguments whose pattern asks for it, which leaves the graphs of all other programs as they are.

use crate::ast::{AxisPattern, BinaryOp};
use crate::graph::{AxisId, AxisSize, ExprRef, Op, RolloutId, Type};
use crate::sema::{Sema, Val};
use crate::source::Span;

/// The group of a rollout that has none, while the task's function scores that rollout.
#[derive(Clone, Copy)]
pub(super) struct GroupOfOne {
    rollout: RolloutId,
    /// The axis, once an argument has needed it.
    axis: Option<AxisId>,
}

impl Sema<'_> {
    /// Lowers a score of a `rollout` by `lower`, and removes the group axis from the result if that has added one.
    pub(super) fn with_group(
        &mut self,
        rollout: RolloutId,
        span: Span,
        lower: impl FnOnce(&mut Self) -> Option<Val>,
    ) -> Option<Val> {
        let has_no_group = self.graph.rollout(rollout).axes().len() == 1;
        self.task.as_mut()?.scoring.group_of_one = has_no_group.then_some(GroupOfOne { rollout, axis: None });
        let value = lower(self);
        let added = self.task.as_mut()?.scoring.group_of_one.take().and_then(|group| group.axis);

        match (value?, added) {
            (Val::Expr(score), Some(group)) if self.ty(score).axes.contains(&group) => {
                let mut ty: Type = self.ty(score).clone();
                ty.axes.retain(|axis| *axis != group);
                let first = self.number(0.0, true, span);
                Some(Val::Expr(self.emit(Op::Pick(group), vec![score, first], ty, span)))
            }
            (value, _) => Some(value),
        }
    }

    /// Gives an argument the group of one, if it has a value for each prompt and its pattern names the group. `bound` has the
    /// names of the axes that earlier arguments have matched.
    pub(crate) fn with_group_axis(
        &mut self,
        val: Val,
        patterns: &[AxisPattern],
        bound: &[(String, AxisId)],
        span: Span,
    ) -> Option<Val> {
        let group = self.task.as_ref().and_then(|task| task.scoring.group_of_one);
        let (Some(GroupOfOne { rollout, axis }), &Val::Expr(x)) = (group, &val) else { return Some(val) };

        let is_group = |name: &str| bound.iter().all(|(known, other)| known != name || Some(*other) == axis);
        let names_group = matches!(patterns, [_, AxisPattern::Name(last)] if is_group(&last.text));
        if !names_group || self.ty(x).axes != [self.graph.rollout(rollout).rows] {
            return Some(val);
        }

        let axis = axis.unwrap_or_else(|| self.new_axis("G", AxisSize::Fixed(1), vec![], span));
        self.task.as_mut()?.scoring.group_of_one = Some(GroupOfOne { rollout, axis: Some(axis) });
        self.repeat(x, axis, span).map(Val::Expr)
    }

    /// Repeats a value of any type along an axis, as `if index(axis) == 0 then x else x`.
    fn repeat(&mut self, x: ExprRef, axis: AxisId, span: Span) -> Option<ExprRef> {
        let positions = self.index(axis, span);
        let zero = self.number(0.0, true, span);
        let is_first = self.binary(BinaryOp::Eq, (positions, span), (zero, span), span)?;
        self.select((is_first, span), (x, span), (x, span), span)
    }
}
