//! `chat(…)`: prompts that go through a model's template.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Op, TextOp, Type};
use crate::sema::exprs::args::{label, optional, required};
use crate::sema::exprs::text::signature;
use crate::sema::{Env, Prompt, PromptOrigin, Sema, Val, describe};
use crate::source::Span;
use crate::spelling::nearest;

/// Reserved labels: the parameters of `chat` and the variables that the run passes to a template. Neither they nor
/// their misspellings are template options.
const RESERVED_LABELS: [&str; 6] = ["message", "reply", "system", "messages", "tools", "add_generation_prompt"];

impl Sema<'_> {
    /// Lowers `chat(question, system: "…", enable_thinking: false)`, `chat(roll, text)`.
    ///
    /// A label that is not a parameter of `chat`, such as `enable_thinking`, is an option for the chat template.
    pub(crate) fn prompt(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Val> {
        // Any label can be a template option, so the slots are built from the labels of this call.
        let labels = args.iter().filter_map(|arg| Some(arg.label.as_ref()?.text.as_str()));
        let options = labels
            .filter(|name| !RESERVED_LABELS.contains(name) && nearest(name, RESERVED_LABELS.into_iter()).is_none());
        let mut slots = vec![required("message"), optional("reply"), label("system"), label("images")];
        slots.extend(options.filter(|name| *name != "images").map(label));
        let matched = self.arguments(callee, args, &slots)?;
        let (&[message_arg, reply_arg, system_arg], other_args) = matched.split_first_chunk()?;
        let message_arg = message_arg?;

        let other_slots = &slots[slots.len() - other_args.len()..];
        let labelled = other_slots.iter().zip(other_args).filter_map(|(slot, value)| Some((slot.name, (*value)?)));
        // `images:` passes images if the program declares any, or if its value is a name that may be a column.
        // Otherwise, as in `images: false`, it is a template option like any other.
        let is_column = |expr: &Expr| {
            self.graph.declares_images()
                || matches!(&expr.kind, ExprKind::Name(name) if self.modules.item(name, env.module).is_none())
        };
        let (images, options): (Vec<_>, Vec<_>) =
            labelled.partition(|(name, expr)| *name == "images" && is_column(expr));
        let images = images.first().map(|(_, expr)| *expr);

        let message = self.val(message_arg, env)?;
        let sets_thinking = options.iter().any(|(name, _)| *name == "enable_thinking");
        let (origin, is_chat, sets_thinking) = match message {
            // A chat that wraps plain text stays plain, unless it gets a system message.
            Val::Prompt(inner) => (
                PromptOrigin::Derived,
                inner.is_chat || system_arg.is_some() || self.elem(inner.content) == Elem::Text,
                sets_thinking || inner.sets_thinking,
            ),
            Val::Rollout(_) => (PromptOrigin::Continuation, true, false),
            _ => (PromptOrigin::Own, true, false),
        };

        let mut chat = match (message, reply_arg, system_arg) {
            (Val::Rollout(rollout), Some(reply), None) => {
                let history = self.history(rollout, message_arg.span);
                let message = self.val(reply, env)?;
                let message = self.chat_operand(message, reply, images, env)?;
                self.binary_text_op(TextOp::Reply, [(history, message_arg.span), (message, reply.span)], span)?
            }
            (Val::Rollout(_), ..) => {
                let error = Diagnostic::error(
                    Code::WrongArguments,
                    span,
                    "`chat` of a rollout takes the user's next message, and no `system:`",
                );
                return self.fail(
                    error.help("as in `chat(roll, \"Are you sure?\")`; `chat(roll.text)` begins a new conversation"),
                );
            }
            (Val::Poison, ..) => return None,
            (_, Some(reply), _) => {
                let error = Diagnostic::error(
                    Code::WrongArguments,
                    reply.span,
                    "`chat` takes a second message only after a rollout",
                );
                return self.fail(error.help("pass a system message by name: `chat(question, system: \"…\")`"));
            }
            (message, None, None) => self.chat_operand(message, message_arg, images, env)?,
            (message, None, Some(system)) => {
                let message = self.chat_operand(message, message_arg, images, env)?;
                let system_span = system.span;
                let system_text = self.expr_as(Elem::Text, system, env)?;
                if self.elem(system_text) != Elem::Text {
                    return self.wrong_type("`system` of `chat`", "text", system_text, system_span);
                }
                self.binary_text_op(TextOp::System, [(system_text, system_span), (message, message_arg.span)], span)?
            }
        };

        for (name, value) in options {
            if name == "image" && self.graph.declares_images() {
                let error = Diagnostic::error(Code::WrongArguments, value.span, "`chat` has no argument `image`");
                return self.fail(error.help("`images:` takes one image or a list"));
            }
            let value = self.constant_of(value, env, name)?;
            let option = Op::Text(serde_json::json!({ name: value }).to_string());
            let option = self.emit(option, vec![], Type::scalar(Elem::Text), span);
            chat = self.chat_operation(TextOp::Options, vec![chat, option], span);
        }
        Some(Val::Prompt(Prompt { content: chat, is_chat, origin, sets_thinking }))
    }

    /// Lowers `tokens(chat(question))`, `tokens(question, model: judge)`.
    pub(crate) fn token_count(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let [x_arg, model_arg, after_arg] =
            self.fixed_arguments(callee, args, &[required("x"), label("model"), label("after")])?;
        self.require_body(span, "tokens")?;

        let model = match model_arg {
            Some(expr) => self.model_argument(expr, "tokens", env)?.0 as usize,
            None if self.graph.models.is_empty() => {
                return self.fail(Diagnostic::error(
                    Code::WrongModel,
                    span,
                    "`tokens` needs a model's tokenizer, but this program declares no model",
                ));
            }
            None => self.graph.models.iter().position(|model| model.optim.is_some()).unwrap_or(0),
        };

        let prompt = match self.val(x_arg?, env)? {
            Val::Prompt(prompt) => match self.model_input(prompt, span)? {
                (text, true) if self.elem(text) == Elem::Text => self.as_messages(text, span),
                (input, _) => input,
            },
            val => self.as_expr(val, x_arg?)?,
        };
        if !matches!(self.elem(prompt), Elem::Text | Elem::Chat) {
            return self.wrong_type("`tokens`", "text or a chat", prompt, x_arg?.span);
        }
        // The operation gets the model's index as a constant operand.
        let model = self.number(model as f64, true, span);
        let Some(after) = after_arg else {
            return self.binary_text_op(TextOp::Tokens, [(prompt, span), (model, span)], span);
        };

        let (context, is_chat) = self.prompt_argument(after, env)?;
        let context =
            if is_chat && self.elem(context) == Elem::Text { self.as_messages(context, span) } else { context };
        let mut operands = [(prompt, span), (model, span), (context, after.span)];
        let axes = self.join_axes(&mut operands, span)?;
        Some(self.emit(
            Op::OnText(TextOp::Tokens),
            operands.map(|(x, _)| x).to_vec(),
            Type { elem: Elem::Int, axes },
            span,
        ))
    }

    /// Converts the value of `chat(…)` to the type `chat`, by applying an empty set of template options. This is needed
    /// because a bare `chat(text)` is lowered to the text itself.
    pub(crate) fn as_messages(&mut self, x: ExprRef, span: Span) -> ExprRef {
        let no_options = self.emit(Op::Text("{}".into()), vec![], Type::scalar(Elem::Text), span);
        self.chat_operation(TextOp::Options, vec![x, no_options], span)
    }

    /// Checks that a message of `chat` is a text or a chat, and attaches `images` to it if they are given.
    fn chat_operand(&mut self, val: Val, expr: &Expr, images: Option<&Expr>, env: &mut Env) -> Option<ExprRef> {
        let x = self.as_expr(val, expr)?;
        if matches!(self.elem(x), Elem::Text | Elem::Chat) {
            if images.is_none() {
                return Some(x);
            }
            let (images, at) = self.operand(images, env)?;
            if !self.elem(images).is_image() {
                return self.wrong_type("`images` of `chat`", "`image` or `image[]`", images, at);
            }
            return self.binary_text_op(TextOp::Images, [(x, expr.span), (images, at)], expr.span);
        }

        let quoted = self.quote(expr.span);
        let actual = describe(self.elem(x));
        self.fail(Diagnostic::error(
            Code::WrongType,
            expr.span,
            format!("`chat` takes text or a chat, and {quoted} is {actual}"),
        ))
    }

    /// A binary text operation, broadcast over the axes of both operands.
    pub(crate) fn binary_text_op(
        &mut self,
        op: TextOp,
        mut operands: [(ExprRef, Span); 2],
        span: Span,
    ) -> Option<ExprRef> {
        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.map(|(x, _)| x).to_vec();
        Some(self.emit(Op::OnText(op), args, Type { elem: signature(op).1, axes }, span))
    }
}
