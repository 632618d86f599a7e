//! Prompts as values: extended by `+`, chosen by `if`, and read as text.

use std::collections::BTreeSet;

use crate::ast::{BinaryOp, Expr};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Elem, ExprRef, NodeKind, Op, TextOp, Type};
use crate::sema::{Env, Sema, Val};
use crate::source::Span;

/// The input to which a model responds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prompt {
    /// A text or a chat. It lacks the settings, which rewards do not see.
    pub content: ExprRef,
    /// Whether it goes through the chat template.
    pub is_chat: bool,
    pub origin: PromptOrigin,
    /// Whether the program has set `enable_thinking` on a prompt of the task, which then wins over the setting.
    pub sets_thinking: bool,
}

/// The source of a prompt, which decides whether it carries the settings and the task's sampling options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PromptOrigin {
    /// Text or `chat(…)` without any prompt of the task.
    Own,
    /// `chat(roll, text)`, whose earlier tokens must stay as they were sampled.
    Continuation,
    /// A prompt of the task, unchanged.
    Task,
    /// The column `prompt` within a task that also has `fn prompt()`. A model that is given it reads the function's value.
    TaskColumn,
    /// A value that was made from a prompt of the task.
    Derived,
}

impl Prompt {
    pub fn is_of_task(self) -> bool {
        !matches!(self.origin, PromptOrigin::Own | PromptOrigin::Continuation)
    }

    /// A prompt that carries the same, with other content.
    pub fn with(self, content: ExprRef) -> Prompt {
        Prompt { content, origin: if self.is_of_task() { PromptOrigin::Derived } else { self.origin }, ..self }
    }

    /// A prompt with this content, which carries the settings if one of the two does.
    fn joined(self, other: Prompt, content: ExprRef) -> Prompt {
        let origin = if self.is_of_task() || other.is_of_task() { PromptOrigin::Derived } else { PromptOrigin::Own };
        Prompt {
            content,
            origin,
            is_chat: self.is_chat || other.is_chat,
            sets_thinking: self.sets_thinking || other.sets_thinking,
        }
    }
}

