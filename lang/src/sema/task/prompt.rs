//! The task's `prompt`, with what the settings and the task add to it: a system message, sampling options and a row filter.

use crate::ast::{Arg, BinaryOp, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Elem, ExprRef, Op, TextOp, TextPrompts};
use crate::sema::params::options::add_missing;
use crate::sema::{Batch, Def, Env, PROGRAM, Prompt, PromptOrigin, Sema, Val};
use crate::source::Span;

const DEMONSTRATION: &str = "demonstration";

impl Sema<'_> {
    /// The value of a task's function or column. Those named `prompt` or `…_prompt` are its prompts.
    pub(crate) fn as_task_value(&self, name: &str, val: Val) -> Val {
        let Some(prompt) = self.as_prompt(&val).filter(|_| is_prompt_name(name)) else {
            return val;
        };
        // Under `trl: plain`, a column of chats wraps plain texts.
        let is_plain =
            matches!(val, Val::Expr(_)) && self.datasets().any(|data| data.options.trl == Some(TextPrompts::Plain));
        Val::Prompt(Prompt {
            origin: PromptOrigin::Task,
            is_chat: prompt.is_chat && !is_plain,
            sets_thinking: false,
            ..prompt
        })
    }

    /// Whether a name is a prompt of the task's rows here. It then wins over a column of the program's own data.
    pub(crate) fn is_imported_prompt(&self, name: &str, env: &Env) -> bool {
        is_prompt_name(name)
            && matches!(self.modules.item(name, env.module), Some(Def::FromTask))
            && self.batches().iter().any(|batch| self.is_of_task(batch.data) && self.graph.pool(batch.data).is_none())
    }

    /// The value of an unqualified column.
    pub(crate) fn column_in_scope(&self, name: &str, column: ExprRef, env: &Env) -> Val {
        if !self.is_task_module(env.module) {
            return Val::Expr(column);
        }
        let has_function =
            self.modules.function_of(env.module, name).is_some_and(|function| !self.inlining.stack.contains(&function));
        match self.as_task_value(name, Val::Expr(column)) {
            Val::Prompt(prompt) if has_function && name == "prompt" => {
                Val::Prompt(Prompt { origin: PromptOrigin::TaskColumn, ..prompt })
            }
            val => val,
        }
    }

    /// A prompt as a model reads it, with the settings that it carries. The flag says whether it is a chat.
    pub(crate) fn model_input(&mut self, mut prompt: Prompt, span: Span) -> Option<(ExprRef, bool)> {
        if prompt.origin == PromptOrigin::TaskColumn {
            let val = self.task_value("prompt", span)?;
            prompt = self.require_prompt(val, span)?;
        }
        if prompt.is_of_task() && self.has_mixed_rows() {
            return self.input_of_each_task(prompt, span);
        }

        let mut content = prompt.content;
        let is_chat = prompt.is_chat || self.elem(content) == Elem::Chat;
        if prompt.is_of_task() && !is_chat {
            self.warn_of_plain_column();
        }
        if !prompt.is_of_task() || !prompt.is_chat {
            return Some((content, is_chat));
        }

        let system = self.text_setting("system")?;
        if !system.is_empty() && !self.has_system_message(content, &system) {
            let system = self.constant(&Const::Text(system), span);
            content = self.binary_text_op(TextOp::System, [(system, span), (content, span)], span)?;
        }
        if !prompt.sets_thinking {
            content = self.with_thinking(content, span)?;
        }
        Some((content, true))
    }

    /// [`Sema::model_input`] in a mixture, where each row gets the settings of its task.
    fn input_of_each_task(&mut self, prompt: Prompt, span: Span) -> Option<(ExprRef, bool)> {
        let joined = self.by_task(span, |sema| {
            let is_wrapped_text = sema.task.as_ref()?.has_plain_prompt && sema.elem(prompt.content) == Elem::Chat;
            let own = Prompt { is_chat: prompt.is_chat && !is_wrapped_text, ..prompt };
            let (content, is_chat) = sema.model_input(own, span)?;
            Some(Val::Prompt(Prompt { content, is_chat, ..prompt }))
        })?;
        self.require_prompt(joined, span).map(|joined| (joined.content, joined.is_chat))
    }

    /// Applies the setting `thinking`.
    pub(crate) fn with_thinking(&mut self, content: ExprRef, span: Span) -> Option<ExprRef> {
        let thinking = self.text_setting("thinking")?;
        if thinking == "auto" {
            return Some(content);
        }
        let option = serde_json::json!({ "enable_thinking": thinking == "true" }).to_string();
        let option = self.constant(&Const::Text(option), span);
        Some(self.chat_operation(TextOp::Options, vec![content, option], span))
    }

    /// Completes the arguments of a `generate` on a prompt of the task: from the task's `sampling()`, then from the settings.
    pub(crate) fn add_task_sampling(&mut self, args: &mut Vec<Arg>) {
        let Some(task) = &self.task else { return };
        for module in [task.module, task.defaults] {
            match (self.shared_record("sampling", module), self.modules.item_at("sampling", module)) {
                (Some(options), _) => add_missing(args, options),
                (None, Some((Def::Fn { .. }, span))) => self.report(
                    Diagnostic::error(Code::WrongType, span, "`sampling` must be a record of options for `generate`")
                        .help("as in `fn sampling() = { with: game(words) }`"),
                ),
                _ => {}
            }
        }
        add_missing(args, self.sampling_options());
    }

    /// Whether a prompt has this system message already, as after `chat(prompt, system: system)`.
    fn has_system_message(&self, content: ExprRef, message: &str) -> bool {
        let expr = self.graph.expr(content);
        match expr.op {
            Op::OnText(TextOp::System) => {
                matches!(&self.graph.expr(expr.args[0]).op, Op::Text(text) if text == message)
            }
            Op::OnText(TextOp::Options | TextOp::Concat) => {
                expr.args.iter().any(|arg| self.elem(*arg) == Elem::Chat && self.has_system_message(*arg, message))
            }
            _ => false,
        }
    }

    /// M131 if a task's prompt is a bare column of text, since `prompts=` would read the same file in another way.
    fn warn_of_plain_column(&mut self) -> Option<()> {
        let task = self.task.as_ref().filter(|task| self.modules.function_of(task.module, "prompt").is_none())?;
        let span = task.rows.columns.iter().find(|column| column.name.text == "prompt")?.name.span;
        let message = "this column is continued as plain text; with `prompts=`, it would go through the chat template";
        let help = "add `fn prompt() = chat(prompt)` to the task for the template, or `fn prompt() = prompt` to keep plain text";
        self.fail(Diagnostic::warning(Code::TemplateMismatch, span, message).help(help))
    }

    /// Combines the `where` that is `written` on the `step` line with the conditions of the settings `prompt_limit` and
    /// `skip_long`. These apply only to the task's datasets. Returns `None` if there is no condition.
    pub(crate) fn with_task_filter(&mut self, written: Option<ExprRef>, batch: Batch, span: Span) -> Option<ExprRef> {
        if !self.is_of_task(batch.data) {
            return written;
        }
        let conditions = [
            written,
            self.filter_of_each_task(span, Sema::prompt_length_filter),
            self.filter_of_each_task(span, Sema::response_length_filter),
        ];
        let mut conditions = conditions.into_iter().flatten();
        let first = conditions.next()?;
        let filter = conditions
            .try_fold(first, |combined, next| self.binary(BinaryOp::And, (combined, span), (next, span), span))?;

        if self.draft.has_nodes_after_load(batch) || self.ty(filter).axes != [batch.rows] {
            let message =
                "rows cannot be chosen by their length, since this task's prompt is not made of its columns alone";
            return self.fail(Diagnostic::error(Code::TaskMismatch, span, message).help("leave out `prompt_limit=`"));
        }
        Some(filter)
    }

    /// A row condition of the task; `None` if that is off. In a mixture, a task that has it off keeps all its rows.
    fn filter_of_each_task(&mut self, span: Span, filter: fn(&mut Self, Span) -> Option<ExprRef>) -> Option<ExprRef> {
        if !self.has_mixed_rows() {
            return filter(self, span);
        }
        let keeps_all = self.constant(&Const::Bool(true), span);
        let filters = self.for_each_task(span, |sema| Some(filter(sema, span).unwrap_or(keeps_all)))?;
        self.choose(&filters, span).filter(|joined| *joined != keeps_all)
    }

    /// The row condition of `prompt_limit`; `None` if that is off.
    fn prompt_length_filter(&mut self, span: Span) -> Option<ExprRef> {
        let limit = self.setting_value("prompt_limit").filter(|limit| *limit != Const::Int(0))?;
        let prompt = self.task_value("prompt", span)?;
        let (args, mut env) = self.as_arguments(&[prompt], span);
        let tokens = self.token_count(span, &Name { text: "tokens".into(), span }, &args, &mut env)?;
        let limit = self.constant(&limit, span);
        self.binary(BinaryOp::Le, (tokens, span), (limit, span), span)
    }

    /// The row condition of `skip_long`; `None` if that is off. It is the task's `fits()`, or else that the demonstration
    /// which the program imports fits.
    fn response_length_filter(&mut self, span: Span) -> Option<ExprRef> {
        let has_fits = self.modules.function_of(self.task.as_ref()?.module, "fits").is_some();
        let has_demonstration = matches!(self.modules.item(DEMONSTRATION, PROGRAM), Some(Def::FromTask));
        if !(has_fits || has_demonstration) || self.setting_value("skip_long")? != Const::Bool(true) {
            return None;
        }
        if !has_fits {
            return self.demonstration_fits(span);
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

    /// Lowers `tokens(demonstration, after: prompt) <= limit`.
    fn demonstration_fits(&mut self, span: Span) -> Option<ExprRef> {
        let limit = self.setting_value("limit")?;
        let values = [self.task_value(DEMONSTRATION, span)?, self.task_value("prompt", span)?];
        let (mut args, mut env) = self.as_arguments(&values, span);
        args[1].label = Some(Name { text: "after".into(), span });

        let tokens = self.token_count(span, &Name { text: "tokens".into(), span }, &args, &mut env)?;
        let limit = self.constant(&limit, span);
        self.binary(BinaryOp::Le, (tokens, span), (limit, span), span)
    }
}

fn is_prompt_name(name: &str) -> bool {
    name == "prompt" || name.ends_with("_prompt")
}
