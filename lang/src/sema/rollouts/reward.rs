//! Calls of external rewards and of environments.
//!
//! Both are stored in `Graph::rewards`; an environment is an entry that has `turns`. The parameter `env` of the
//! functions here is the scope of local names, not an environment.

use crate::ast::{Arg, BinaryOp, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Node, NodeKind, Op, RewardId, Thoughts, Type, With};
use crate::sema::exprs::args::{label, required};
use crate::sema::{Def, Env, Sema, UsedItem, Val, describe};
use crate::source::Span;

impl Sema<'_> {
    pub(crate) fn reward_call(
        &mut self,
        id: RewardId,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        self.add_reward_node(id, span, callee, args, env, None)
    }

    /// `exact(roll.text, answer)`: a node, named by its binding or else by the reward.
    pub(crate) fn add_reward_node(
        &mut self,
        id: RewardId,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<ExprRef> {
        let scope = self.require_body(span, &callee.text)?;
        self.used.insert(UsedItem::Reward(id.0 as usize));
        if self.graph.rewards[id.0 as usize].turns.is_some() {
            let name = &callee.text;
            let error = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{name}` is an environment and cannot be called like a reward"),
            );
            return self.fail(error.help(format!("`play = generate(…, with: {name}(…))[…]`, then `play.reward`")));
        }
        if self.train_block.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, span, format!("`{}` cannot appear in a `train` block", callee.text))
                    .help("rewards are computed above `train`, once for all of its updates"),
            );
        }

        let mut operands = self.declared_arguments(id, callee, args, env)?;
        // The task of a mixture calls its rewards only for its own rows.
        let is_own_row = self.task_condition(span);
        if let Some(is_own_row) = is_own_row {
            let condition = match operands.split_off(self.graph.rewards[id.0 as usize].params.len()).pop() {
                Some(written) => self.binary(BinaryOp::And, (is_own_row, span), written, span)?,
                None => is_own_row,
            };
            operands.push((self.with_row_per_step(condition), span));
        }

        // A reward that must not see the reasoning gets `roll.answer` in place of `roll.text`. Its worker could not
        // remove the reasoning from the text, since the opening tag may be in the prompt, or be a special token.
        let reward = &self.graph.rewards[id.0 as usize];
        let answer_only_count = match reward.options.thoughts {
            Some(Thoughts::Separate) => reward.params.len(),
            // The response is the first argument.
            _ if reward.reads_answers() => 1,
            _ => 0,
        };
        for (response, _) in operands.iter_mut().take(answer_only_count) {
            *response = self.without_reasoning(*response).unwrap_or(*response);
        }

        let axes = self.join_axes(&mut operands, span)?;
        if let Some(tokens) = axes.iter().copied().find(|a| self.is_ragged(*a)) {
            let tokens = self.axis_name(tokens).to_string();
            return self.fail(
                Diagnostic::error(
                    Code::RewardSignature,
                    span,
                    format!("`{}` is called once per response, and this has the token axis `{tokens}`", callee.text),
                )
                .help(format!("reduce over `{tokens}` first")),
            );
        }

        let mut args: Vec<ExprRef> = operands.iter().map(|(x, _)| *x).collect();
        // An operand after the declared arguments is the `where:` condition.
        let condition = args.split_off(self.graph.rewards[id.0 as usize].params.len()).pop();
        let ty = Type { elem: self.graph.rewards[id.0 as usize].result, axes };
        let (node_name, at) = name.map_or((&callee.text, span), |n| (&n.text, n.span));
        // A plan names calls, so the name of a task's call must be an identifier.
        let node_name =
            if is_own_row.is_some() { self.qualified(node_name).replace('.', "_") } else { node_name.clone() };
        let value = self.value(&node_name, ty.clone(), at);
        self.draft.nodes.push(Node {
            name: node_name,
            scope,
            kind: NodeKind::Reward { reward: id, args, condition, value },
            span,
        });
        Some(self.emit(Op::Value(value), vec![], ty, span))
    }

    /// Renames the newest node to `name`, if it is the reward call that produced `val` and still has the reward's own
    /// name. Plans and timings show the node's name.
    pub(crate) fn name_reward_call(&mut self, val: &Val, name: &str) {
        if let Some(Node { name: node_name, kind: NodeKind::Reward { reward, value, .. }, .. }) =
            self.draft.nodes.last_mut()
            && matches!(val, Val::Expr(result) if self.graph.expr(*result).op == Op::Value(*value))
            && *node_name == self.graph.rewards[reward.0 as usize].name
        {
            *node_name = name.into();
            self.graph.values[value.0 as usize].name = name.into();
        }
    }

    /// Lowers the `shop(goal)` of `with:`.
    pub(crate) fn environment_call(&mut self, expr: &Expr, env: &mut Env) -> Option<With> {
        let help = "as in `with: game()`, after `env game() = python(\"game.py:Game\", turns: 4)`";
        let message = format!("`with:` takes a call of an environment, and {} is not one", self.quote(expr.span));
        let error = Diagnostic::error(Code::WrongType, expr.span, message).help(help);
        if !matches!(expr.kind, ExprKind::Call { .. } | ExprKind::Bad) {
            return self.fail(error);
        }

        let (callee, args) = self.call_parts(expr)?;
        let module = self.modules.module_of(expr.span);
        self.record_callee(callee, module);
        let id = match self.modules.item(&callee.text, module) {
            Some(Def::Reward(id)) if self.graph.rewards[id.0 as usize].turns.is_some() => id,
            Some(Def::Poison) => return None,
            Some(_) => return self.fail(error),
            None => return self.unknown_function(callee, env),
        };
        self.used.insert(UsedItem::Reward(id.0 as usize));

        let operands = self.declared_arguments(id, callee, args, env)?;
        Some(With { env: id, roles: Default::default(), args: operands.iter().map(|(x, _)| *x).collect() })
    }

    /// The arguments in the order of the declaration, and then a reward's `where:` if the call has one.
    fn declared_arguments(
        &mut self,
        id: RewardId,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<Vec<(ExprRef, Span)>> {
        let params = self.graph.rewards[id.0 as usize].params.clone();
        let declared = self.graph.rewards[id.0 as usize].span;
        let mut slots: Vec<_> = params.iter().map(|(n, _)| required(n)).collect();
        let has_condition = args.iter().filter_map(|arg| arg.label.as_ref()).any(|label| label.text == "where");
        if has_condition
            && self.graph.rewards[id.0 as usize].turns.is_none()
            && params.iter().all(|(name, _)| name != "where")
        {
            slots.push(label("where"));
        }
        let matched = self.arguments_with_code(Code::RewardSignature, callee, args, &slots)?;
        self.misplaced_arguments(callee, args, &slots, env);

        let mut operands = vec![];
        for ((param, expected), expr) in params.iter().zip(matched.iter().copied()) {
            let at = expr?.span;
            let x = self.expr_as(*expected, expr?, env)?;
            let actual = self.elem(x);
            let fits = actual == *expected
                // A text is accepted as a chat of one message.
                || matches!((actual, *expected), (Elem::Int, Elem::Float) | (Elem::Text, Elem::Chat))
                || *expected == Elem::Json && actual.is_json();
            if !fits {
                let text = self.quote(at);
                let actual = describe(actual);
                let expected = expected.name();
                return self.fail(
                    Diagnostic::error(
                        Code::RewardSignature,
                        at,
                        format!("`{param}` of `{}` takes `{expected}`, and {text} is {actual}", callee.text),
                    )
                    .label(declared, "declared here"),
                );
            }
            operands.push((self.with_row_per_step(x), at));
        }

        if let Some(Some(expr)) = matched.get(params.len()) {
            operands.push((self.call_condition(expr, env)?, expr.span));
        }
        Some(operands)
    }
}
