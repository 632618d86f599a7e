//! Calls: functions are inlined, rewards become nodes, the rest is built in.

use crate::ast::{Arg, AxisBinder, AxisPattern, Expr, Fn, Name, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, Builtin, Elem, ExprRef, ForwardOutput, StandardError};
use crate::sema::params::settings::SettingsBuiltin;
use crate::sema::{CallSite, Def, Env, LocalKind, PRELUDE, Sema, Val, describe};
use crate::source::Span;
use crate::spelling::nearest;

use super::args::{optional, required};

/// Bindings of a signature's axis names in one call.
type Axes = Vec<(String, AxisId)>;

impl Sema<'_> {
    pub(crate) fn call(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
    ) -> Option<Val> {
        let name = callee.text.as_str();
        let item = self.callee_item(callee, args, env.module);
        let builtin = match (&item, Builtin::named(name)) {
            (None, Some(b)) => Some(b),
            _ => None,
        };
        self.record_callee(callee, env.module);

        if let Some(first) = axes.first()
            && !matches!(item, Some(Def::Builtin(SettingsBuiltin::RewardParts)))
            && !matches!(
                builtin,
                Some(
                    Builtin::Generate
                        | Builtin::Answer
                        | Builtin::Split
                        | Builtin::Latest
                        | Builtin::Pass(ForwardOutput::Logp)
                )
            )
        {
            return self.fail(
                Diagnostic::error(Code::AxisBracket, first.span, format!("`{name}` introduces no axis")).help(
                    "only `generate`, `answer`, `split`, `latest`, `logp` and `reward_parts` take an axis bracket",
                ),
            );
        }

        match (item, builtin) {
            (Some(Def::Fn { .. } | Def::Reward(_)), _) if self.differs_by_task(callee, env) => {
                self.by_task(span, |sema| sema.call(span, callee, args, axes, env))
            }
            (Some(Def::Fn { module, item }), _) => {
                let val = self.inline(module, item, span, callee, args, env)?;
                Some(if self.is_task_module(module) && args.is_empty() { self.as_task_value(name, val) } else { val })
            }
            (Some(Def::Reward(reward)), _) => self.reward_call(reward, span, callee, args, env).map(Val::Expr),
            (Some(Def::Score), _) => self.task_score(span, callee, args, env, None),
            (Some(Def::Builtin(builtin)), _) => match builtin {
                SettingsBuiltin::WithKl => self.with_kl(span, callee, args, env),
                SettingsBuiltin::HasAdapter => self.has_adapter(span, callee, args),
                SettingsBuiltin::RewardParts => self.reward_parts(span, callee, args, axes, env),
                SettingsBuiltin::RewardWeights => self.reward_weights(span, callee, args, env),
                SettingsBuiltin::AtTurns => self.at_turns(span, callee, args, env),
            },
            (Some(Def::Poison), _) => None,
            (Some(_), _) => {
                self.fail(Diagnostic::error(Code::WrongType, callee.span, format!("`{name}` is not a function")))
            }
            (None, Some(Builtin::Chat)) => self.prompt(span, callee, args, env),
            (None, Some(Builtin::Pass(_))) if self.train_block.is_some() && !axes.is_empty() => {
                self.distribution(span, callee, args, axes, env, None)
            }
            (None, Some(Builtin::Pass(output))) if self.train_block.is_some() => {
                self.forward_call(output, span, callee, args, env, None)
            }
            (None, Some(Builtin::Split)) if !args.is_empty() => {
                let divided = self.val(&args[0].value, env)?;
                self.refuse_split_of_list(&divided, args[0].value.span)?;
                self.unnamed_call(span, name)
            }
            (None, Some(Builtin::Generate | Builtin::Answer | Builtin::Split | Builtin::Latest | Builtin::Pass(_))) => {
                self.unnamed_call(span, name)
            }
            (None, Some(b @ (Builtin::Pick | Builtin::Top))) => self.select_along(b, span, callee, args, env, None),
            (None, Some(b)) => self.operator(b, span, callee, args, env).map(Val::Expr),
            (None, None) => self.unknown_function(callee, env),
        }
    }

    pub(crate) fn unnamed_call<T>(&mut self, span: Span, name: &str) -> Option<T> {
        let text = self.quote(span);
        let what = if text == "this" { format!("`{name}(…)`") } else { text };
        self.fail(
            Diagnostic::error(
                Code::UnnamedCall,
                span,
                if matches!(name, "split" | "latest") {
                    format!("{what} needs a name of its own")
                } else {
                    format!("{what} is a model call and needs a name of its own")
                },
            )
            .help("bind it on a line of its own in the body of `step` or `eval`: `name = …`"),
        )
    }

    pub(crate) fn unknown_function<T>(&mut self, callee: &Name, env: &mut Env) -> Option<T> {
        let name = callee.text.as_str();
        if env.find(name).is_some() {
            return self.fail(Diagnostic::error(Code::WrongType, callee.span, format!("`{name}` is not a function")));
        }
        self.no_reward_outside_run(name, callee.span, env.module)?;
        if self.modules.has_unparsed_items(env.module) {
            return None;
        }
        let is_first_report = self.modules.reported_names.insert((env.module, name.to_string()));
        if !is_first_report {
            return None;
        }

        let mut names: Vec<String> = Builtin::names().map(|n| n.to_string()).collect();
        for visible in [env.module, PRELUDE] {
            if let Some(visible) = self.modules.get(visible) {
                names.extend(visible.names.keys().cloned());
            }
        }
        names.sort();

        let mut error = Diagnostic::error(Code::UnknownName, callee.span, format!("no function `{name}` in this file"));
        if let Some(module) = rlhf_stdlib::modules()
            .iter()
            .find(|path| rlhf_stdlib::module(path).is_some_and(|text| text.contains(&format!("fn {name}("))))
        {
            error = error.help(format!("import it: `use {module} {{ {name} }}`"));
        } else if matches!(name, "kl" | "kl_div" | "kl_divergence" | "jsd" | "logits" | "probs") {
            error = error.help("use `full_kl(p, q, V)` from std.kl on `logp(m, roll)[V]` for the exact KL, or `k3(lp, ref)` for an estimate from the sampled tokens");
        } else if let Some(help) = foreign_function_help(name) {
            error = error.help(help);
        } else if let Some(similar) = nearest(name, names.iter().map(String::as_str)) {
            error = error
                .help(format!("a similar name is in scope: `{similar}`"))
                .guess(format!("use `{similar}`"), vec![(callee.span, similar.to_string())]);
        }
        self.fail(error)
    }

    /// Inlines a call: lowers the arguments in the caller's scope, binds them to the parameters in a new scope, and
    /// lowers the function's body there. `module` and `item` identify the function.
    pub(crate) fn inline(
        &mut self,
        module: usize,
        item: usize,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<Val> {
        let function = &*self.modules.function(module, item)?;
        self.inlining.seen.insert((module, item));
        self.check_no_recursion(module, item, callee)?;

        let slots: Vec<_> = function
            .params
            .iter()
            .map(|param| match param.default {
                Some(_) => optional(&param.name.text),
                None => required(&param.name.text),
            })
            .collect();
        let matched = self.arguments(callee, args, &slots)?;
        self.record_import(module, &function.name.text);
        self.misplaced_arguments(callee, args, &slots, env);

        let mut callee_env = Env { columns: self.is_task_module(module), ..Env::of(module) };
        let mut axes: Axes = vec![];
        // Axis arguments come first, since the types of the other arguments may refer to them.
        for is_axis_pass in [true, false] {
            for (param, given) in function.params.iter().zip(&matched) {
                if is_axis(&param.ty.kind) != is_axis_pass {
                    continue;
                }
                let val = match (given, &param.default) {
                    (Some(expr), _) => self.argument(&param.ty, expr, env, is_axis_pass)?,
                    (None, Some(default)) => {
                        self.inlining.stack.push((module, item));
                        let val = self.argument(&param.ty, default, &mut callee_env, is_axis_pass);
                        self.inlining.stack.pop();
                        val?
                    }
                    (None, None) => return None,
                };
                if let Val::Axis(axis) = val {
                    axes.push((param.name.text.clone(), axis));
                }
                let at = given.map_or(callee.span, |expr| expr.span);
                let val = self.with_group_axis(val, param.ty.axes.as_deref().unwrap_or_default(), &axes, at)?;
                self.check_argument_type(function, param, &val, at, &mut axes)?;
                self.record_val(param.name.span, Some(param.name.span), &val);
                callee_env.push(&param.name, val, LocalKind::Argument);
            }
        }

        // The body can also use the axis names that the parameters' types have bound.
        for (name, axis) in &axes {
            if callee_env.find(name).is_none() {
                let name = Name { text: name.clone(), span: function.name.span };
                callee_env.push(&name, Val::Axis(*axis), LocalKind::Axis);
            }
        }

        self.inlining.stack.push((module, item));
        let given = function.params.iter().zip(&matched);
        let given = given.filter_map(|(param, expr)| Some((param.name.text.clone(), expr.as_ref()?.span)));
        let args = given.collect();
        self.inlining.call_sites.push(CallSite { span, args });
        let val = self.function_body(function, &mut callee_env);
        let val = val.filter(|val| self.check_result_type(function, val, &axes).is_some());
        self.inlining.call_sites.pop();
        self.inlining.stack.pop();

        if self.modules.settings == Some(module) && function.name.text == "standard_error" {
            self.record_standard_error(val.as_ref()?, function, &mut callee_env);
        }
        val
    }

    /// Records a call of `standard_error`, from its result and the scope of its body.
    fn record_standard_error(&mut self, result: &Val, function: &Fn, env: &mut Env) {
        let arguments = function.params.iter().filter_map(|param| Some(env.find(&param.name.text)?.val.clone()));
        if let (&Val::Expr(expr), &[Val::Expr(sample), Val::Axis(rows)]) = (result, &Vec::from_iter(arguments)[..]) {
            self.graph.standard_errors.push(StandardError { expr, sample, rows });
        }
    }

    fn check_no_recursion(&mut self, module: usize, item: usize, callee: &Name) -> Option<()> {
        let Some(start) = self.inlining.stack.iter().position(|s| *s == (module, item)) else {
            return Some(());
        };

        let mut path: Vec<String> = self.inlining.stack[start..]
            .iter()
            .filter_map(|(m, i)| Some(format!("`{}`", self.modules.function_name(*m, *i)?.text)))
            .collect();
        path.push(format!("`{}`", callee.text));
        self.fail(
            Diagnostic::error(
                Code::Cycle,
                callee.span,
                format!("`{}` calls itself: {}", callee.text, path.join(" → ")),
            )
            .help("functions are inlined, so recursion is not supported"),
        )
    }

    fn record_import(&mut self, module: usize, name: &str) {
        let is_imported = module > PRELUDE;
        if is_imported {
            let name = format!("{}.{name}", self.modules[module].name);
            if !self.graph.imports.contains(&name) {
                self.graph.imports.push(name);
            }
        }
    }

    fn argument(&mut self, ty: &crate::ast::Type, expr: &Expr, env: &mut Env, expects_axes: bool) -> Option<Val> {
        if !expects_axes {
            return self.val(expr, env);
        }

        let named = self.axes_argument(expr, env, None, "taken over")?;
        let axes: Vec<AxisId> = named.into_iter().map(|(a, _)| a).collect();
        match (&ty.kind, &axes[..]) {
            (_, [one]) => Some(Val::Axis(*one)),
            (TypeKind::Name(n), _) if n == "axes" => Some(Val::Axes(axes)),
            _ => self.fail(Diagnostic::error(
                Code::WrongType,
                expr.span,
                format!("one axis is expected here, and {} are named", axes.len()),
            )),
        }
    }

    /// Checks an argument against its declared type, and binds new axis names.
    fn check_argument_type(
        &mut self,
        function: &Fn,
        param: &crate::ast::FnParam,
        val: &Val,
        at: Span,
        axes: &mut Axes,
    ) -> Option<()> {
        let subject = format!("`{}` of `{}`", param.name.text, function.name.text);
        let TypeKind::Name(ty) = &param.ty.kind else {
            let ty = self.quote(param.ty.span);
            let message = format!("a function argument cannot be {ty}");
            return self.fail(Diagnostic::error(Code::WrongType, param.ty.span, message).help(
                "arguments are `float`, `int`, `bool`, `text`, `chat`, `prompt`, `json`, `image`, `axis`, `axes`, `model` or `rollout`",
            ));
        };

        let type_matches = match (ty.as_str(), val) {
            ("axis" | "axes", _) => return Some(()),
            ("model", Val::Model(_) | Val::Served(_)) | ("rollout", Val::Rollout(_)) => return Some(()),
            ("model" | "rollout", _) => false,
            // A prompt has the axes of its rows, and keeps its settings inside the function.
            ("prompt", _) if self.as_prompt(val).is_some() => return Some(()),
            ("prompt", _) => false,
            ("text" | "chat", Val::Prompt(prompt)) if prompt.is_of_task() => {
                return self.match_axes(&subject, param.ty.axes.as_deref(), prompt.content, at, axes);
            }
            (_, Val::Expr(x)) => match (ty.as_str(), self.elem(*x)) {
                ("float", Elem::Float | Elem::Int)
                | ("int", Elem::Int)
                | ("bool", Elem::Bool)
                | ("text", Elem::Text)
                | ("chat", Elem::Chat) => true,
                ("json", elem) => elem.is_json(),
                ("image", elem) => elem.is_image(),
                ("float" | "int" | "bool" | "text" | "chat", _) => false,
                _ => {
                    return self.fail(
                        Diagnostic::error(Code::WrongType, param.ty.span, format!("no type `{ty}`"))
                            .help("arguments are `float`, `int`, `bool`, `text`, `chat`, `prompt`, `json`, `image`, `axis`, `axes`, `model` or `rollout`"),
                    );
                }
            },
            _ => false,
        };
        if !type_matches {
            let quoted = self.quote(at);
            let actual = self.describe_val(val);
            let message = format!("{subject} takes `{ty}`, and {quoted} is {actual}");
            let mut error = Diagnostic::error(Code::WrongType, at, message).label(param.name.span, "declared here");
            if let Val::Expr(x) = val
                && self.elem(*x) == Elem::Bool
            {
                error = error.help("`if … then 1 else 0` converts a boolean to a number");
            } else if ty == "int" && (param.name.text == "warmup" || function.name.text == "warmup") {
                error = error.help("a warm-up counts iterations; `warmup_ratio(0.1)` is a tenth of the run");
            }
            return self.fail(error);
        }

        let Val::Expr(x) = val else { return Some(()) };
        self.match_axes(&subject, param.ty.axes.as_deref(), *x, at, axes)
    }

    pub(crate) fn describe_val(&self, val: &Val) -> &'static str {
        match val {
            Val::Expr(x) => match self.elem(*x) {
                Elem::Float => "a real number",
                other => describe(other),
            },
            Val::Axis(_) | Val::Axes(_) => "an axis",
            Val::Model(_) | Val::Served(_) => "a model",
            Val::Rollout(_) => "a rollout",
            Val::Prompt(_) => "a prompt",
            Val::Poison => "unknown",
        }
    }

    /// Checks the axes of `x` against a pattern such as `[.., T]`, and adds the names that it binds to `axes`.
    fn match_axes(
        &mut self,
        subject: &str,
        patterns: Option<&[AxisPattern]>,
        x: ExprRef,
        at: Span,
        axes: &mut Axes,
    ) -> Option<()> {
        let actual = self.ty(x).axes.clone();
        let patterns = patterns.unwrap_or(&[]);
        let has_rest = patterns.iter().any(|pattern| matches!(pattern, AxisPattern::Rest(_)));
        let names: Vec<&Name> = patterns
            .iter()
            .filter_map(|pattern| match pattern {
                AxisPattern::Name(n) => Some(n),
                AxisPattern::Rest(_) => None,
            })
            .collect();

        // A name that an earlier argument has bound must match one of the axes of `x`. New names take the last of the
        // remaining axes, so `[.., T]` binds `T` to the innermost one.
        let mut unmatched: Vec<AxisId> = actual.clone();
        let mut unbound_names = vec![];
        let mut fits = has_rest || names.len() == actual.len();
        for n in &names {
            match axes.iter().find(|(name, _)| *name == n.text) {
                Some((_, a)) => {
                    let matching = unmatched.iter().copied().find(|axis| self.same_axis(*axis, *a));
                    fits &= matching.is_some();
                    unmatched.retain(|axis| Some(*axis) != matching);
                }
                None => unbound_names.push(n.text.clone()),
            }
        }
        fits &= unbound_names.len() <= unmatched.len();
        if fits {
            let tail = unmatched.split_off(unmatched.len() - unbound_names.len());
            axes.extend(unbound_names.into_iter().zip(tail));
            return Some(());
        }

        let quoted = self.quote(at);
        let expected = patterns_text(patterns);
        let shown = if actual.is_empty() {
            "is one number".to_string()
        } else {
            format!("has axes `{}`", self.show_axes(&actual))
        };
        let mut error = if patterns.is_empty() {
            Diagnostic::error(Code::NotAScalar, at, format!("{subject} is one number, and {quoted} {shown}"))
        } else {
            Diagnostic::error(Code::NoSuchAxis, at, format!("{subject} has axes `{expected}`, and {quoted} {shown}"))
        };
        let bound: Vec<String> = names
            .iter()
            .filter_map(|n| axes.iter().find(|(name, _)| *name == n.text))
            .filter(|(name, a)| name != self.axis_name(*a))
            .map(|(name, a)| format!("`{name}` is `{}` here", self.axis_name(*a)))
            .collect();
        if !bound.is_empty() {
            error = error.help(bound.join(", "));
        }
        self.fail(error)
    }

    fn function_body(&mut self, function: &Fn, env: &mut Env) -> Option<Val> {
        for stmt in &function.bindings {
            match &stmt.kind {
                _ if self.size.is_too_large() => return None,
                crate::ast::StmtKind::Bind { name, value } => {
                    if let Some(first) = env.find(&name.text).map(|l| l.span) {
                        self.report_duplicate(name, first);
                        continue;
                    }
                    let val = self.val(value, env).unwrap_or(Val::Poison);
                    if self.is_task_module(env.module) {
                        self.name_reward_call(&val, &name.text);
                    }
                    self.record_val(name.span, Some(name.span), &val);
                    env.push(name, val, LocalKind::Binding);
                }
                crate::ast::StmtKind::Bad => return None,
                _ => {
                    return self.fail(Diagnostic::error(
                        Code::Misplaced,
                        stmt.span,
                        "a function can only contain bindings and `return`",
                    ));
                }
            }
        }
        self.val(&function.value, env)
    }

    /// Checks a function's result against its declared type.
    fn check_result_type(&mut self, function: &Fn, val: &Val, axes: &Axes) -> Option<()> {
        let (Some(ty), Val::Expr(x)) = (&function.result, val) else {
            return Some(());
        };
        let actual = self.ty(*x).axes.clone();
        let elem_fits = match (&ty.kind, self.elem(*x)) {
            (TypeKind::Name(n), Elem::Float | Elem::Int) if n == "float" => true,
            (TypeKind::Name(n), Elem::Text | Elem::Chat) if n == "prompt" => return Some(()),
            (TypeKind::Name(n), elem) => n == elem.name(),
            _ => true,
        };

        let patterns = ty.axes.as_deref().unwrap_or(&[]);
        let has_rest = patterns.iter().any(|pattern| matches!(pattern, AxisPattern::Rest(_)));
        let named: Vec<&Name> = patterns
            .iter()
            .filter_map(|pattern| match pattern {
                AxisPattern::Name(n) => Some(n),
                AxisPattern::Rest(_) => None,
            })
            .collect();
        let has_named_axes = named
            .iter()
            .all(|n| axes.iter().any(|(name, a)| *name == n.text && actual.iter().any(|h| self.same_axis(*h, *a))));
        if elem_fits && has_named_axes && (has_rest || named.len() == actual.len()) {
            return Some(());
        }

        let declared = self.quote(ty.span);
        let actual_type = self.graph.show_type(self.ty(*x));
        self.fail(
            Diagnostic::error(
                Code::WrongType,
                function.value.span,
                format!("`{}` declares {declared} but returns `{actual_type}` here", function.name.text),
            )
            .label(ty.span, "declared here"),
        )
    }
}

