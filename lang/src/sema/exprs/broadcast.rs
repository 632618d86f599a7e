//! Operands that lack the axis of their operator: `suffix_sum(1, T)`, `sum(1, G)`.

use crate::ast::Expr;
use crate::graph::{AxisId, Binary, Elem, ExprRef};
use crate::sema::{Env, Sema};
use crate::source::Span;

use super::builtin::names_axes;

impl Sema<'_> {
    /// Repeats the number `x` along each token or group axis in `axes_arg` that it lacks, so that `sum(1, G)` is the
    /// size of `G`. Other missing axes are left for the calling operator to report.
    pub(super) fn broadcast(
        &mut self,
        (mut x, at): (ExprRef, Span),
        axes_arg: &Expr,
        env: &mut Env,
    ) -> Option<ExprRef> {
        if !self.is_number(x) || !names_axes(axes_arg, env) {
            return Some(x);
        }

        for (axis, span) in self.axes_argument(axes_arg, env, None, "taken along")? {
            if self.can_repeat(x, axis) {
                // The repetition is written as `x + 0 * index(axis)`. That keeps `x` a summand, where the lint M123
                // looks for a reward that is counted at every token.
                let zero = self.number(0.0, true, span);
                let positions = self.index(axis, span);
                let zeros = self.elementwise(Binary::Mul, (zero, span), (positions, span), Elem::Int, at)?;
                x = self.elementwise(Binary::Add, (x, at), (zeros, span), self.elem(x), at)?;
            }
        }
        Some(x)
    }

    fn can_repeat(&self, x: ExprRef, axis: AxisId) -> bool {
        let has_tokens = self.ty(x).axes.iter().any(|existing| self.is_ragged(*existing));
        let is_token_or_group_axis = self.is_ragged(axis) || self.is_group_axis(axis);
        is_token_or_group_axis && !has_tokens && self.axis_in(x, axis).is_none()
    }
}
