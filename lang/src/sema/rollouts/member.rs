//! The members of rollouts. A node produces only the members that the program reads.

use crate::ast::BinaryOp;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, Expr, ExprRef, Member, NodeKind, Op, Reward, RolloutId, TextOp, Type, ValueId};
use crate::sema::Sema;
use crate::source::Span;
use crate::spelling::nearest;

const MEMBERS: [(&str, Member, Elem); 19] = [
    ("text", Member::Text, Elem::Text),
    ("logp", Member::Logp, Elem::Float),
    ("finished", Member::Finished, Elem::Bool),
    ("assistant", Member::Assistant, Elem::Bool),
    ("reward", Member::Reward, Elem::Float),
    ("turn_reward", Member::TurnReward, Elem::Float),
    ("turn", Member::Turn, Elem::Int),
    ("turns", Member::Turns, Elem::Int),
    ("chat", Member::Chat, Elem::Chat),
    ("before", Member::Before, Elem::Text),
    ("age", Member::Age, Elem::Int),
    ("observation", Member::Observation, Elem::Text),
    ("role", Member::Role, Elem::Text),
    ("threads", Member::Threads, Elem::Int),
    ("step", Member::Step, Elem::Int),
    ("answer", Member::Answer, Elem::Text),
    ("thought", Member::Thought, Elem::Text),
    ("failed", Member::Failed, Elem::Bool),
    ("given", Member::Given, Elem::Bool),
];