fn is_axis(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Name(n) if n == "axis" || n == "axes")
}

fn patterns_text(patterns: &[AxisPattern]) -> String {
    let names: Vec<&str> = patterns
        .iter()
        .map(|pattern| match pattern {
            AxisPattern::Rest(_) => "..",
            AxisPattern::Name(n) => n.text.as_str(),
        })
        .collect();
    format!("[{}]", names.join(", "))
}

/// The help for a function of NumPy or PyTorch that the language writes in another way.
fn foreign_function_help(name: &str) -> Option<&'static str> {
    Some(match name {
        "sort" | "sorted" | "argsort" | "rank" | "topk" => {
            "`top` takes the largest, `quantile` gives a threshold, `sum(1, G, upto: x)` is the rank of `x`, and `mean(x, G, upto: x)` its running mean in sorted order"
        }
        "mode" | "majority" | "vote" | "unique" => {
            "`votes = sum(1, G, by: x)` counts equal values, and `pick(x, G, argmax(votes, G))` is the most frequent"
        }
        "median" => "write `quantile(x, G, 0.5)`",
        "logaddexp" => "write `a + softplus(b - a)`; along an axis, `logsumexp(x, G)`",
        "rand" | "random" | "bernoulli" => "`uniform([B, G])` draws numbers from 0 to 1",
        _ => return None,
    })
}
