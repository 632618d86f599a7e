//! `generate` and `answer`: prompts with responses, and the axes they introduce.
//!
//! The *bracket* is the `[G: 8, T: ..64]` after a call, and a *binder* is one of its entries. The last binder
//! introduces the token axis. A binder before it is the *group* axis, along which a prompt has several responses.

use crate::ast::{Arg, AxisBinder, AxisSize as Size, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, AxisSize, Case, Const, Elem, ExprRef, ModelId, Node, NodeKind, Op, Rollout, RolloutId, Sampling, Stale,
    Staleness, TextOp,
};
use crate::sema::exprs::args::{MAX_GROUP, MAX_ROWS, MAX_TOKENS, label, optional, required};
use crate::sema::params::options::labelled;
use crate::sema::{Def, Env, LocalKind, Origin, Prompt, PromptOrigin, Sema, Val, describe};
use crate::source::Span;

use super::cases::{CallOptions, WrittenCall};
use super::start::StartArguments;

impl Sema<'_> {
    /// Lowers `generate(m, prompt, temperature: 1, …)[G: n, T: ..max]`.
    pub(crate) fn generate(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        // An agent takes no prompt. If `with:` is invalid, this is `None`, and the prompt is optional to avoid a second
        // error.
        let has_agent = labelled(args, "with").map_or(Some(false), |with| self.is_agent(&args[with].value));
        let slots = [
            required("model"),
            if has_agent == Some(false) { required("prompt") } else { optional("prompt") },
            label("temperature"),
            label("top_p"),
            label("top_k"),
            label("min_tokens"),
            label("stop"),
            label("stale"),
            label("with"),
            label("engine"),
            label("min_p"),
            label("include_stop"),
            label("renormalize"),
            label("replay_routing"),
            label("where"),
            label("prefix"),
            label("keep"),
        ];
        let [model_arg, prompt_arg, ..] = self.fixed_arguments(callee, args, &slots)?;

        let scope = self.require_body(span, "generate")?;
        if self.train_block.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, span, "`generate` cannot appear in a `train` block")
                    .help("responses are sampled before `train`, by the version at the start of the step"),
            );
        }

        let (model, roles) = self.samplers(model_arg?, env)?;
        let given_prompt = match prompt_arg {
            Some(expr) => {
                let prompt = self.prompt_value(expr, env)?;
                // An untrained model that is shown a response judges it, and is not asked to solve the task.
                let is_judge = self.graph.model(model).optim.is_none() && self.quotes_response(prompt);
                Some((if is_judge { Prompt { origin: PromptOrigin::Own, ..prompt } } else { prompt }, expr.span))
            }
            None => None,
        };

        let mut args = args.to_vec();
        let is_of_task = given_prompt.is_some_and(|(prompt, _)| prompt.is_of_task());
        let is_mixed = is_of_task && self.has_mixed_rows();
        if is_of_task && !is_mixed {
            self.add_task_sampling(&mut args);
        }
        let matched = self.arguments(callee, &args, &slots)?;
        let option = |name: &str| matched[slots.iter().position(|slot| slot.name == name)?];

        let has_agent = option("with").is_some_and(|with| self.is_agent(with) == Some(true));
        let (prompt, chat) = match given_prompt {
            Some((prompt, at)) if !has_agent => self.call_input(prompt, at)?,
            Some((Prompt { origin: PromptOrigin::Task | PromptOrigin::TaskColumn, .. }, _)) | None => {
                (self.constant(&Const::Text(String::new()), span), true)
            }
            Some((_, at)) => {
                let error = Diagnostic::error(Code::WrongArguments, at, "an agent writes its own prompts");
                return self.fail(error.help(
                    "remove this one, and pass the agent what it needs: `generate(policy, with: solver(question))`",
                ));
            }
        };

        let mut prompt_operand = (prompt, option("prompt").map_or(span, |expr| expr.span));
        let written =
            WrittenCall { callee, args: &args, slots: &slots, binders: axes, prompt: (chat, prompt_operand.1) };
        let CallOptions { mut cases, stale, engine } =
            if is_mixed { self.options_of_each_task(written, env) } else { self.call_options(written, env) }?;
        let mut prompt_axes =
            self.join_cases(&mut cases, &mut prompt_operand, option("with").map_or(span, |expr| expr.span))?;
        let mut prompt = prompt_operand.0;
        for case in &mut cases {
            self.assign_roles(roles.clone(), case.with.as_mut(), &case.sampling, option("model")?.span)?;
        }
        if let Some(expr) = option("prefix")
            && cases.iter().any(|case| case.with.is_some())
        {
            let error = Diagnostic::error(Code::BadOption, expr.span, "an episode cannot have a `prefix:`");
            return self.fail(error.help("put the text into the prompt, or leave out `with:`"));
        }

        let group = self.group_binder(callee, axes, env)?;
        let mut start = self.start(
            StartArguments { condition: option("where"), prefix: option("prefix"), keep: option("keep") },
            env,
        )?;
        if !start.is_plain() {
            let other_operands = cases.iter_mut().flat_map(Case::operands).chain([&mut prompt]).collect();
            let joint_axes = self.join_start(&mut start, other_operands, span)?;
            // `where:`, `prefix:` and `keep:` may vary along the group axis, which does not make it an axis of the prompts.
            prompt_axes =
                joint_axes.into_iter().filter(|axis| Some(*axis) != group || prompt_axes.contains(axis)).collect();
        }

        let (rollout, max_tokens) = self.rollout(name, callee, axes, group, env, &prompt_axes)?;
        cases.iter_mut().for_each(|case| case.max_tokens = case.max_tokens.min(max_tokens));
        let mut limits = cases.iter().map(|case| (case.sampling.min_tokens, case.max_tokens));
        let impossible_limits = limits.find(|(min_tokens, max_tokens)| min_tokens > max_tokens);
        let sampling = cases.first()?.sampling.clone();
        let with = self.main_environment(&cases);
        if cases.len() == 1 {
            cases.clear();
        }

        self.draft.origins.push(Origin {
            node: self.draft.nodes.len(),
            temperature: Some(sampling.temperature),
            truncation: sampling.scored_truncation(),
        });
        self.draft.nodes.push(Node {
            name: name.text.clone(),
            scope,
            kind: NodeKind::Generate {
                model,
                prompt,
                chat,
                sampling,
                stale,
                with,
                engine,
                start,
                cases,
                rollout,
                members: vec![],
            },
            span,
        });

        if let Some((min_tokens, max_tokens)) = impossible_limits {
            let at = option("min_tokens").map_or(span, |expr| expr.span);
            return self.fail(Diagnostic::error(
                Code::BadOption,
                at,
                format!("`min_tokens: {min_tokens}` is more than the {max_tokens} tokens a response may have"),
            ));
        }
        Some(Val::Rollout(rollout))
    }

    /// Lowers the sampling options of `generate`, which `option` looks up by name.
    pub(super) fn sampling<'e>(
        &mut self,
        option: impl Fn(&str) -> Option<&'e Expr>,
        env: &mut Env,
    ) -> Option<Sampling> {
        Some(Sampling {
            temperature: match option("temperature") {
                Some(expr) => self.real(expr, env, "temperature", (0.0, 100.0))?,
                None => 1.0,
            },
            top_p: match option("top_p") {
                Some(expr) => Some(self.real(expr, env, "top_p", (1e-6, 1.0))?),
                None => None,
            },
            top_k: match option("top_k") {
                Some(expr) => Some(self.integer(expr, env, "top_k", (1, MAX_ROWS))?),
                None => None,
            },
            min_tokens: match option("min_tokens") {
                Some(expr) => self.integer(expr, env, "min_tokens", (0, MAX_TOKENS))?,
                None => 0,
            },
            stop: match option("stop") {
                Some(expr) => self.stop_texts(expr, env)?,
                None => vec![],
            },
            min_p: match option("min_p") {
                Some(expr) => Some(self.real(expr, env, "min_p", (0.0, 1.0))?).filter(|p| *p > 0.0),
                None => None,
            },
            excludes_stop: match option("include_stop") {
                Some(expr) => !self.bool_of(expr, env, "include_stop")?,
                None => false,
            },
            renormalize: match option("renormalize") {
                Some(expr) => self.bool_of(expr, env, "renormalize")?,
                None => false,
            },
            replay_routing: match option("replay_routing") {
                Some(expr) => self.bool_of(expr, env, "replay_routing")?,
                None => false,
            },
        })
    }

    /// Whether `with:` calls only agents; `None` if a callee is not declared.
    pub(super) fn is_agent(&self, with: &Expr) -> Option<bool> {
        let callee = match &with.kind {
            ExprKind::Call { callee, .. } => callee,
            ExprKind::Paren(inner) => return self.is_agent(inner),
            ExprKind::If { then, otherwise, .. } => return Some(self.is_agent(then)? && self.is_agent(otherwise)?),
            _ => return None,
        };
        let Def::Reward(env) = self.modules.item(&callee.text, self.modules.module_of(callee.span))? else {
            return None;
        };
        Some(self.graph.rewards[env.0 as usize].options.agent.is_some())
    }

    /// `stale: 1` or `stale: 0..3`.
    pub(super) fn stale(&mut self, expr: &Expr, env: &mut Env) -> Option<Stale> {
        match &expr.kind {
            ExprKind::Range { lo: Some(lo), hi: Some(hi) } => {
                let newest = self.integer(lo, env, "stale", (0, Staleness::MAX))?;
                let oldest = self.integer(hi, env, "stale", (0, Staleness::MAX))?;
                if newest > oldest {
                    let diagnostic = Diagnostic::error(
                        Code::BadOption,
                        expr.span,
                        format!("`stale: {newest}..{oldest}` is an empty range"),
                    );
                    return self.fail(diagnostic.help(format!("the smaller age comes first: `{oldest}..{newest}`")));
                }
                Some(Stale::Range(newest, oldest))
            }
            ExprKind::Paren(inner) => self.stale(inner, env),
            ExprKind::Range { .. } => self.bad_option(expr, "stale", "a closed range"),
            _ => {
                let k = self.integer(expr, env, "stale", (0, MAX_ROWS))?;
                if k > 1 {
                    let diagnostic = Diagnostic::warning(
                        Code::PlainStaleness,
                        expr.span,
                        format!("`stale: {k}` samples with weights that are one version old, as `stale: 1` does"),
                    );
                    self.report(diagnostic.help(format!(
                        "`stale: {k}..{k}` is exactly {k} versions old; `stale: 0..{k}` continues long responses under newer weights"
                    )));
                }
                Some(Stale::Plain(k))
            }
        }
    }

    /// `answer(prompt, text)[W: ..max]`; `answer(messages)[W: ..max]` of a whole conversation.
    pub(crate) fn answer(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        let [prompt_arg, text_arg, end_arg] =
            self.fixed_arguments(callee, args, &[required("prompt"), optional("text"), label("end")])?;
        let scope = self.require_body(span, "answer")?;
        if self.graph.models.is_empty() {
            return self.fail(Diagnostic::error(
                Code::WrongModel,
                span,
                "`answer` needs a model's tokenizer, but this program declares no model",
            ));
        }

        let prompt_expr = prompt_arg?;
        let (prompt, chat) = self.prompt_argument(prompt_expr, env)?;
        let (prompt, text) = match text_arg {
            Some(response) => self.with_response((prompt, chat), prompt_expr.span, response, env)?,
            None => self.split_conversation(prompt, prompt_expr.span)?,
        };

        let mut operands = vec![(prompt, prompt_expr.span), (text, span)];
        if let Some(expr) = end_arg {
            operands.push((self.end_argument(expr, env)?, expr.span));
        }
        let prompt_axes = self.join_axes(&mut operands, span)?;
        let [prompt, text] = [0, 1].map(|index| operands[index].0);
        // `end: true` is the default, so it is not stored.
        let end = operands.get(2).map(|(end, _)| *end).filter(|end| self.graph.expr(*end).op != Op::Bool(true));

        if axes.len() != 1 {
            return self.bad_response_axis(callee, axes);
        }
        let limit_reads = self.draft.limit_reads;
        let (rollout, _) = self.rollout(name, callee, axes, None, env, &prompt_axes)?;
        let long = self.long_responses(limit_reads);
        let source = self.sources.get(span.file);
        let is_unmasked = crate::lint::allowed_within(source, span, Code::EndInsideResponse);
        let allows_blanks = crate::lint::allowed_within(source, span, Code::NoSupervisedToken);
        self.draft.origins.push(Origin { node: self.draft.nodes.len(), temperature: None, truncation: None });
        self.draft.nodes.push(Node {
            name: name.text.clone(),
            scope,
            kind: NodeKind::Answer {
                // A placeholder until the model that scores the rollout is known.
                model: ModelId(0),
                prompt,
                chat,
                text,
                end,
                long,
                is_unmasked,
                allows_blanks,
                rollout,
                members: vec![],
            },
            span,
        });
        Some(Val::Rollout(rollout))
    }

    /// `end:`, which has one boolean per response.
    fn end_argument(&mut self, expr: &Expr, env: &mut Env) -> Option<ExprRef> {
        let end = self.expr(expr, env)?;
        if self.elem(end) != Elem::Bool {
            return self.wrong_type("`end:`", "a boolean", end, expr.span);
        }
        self.per_response(end, "end", expr.span)
    }

    /// Lowers the response `expr` of `answer`, and returns the prompt and the response. If the response is a list of
    /// messages, a `chat(text)` prompt is converted to messages too.
    fn with_response(
        &mut self,
        (mut prompt, is_chat): (ExprRef, bool),
        prompt_span: Span,
        expr: &Expr,
        env: &mut Env,
    ) -> Option<(ExprRef, ExprRef)> {
        let at = expr.span;
        let response = self.val(expr, env)?;
        let is_prompt = matches!(response, Val::Prompt(Prompt { is_chat: true, .. }));
        let text = self.as_expr(response, expr)?;
        match (self.elem(prompt), self.elem(text)) {
            _ if is_prompt => return self.prompt_as_response(at, prompt_span),
            (_, Elem::Text) | (Elem::Chat, Elem::Chat) => {}
            (_, Elem::Chat) if is_chat && self.sources.get(at.file).slice(at) == "prompt" => {
                return self.prompt_as_response(at, prompt_span);
            }
            (_, Elem::Chat) if is_chat => prompt = self.as_messages(prompt, prompt_span),
            (_, Elem::Chat) => {
                let quoted = self.quote(at);
                let prompt = self.quote(prompt_span);
                let message = format!("{quoted} is a chat, and the prompt {prompt} is text");
                let error = Diagnostic::error(Code::WrongType, at, message).label(prompt_span, "the prompt");
                let conversation = quoted.trim_matches('`');
                return self.fail(error.help(match self.other_chat(conversation) {
                    Some(other) => format!(
                        "use the common prefix as the prompt: `p = common_prefix({conversation}, {other})`, then `answer(p, remove_prefix({conversation}, p))`"
                    ),
                    None => "wrap the prompt in `chat(…)`; for a whole conversation, use `answer(messages)`"
                        .into(),
                }));
            }
            _ => return self.wrong_type("`answer`", "text or a chat", text, at),
        }

        let text = self.with_row_per_step(text);
        self.check_not_per_token(text, at)?;
        Some((prompt, text))
    }

    fn prompt_as_response<T>(&mut self, at: Span, prompt_span: Span) -> Option<T> {
        let error =
            Diagnostic::error(Code::WrongType, at, format!("{} is in the place of the response", self.quote(at)));
        self.fail(error.label(prompt_span, "the prompt").help("`answer` takes the prompt first"))
    }

    /// Another `chat` column of the dataset that has the `chat` column `column`.
    fn other_chat(&self, column: &str) -> Option<&str> {
        let data = self.datasets().next()?;
        let chats = data.columns.iter().filter(|c| c.elem == Elem::Chat);
        let names: Vec<&str> = chats.map(|c| c.name.as_str()).collect();
        if !names.contains(&column) {
            return None;
        }
        names.into_iter().find(|name| *name != column)
    }

    /// Splits a conversation into the messages before the first assistant message, and the rest.
    fn split_conversation(&mut self, messages: ExprRef, at: Span) -> Option<(ExprRef, ExprRef)> {
        if self.elem(messages) != Elem::Chat {
            let quoted = self.quote(at);
            let message = format!("`answer` takes a prompt and a response, or one chat; {quoted} is text");
            return self
                .fail(Diagnostic::error(Code::WrongArguments, at, message).help("as in `answer(question, answer)`"));
        }

        let prompt = self.chat_operation(TextOp::Opening, vec![messages], at);
        let rest = self.chat_operation(TextOp::RemovePrefix, vec![messages, prompt], at);
        Some((prompt, rest))
    }

    /// Lowers a prompt. The flag says whether the chat template is applied to it.
    pub(crate) fn prompt_argument(&mut self, expr: &Expr, env: &mut Env) -> Option<(ExprRef, bool)> {
        let prompt = self.prompt_value(expr, env)?;
        self.call_input(prompt, expr.span)
    }

    fn prompt_value(&mut self, expr: &Expr, env: &mut Env) -> Option<Prompt> {
        let val = match self.val(expr, env)? {
            Val::Rollout(rollout) => Val::Expr(self.history(rollout, expr.span)),
            val => val,
        };
        self.require_prompt(val, expr.span)
    }

    /// E017 unless a value is a prompt, a text or a chat.
    pub(crate) fn require_prompt(&mut self, val: Val, at: Span) -> Option<Prompt> {
        self.as_prompt(&val).or_else(|| {
            let actual = match val {
                Val::Poison => return None,
                Val::Expr(x) => describe(self.elem(x)),
                _ => "neither",
            };
            let message = format!("a prompt is text or a chat, and {} is {actual}", self.quote(at));
            self.fail(Diagnostic::error(Code::WrongType, at, message))
        })
    }

    /// [`Sema::model_input`] in the layout of a call's rows.
    fn call_input(&mut self, prompt: Prompt, at: Span) -> Option<(ExprRef, bool)> {
        let (x, chat) = self.model_input(prompt, at)?;
        let x = self.with_row_per_step(x);
        self.check_not_per_token(x, at)?;
        Some((x, chat))
    }

    /// Checks that a prompt or an answer has no ragged axis.
    fn check_not_per_token(&mut self, x: ExprRef, at: Span) -> Option<()> {
        self.check_prompt_axes(&self.ty(x).axes.clone(), at)
    }

    pub(crate) fn check_prompt_axes(&mut self, axes: &[AxisId], at: Span) -> Option<()> {
        let ragged = axes.iter().copied().find(|a| self.is_ragged(*a));

        let quoted = self.quote(at);
        if let Some(tokens) = ragged {
            let tokens = self.axis_name(tokens).to_string();
            return self.fail(Diagnostic::error(
                Code::AxisBracket,
                at,
                format!("{quoted} is text for each token of `{tokens}`; a prompt or an answer is one text"),
            ));
        }
        Some(())
    }

    /// Binds the group axis of a bracket, ahead of the token axis, so that arguments such as `where:` can use it.
    /// Returns `Some(None)` if the bracket has no group axis, and `None` after an error.
    pub(super) fn group_binder(
        &mut self,
        callee: &Name,
        binders: &[AxisBinder],
        env: &mut Env,
    ) -> Option<Option<AxisId>> {
        match binders {
            [group, AxisBinder { size: Some(Size::Ragged(_)), .. }] => {
                self.group(group, callee, binders, env).map(Some)
            }
            _ => Some(None),
        }
    }

    /// Declares the token axis of a bracket and the rollout over it. Returns the rollout and its token limit.
    pub(crate) fn rollout(
        &mut self,
        name: &Name,
        callee: &Name,
        binders: &[AxisBinder],
        group: Option<AxisId>,
        env: &mut Env,
        prompts: &[AxisId],
    ) -> Option<(RolloutId, usize)> {
        let (rows, over) = self.prompt_axes(prompts)?;
        let ([tokens] | [_, tokens]) = binders else {
            return self.bad_response_axis(callee, binders);
        };
        let Some(Size::Ragged(max_tokens)) = &tokens.size else {
            return self.bad_response_axis(callee, binders);
        };
        if let Some(shared) = group.filter(|g| *g == rows || over.contains(g)) {
            let message = format!(
                "`{}` cannot be the group of prompts over `{}`",
                self.axis_name(shared),
                self.show_axes(prompts)
            );
            return self.fail(
                Diagnostic::error(Code::AxisBracket, binders[0].span, message)
                    .help("leave it out for one response per prompt, or introduce an axis with a new name"),
            );
        }

        let max_tokens = self.integer(max_tokens, env, &tokens.name.text, (1, MAX_TOKENS))?;
        let parents = [&[rows], &over[..], group.as_slice()].concat();
        self.check_call_size(&parents, max_tokens, tokens.span)?;
        if !self.check_name_free(&tokens.name, env) {
            return None;
        }

        let axis = self.new_axis(&tokens.name.text, AxisSize::Ragged(max_tokens), parents, tokens.span);
        let at = tokens.name.span;
        self.record_val(at, Some(at), &Val::Axis(axis));
        env.push(&tokens.name, Val::Axis(axis), LocalKind::Axis);
        self.graph.rollouts.push(Rollout { name: name.text.clone(), rows, over, group, tokens: axis });
        Some((RolloutId(self.graph.rollouts.len() as u32 - 1), max_tokens))
    }

    /// `G: n` introduces an axis, `G` alone takes the one that exists.
    fn group(&mut self, binder: &AxisBinder, callee: &Name, binders: &[AxisBinder], env: &mut Env) -> Option<AxisId> {
        match &binder.size {
            Some(Size::Fixed(size)) => {
                let size = self.integer(size, env, &binder.name.text, (1, MAX_GROUP))?;
                if let Some((Val::Axis(existing), first)) = env.find(&binder.name.text).map(|l| (l.val.clone(), l.span))
                    && self.fixed_size(existing) == Some(size)
                    && !self.is_rows(existing)
                {
                    let name = &binder.name.text;
                    let error = Diagnostic::error(
                        Code::DuplicateName,
                        binder.span,
                        format!("the axis `{name}` exists already"),
                    )
                    .label(first, "introduced here");
                    let error = error.help(format!("write `{name}` alone, as in `[{name}, U: ..64]`, to share it; a new name gives an independent axis"));
                    return self.fail(error.fix("share the axis", vec![(binder.span, name.clone())]));
                }

                if !self.check_name_free(&binder.name, env) {
                    return None;
                }
                let axis = self.new_axis(&binder.name.text, AxisSize::Fixed(size), vec![], binder.span);
                self.record_val(binder.name.span, Some(binder.name.span), &Val::Axis(axis));
                env.push(&binder.name, Val::Axis(axis), LocalKind::Axis);
                Some(axis)
            }
            Some(Size::Ragged(_)) => self.bad_response_axis(callee, binders),
            None => match env.find(&binder.name.text).map(|l| l.val.clone()) {
                Some(Val::Axis(a)) if self.fixed_size(a).is_some() => Some(a),
                Some(Val::Poison) => None,
                None if self.may_be_unparsed(&binder.name.text, env) => None,
                _ => self.fail(
                    Diagnostic::error(
                        Code::AxisBracket,
                        binder.span,
                        format!("no axis `{}` of fixed size exists here", binder.name.text),
                    )
                    .help(format!("`{}: 8` introduces one", binder.name.text)),
                ),
            },
        }
    }

    /// Splits the axes of prompts into the row axis and the others.
    fn prompt_axes(&mut self, prompts: &[AxisId]) -> Option<(AxisId, Vec<AxisId>)> {
        let default_rows = self.batches().first()?.rows;
        let prompt_rows = prompts.iter().copied().find(|a| self.is_rows(*a));
        let other_axes = prompts.iter().copied().filter(|a| Some(*a) != prompt_rows).collect();
        Some((prompt_rows.unwrap_or(default_rows), other_axes))
    }

    /// Reports a bracket that lacks a valid response axis.
    fn bad_response_axis<T>(&mut self, callee: &Name, binders: &[AxisBinder]) -> Option<T> {
        let at = match (binders.first(), binders.last()) {
            (Some(a), Some(b)) => a.span.to(b.span),
            _ => callee.span,
        };
        let help = if callee.text == "generate" {
            "`[T: ..64]` gives one response per row, `[G: 8, T: ..64]` eight"
        } else {
            "as in `[T: ..64]`"
        };
        let name = &callee.text;
        let Some(last) = binders.last() else {
            let message = format!("`{name}` needs a response axis with its limit in `[ … ]`");
            return self.fail(Diagnostic::error(Code::AxisBracket, at, message).help(help));
        };

        if let Some(Size::Fixed(n)) = &last.size {
            // The token limit was written as a fixed size.
            let axis = &last.name.text;
            let size = self.quote(n.span);
            let size = size.trim_matches('`').to_string();
            let message =
                format!("`{axis}: {size}` is a fixed size, but the last axis of `{name}` must be a token limit");
            let insertion_point = Span { hi: n.span.lo, ..n.span };
            let error = Diagnostic::error(Code::AxisBracket, last.span, message);
            return self.fail(match binders {
                [_] | [_, _] => error
                    .help(format!("`{axis}: ..{size}` is at most {size} tokens"))
                    .fix(format!("write `{axis}: ..{size}`"), vec![(insertion_point, "..".into())]),
                _ => error.help(help),
            });
        }

        let needs = match name.as_str() {
            "generate" | "latest" => "a response axis with its limit, and at most one axis before it",
            _ => "one response axis with its limit",
        };
        self.fail(Diagnostic::error(Code::AxisBracket, at, format!("`{name}` needs {needs}")).help(help))
    }
}
