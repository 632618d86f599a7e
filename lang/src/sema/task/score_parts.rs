//! The parts of a score: each reward of `score=a,b`, and each turn's share of an environment's reward.

use std::collections::BTreeMap;

use crate::ast::{Arg, AxisBinder, BinaryOp, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, ExprRef, Member, NodeKind, Op, RolloutId, Unary};
use crate::sema::exprs::args::required;
use crate::sema::names::tree::poison_axes;
use crate::sema::{Env, LocalKind, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers `reward_parts(r)[R]`: the unweighted rewards whose weighted sum is `r`, along a new axis.
    pub(crate) fn reward_parts(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        binders: &[AxisBinder],
        env: &mut Env,
    ) -> Option<Val> {
        let [AxisBinder { name, size: None, .. }] = binders else {
            let error = Diagnostic::error(Code::AxisBracket, span, "`reward_parts` needs one axis, without a size");
            self.report(error.help("as in `reward_parts(r)[R]`"));
            return poison_axes(binders, env);
        };
        let Some(parts) = self.parts_argument(callee, args, env) else { return poison_axes(binders, env) };
        if !self.check_name_free(name, env) {
            return None;
        }

        let axis = self.new_axis(&name.text, AxisSize::Fixed(parts.len()), vec![], name.span);
        self.record_val(name.span, Some(name.span), &Val::Axis(axis));
        env.push(name, Val::Axis(axis), LocalKind::Axis);
        self.task.as_mut()?.scoring.reward_axes.push(axis);
        self.stack(&parts, axis, span).map(Val::Expr)
    }

    /// Lowers `reward_weights(R)`.
    pub(crate) fn reward_weights(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Val> {
        let [axis_arg] = self.fixed_arguments(callee, args, &[required("axis")])?;
        let axes = self.axes_argument(axis_arg?, env, None, "taken along")?;
        let axis = match (&axes[..], &self.task) {
            ([(axis, _)], Some(task)) if task.scoring.reward_axes.contains(axis) => *axis,
            _ => {
                let error = Diagnostic::error(Code::WrongKindOfAxis, axis_arg?.span, "this is not an axis of rewards");
                return self.fail(error.help("`reward_parts(r)[R]` introduces one"));
            }
        };

        self.by_task(span, |sema| {
            let mut weights = sema.task.as_ref()?.scoring.weights();
            weights.resize(sema.graph.most(axis)?, 0.0);
            let weights = Vec::from_iter(weights.into_iter().map(|weight| sema.number(weight, false, span)));
            sema.stack(&weights, axis, span).map(Val::Expr)
        })
    }

    /// Lowers `at_turns(s, T)`. For `s = c * roll.reward + rest`, that is `c * roll.turn_reward + at_last(rest, T)`.
    pub(crate) fn at_turns(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Val> {
        let [score_arg, axis_arg] = self.fixed_arguments(callee, args, &[required("score"), required("axis")])?;
        let (score, at) = self.operand(score_arg, env)?;
        self.check_number(&callee.text, score, at)?;
        let tokens = self.sequence_axis(axis_arg?, env, None, &callee.text)?;
        self.by_task(span, |sema| sema.score_by_turns((score, at), tokens, span))
    }

    /// [`Sema::at_turns`] for the rows of one task.
    fn score_by_turns(&mut self, (score, at): (ExprRef, Span), tokens: AxisId, span: Span) -> Option<Val> {
        let rollouts = (0..self.graph.rollouts.len() as u32).map(RolloutId);
        let mut episodes = rollouts.filter(|id| self.graph.rollout(*id).tokens == tokens && self.has_environment(*id));
        let Some((rollout, weight)) = episodes.find_map(|id| Some((id, self.weight_of_reward(score, id)?))) else {
            return self.at_last((score, at), tokens, span).map(Val::Expr);
        };
        if !weight.is_normal() {
            let message = "this score is not linear in the episode's reward, so all of it goes on the last token";
            let help = "apply the formula to `turn_reward` of the rollout, or write `at_last` if that is meant";
            self.report(Diagnostic::warning(Code::RewardIntoTokenAxis, at, message).help(help));
            return self.at_last((score, at), tokens, span).map(Val::Expr);
        }

        let weight = (self.number(weight, false, span), span);
        let [total, per_turn] = ["reward", "turn_reward"].map(|name| {
            let member = self.member(rollout, name, span)?;
            self.binary(BinaryOp::Mul, weight, (member, span), span)
        });
        let rest = self.binary(BinaryOp::Sub, (score, at), (total?, span), span)?;
        let at_end = self.at_last((rest, at), tokens, span)?;
        self.binary(BinaryOp::Add, (per_turn?, span), (at_end, span), span).map(Val::Expr)
    }

    /// The rewards of the score that a call takes as its argument.
    fn parts_argument(&mut self, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Vec<ExprRef>> {
        let [score_arg] = self.fixed_arguments(callee, args, &[required("score")])?;
        let (score, at) = self.operand(score_arg, env)?;
        let mut definitions = std::iter::successors(Some(score), |named| self.bound_expression(*named));
        let parts = definitions.find_map(|sum| self.task.as_ref()?.scoring.parts.get(&sum).cloned());

        parts.or_else(|| {
            let message = format!("{} is not the result of a task's `score`", self.quote(at));
            self.fail(Diagnostic::error(Code::WrongType, at, message).help("as in `reward_parts(score(roll))[R]`"))
        })
    }

    /// The value that has one of `entries` at each position of `axis`.
    fn stack(&mut self, entries: &[ExprRef], axis: AxisId, span: Span) -> Option<ExprRef> {
        let positions = self.index(axis, span);
        let mut stacked = *entries.last()?;
        for (position, entry) in entries.iter().enumerate() {
            let position = self.number(position as f64, true, span);
            let is_here = self.binary(BinaryOp::Eq, (positions, span), (position, span), span)?;
            stacked = self.select((is_here, span), (*entry, span), (stacked, span), span)?;
        }
        Some(stacked)
    }

    /// The constant factor with which an episode's reward is a summand of `score`. It is 0 if the score reads the reward
    /// only in other ways, and `None` if not at all.
    fn weight_of_reward(&self, score: ExprRef, rollout: RolloutId) -> Option<f64> {
        let members = self.draft.nodes.iter().find(|node| node.kind.rollout() == Some(rollout))?.kind.members();
        let reward = Op::Value(members.iter().find(|(member, _)| *member == Member::Reward)?.1);
        let constant = |x: ExprRef| if let Op::Number(number) = self.graph.expr(x).op { Some(number) } else { None };

        // Operands precede their expression, so taking the last first visits each expression once.
        let mut factors = BTreeMap::from([(score, 1.0)]);
        let mut weight = None;
        while let Some((id, factor)) = factors.pop_last() {
            let expr = self.graph.expr(id);
            if expr.op == reward {
                *weight.get_or_insert(0.0) += factor;
            }
            let summands = match (&expr.op, &expr.args[..]) {
                (Op::Binary(Binary::Add), &[a, b]) => vec![(a, 1.0), (b, 1.0)],
                (Op::Binary(Binary::Sub), &[a, b]) => vec![(a, 1.0), (b, -1.0)],
                (Op::Unary(Unary::Neg), &[a]) => vec![(a, -1.0)],
                (Op::Binary(Binary::Mul), &[a, b]) => {
                    Vec::from_iter(Some(a).zip(constant(b)).or(Some(b).zip(constant(a))))
                }
                (Op::Binary(Binary::Div), &[a, b]) => Vec::from_iter(Some(a).zip(constant(b).map(f64::recip))),
                _ => Vec::from_iter(self.bound_expression(id).or_else(|| self.branch_of_task(id)).zip(Some(1.0))),
            };
            if summands.is_empty() {
                expr.args.iter().for_each(|operand| _ = factors.entry(*operand).or_default());
            }
            for (summand, scale) in summands.into_iter().filter(|(_, scale)| *scale != 0.0) {
                *factors.entry(summand).or_default() += factor * scale;
            }
        }
        weight
    }

    /// The expression that a name is bound to, if `x` reads such a name.
    fn bound_expression(&self, x: ExprRef) -> Option<ExprRef> {
        self.draft.nodes.iter().find_map(|node| match node.kind {
            NodeKind::Map { expr, value } if self.graph.expr(x).op == Op::Value(value) => Some(expr),
            _ => None,
        })
    }
}
