//! The task's `prompt`, with what the settings and the task add to it: a system message, sampling options and a row filter.

use crate::ast::{Arg, BinaryOp, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Elem, ExprRef, TextOp, TextPrompts};
use crate::sema::options::{add_missing, labelled};
use crate::sema::{Batch, Def, Env, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Returns the name in `argument` if it refers to a prompt of the task: `prompt`, or an imported name that ends in
    /// `_prompt`.
    pub(crate) fn task_prompt_name<'e>(&self, argument: &'e Expr, env: &mut Env) -> Option<&'e str> {
        let ExprKind::Name(name) = &argument.kind else { return None };
        let is_imported = matches!(self.item(name, env.module), Some(Def::FromTask));
        let is_prompt = if name == "prompt" {
            is_imported || self.is_task_module(env.module)
        } else {
            is_imported && name.ends_with("_prompt")
        };
        (is_prompt && env.find(name).is_none()).then_some(name)
    }

    /// Lowers a prompt of the task. A chat prompt also gets the settings `system` and `thinking`; plain text is
    /// returned as it is.
    pub(crate) fn task_prompt(&mut self, name: &str, span: Span) -> Option<Val> {
        let is_plain = self.datasets().any(|data| data.options.trl == Some(TextPrompts::Plain));
        let mut chat = match self.task_value(name, span)? {
            Val::Prompt(chat) => chat,
            Val::Expr(chat) if self.elem(chat) == Elem::Chat && !is_plain => chat,
            text => return Some(text),
        };

        let system = self.text_setting("system")?;
        if !system.is_empty() {
            let system = self.constant(&Const::Text(system), span);
            chat = self.binary_text_op(TextOp::System, [(system, span), (chat, span)], span)?;
        }

        let thinking = self.text_setting("thinking")?;
        if thinking != "auto" {
            let option = serde_json::json!({ "enable_thinking": thinking == "true" }).to_string();
            let option = self.constant(&Const::Text(option), span);
            chat = self.chat_operation(TextOp::Options, vec![chat, option], span);
        }
        Some(Val::Prompt(chat))
    }

    /// Completes the arguments of a `generate` that samples from the task's prompt. Options that the call lacks are
    /// taken from the task's `sampling()`, and then from that of `std.task`. Other calls keep their arguments.
    pub(crate) fn with_task_sampling(&mut self, args: &[Arg], env: &mut Env) -> Vec<Arg> {
        let mut args = args.to_vec();
        let prompt = args.iter().position(|arg| self.task_prompt_name(&arg.value, env).is_some());
        let (Some(prompt), Some(task)) = (prompt, &self.task) else { return args };

        for module in [task.module, task.defaults] {
            match (self.shared_record("sampling", module), self.item_at("sampling", module)) {
                (Some(options), _) => add_missing(&mut args, options),
                (None, Some((Def::Fn { .. }, span))) => self.report(
                    Diagnostic::error(Code::WrongType, span, "`sampling` must be a record of options for `generate`")
                        .help("as in `fn sampling() = { with: game(words) }`"),
                ),
                _ => {}
            }
        }

        // An agent writes its own prompts.
        if labelled(&args, "with").is_some_and(|with| self.is_agent(&args[with].value) == Some(true)) {
            args.remove(prompt);
        }
        args
    }

    /// Combines the `where` that is `written` on the `step` line with the conditions of the settings `prompt_limit` and
    /// `skip_long`. These apply only to the task's datasets. Returns `None` if there is no condition.
    pub(crate) fn with_task_filter(&mut self, written: Option<ExprRef>, batch: Batch, span: Span) -> Option<ExprRef> {
        if Some(self.graph.data[batch.data.0 as usize].span.file) != self.task_file() {
            return written;
        }
        let conditions = [written, self.prompt_length_filter(span), self.response_length_filter(span)];
        let mut conditions = conditions.into_iter().flatten();
        let first = conditions.next()?;
        let filter = conditions
            .try_fold(first, |combined, next| self.binary(BinaryOp::And, (combined, span), (next, span), span))?;

        if self.has_nodes_after_load(batch) || self.ty(filter).axes != [batch.rows] {
            let message =
                "rows cannot be chosen by their length, since this task's prompt is not made of its columns alone";
            return self.fail(Diagnostic::error(Code::TaskMismatch, span, message).help("leave out `prompt_limit=`"));
        }
        Some(filter)
    }

    /// The row condition of `prompt_limit`; `None` if that is off.
    fn prompt_length_filter(&mut self, span: Span) -> Option<ExprRef> {
        let limit = self.setting_value("prompt_limit").filter(|limit| *limit != Const::Int(0))?;
        let prompt = match self.task_prompt("prompt", span)? {
            Val::Prompt(chat) if self.elem(chat) == Elem::Chat => Val::Expr(chat),
            prompt => prompt,
        };

        let (args, mut env) = self.as_arguments(&[prompt], span);
        let tokens = self.token_count(span, &Name { text: "tokens".into(), span }, &args, &mut env)?;
        let limit = self.constant(&limit, span);
        self.binary(BinaryOp::Le, (tokens, span), (limit, span), span)
    }

    /// The row condition of `skip_long`, which is the task's `fits()`; `None` if that is off.
    fn response_length_filter(&mut self, span: Span) -> Option<ExprRef> {
        self.function_of(self.task.as_ref()?.module, "fits")?;
        if self.setting_value("skip_long")? != Const::Bool(true) {
            return None;
        }
        match self.task_value("fits", span)? {
            Val::Expr(fits) if self.elem(fits) == Elem::Bool => Some(fits),
            _ => self.fail(Diagnostic::error(
                Code::WrongType,
                self.task_definition("fits")?,
                "`fits` must give a boolean",
            )),
        }
    }
}
