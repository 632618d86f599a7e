//! `chat(…)`: prompts that go through a model's template.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Op, TextOp, Type};
use crate::source::Span;

use super::args::{label, optional, required};
use super::{Env, Sema, Val, describe, nearest};

/// Reserved labels: the parameters of `chat` and the variables that the run passes to a template. Neither they nor
/// their misspellings are template options.
const TAKEN: [&str; 6] = ["message", "reply", "system", "messages", "tools", "add_generation_prompt"];

impl Sema<'_> {
    /// `chat(question, system: "…", enable_thinking: false)`, `chat(roll, text)`
    pub(crate) fn prompt(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Val> {
        let labels = args.iter().filter_map(|arg| Some(arg.label.as_ref()?.text.as_str()));
        let options = labels.filter(|name| !TAKEN.contains(name) && nearest(name, TAKEN.into_iter()).is_none());
        let mut slots = vec![required("message"), optional("reply"), label("system"), label("images")];
        slots.extend(options.filter(|name| *name != "images").map(label));
        let found = self.arguments(callee, args, &slots)?;
        let first = found[0]?;
        let named = slots.iter().zip(&found).skip(3).filter_map(|(slot, value)| Some((slot.name, (*value)?)));
        // Without a column, `images:` is an option of the template like any other.
        let is_column = |e: &Expr| {
            self.graph.declares_images()
                || matches!(&e.kind, ExprKind::Name(name) if self.item(name, env.module).is_none())
        };
        let (images, options): (Vec<_>, Vec<_>) = named.partition(|(name, e)| *name == "images" && is_column(e));
        let images = images.first().map(|(_, e)| *e);
        let mut chat = match (self.val(first, env)?, found[1], found[2]) {
            (Val::Rollout(r), Some(reply), None) => {
                let history = self.history(r, first.span);
                let said = self.val(reply, env)?;
                let said = self.chat_operand(said, reply, images, env)?;
                self.joined(TextOp::Reply, [(history, first.span), (said, reply.span)], span)?
            }
            (Val::Rollout(_), ..) => {
                let d = Diagnostic::error(
                    Code::WrongArguments,
                    span,
                    "`chat` of a rollout takes the user's next message, and no `system:`",
                );
                return self.fail(
                    d.help("as in `chat(roll, \"Are you sure?\")`; `chat(roll.text)` begins a new conversation"),
                );
            }
            (Val::Poison, ..) => return None,
            (_, Some(reply), _) => {
                let d = Diagnostic::error(
                    Code::WrongArguments,
                    reply.span,
                    "`chat` takes a second message only after a rollout",
                );
                return self.fail(d.help("pass a system message by name: `chat(question, system: \"…\")`"));
            }
            (said, None, None) => self.chat_operand(said, first, images, env)?,
            (said, None, Some(system)) => {
                let said = self.chat_operand(said, first, images, env)?;
                let (s, place) = self.operand(Some(system), env)?;
                if self.elem(s) != Elem::Text {
                    return self.wrong_type("`system` of `chat`", "text", s, place);
                }
                self.joined(TextOp::System, [(s, place), (said, first.span)], span)?
            }
        };
        for (name, value) in options {
            if name == "image" && self.graph.declares_images() {
                let d = Diagnostic::error(Code::WrongArguments, value.span, "`chat` has no argument `image`");
                return self.fail(d.help("`images:` takes one image or a list"));
            }
            let value = self.constant_of(value, env, name)?;
            let option = Op::Text(serde_json::json!({ name: value }).to_string());
            let option = self.emit(option, vec![], Type::scalar(Elem::Text), span);
            chat = self.on_chat(TextOp::Options, vec![chat, option], span);
        }
        Some(Val::Prompt(chat))
    }

    /// `tokens(chat(question))`, `tokens(question, model: judge)`
    pub(crate) fn token_count(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let found = self.arguments(callee, args, &[required("x"), label("model"), label("after")])?;
        self.in_body(span, "tokens")?;
        let model = match found[1] {
            Some(e) => self.model_argument(e, "tokens", env)?.0 as usize,
            None if self.graph.models.is_empty() => {
                return self.fail(Diagnostic::error(
                    Code::WrongModel,
                    span,
                    "`tokens` needs a model's tokenizer, but this program declares no model",
                ));
            }
            None => self.graph.models.iter().position(|model| model.optim.is_some()).unwrap_or(0),
        };
        let prompt = match self.val(found[0]?, env)? {
            Val::Prompt(x) => self.as_messages(x, span),
            val => self.as_expr(val, found[0]?)?,
        };
        if !matches!(self.elem(prompt), Elem::Text | Elem::Chat) {
            return self.wrong_type("`tokens`", "text or a chat", prompt, found[0]?.span);
        }
        let model = self.number(model as f64, true, span);
        let Some(after) = found[2] else {
            return self.joined(TextOp::Tokens, [(prompt, span), (model, span)], span);
        };

        let (context, is_chat) = self.prompt_argument(after, env)?;
        let context =
            if is_chat && self.elem(context) == Elem::Text { self.as_messages(context, span) } else { context };
        let mut operands = [(prompt, span), (model, span), (context, after.span)];
        let axes = self.join(&mut operands, span)?;
        Some(self.emit(
            Op::OnText(TextOp::Tokens),
            operands.map(|(x, _)| x).to_vec(),
            Type { elem: Elem::Int, axes },
            span,
        ))
    }

    /// The value of a `chat(…)` as messages. Without options, that of a text is still the text.
    pub(super) fn as_messages(&mut self, x: ExprRef, span: Span) -> ExprRef {
        let none = self.emit(Op::Text("{}".into()), vec![], Type::scalar(Elem::Text), span);
        self.on_chat(TextOp::Options, vec![x, none], span)
    }

    /// A chat operand: a user's text, or messages, with `images` in their places.
    fn chat_operand(&mut self, val: Val, e: &Expr, images: Option<&Expr>, env: &mut Env) -> Option<ExprRef> {
        let x = self.as_expr(val, e)?;
        if matches!(self.elem(x), Elem::Text | Elem::Chat) {
            if images.is_none() {
                return Some(x);
            }
            let (images, at) = self.operand(images, env)?;
            if !self.elem(images).is_image() {
                return self.wrong_type("`images` of `chat`", "`image` or `image[]`", images, at);
            }
            return self.joined(TextOp::Images, [(x, e.span), (images, at)], e.span);
        }
        let what = self.quote(e.span);
        let is = describe(self.elem(x));
        self.fail(Diagnostic::error(
            Code::WrongType,
            e.span,
            format!("`chat` takes text or a chat, and {what} is {is}"),
        ))
    }

    /// A binary text operation, broadcast over the axes of both operands.
    pub(super) fn joined(&mut self, op: TextOp, mut operands: [(ExprRef, Span); 2], span: Span) -> Option<ExprRef> {
        let axes = self.join(&mut operands, span)?;
        let args = operands.map(|(x, _)| x).to_vec();
        Some(self.emit(Op::OnText(op), args, Type { elem: super::text::signature(op).1, axes }, span))
    }
}
