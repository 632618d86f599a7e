//! `generate` and `answer`: prompts with responses, and the axes they introduce.

use super::start::StartArguments;
use crate::ast::{Arg, AxisBinder, AxisSize as Size, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, AxisSize, Const, Elem, EngineKind, ExprRef, ModelId, Node, NodeKind, Op, Rollout, RolloutId, Sampling,
    Stale, Staleness, TextOp,
};
use crate::source::Span;

use super::args::{GROUP, ROWS, TOKENS, label, optional, required};
use super::{Def, Env, LocalKind, Origin, Sema, Val, describe};

impl Sema<'_> {
    /// `generate(m, prompt, temperature: 1, …)[G: n, T: ..max]`
    pub(crate) fn generate(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        let args = &self.with_task_sampling(args, env);
        let with = args.iter().find(|arg| arg.label.as_ref().is_some_and(|l| l.text == "with"));
        let has_agent = with.map_or(Some(false), |arg| self.is_agent(&arg.value));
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
        let found = self.arguments(callee, args, &slots)?;
        let scope = self.in_body(span, "generate")?;
        if self.live.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, span, "`generate` cannot appear in a `train` block")
                    .help("responses are sampled before `train`, by the version at the start of the step"),
            );
        }
        let (model, roles) = self.samplers(found[0]?, env)?;
        let (prompt, chat) = match found[1] {
            Some(e) if has_agent == Some(true) => {
                let d = Diagnostic::error(Code::WrongArguments, e.span, "an agent writes its own prompts");
                return self.fail(d.help(
                    "remove this one, and pass the agent what it needs: `generate(policy, with: solver(question))`",
                ));
            }
            Some(e) => self.prompt_argument(e, env)?,
            None => (self.constant(&Const::Text(String::new()), span), true),
        };
        let temperature = match found[2] {
            Some(e) => self.real(e, env, "temperature", (0.0, 100.0))?,
            None => 1.0,
        };
        let top_p = match found[3] {
            Some(e) => Some(self.real(e, env, "top_p", (1e-6, 1.0))?),
            None => None,
        };
        let top_k = match found[4] {
            Some(e) => Some(self.integer(e, env, "top_k", (1, ROWS))?),
            None => None,
        };
        let min_tokens = match found[5] {
            Some(e) => self.integer(e, env, "min_tokens", (0, TOKENS))?,
            None => 0,
        };
        let stop = match found[6] {
            Some(e) => self.stop_texts(e, env)?,
            None => vec![],
        };
        let min_p = match found[10] {
            Some(e) => Some(self.real(e, env, "min_p", (0.0, 1.0))?).filter(|p| *p > 0.0),
            None => None,
        };
        let excludes_stop = match found[11] {
            Some(e) => !self.bool_of(e, env, "include_stop")?,
            None => false,
        };
        let sampling = Sampling {
            temperature,
            top_p,
            top_k,
            min_tokens,
            stop,
            min_p,
            excludes_stop,
            renormalize: found[12].map_or(Some(false), |e| self.bool_of(e, env, "renormalize"))?,
            replay_routing: found[13].map_or(Some(false), |e| self.bool_of(e, env, "replay_routing"))?,
        };
        let stale = match found[7] {
            Some(e) => self.stale(e, env)?,
            None => Stale::Plain(0),
        };
        let engine = match found[9] {
            Some(e) => Some(Box::new(self.engine(e, env)?)),
            None => None,
        };
        if temperature > 2.0 && engine.as_ref().is_some_and(|engine| engine.kind == EngineKind::Vllm) {
            let message = format!("vLLM takes temperatures up to 2, and this is {temperature}");
            let d = Diagnostic::error(Code::BadOption, found[2]?.span, message);
            return self.fail(d.help("lower it, or sample with `sglang(…)` or without `engine:`"));
        }
        if sampling.replay_routing && engine.is_some() {
            let d = Diagnostic::error(Code::BadOption, found[13]?.span, "the routing of an engine cannot be replayed");
            return self.fail(d.help("sample without `engine:`, or leave out `replay_routing:`"));
        }
        let mut asked = (prompt, found[1].map_or(span, |e| e.span));
        let (mut with, mut over) = match found[8] {
            Some(_) if !chat => {
                let d = Diagnostic::error(
                    Code::WrongType,
                    asked.1,
                    "an environment needs a chat prompt, but this prompt is plain text",
                );
                return self.fail(d.help("wrap it in `chat(…)`"));
            }
            Some(e) => self.with(e, &mut asked, env).map(|(with, over)| (Some(with), over))?,
            None => (None, self.ty(prompt).axes.clone()),
        };
        let mut prompt = asked.0;
        self.assign_roles(roles, with.as_mut(), &sampling, found[0]?.span)?;
        if let Some(e) = found[15].filter(|_| with.is_some()) {
            let d = Diagnostic::error(Code::BadOption, e.span, "an episode cannot have a `prefix:`");
            return self.fail(d.help("put the text into the prompt, or leave out `with:`"));
        }
        let group = self.group_binder(callee, axes, env)?;
        let mut start = self.start(StartArguments { condition: found[14], prefix: found[15], keep: found[16] }, env)?;
        if !start.is_plain() {
            let others = with.iter_mut().flat_map(|with| &mut with.args).chain([&mut prompt]).collect();
            let joint = self.join_start(&mut start, others, span)?;
            // Only the start may differ within a group.
            over = joint.into_iter().filter(|axis| Some(*axis) != group || over.contains(axis)).collect();
        }
        let (rollout, max) = self.rollout(name, callee, axes, group, env, &over)?;
        self.origins.push(Origin {
            node: self.nodes.len(),
            temperature: Some(temperature),
            truncation: sampling.scored_truncation(),
        });
        self.nodes.push(Node {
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
                rollout,
                members: vec![],
            },
            span,
        });
        if min_tokens > max {
            let at = found[5].map_or(span, |e| e.span);
            return self.fail(Diagnostic::error(
                Code::BadOption,
                at,
                format!("`min_tokens: {min_tokens}` is more than the {max} tokens a response may have"),
            ));
        }
        Some(Val::Rollout(rollout))
    }

    /// Whether `with:` calls an agent; `None` if its callee is not declared.
    pub(super) fn is_agent(&self, with: &Expr) -> Option<bool> {
        let ExprKind::Call { callee, .. } = &with.kind else {
            return None;
        };
        let Def::Reward(env) = self.item(&callee.text, self.module_of(callee.span))? else {
            return None;
        };
        Some(self.graph.rewards[env.0 as usize].options.agent.is_some())
    }

    /// `stale: 1` or `stale: 0..3`.
    fn stale(&mut self, e: &Expr, env: &mut Env) -> Option<Stale> {
        match &e.kind {
            ExprKind::Range { lo: Some(lo), hi: Some(hi) } => {
                let newest = self.integer(lo, env, "stale", (0, Staleness::MAX))?;
                let oldest = self.integer(hi, env, "stale", (0, Staleness::MAX))?;
                if newest > oldest {
                    let d = Diagnostic::error(
                        Code::BadOption,
                        e.span,
                        format!("`stale: {newest}..{oldest}` is an empty range"),
                    );
                    return self.fail(d.help(format!("the smaller age comes first: `{oldest}..{newest}`")));
                }
                Some(Stale::Range(newest, oldest))
            }
            ExprKind::Paren(inner) => self.stale(inner, env),
            ExprKind::Range { .. } => self.bad_option(e, "stale", "a closed range"),
            _ => {
                let k = self.integer(e, env, "stale", (0, ROWS))?;
                if k > 1 {
                    let d = Diagnostic::warning(
                        Code::PlainStaleness,
                        e.span,
                        format!("`stale: {k}` samples with weights that are one version old, as `stale: 1` does"),
                    );
                    self.report(d.help(format!(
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
        let found = self.arguments(callee, args, &[required("prompt"), optional("text"), label("end")])?;
        let scope = self.in_body(span, "answer")?;
        if self.graph.models.is_empty() {
            return self.fail(Diagnostic::error(
                Code::WrongModel,
                span,
                "`answer` needs a model's tokenizer, but this program declares no model",
            ));
        }
        let first = found[0]?;
        let (prompt, chat) = self.prompt_argument(first, env)?;
        let (prompt, text) = match found[1] {
            Some(second) => self.with_response((prompt, chat), first.span, second, env)?,
            None => self.conversation(prompt, first.span)?,
        };

        let mut operands = vec![(prompt, first.span), (text, span)];
        if let Some(e) = found[2] {
            operands.push((self.end_argument(e, env)?, e.span));
        }
        let over = self.join(&mut operands, span)?;
        let [prompt, text] = [0, 1].map(|at| operands[at].0);
        let end = operands.get(2).map(|(end, _)| *end).filter(|end| self.graph.expr(*end).op != Op::Bool(true));

        if axes.len() != 1 {
            return self.response_axis(callee, axes);
        }
        let (rollout, _) = self.rollout(name, callee, axes, None, env, &over)?;
        self.origins.push(Origin { node: self.nodes.len(), temperature: None, truncation: None });
        self.nodes.push(Node {
            name: name.text.clone(),
            scope,
            kind: NodeKind::Answer {
                // A placeholder until the model that scores the rollout is known.
                model: ModelId(0),
                prompt,
                chat,
                text,
                end,
                rollout,
                members: vec![],
            },
            span,
        });
        Some(Val::Rollout(rollout))
    }

    /// `end:`, which has one boolean per response.
    fn end_argument(&mut self, e: &Expr, env: &mut Env) -> Option<ExprRef> {
        let end = self.expr(e, env)?;
        if self.elem(end) != Elem::Bool {
            return self.wrong_type("`end:`", "a boolean", end, e.span);
        }
        self.per_response(end, "end", e.span)
    }

    /// The prompt and its response: a text, or the messages that continue a chat.
    fn with_response(
        &mut self,
        (mut prompt, is_chat): (ExprRef, bool),
        of: Span,
        e: &Expr,
        env: &mut Env,
    ) -> Option<(ExprRef, ExprRef)> {
        let (text, at) = self.operand(Some(e), env)?;
        match (self.elem(prompt), self.elem(text)) {
            (_, Elem::Text) | (Elem::Chat, Elem::Chat) => {}
            (_, Elem::Chat) if is_chat && self.sources.get(at.file).slice(at) == "prompt" => {
                let d = Diagnostic::error(Code::WrongType, at, "`prompt` is in the place of the response");
                return self.fail(d.label(of, "the prompt").help("`answer` takes the prompt first"));
            }
            (_, Elem::Chat) if is_chat => prompt = self.as_messages(prompt, of),
            (_, Elem::Chat) => {
                let what = self.quote(at);
                let prompt = self.quote(of);
                let message = format!("{what} is a chat, and the prompt {prompt} is text");
                let d = Diagnostic::error(Code::WrongType, at, message).label(of, "the prompt");
                let whole = what.trim_matches('`');
                return self.fail(d.help(match self.other_chat(whole) {
                    Some(other) => format!(
                        "use the common prefix as the prompt: `p = common_prefix({whole}, {other})`, then `answer(p, remove_prefix({whole}, p))`"
                    ),
                    None => "wrap the prompt in `chat(…)`; for a whole conversation, use `answer(messages)`"
                        .into(),
                }));
            }
            _ => return self.wrong_type("`answer`", "text or a chat", text, at),
        }
        let text = self.by_step(text);
        self.over_rows(text, at)?;
        Some((prompt, text))
    }

    /// Another `chat` column of the dataset that has the `chat` column `column`.
    fn other_chat(&self, column: &str) -> Option<&str> {
        let data = self.datasets().next()?;
        let chats = data.columns.iter().filter(|c| c.elem == Elem::Chat);
        let names: Vec<&str> = chats.map(|c| c.name.as_str()).collect();
        let known = names.contains(&column);
        names.into_iter().find(|name| known && *name != column)
    }

    /// Splits a conversation into the messages before the first assistant message, and the rest.
    fn conversation(&mut self, whole: ExprRef, at: Span) -> Option<(ExprRef, ExprRef)> {
        if self.elem(whole) != Elem::Chat {
            let what = self.quote(at);
            let message = format!("`answer` takes a prompt and a response, or one chat; {what} is text");
            return self
                .fail(Diagnostic::error(Code::WrongArguments, at, message).help("as in `answer(question, answer)`"));
        }
        let prompt = self.on_chat(TextOp::Opening, vec![whole], at);
        let rest = self.on_chat(TextOp::RemovePrefix, vec![whole, prompt], at);
        Some((prompt, rest))
    }

    pub(crate) fn prompt_argument(&mut self, e: &Expr, env: &mut Env) -> Option<(ExprRef, bool)> {
        let prompt = if let Some(name) = self.task_prompt_name(e, env) {
            self.record_callee(&Name { text: name.into(), span: e.span }, env.module);
            self.task_prompt(name, e.span)
        } else {
            self.val(e, env)
        };
        let (x, chat) = match prompt? {
            Val::Prompt(x) => (x, true),
            Val::Poison => return None,
            Val::Rollout(r) => (self.history(r, e.span), true),
            Val::Expr(x) if self.elem(x) == Elem::Chat => (x, true),
            Val::Expr(x) if self.elem(x) == Elem::Text => (x, false),
            Val::Expr(x) => {
                let text = self.quote(e.span);
                let is = describe(self.elem(x));
                return self.fail(Diagnostic::error(
                    Code::WrongType,
                    e.span,
                    format!("a prompt is text or a chat, and {text} is {is}"),
                ));
            }
            _ => {
                let text = self.quote(e.span);
                return self.fail(Diagnostic::error(
                    Code::WrongType,
                    e.span,
                    format!("a prompt is text or a chat, and {text} is neither"),
                ));
            }
        };
        let x = self.by_step(x);
        self.over_rows(x, e.span)?;
        Some((x, chat))
    }

    /// Checks that a prompt or an answer has no ragged axis.
    fn over_rows(&mut self, x: ExprRef, at: Span) -> Option<()> {
        self.axes_of_prompts(&self.ty(x).axes.clone(), at)
    }

    pub(crate) fn axes_of_prompts(&mut self, axes: &[AxisId], at: Span) -> Option<()> {
        let ragged = axes.iter().copied().find(|a| self.is_ragged(*a));

        let what = self.quote(at);
        if let Some(t) = ragged {
            let t = self.axis_name(t).to_string();
            return self.fail(Diagnostic::error(
                Code::AxisBracket,
                at,
                format!("{what} is text for each token of `{t}`; a prompt or an answer is one text"),
            ));
        }
        Some(())
    }

    /// The group axis of a bracket, if it has one. The call's arguments may use it.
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

    /// The token axis that a bracket introduces, and the rollout over it.
    pub(super) fn rollout(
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
            return self.response_axis(callee, binders);
        };
        let Some(Size::Ragged(max)) = &tokens.size else {
            return self.response_axis(callee, binders);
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
        let max = self.integer(max, env, &tokens.name.text, (1, TOKENS))?;
        let parents = [&[rows], &over[..], group.as_slice()].concat();
        self.fits_one_call(&parents, max, tokens.span)?;
        if !self.free_name(&tokens.name, env) {
            return None;
        }
        let axis = self.new_axis(&tokens.name.text, AxisSize::Ragged(max), parents, tokens.span);
        let at = tokens.name.span;
        self.record_val(at, Some(at), &Val::Axis(axis));
        env.push(&tokens.name, Val::Axis(axis), LocalKind::Axis);
        self.graph.rollouts.push(Rollout { name: name.text.clone(), rows, over, group, tokens: axis });
        Some((RolloutId(self.graph.rollouts.len() as u32 - 1), max))
    }

    /// `G: n` introduces an axis, `G` alone takes the one that exists.
    fn group(&mut self, g: &AxisBinder, callee: &Name, binders: &[AxisBinder], env: &mut Env) -> Option<AxisId> {
        match &g.size {
            Some(Size::Fixed(n)) => {
                let n = self.integer(n, env, &g.name.text, (1, GROUP))?;
                if let Some((Val::Axis(known), first)) = env.find(&g.name.text).map(|l| (l.val.clone(), l.span))
                    && self.fixed_size(known) == Some(n)
                    && !self.is_rows(known)
                {
                    let name = &g.name.text;
                    let d = Diagnostic::error(Code::DuplicateName, g.span, format!("the axis `{name}` exists already"))
                        .label(first, "introduced here");
                    let d = d.help(format!("write `{name}` alone, as in `[{name}, U: ..64]`, to share it; a new name gives an independent axis"));
                    return self.fail(d.fix("share the axis", vec![(g.span, name.clone())]));
                }
                if !self.free_name(&g.name, env) {
                    return None;
                }
                let axis = self.new_axis(&g.name.text, AxisSize::Fixed(n), vec![], g.span);
                self.record_val(g.name.span, Some(g.name.span), &Val::Axis(axis));
                env.push(&g.name, Val::Axis(axis), LocalKind::Axis);
                Some(axis)
            }
            Some(Size::Ragged(_)) => self.response_axis(callee, binders),
            None => match env.find(&g.name.text).map(|l| l.val.clone()) {
                Some(Val::Axis(a)) if self.fixed_size(a).is_some() => Some(a),
                Some(Val::Poison) => None,
                None if self.is_lost(&g.name.text, env) => None,
                _ => self.fail(
                    Diagnostic::error(
                        Code::AxisBracket,
                        g.span,
                        format!("no axis `{}` of fixed size exists here", g.name.text),
                    )
                    .help(format!("`{}: 8` introduces one", g.name.text)),
                ),
            },
        }
    }

    /// Splits the axes of prompts into the row axis and the others.
    fn prompt_axes(&mut self, prompts: &[AxisId]) -> Option<(AxisId, Vec<AxisId>)> {
        let rows = self.batches().first()?.rows;
        let own = prompts.iter().copied().find(|a| self.is_rows(*a));
        let beside = prompts.iter().copied().filter(|a| Some(*a) != own).collect();
        Some((own.unwrap_or(rows), beside))
    }

    fn response_axis<T>(&mut self, callee: &Name, binders: &[AxisBinder]) -> Option<T> {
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
            let point = Span { hi: n.span.lo, ..n.span };
            let d = Diagnostic::error(Code::AxisBracket, last.span, message);
            return self.fail(match binders {
                [_] | [_, _] => d
                    .help(format!("`{axis}: ..{size}` is at most {size} tokens"))
                    .fix(format!("write `{axis}: ..{size}`"), vec![(point, "..".into())]),
                _ => d.help(help),
            });
        }
        let needs = match name.as_str() {
            "generate" | "latest" => "a response axis with its limit, and at most one axis before it",
            _ => "one response axis with its limit",
        };
        self.fail(Diagnostic::error(Code::AxisBracket, at, format!("`{name}` needs {needs}")).help(help))
    }
}