impl Sema<'_> {
    /// Resolves a member such as `roll.text`, adding it to its node on first use.
    pub(crate) fn member(&mut self, id: RolloutId, name: &str, span: Span) -> Option<ExprRef> {
        if name == "limit" {
            return self.response_limit(id, span);
        }
        let Some(&(_, member, elem)) = MEMBERS.iter().find(|(candidate, ..)| *candidate == name) else {
            let error = Diagnostic::error(Code::UnknownName, span, format!("a rollout has no member `{name}`"));
            if matches!(name, "length" | "lengths" | "len" | "size" | "num_tokens") {
                let rollout = self.graph.rollout(id);
                return self.fail(error.help(format!(
                    "`len({}, {})` counts the tokens of each response",
                    rollout.name,
                    self.axis_name(rollout.tokens)
                )));
            }
            if let Some(similar) = nearest(name, MEMBERS.iter().map(|(name, ..)| *name)) {
                let error = error.help(format!("a similar one: `{similar}`"));
                return self.fail(error.guess(format!("use `{similar}`"), vec![(span, similar.to_string())]));
            }

            let members = match (self.has_environment(id), self.draft.split_source(id)) {
                (true, Some(_)) => "`observation`, `reward`, `step`, `logp` and `finished`",
                (true, None) => {
                    "`logp`, `age`, `finished`, `failed`, `reward`, `turn_reward`, `turn`, `turns` and `chat`"
                }
                (false, Some(_)) => "`before`, `step`, `logp` and `finished`",
                (false, None) => "`logp`, `age`, `finished` and `assistant`",
            };
            let agent_members = if self.has_agent(id) { "`role`, `threads`, " } else { "" };
            return self
                .fail(error.help(format!("the members are `text`, `answer`, `thought`, {agent_members}{members}")));
        };

        let rollout = self.graph.rollout(id).name.clone();
        let (message, help) = match member {
            Member::Before | Member::Step if self.draft.split_source(id).is_none() => (
                format!("`{rollout}` is not made of steps, so it has no `{name}`"),
                format!("divide it into steps first: `steps = split({rollout}, \"\\n\")[S: ..8]`"),
            ),
            Member::Observation if self.draft.split_source(id).is_none() || !self.has_environment(id) => (
                format!("`{rollout}` is not made of turns, so it has no `observation`"),
                "split episodes first: `turns = split(play)[S: ..8]`".into(),
            ),
            Member::Role | Member::Threads if !self.has_agent(id) => (
                format!("`{rollout}` is not played by an agent, so it has no `{name}`"),
                "`rlhf doc agent` shows how to declare one".into(),
            ),
            Member::Assistant if !self.has_message_responses(id) => (
                format!("the responses of `{rollout}` are not chat messages"),
                "`answer(messages)` on a chat marks which tokens are the assistant's".into(),
            ),
            Member::Answer | Member::Thought if self.has_message_responses(id) => (
                format!("the responses of `{rollout}` are messages of the data, so it has no `{name}`"),
                format!("`{rollout}.text` is their content"),
            ),
            Member::Logp if self.draft.origins[id.0 as usize].temperature.is_none() => (
                format!("`{rollout}` was not sampled, so it has no `logp`"),
                format!("`logp(m, {rollout})` scores it with a model"),
            ),
            Member::Age | Member::Given if self.draft.origins[id.0 as usize].temperature.is_none() => (
                format!("`{rollout}` was not sampled, so it has no `{name}`"),
                "only the tokens of `generate` have one".into(),
            ),
            Member::Reward | Member::TurnReward | Member::Turn | Member::Turns | Member::Chat | Member::Failed
                if !self.has_environment(id) =>
            {
                (
                    format!("`{rollout}` has no environment, so it has no `{name}`"),
                    "use `generate(…, with: game(…))` to sample with an environment".into(),
                )
            }
            _ => return Some(self.member_value(id, (member, elem), &format!("{rollout}.{name}"), span)),
        };
        self.fail(Diagnostic::error(Code::UnknownName, span, message).help(help))
    }

    /// Lowers `roll.limit`, which is a constant unless the tasks of a mixture have different limits.
    fn response_limit(&mut self, id: RolloutId, span: Span) -> Option<ExprRef> {
        let maker = &self.draft.nodes[self.maker_of(id)];
        let cases = maker.kind.cases().to_vec();
        let longest = self.graph.most(self.graph.rollout(id).tokens)?;
        if maker.kind.rollout() != Some(id) && cases.iter().any(|case| case.max_tokens != cases[0].max_tokens) {
            let message = "the tasks have different limits, which only the result of `generate` knows";
            let help = format!("write `{}.limit`, and select from that", maker.name);
            return self.fail(Diagnostic::error(Code::TaskMismatch, span, message).help(help));
        }

        let mut limit = self.number(cases.last().map_or(longest, |last| last.max_tokens) as f64, true, span);
        for case in cases.iter().rev() {
            let own = self.number(case.max_tokens as f64, true, span);
            if let Some(condition) = case.condition.filter(|_| own != limit) {
                limit = self.select((condition, span), (own, span), (limit, span), span)?;
            }
        }
        Some(limit)
    }

    /// The index of the node that has made a rollout's responses, before any selection.
    pub(super) fn maker_of(&self, rollout: RolloutId) -> usize {
        let node = self.draft.origins[rollout.0 as usize].node;
        match self.draft.nodes[node].kind {
            NodeKind::Select { from, .. } if from != rollout => self.maker_of(from),
            _ => node,
        }
    }

    /// Notes that the rewards of a rollout's episodes are read: by the current task, or else for all tasks.
    fn note_read_rewards(&mut self, rollout: RolloutId) {
        let reader = self.current_task_index();
        let maker = self.maker_of(rollout);
        if let NodeKind::Generate { cases, .. } = &mut self.draft.nodes[maker].kind {
            let own = cases.iter_mut().filter(|case| reader.is_none() || case.task.is_none() || case.task == reader);
            own.for_each(|case| case.is_reward_read = true);
        }
    }

    /// Rewrites a text expression to read `roll.answer`, which omits the reasoning, in place of `roll.text`. For
    /// example, `trim(roll.text)` becomes `trim(roll.answer)`. Returns `None` if nothing changes.
    ///
    /// The rewrite passes only through bindings, selections, trimming and changes of case. Concatenations have their
    /// own rule.
    pub(crate) fn without_reasoning(&mut self, text: ExprRef) -> Option<ExprRef> {
        let Expr { op, mut args, ty, span } = self.graph.expr(text).clone();
        let text_operands = match op {
            Op::Value(value) => return self.answer_of_value(value, span),
            // The two branches of an `if`.
            Op::Select => 1..3,
            Op::Pick(_)
            | Op::Top { .. }
            | Op::Restrict(_)
            | Op::OnText(TextOp::Trim | TextOp::Lower | TextOp::Upper) => 0..1,
            // A concatenation such as `"<think>" + roll.text` keeps its reasoning. It is only replaced by the empty
            // text where the last response in it is all reasoning and no answer.
            Op::OnText(TextOp::Concat) => {
                let (response, answer) =
                    args.iter().rev().find_map(|arg| Some((*arg, self.without_reasoning(*arg)?)))?;
                let empty = (self.intern(Op::Text(String::new()), vec![], Type::scalar(Elem::Text), span), span);
                let is_unanswered = self.binary(BinaryOp::Eq, (answer, span), empty, span)?;
                let has_text = self.binary(BinaryOp::Ne, (response, span), empty, span)?;
                let is_only_thought = self.binary(BinaryOp::And, (is_unanswered, span), (has_text, span), span)?;
                return self.select((is_only_thought, span), empty, (text, span), span);
            }
            _ => return None,
        };

        for arg in &mut args[text_operands] {
            *arg = self.without_reasoning(*arg).unwrap_or(*arg);
        }
        (args != self.graph.expr(text).args).then(|| self.intern(op, args, ty, span))
    }

    fn answer_of_value(&mut self, value: ValueId, span: Span) -> Option<ExprRef> {
        match &self.draft.nodes.iter().find(|node| node.kind.values().contains(&value))?.kind {
            NodeKind::Map { expr, .. } => self.without_reasoning(*expr),
            kind if kind.members().contains(&(Member::Text, value)) => {
                let sampled =
                    kind.rollout().filter(|rollout| self.draft.origins[rollout.0 as usize].temperature.is_some())?;
                self.member(sampled, "answer", span)
            }
            _ => None,
        }
    }

    /// The conversation of a rollout, prompt and response, for use as the beginning of another prompt.
    pub(crate) fn history(&mut self, rollout: RolloutId, span: Span) -> ExprRef {
        self.refuse_latest_as_prompt(rollout, span);
        let name = self.graph.rollout(rollout).name.clone();
        self.member_value(rollout, (Member::History, Elem::Chat), &name, span)
    }

    /// Whether the responses are episodes with an environment.
    pub(crate) fn has_environment(&self, rollout: RolloutId) -> bool {
        self.environment_of(rollout).is_some()
    }

    pub(crate) fn has_agent(&self, rollout: RolloutId) -> bool {
        self.environment_of(rollout).is_some_and(|env| env.options.agent.is_some())
    }

    pub(crate) fn environment_of(&self, rollout: RolloutId) -> Option<&Reward> {
        match &self.draft.nodes[self.draft.origins[rollout.0 as usize].node].kind {
            NodeKind::Generate { with, .. } => Some(&self.graph.rewards[with.as_ref()?.env.0 as usize]),
            // A `latest` points at itself until its source is known.
            NodeKind::Select { from, .. } if *from != rollout => self.environment_of(*from),
            _ => None,
        }
    }

    /// Whether the responses are messages of the data.
    fn has_message_responses(&self, rollout: RolloutId) -> bool {
        let node = &self.draft.nodes[self.draft.origins[rollout.0 as usize].node];
        matches!(&node.kind, NodeKind::Answer { text, .. } if self.elem(*text) == Elem::Chat)
    }

    /// The value of a member, which is added to the outputs of the rollout's node on first use.
    pub(crate) fn member_value(
        &mut self,
        id: RolloutId,
        (member, elem): (Member, Elem),
        name: &str,
        span: Span,
    ) -> ExprRef {
        if member.is_reward() {
            self.note_read_rewards(id);
        }

        // `.step` has an element per token of the unsplit responses.
        let unsplit = if member == Member::Step { self.draft.split_source(id) } else { None };
        let rollout = self.graph.rollout(unsplit.unwrap_or(id));
        // A turn has one role, but a whole episode has a role per token.
        let is_role_of_episode = member == Member::Role && self.draft.split_source(id).is_none();
        let per_token = is_role_of_episode
            || matches!(
                member,
                Member::Step
                    | Member::Given
                    | Member::Logp
                    | Member::Likeliest(_)
                    | Member::Age
                    | Member::Assistant
                    | Member::Turn
                    | Member::TurnReward
            );
        let mut axes = rollout.axes();
        if per_token {
            axes.push(rollout.tokens);
        }
        let ty = Type { elem, axes };

        let node = self.draft.origins[id.0 as usize].node;
        if let Some(&(_, value)) = self.draft.nodes[node].kind.members().iter().find(|(m, _)| *m == member) {
            return self.emit(Op::Value(value), vec![], ty, span);
        }

        let value = self.value(name, ty.clone(), self.draft.nodes[node].span);
        if let NodeKind::Generate { members, .. }
        | NodeKind::Answer { members, .. }
        | NodeKind::Select { members, .. } = &mut self.draft.nodes[node].kind
        {
            members.push((member, value));
        }
        self.emit(Op::Value(value), vec![], ty, span)
    }
}
