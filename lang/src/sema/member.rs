//! The members of rollouts. A node produces only the members that the program reads.

use crate::ast::BinaryOp;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, Expr, ExprRef, Member, NodeKind, Op, Reward, RolloutId, TextOp, Type, ValueId};
use crate::source::Span;

use super::{Sema, nearest};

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
    pub(crate) fn member(&mut self, r: RolloutId, name: &str, span: Span) -> Option<ExprRef> {
        let Some(&(_, member, elem)) = MEMBERS.iter().find(|(own, ..)| *own == name) else {
            let d = Diagnostic::error(Code::UnknownName, span, format!("a rollout has no member `{name}`"));
            if matches!(name, "length" | "lengths" | "len" | "size" | "num_tokens") {
                let rollout = self.graph.rollout(r);
                return self.fail(d.help(format!(
                    "`len({}, {})` counts the tokens of each response",
                    rollout.name,
                    self.axis_name(rollout.tokens)
                )));
            }
            if let Some(near) = nearest(name, MEMBERS.iter().map(|(name, ..)| *name)) {
                let d = d.help(format!("a similar one: `{near}`"));
                return self.fail(d.guess(format!("use `{near}`"), vec![(span, near.to_string())]));
            }
            let members = match (self.has_environment(r), self.split_source(r)) {
                (true, Some(_)) => "`observation`, `reward`, `step`, `logp` and `finished`",
                (true, None) => {
                    "`logp`, `age`, `finished`, `failed`, `reward`, `turn_reward`, `turn`, `turns` and `chat`"
                }
                (false, Some(_)) => "`before`, `step`, `logp` and `finished`",
                (false, None) => "`logp`, `age`, `finished` and `assistant`",
            };
            let of_agent = if self.is_of_agent(r) { "`role`, `threads`, " } else { "" };
            return self.fail(d.help(format!("the members are `text`, `answer`, `thought`, {of_agent}{members}")));
        };
        let rollout = self.graph.rollout(r).name.clone();
        let (message, help) = match member {
            Member::Before | Member::Step if self.split_source(r).is_none() => (
                format!("`{rollout}` is not made of steps, so it has no `{name}`"),
                format!("divide it into steps first: `steps = split({rollout}, \"\\n\")[S: ..8]`"),
            ),
            Member::Observation if self.split_source(r).is_none() || !self.has_environment(r) => (
                format!("`{rollout}` is not made of turns, so it has no `observation`"),
                "split episodes first: `turns = split(play)[S: ..8]`".into(),
            ),
            Member::Role | Member::Threads if !self.is_of_agent(r) => (
                format!("`{rollout}` is not played by an agent, so it has no `{name}`"),
                "`rlhf doc agent` shows how to declare one".into(),
            ),
            Member::Assistant if !self.of_messages(r) => (
                format!("the responses of `{rollout}` are not chat messages"),
                "`answer(messages)` on a chat marks which tokens are the assistant's".into(),
            ),
            Member::Answer | Member::Thought if self.of_messages(r) => (
                format!("the responses of `{rollout}` are messages of the data, so it has no `{name}`"),
                format!("`{rollout}.text` is their content"),
            ),
            Member::Logp if self.origins[r.0 as usize].temperature.is_none() => (
                format!("`{rollout}` was not sampled, so it has no `logp`"),
                format!("`logp(m, {rollout})` scores it with a model"),
            ),
            Member::Age | Member::Given if self.origins[r.0 as usize].temperature.is_none() => (
                format!("`{rollout}` was not sampled, so it has no `{name}`"),
                "only the tokens of `generate` have one".into(),
            ),
            Member::Reward | Member::TurnReward | Member::Turn | Member::Turns | Member::Chat | Member::Failed
                if !self.has_environment(r) =>
            {
                (
                    format!("`{rollout}` has no environment, so it has no `{name}`"),
                    "use `generate(…, with: game(…))` to sample with an environment".into(),
                )
            }
            _ => return Some(self.produced(r, (member, elem), &format!("{rollout}.{name}"), span)),
        };
        self.fail(Diagnostic::error(Code::UnknownName, span, message).help(help))
    }

    /// An expression with `.answer` in place of the `.text` that it selects or trims. `None` if it has no such `.text`.
    pub(crate) fn answer_in(&mut self, text: ExprRef) -> Option<ExprRef> {
        let Expr { op, mut args, ty, span } = self.graph.expr(text).clone();
        let selected = match op {
            Op::Value(value) => return self.answer_of_value(value, span),
            Op::Select => 1..3,
            Op::Pick(_)
            | Op::Top { .. }
            | Op::Restrict(_)
            | Op::OnText(TextOp::Trim | TextOp::Lower | TextOp::Upper) => 0..1,
            // The joined text keeps its tags. It has no answer if the last response in it is all thought.
            Op::OnText(TextOp::Concat) => {
                let (response, answer) = args.iter().rev().find_map(|arg| Some((*arg, self.answer_in(*arg)?)))?;
                let empty = (self.intern(Op::Text(String::new()), vec![], Type::scalar(Elem::Text), span), span);
                let is_unanswered = self.binary(BinaryOp::Eq, (answer, span), empty, span)?;
                let has_text = self.binary(BinaryOp::Ne, (response, span), empty, span)?;
                let is_thought = self.binary(BinaryOp::And, (is_unanswered, span), (has_text, span), span)?;
                return self.select((is_thought, span), empty, (text, span), span);
            }
            _ => return None,
        };
        for arg in &mut args[selected] {
            *arg = self.answer_in(*arg).unwrap_or(*arg);
        }
        (args != self.graph.expr(text).args).then(|| self.intern(op, args, ty, span))
    }

    fn answer_of_value(&mut self, value: ValueId, span: Span) -> Option<ExprRef> {
        match &self.nodes.iter().find(|node| node.kind.values().contains(&value))?.kind {
            NodeKind::Map { expr, .. } => self.answer_in(*expr),
            kind if kind.members().contains(&(Member::Text, value)) => {
                let sampled = kind.rollout().filter(|r| self.origins[r.0 as usize].temperature.is_some())?;
                self.member(sampled, "answer", span)
            }
            _ => None,
        }
    }

    /// A rollout as the beginning of a prompt.
    pub(crate) fn history(&mut self, r: RolloutId, span: Span) -> ExprRef {
        self.refuse_latest_as_prompt(r, span);
        let name = self.graph.rollout(r).name.clone();
        self.produced(r, (Member::History, Elem::Chat), &name, span)
    }

    /// Whether the responses are episodes with an environment.
    pub(crate) fn has_environment(&self, r: RolloutId) -> bool {
        self.environment_of(r).is_some()
    }

    pub(crate) fn is_of_agent(&self, r: RolloutId) -> bool {
        self.environment_of(r).is_some_and(|env| env.options.agent.is_some())
    }

    pub(crate) fn environment_of(&self, r: RolloutId) -> Option<&Reward> {
        match &self.nodes[self.origins[r.0 as usize].node].kind {
            NodeKind::Generate { with, .. } => Some(&self.graph.rewards[with.as_ref()?.env.0 as usize]),
            NodeKind::Select { from, .. } if *from != r => self.environment_of(*from),
            _ => None,
        }
    }

    /// Whether the responses are messages of the data.
    fn of_messages(&self, r: RolloutId) -> bool {
        let node = &self.nodes[self.origins[r.0 as usize].node];
        matches!(&node.kind, NodeKind::Answer { text, .. } if self.elem(*text) == Elem::Chat)
    }

    fn produced(&mut self, r: RolloutId, (member, elem): (Member, Elem), name: &str, span: Span) -> ExprRef {
        let rollout = self.graph.rollout(self.split_source(r).filter(|_| member == Member::Step).unwrap_or(r));
        let per_token = member == Member::Role && self.split_source(r).is_none()
            || matches!(
                member,
                Member::Step
                    | Member::Given
                    | Member::Logp
                    | Member::Age
                    | Member::Assistant
                    | Member::Turn
                    | Member::TurnReward
            );
        let ty = Type { elem, axes: rollout.axes().into_iter().chain(per_token.then_some(rollout.tokens)).collect() };
        let node = self.origins[r.0 as usize].node;
        if let Some(&(_, value)) = self.nodes[node].kind.members().iter().find(|(m, _)| *m == member) {
            return self.emit(Op::Value(value), vec![], ty, span);
        }
        let value = self.value(name, ty.clone(), self.nodes[node].span);
        if let NodeKind::Generate { members, .. }
        | NodeKind::Answer { members, .. }
        | NodeKind::Select { members, .. } = &mut self.nodes[node].kind
        {
            members.push((member, value));
        }
        self.emit(Op::Value(value), vec![], ty, span)
    }
}
