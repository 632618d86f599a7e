//! Calls of external rewards and of environments.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, Elem, ExprRef, Node, NodeKind, Op, RewardId, Thoughts, Type, With};
use crate::source::Span;

use super::args::{label, required};
use super::{Def, Env, Sema, Val, describe};

impl Sema<'_> {
    pub(crate) fn reward_call(
        &mut self,
        r: RewardId,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        self.reward_named(r, span, callee, args, env, None)
    }

    /// `exact(roll.text, answer)`: a node, named by its binding or else by the reward.
    pub(crate) fn reward_named(
        &mut self,
        r: RewardId,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<ExprRef> {
        let scope = self.in_body(span, &callee.text)?;
        self.used.insert(('r', r.0 as usize));
        if self.graph.rewards[r.0 as usize].turns.is_some() {
            let name = &callee.text;
            let d = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{name}` is an environment and cannot be called like a reward"),
            );
            return self.fail(d.help(format!("`play = generate(…, with: {name}(…))[…]`, then `play.reward`")));
        }
        if self.live.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, span, format!("`{}` cannot appear in a `train` block", callee.text))
                    .help("rewards are computed above `train`, once for all of its updates"),
            );
        }
        let mut operands = self.declared_arguments(r, callee, args, env)?;
        // Only the tokens show a thought that the prompt has opened, or that special tokens mark.
        let reward = &self.graph.rewards[r.0 as usize];
        let without_thought = match reward.options.thoughts {
            Some(Thoughts::Separate) => reward.params.len(),
            _ => usize::from(reward.reads_answers()),
        };
        for (response, _) in operands.iter_mut().take(without_thought) {
            *response = self.answer_in(*response).unwrap_or(*response);
        }
        let axes = self.join(&mut operands, span)?;
        if let Some(t) = axes.iter().copied().find(|a| self.is_ragged(*a)) {
            let t = self.axis_name(t).to_string();
            return self.fail(
                Diagnostic::error(
                    Code::RewardSignature,
                    span,
                    format!("`{}` is called once per response, and this has the token axis `{t}`", callee.text),
                )
                .help(format!("reduce over `{t}` first")),
            );
        }
        let mut args: Vec<ExprRef> = operands.iter().map(|(x, _)| *x).collect();
        let condition = args.split_off(self.graph.rewards[r.0 as usize].params.len()).pop();
        let ty = Type { elem: self.graph.rewards[r.0 as usize].result, axes };
        let (shown, at) = name.map_or((&callee.text, span), |n| (&n.text, n.span));
        let value = self.value(shown, ty.clone(), at);
        self.nodes.push(Node {
            name: shown.clone(),
            scope,
            kind: NodeKind::Reward { reward: r, args, condition, value },
            span,
        });
        Some(self.emit(Op::Value(value), vec![], ty, span))
    }

    /// Names the latest node, if it is an unnamed call of a reward whose result is `val`. Plans and timings call it by that name.
    pub(super) fn name_reward_call(&mut self, val: &Val, name: &str) {
        if let Some(Node { name: own, kind: NodeKind::Reward { reward, value, .. }, .. }) = self.nodes.last_mut()
            && matches!(val, Val::Expr(result) if self.graph.expr(*result).op == Op::Value(*value))
            && *own == self.graph.rewards[reward.0 as usize].name
        {
            *own = name.into();
            self.graph.values[value.0 as usize].name = name.into();
        }
    }

    /// Lowers `with: shop(goal)`; also returns the joint axes of its arguments and the prompt.
    pub(crate) fn with(
        &mut self,
        e: &Expr,
        prompt: &mut (ExprRef, Span),
        env: &mut Env,
    ) -> Option<(With, Vec<AxisId>)> {
        let help = "as in `with: game()`, after `env game() = python(\"game.py:Game\", turns: 4)`";
        let message = format!("`with:` takes a call of an environment, and {} is not one", self.quote(e.span));
        let refusal = Diagnostic::error(Code::WrongType, e.span, message).help(help);
        if !matches!(e.kind, ExprKind::Call { .. } | ExprKind::Bad) {
            return self.fail(refusal);
        }
        let (callee, args) = self.source_call(e)?;
        let module = self.module_of(e.span);
        self.record_callee(callee, module);
        let r = match self.item(&callee.text, module) {
            Some(Def::Reward(r)) if self.graph.rewards[r.0 as usize].turns.is_some() => r,
            Some(Def::Poison) => return None,
            Some(_) => return self.fail(refusal),
            None => return self.unknown_function(callee, env),
        };
        self.used.insert(('r', r.0 as usize));
        let mut operands = self.declared_arguments(r, callee, args, env)?;
        operands.push(*prompt);
        let axes = self.join(&mut operands, e.span)?;
        self.axes_of_prompts(&axes, e.span)?;
        *prompt = operands.pop()?;
        Some((With { env: r, roles: Default::default(), args: operands.iter().map(|(x, _)| *x).collect() }, axes))
    }

    /// The arguments in the order of the declaration, and then a reward's `where:` if the call has one.
    fn declared_arguments(
        &mut self,
        r: RewardId,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<Vec<(ExprRef, Span)>> {
        let params = self.graph.rewards[r.0 as usize].params.clone();
        let declared = self.graph.rewards[r.0 as usize].span;
        let mut slots: Vec<_> = params.iter().map(|(n, _)| required(n)).collect();
        let has_condition = args.iter().filter_map(|arg| arg.label.as_ref()).any(|label| label.text == "where");
        if has_condition
            && self.graph.rewards[r.0 as usize].turns.is_none()
            && params.iter().all(|(name, _)| name != "where")
        {
            slots.push(label("where"));
        }
        let found = self.arguments_with_code(Code::RewardSignature, callee, args, &slots)?;
        self.misplaced_arguments(callee, args, &slots, env);
        let mut operands = vec![];
        for ((param, wants), e) in params.iter().zip(found.iter().copied()) {
            let (x, at) = self.operand(e, env)?;
            let is = self.elem(x);
            let fits = is == *wants
                // A text is accepted as a chat of one message.
                || matches!((is, *wants), (Elem::Int, Elem::Float) | (Elem::Text, Elem::Chat))
                || *wants == Elem::Json && is.is_json();
            if !fits {
                let text = self.quote(at);
                let is = describe(is);
                let wants = wants.name();
                return self.fail(
                    Diagnostic::error(
                        Code::RewardSignature,
                        at,
                        format!("`{param}` of `{}` takes `{wants}`, and {text} is {is}", callee.text),
                    )
                    .label(declared, "declared here"),
                );
            }
            operands.push((self.by_step(x), at));
        }
        if let Some(Some(e)) = found.get(params.len()) {
            operands.push((self.call_condition(e, env)?, e.span));
        }
        Some(operands)
    }
}
