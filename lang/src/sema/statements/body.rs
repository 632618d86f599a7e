//! Bodies of `step` and `eval`, statement by statement.

use crate::ast::{self, AxisBinder, Expr, ExprKind, Name, Stmt, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisSize, Builtin, Eval, ExprRef, ForwardOutput, Metric, Node, NodeKind, Op, RowOrder, Schedule, Scope,
};
use crate::sema::exprs::args::{MAX_ROWS, label};
use crate::sema::names::tree::{bound_names, is_bad, mentions, poison_axes};
use crate::sema::{Body, Def, Env, LocalKind, Sema, Val};
use crate::source::Span;

use super::train::TrainBody;

impl Sema<'_> {
    pub(crate) fn step(&mut self, step: &ast::Step, span: Span) {
        self.schedule(&step.options, step.batches[0].over.span);
        let mut env = self.open_body(Scope::Step, &step.body, span);
        for batch in &step.batches {
            if self.batch(batch, span, &mut env).is_none() {
                self.body = None;
                return;
            }
        }

        let mut metrics = vec![];
        self.statements(&step.body, &mut env, &mut metrics, None);
        metrics.extend(self.take_score_metrics());
        self.graph.metrics = metrics;
        self.close_body(env);
    }

    pub(crate) fn evaluation(&mut self, eval: &ast::Eval, span: Span) {
        let index = self.graph.evals.len() as u32;
        let every = self.interval(&eval.every);
        let Some(data) = self.dataset(&eval.over).and_then(|data| {
            self.check_not_pool(data, eval.over.span, "be evaluated on", "evaluate on a file of held-out rows")
        }) else {
            return;
        };

        let size = match &eval.axes[..] {
            [] => AxisSize::Rows(data),
            [AxisBinder { size: None, .. }] => AxisSize::Rows(data),
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] if self.is_switched_off(n) => AxisSize::Rows(data),
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] => {
                AxisSize::Fixed(self.integer(n, &mut Env::of_program(), "rows", (1, MAX_ROWS)).unwrap_or(1))
            }
            [binder, ..] => {
                self.report(Diagnostic::error(
                    Code::AxisBracket,
                    binder.span,
                    "`eval` takes its rows along one axis of fixed size, or all of them",
                ));
                AxisSize::Rows(data)
            }
        };

        let name = eval.axes.first().map(|binder| &binder.name);
        let mut env = self.open_body(Scope::Eval(index), &eval.body, span);
        self.load_rows(data, name, size, span, &mut env);

        let mut metrics = vec![];
        self.statements(&eval.body, &mut env, &mut metrics, None);
        if self.compares_with_teacher()
            && let Some(task) = &mut self.task
        {
            task.divergence_evaluation = Some(span);
        } else {
            self.log_measure(eval);
        }
        metrics.extend(self.take_score_metrics());

        let draws_rows = self.is_given_held_rows(size);
        let samples = self.repeat_evaluated_rows();
        self.graph.evals.push(Eval { every: every.unwrap_or(1), metrics, span, draws_rows, samples });
        self.close_body(env);
    }

    /// Lowers the options of `step`: the length of the run and the order of its rows.
    fn schedule(&mut self, options: &[ast::Arg], at: Span) {
        let callee = Name { text: "step".into(), span: at };
        if let Some(word) =
            options.iter().filter_map(|arg| arg.label.as_ref()).find(|l| matches!(l.text.as_str(), "by" | "weight"))
        {
            let error =
                Diagnostic::error(Code::WrongArguments, word.span, format!("`{}` belongs to a dataset", word.text));
            return self.report(
                error.help(format!("write it without the comma and the colon: `step over d[B: 4] {} …`", word.text)),
            );
        }

        let slots = [label("iterations"), label("epochs"), label("shuffle")];
        let Some([iterations_arg, epochs_arg, shuffle_arg]) = self.fixed_arguments(&callee, options, &slots) else {
            return;
        };
        if let Some(expr) = shuffle_arg
            && self.bool_of(expr, &mut Env::of_program(), "shuffle") == Some(false)
        {
            self.graph.order = RowOrder::Data;
        }

        // Both options may be written if `iterations:` is a param. If that param is 0, `epochs:` sets the length.
        // Otherwise `iterations:` does, and `epochs:` is only checked for errors.
        let length = match [iterations_arg, epochs_arg] {
            [Some(n), epochs @ Some(_)] if self.is_switched_off(n) => [None, epochs],
            [Some(n), Some(epochs)] if self.names_param(n) => {
                self.integer(epochs, &mut Env::of_program(), "epochs", (1, MAX_ROWS));
                [Some(n), None]
            }
            _ => [iterations_arg, epochs_arg],
        };
        let schedule = match length {
            // The setting `steps` is 0 on a user's own rows, which leaves the length to the setting `epochs`.
            [Some(n), None] if self.names_steps_setting(n) && self.is_switched_off(n) => {
                let epochs = self.setting_value("epochs").and_then(|epochs| epochs.number());
                epochs.map(|epochs| Schedule::Epochs(epochs as usize))
            }
            [Some(n), None] if self.is_switched_off(n) => self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    n.span,
                    "`iterations:` is 0, and `step` has no `epochs:` to set its length",
                )
                .help("give it a value above 0, or add `epochs: 1`, which applies while `iterations:` is 0"),
            ),
            [Some(n), None] => {
                self.integer(n, &mut Env::of_program(), "iterations", (1, MAX_ROWS)).map(Schedule::Iterations)
            }
            [None, Some(n)] => self.integer(n, &mut Env::of_program(), "epochs", (1, MAX_ROWS)).map(Schedule::Epochs),
            [Some(n), Some(expr)] => self.fail(
                Diagnostic::error(
                    Code::WrongArguments,
                    expr.span,
                    "`step` has both `iterations:` and `epochs:`; only one can set the run's length",
                )
                .label(n.span, "the iterations")
                .help("`iterations:` counts batches, `epochs:` passes over the data; keep one"),
            ),
            _ => self.fail(
                Diagnostic::error(Code::WrongArguments, at, "`step` needs `iterations:` or `epochs:`")
                    .help("as in `step over d[B: 8], iterations: 60`"),
            ),
        };
        if let Some(schedule) = schedule {
            self.graph.schedule = schedule;
        }
    }

    fn open_body(&mut self, scope: Scope, body: &[Stmt], span: Span) -> Env {
        self.body = Some(Body { scope, batches: vec![] });
        Env { columns: true, later: bound_names(body), ..Env::of(self.modules.module_of(span)) }
    }

    fn close_body(&mut self, env: Env) {
        self.warn_unused(&env, 0);
        self.body = None;
    }

    /// Whether `first` is a binding of the step, outside the current `train` block.
    fn is_outside_train_block(&self, first: Span) -> bool {
        self.train_block.as_ref().is_some_and(|train| !train.block.range().contains(&(first.lo as usize)))
    }

    /// Whether `name` may be bound here. Reports E011 if a local, a column or an item has that name. A `train` block
    /// may shadow a binding of the step, with a warning.
    pub(crate) fn check_name_free(&mut self, name: &Name, env: &mut Env) -> bool {
        // Only columns of the same file conflict, since the default evaluation must work with any task's columns.
        let file_datasets = self.datasets().filter(|data| data.span.file == name.span.file);
        let column = file_datasets.flat_map(|data| &data.columns).find(|c| c.name == name.text);
        let local = env.find(&name.text).map(|l| (l.span, l.kind));

        if let Some((first, LocalKind::Binding)) = local
            && self.is_outside_train_block(first)
        {
            let line = self.line(first);
            self.report(
                Diagnostic::warning(
                    Code::ShadowedName,
                    name.span,
                    format!("`{0}` inside `train` hides `{0}` from line {line}", name.text),
                )
                .label(first, "hidden here")
                .help("choose another name; the outer value cannot be read in the block"),
            );
            return true;
        }

        let first = local
            .map(|(span, _)| span)
            .or(column.map(|c| c.span))
            .or_else(|| self.modules[env.module].names.get(&name.text).map(|(_, s)| *s));
        match first {
            Some(first) => {
                if let Some(Def::State(_)) = self.modules.item(&name.text, env.module) {
                    self.report_rebound_state(name, first);
                    return false;
                }
                self.report_duplicate(name, first);
                false
            }
            None => true,
        }
    }

    /// E011 for rebinding a state, whose next value is set with `next`.
    fn report_rebound_state(&mut self, name: &Name, first: Span) {
        let state = &name.text;
        let before = Span { lo: 0, hi: name.span.lo, ..name.span };
        let error = Diagnostic::error(
            Code::DuplicateName,
            name.span,
            format!("`{state}` is a state; `{state} = …` binds a new name"),
        )
        .label(first, "declared here")
        .help(format!("use `next {state} = …` to set its value for the next iteration"));

        // The fix applies only if the name begins a statement.
        let preceding_text = self.sources.get(name.span.file).slice(before);
        let starts_statement = preceding_text.trim_end_matches([' ', '\t']).ends_with(['\n', '{']);
        self.report(if starts_statement {
            error.fix("write `next`", vec![(Span { hi: name.span.lo, ..name.span }, "next ".into())])
        } else {
            error
        });
    }

    /// Lowers the statements of a body. `train` collects the results of a `train` block.
    pub(crate) fn statements(
        &mut self,
        body: &[Stmt],
        env: &mut Env,
        metrics: &mut Vec<Metric>,
        mut train: Option<&mut TrainBody>,
    ) {
        // Note parse errors first, to suppress errors about names that those statements may have bound.
        for stmt in body {
            match &stmt.kind {
                StmtKind::Bad => env.has_unparsed_names = true,
                StmtKind::Bind { value, .. } if is_bad(value) => env.has_unparsed_axes = true,
                _ => {}
            }
        }

        for stmt in body {
            match &stmt.kind {
                StmtKind::Bind { .. } if self.size.is_too_large() => env.has_unparsed_names = true,
                StmtKind::Bind { name, value } => self.bind(name, value, env),
                StmtKind::Log(entries) => {
                    let target = match &mut train {
                        Some(t) => &mut t.metrics,
                        None => &mut *metrics,
                    };
                    for (name, e) in entries {
                        self.metric(name, e, env, target);
                    }
                }
                StmtKind::Minimize(e) => match &mut train {
                    Some(t) => self.minimize(e, stmt.span, env, t),
                    None => self.report(
                        Diagnostic::error(Code::Misplaced, stmt.span, "`minimize` is outside `train`")
                            .help("only `train m { … minimize e … }` changes a model"),
                    ),
                },
                StmtKind::Train { model, over, options, body } => match (&train, self.body.as_ref().map(|b| b.scope)) {
                    (None, Some(Scope::Step)) => {
                        self.train((model, over.as_ref()), options, body, stmt.span, env);
                    }
                    _ => {
                        let place = self.context_name();
                        self.report(
                            Diagnostic::error(
                                Code::Misplaced,
                                model.span,
                                format!("`train {}` cannot appear in {place}", model.text),
                            )
                            .help("`train` belongs in `step`"),
                        );
                    }
                },
                StmtKind::Assert { condition, message } => {
                    let assertion = self.assertion(condition, message.as_ref(), env);
                    match &mut train {
                        Some(block) => block.assertions.extend(assertion),
                        None => self.graph.assertions.extend(assertion),
                    }
                }
                StmtKind::Rows { name, of, cond, options } => self.rows(name, of, cond, options, env),
                StmtKind::Next { name, value } => self.next(name, value, stmt.span, env),
                StmtKind::Bad => {}
            }
        }
    }

    fn metric(&mut self, name: &Name, value: &Expr, env: &mut Env, metrics: &mut Vec<Metric>) {
        let name = &Name { text: self.qualified(&name.text), span: name.span };
        let is_eval = matches!(self.body.as_ref().map(|b| b.scope), Some(Scope::Eval(_)));
        let first = self.effects.logged.iter().find(|(in_eval, logged, _)| *in_eval == is_eval && *logged == name.text);
        if let Some((_, _, first)) = first {
            let first = *first;
            let line = self.line(first);
            self.report(
                Diagnostic::error(
                    Code::DuplicateName,
                    name.span,
                    format!("`{}` is already logged on line {line}", name.text),
                )
                .label(first, "logged here")
                .help(if is_eval {
                    "the metrics of all evaluations share one namespace; choose another name"
                } else {
                    "the metrics of `step` and of its `train` blocks share one namespace; choose another name"
                }),
            );
            return;
        }

        self.effects.logged.push((is_eval, name.text.clone(), name.span));
        let expr = self.scalar(value, env, &format!("`log {}`", name.text));
        if let Some(expr) = expr {
            metrics.push(Metric { name: name.text.clone(), expr, span: name.span });
        }
    }

    /// Lowers an expression that must be a scalar number; otherwise E032, with the usual reductions as help.
    pub(crate) fn scalar(&mut self, expr: &Expr, env: &mut Env, context: &str) -> Option<ExprRef> {
        let x = self.expr(expr, env)?;
        let axes = self.ty(x).axes.clone();
        if !self.is_number(x) && !axes.is_empty() {
            // Ask for "one number", which gives no hint about converting a boolean: the missing reduction would convert
            // it.
            self.wrong_type::<()>(context, "one number", x, expr.span);
            return None;
        }
        if !self.is_number(x) {
            return self.wrong_type(context, "a number", x, expr.span);
        }
        self.check_scalar(x, expr.span, context)?;
        Some(x)
    }

    /// E032 for a number that still has axes.
    pub(crate) fn check_scalar(&mut self, x: ExprRef, at: Span, context: &str) -> Option<()> {
        let axes = self.ty(x).axes.clone();
        if axes.is_empty() {
            return Some(());
        }

        let shown = self.show_axes(&axes);
        let text = self.quote(at).trim_matches('`').to_string();
        // `quote` gives "this" for an expression that is too long to repeat.
        let x = if text == "this" { "x" } else { &text };
        let ragged = axes.iter().copied().find(|a| self.is_ragged(*a));
        let help = match ragged {
            Some(tokens) => {
                let rest: Vec<_> = axes.iter().copied().filter(|a| *a != tokens).collect();
                let tokens = self.axis_name(tokens);
                let rest = self.show_axes(&rest);
                format!("per token: `mean({x}, {shown})`; per response: `mean(mean({x}, {tokens}), {rest})`")
            }
            None => format!("`mean({x}, {shown})`"),
        };
        self.fail(
            Diagnostic::error(
                Code::NotAScalar,
                at,
                format!("{context} needs one number; this still has axes `{shown}`"),
            )
            .help(help),
        )
    }

    /// Lowers `name = value`.
    fn bind(&mut self, name: &Name, value: &Expr, env: &mut Env) {
        if !self.check_name_free(name, env) {
            // The value is still checked for its own errors. Later uses of the name are ambiguous.
            let _ = self.bound_value(name, value, env);
            if let Some(local) = env.find(&name.text) {
                local.val = Val::Poison;
                local.used = true;
            }
            return;
        }

        // From here on, the name is no longer among those that are bound further down.
        let position = env.later.iter().position(|(n, s)| *n == name.text && *s == name.span);
        let declaration = position.map(|i| env.later.remove(i));
        if declaration.is_some() && mentions(value, &name.text) && self.modules.item(&name.text, env.module).is_none() {
            self.report(
                Diagnostic::error(Code::Cycle, name.span, format!("`{0}` depends on itself: `{0}` → `{0}`", name.text))
                    .help("names cannot be reassigned; choose another name for the new value"),
            );
            env.push(name, Val::Poison, LocalKind::Binding);
            if let Some(l) = env.find(&name.text) {
                l.used = true;
            }
            return;
        }

        let limit_reads = self.draft.limit_reads;
        let val = self.bound_value(name, value, env).unwrap_or(Val::Poison);
        if self.draft.limit_reads > limit_reads && matches!(val, Val::Expr(expr) if self.as_const(expr).is_some()) {
            self.draft.limit_bindings.push(name.span);
        }
        self.record_val(name.span, Some(name.span), &val);
        self.list_binding(name, &val);
        env.push(name, val, LocalKind::Binding);
    }

    /// Lowers the right side of a binding. A call there becomes a node with the binding's name.
    fn bound_value(&mut self, name: &Name, value: &Expr, env: &mut Env) -> Option<Val> {
        let mut inner = value;
        while let ExprKind::Paren(e) = &inner.kind {
            inner = e;
        }

        let val = match &inner.kind {
            ExprKind::Call { callee, args, axes } => {
                let item = self.callee_item(callee, args, env.module);
                self.record_callee(callee, env.module);
                match (item, Builtin::named(&callee.text)) {
                    (None, Some(Builtin::Generate)) => {
                        let val = self.generate(inner.span, callee, args, axes, env, name);
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(Builtin::Split)) => {
                        let val = self.split(inner.span, callee, args, axes, env, name);
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(Builtin::Latest)) => {
                        let val = self.latest(inner.span, callee, args, axes, env, name);
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(Builtin::Answer)) => {
                        let val = self.answer(inner.span, callee, args, axes, env, name);
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(Builtin::Pass(output))) if axes.is_empty() => {
                        return self.forward_call(output, inner.span, callee, args, env, Some(name));
                    }
                    (None, Some(Builtin::Pass(ForwardOutput::Logp))) => {
                        let val = self.distribution(inner.span, callee, args, axes, env, Some(name));
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(builtin @ (Builtin::Pick | Builtin::Top))) if axes.is_empty() => {
                        self.select_along(builtin, inner.span, callee, args, env, Some(name))?
                    }
                    (Some(Def::Score), _) if axes.is_empty() => {
                        self.task_score(inner.span, callee, args, env, Some(name))?
                    }
                    (Some(Def::Reward(reward)), _) if !self.differs_by_task(callee, env) => {
                        return self.add_reward_node(reward, inner.span, callee, args, env, Some(name)).map(Val::Expr);
                    }
                    _ => self.val(value, env)?,
                }
            }
            ExprKind::Member { axes, .. } => self.val(value, env).or_else(|| poison_axes(axes, env))?,
            _ => self.val(value, env)?,
        };

        match val {
            // Inside `train` a binding stays part of the loss expression, and a value over the vocabulary is never
            // stored.
            Val::Expr(x)
                if self.train_block.is_none() && self.draft.vocabulary.axis(x).is_none() && self.is_computed(x) =>
            {
                Some(Val::Expr(self.add_map_node(name, x, value.span)))
            }
            Val::Model(_) | Val::Served(_) | Val::Axis(_) | Val::Axes(_) => self.alias_error(name, val, value.span),
            val => Some(val),
        }
    }

    /// E017: models and axes cannot be aliased.
    fn alias_error(&mut self, name: &Name, val: Val, at: Span) -> Option<Val> {
        let text = self.quote(at);
        let actual = self.describe_val(&val);
        let help = match val {
            Val::Model(_) => format!(
                "a model cannot be aliased; `model {} = frozen({})` keeps a copy of its initial weights",
                name.text,
                text.trim_matches('`')
            ),
            Val::Served(_) => "a model cannot be aliased; use its own name".to_string(),
            _ => "an axis is named where it is used, as in `mean(x, T)`".to_string(),
        };
        self.fail(
            Diagnostic::error(
                Code::WrongType,
                at,
                format!("{text} is {actual}, but only values can be bound to a name"),
            )
            .help(help),
        )
    }

    /// Creates a `Map` node for a bound expression.
    pub(crate) fn add_map_node(&mut self, name: &Name, x: ExprRef, span: Span) -> ExprRef {
        let ty = self.ty(x).clone();
        let value = self.value(&name.text, ty.clone(), name.span);
        let scope = self.body.as_ref().map_or(Scope::Step, |b| b.scope);
        self.draft.nodes.push(Node { name: name.text.clone(), scope, kind: NodeKind::Map { expr: x, value }, span });
        let bound = self.emit(Op::Value(value), vec![], ty, name.span);
        self.count_binding(bound, x, name.span);
        bound
    }

    /// Whether an expression needs a node to compute it. That is so if it depends on the output of a node, on token
    /// positions or on a state, and is not itself such an output.
    pub(crate) fn is_computed(&self, x: ExprRef) -> bool {
        if matches!(self.graph.expr(x).op, Op::Value(_)) {
            return false;
        }

        let mut pending = vec![x];
        let mut seen = std::collections::BTreeSet::new();
        while let Some(id) = pending.pop() {
            let expr = self.graph.expr(id);
            if matches!(expr.op, Op::Value(_) | Op::Index(_) | Op::AtLast(_) | Op::State(_)) {
                return true;
            }
            pending.extend(expr.args.iter().copied().filter(|a| seen.insert(*a)));
        }
        false
    }
}
