//! Reductions by a key: `mean(r, G, by: said)` and `mean(x, [B, G, T], upto: x)`.
//!
//! Each element of the result reduces over the elements whose key equals its own (`by:`), or is at most its own
//! (`upto:`).

use crate::ast::{Arg, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, KeyMatch, Op, Reduce, Type};
use crate::sema::{Env, Sema};
use crate::source::Span;

use super::args::{label, optional, required};

impl Sema<'_> {
    /// Lowers a reduction with `by:` or `upto:`. Its result keeps all axes of its operands.
    pub(crate) fn keyed_reduction(
        &mut self,
        op: Reduce,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = callee.text.as_str();
        if !op.properties().takes_key {
            let error = Diagnostic::error(Code::WrongArguments, span, format!("`{name}` takes no key"));
            return self.fail(
                error.help(
                    "`x == max(x, G, by: key)` marks the largest of each key, and `sum(1, G, upto: x)` is a rank",
                ),
            );
        }

        let mut slots = vec![required("x"), optional("axes"), label("by"), label("upto")];
        if op.properties().is_spread {
            slots.push(label("biased"));
        }
        let matched = self.arguments(callee, args, &slots)?;
        let [x_arg, axes_arg, by_arg, upto_arg] = *matched.first_chunk()?;
        let biased_arg = matched.get(4).copied().flatten();
        if by_arg.is_some() && upto_arg.is_some() {
            let error = Diagnostic::error(Code::WrongArguments, span, format!("`{name}` has both `by:` and `upto:`"));
            return self.fail(error.help(
                "`by:` takes the elements with an equal key, and `upto:` those whose key is no larger; keep one",
            ));
        }

        let mut operands = [self.operand(x_arg, env)?, self.operand(by_arg.or(upto_arg), env)?];
        let [(x, at), (key, key_at)] = operands;
        let elem = self.reduction_elem(op, name, x, at)?;
        let matching = match (by_arg, self.elem(key)) {
            (None, _) => self.check_number("upto:", key, key_at).map(|()| KeyMatch::AtMost)?,
            (_, Elem::Float | Elem::Int | Elem::Bool | Elem::Text) => KeyMatch::Equal,
            _ => return self.wrong_type("`by:`", "a number, a boolean or text", key, key_at),
        };
        if self.has_gradient(x) || [x, key].iter().any(|e| self.draft.vocabulary.axis(*e).is_some()) {
            let error = Diagnostic::error(
                Code::Misplaced,
                at,
                "a reduction by a key has no gradient, and takes no vocabulary axis",
            );
            return self.fail(
                error.help("pass it `stop(x)`; for a loss per key, divide by a constant such as `sum(1, G, by: key)`"),
            );
        }

        if let Some(named) = axes_arg {
            operands = operands.map(|(x, at)| (self.narrow_to_named(x, named, env), at));
        }
        let ty = Type { elem, axes: self.join_axes(&mut operands, span)? };
        let biased = match biased_arg {
            Some(e) => self.bool_of(e, env, "biased")?,
            None => false,
        };

        // The reduction over all axes is the result if the call names none. Otherwise it only serves as the operand
        // against which the named axes are resolved.
        let reduction = |axes| Op::Keyed { op, axes, biased, matching };
        let args = operands.map(|(x, _)| x).to_vec();
        let over_all = self.emit(reduction(ty.axes.clone()), args.clone(), ty.clone(), span);
        let Some(named) = axes_arg else {
            return Some(over_all);
        };

        let named = self.axes_argument(named, env, Some((over_all, span)), "reduced over")?;
        let (axes, kept): (Vec<_>, Vec<_>) = ty.axes.iter().partition(|a| named.iter().any(|(axis, _)| axis == *a));
        self.check_parents_kept(&axes, &kept, at, span)?;
        Some(self.emit(reduction(axes), args, ty, span))
    }

    /// Whether a gradient flows from an expression to a forward pass of the current `train` block.
    fn has_gradient(&self, root: ExprRef) -> bool {
        let outputs = self.train_block.iter().flat_map(|block| &block.forwards).flat_map(|forward| &forward.outputs);
        let values = outputs.map(|(_, value)| *value).collect();
        self.graph.depends_on(&values, |e| e.differentiable_args())[root.0 as usize]
    }
}