impl Sema<'_> {
    /// A prompt, a text or a chat as a prompt.
    pub(crate) fn as_prompt(&self, val: &Val) -> Option<Prompt> {
        match *val {
            Val::Prompt(prompt) => Some(prompt),
            Val::Expr(content) if matches!(self.elem(content), Elem::Text | Elem::Chat) => {
                let is_chat = self.elem(content) == Elem::Chat;
                Some(Prompt { content, is_chat, origin: PromptOrigin::Own, sets_thinking: false })
            }
            _ => None,
        }
    }

    /// Lowers an operand in a place that takes `expected`. Where that is text, a prompt gives its last user message.
    pub(crate) fn expr_as(&mut self, expected: Elem, expr: &Expr, env: &mut Env) -> Option<ExprRef> {
        match self.val(expr, env)? {
            Val::Prompt(prompt) if prompt.is_of_task() && expected == Elem::Text => {
                Some(self.prompt_text(prompt, expr.span))
            }
            val => self.as_expr(val, expr),
        }
    }

    /// Lowers an infix operator. `+` on a prompt and a text extends the prompt's last user message.
    pub(crate) fn infix(&mut self, op: BinaryOp, operands: [&Expr; 2], span: Span, env: &mut Env) -> Option<Val> {
        let [left, right] = operands;
        // Both operands are lowered before failing, so that both report their errors.
        if op != BinaryOp::Add {
            let [a, b] = operands.map(|operand| self.expr_as(Elem::Text, operand, env));
            return self.binary(op, (a?, left.span), (b?, right.span), span).map(Val::Expr);
        }
        let [a, b] = operands.map(|operand| self.val(operand, env));
        let vals = [a?, b?];

        let is_chat_column = |val: &Val| matches!(val, Val::Expr(x) if self.elem(*x) == Elem::Chat);
        let Some([first, second]) = self.prompt_pair(&vals).filter(|_| !vals.iter().any(is_chat_column)) else {
            let [a, b] = self.expr_pair(vals, operands)?;
            return self.binary(op, a, b, span).map(Val::Expr);
        };

        let has_messages = |prompt: Prompt| self.elem(prompt.content) == Elem::Chat;
        let elem = if has_messages(first) || has_messages(second) { Elem::Chat } else { Elem::Text };
        let appended = if has_messages(first) { self.prompt_text(second, right.span) } else { second.content };
        self.count_concatenation([first.content, appended], span)?;

        let mut operands = [(first.content, left.span), (appended, right.span)];
        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.map(|(x, _)| x).to_vec();
        Some(Val::Prompt(first.joined(second, self.emit(Op::OnText(TextOp::Concat), args, Type { elem, axes }, span))))
    }

    /// Lowers `if`. If one branch is a prompt, a text in the other takes the same form.
    pub(crate) fn conditional(&mut self, cond: &Expr, branches: [&Expr; 2], span: Span, env: &mut Env) -> Option<Val> {
        let condition = self.expr(cond, env);
        let [a, b] = branches.map(|branch| self.val(branch, env));
        let vals = [a?, b?];
        let condition = (condition?, cond.span);
        let Some(prompts) = self.prompt_pair(&vals) else {
            let [a, b] = self.expr_pair(vals, branches)?;
            return self.select(condition, a, b, span).map(Val::Expr);
        };

        if let Some(Const::Bool(is_true)) = self.as_const(condition.0)
            && let chosen @ Val::Prompt(_) = &vals[usize::from(!is_true)]
        {
            return Some(chosen.clone());
        }

        let [first, second] = prompts;
        let joined = first.joined(second, first.content);
        let is_plain_text =
            |prompt: &Prompt| prompt.is_of_task() && !prompt.is_chat && self.elem(prompt.content) == Elem::Text;
        if joined.is_chat && prompts.iter().any(is_plain_text) {
            let error = Diagnostic::error(
                Code::WrongType,
                span,
                "one branch of `if` goes through the chat template, and the other is plain text",
            );
            return self.fail(error.help("wrap both in `chat(…)`"));
        }

        let mut contents = prompts.map(|prompt| prompt.content);
        if first.sets_thinking != second.sets_thinking {
            let unset = usize::from(first.sets_thinking);
            contents[unset] = self.with_thinking(contents[unset], span)?;
        }
        if self.elem(contents[0]) != self.elem(contents[1]) {
            contents = contents.map(|content| match self.elem(content) {
                Elem::Text if joined.is_chat => self.as_messages(content, span),
                Elem::Chat if !joined.is_chat => self.prompt_text(joined.with(content), span),
                _ => content,
            });
        }
        let content = self.select(condition, (contents[0], branches[0].span), (contents[1], branches[1].span), span)?;
        Some(Val::Prompt(joined.with(content)))
    }

    /// Whether a prompt was made from one of the task and the text of a response.
    pub(super) fn quotes_response(&self, prompt: Prompt) -> bool {
        let mut pending = if prompt.origin == PromptOrigin::Derived { vec![prompt.content] } else { vec![] };
        let mut seen = BTreeSet::new();
        while let Some(part) = pending.pop() {
            let expr = self.graph.expr(part);
            pending.extend(
                expr.args
                    .iter()
                    .filter(|arg| matches!(self.elem(**arg), Elem::Text | Elem::Chat) && seen.insert(**arg)),
            );

            let Op::Value(value) = expr.op else { continue };
            match self.draft.nodes.iter().map(|node| &node.kind).find(|kind| kind.values().contains(&value)) {
                Some(NodeKind::Map { expr, .. }) => pending.push(*expr),
                Some(kind) if kind.rollout().is_some() => return true,
                _ => {}
            }
        }
        false
    }

    /// The text of a prompt, or of its last user message.
    pub(super) fn prompt_text(&mut self, Prompt { content, .. }: Prompt, span: Span) -> ExprRef {
        if self.elem(content) == Elem::Text {
            return content;
        }
        let ty = Type { elem: Elem::Text, axes: self.ty(content).axes.clone() };
        self.emit(Op::OnText(TextOp::Text), vec![content], ty, span)
    }

    /// Two operands as prompts, if one is a prompt and the other can be.
    fn prompt_pair(&self, vals: &[Val; 2]) -> Option<[Prompt; 2]> {
        let prompts = [self.as_prompt(&vals[0])?, self.as_prompt(&vals[1])?];
        let is_editable = prompts.iter().all(|prompt| prompt.origin != PromptOrigin::Continuation);
        (is_editable && vals.iter().any(|val| matches!(val, Val::Prompt(_)))).then_some(prompts)
    }

    fn expr_pair(&mut self, [a, b]: [Val; 2], [left, right]: [&Expr; 2]) -> Option<[(ExprRef, Span); 2]> {
        let a = self.as_expr(a, left);
        let b = self.as_expr(b, right);
        Some([(a?, left.span), (b?, right.span)])
    }
}
