//! Bodies of `step` and `eval`, statement by statement.

use crate::ast::{self, AxisBinder, Expr, ExprKind, Name, Stmt, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisSize, Builtin, Eval, ExprRef, ForwardOutput, Metric, Node, NodeKind, Op, RowOrder, Schedule, Scope,
};
use crate::source::Span;

use super::args::{ROWS, label};
use super::train::TrainBody;
use super::tree::{bound_names, is_bad, mentions, poison_axes};
use super::{Body, Def, Env, LocalKind, Sema, Val};

impl Sema<'_> {
    pub(crate) fn step(&mut self, step: &ast::Step, span: Span) {
        self.schedule(&step.options, step.batches[0].over.span);
        let mut env = self.open(Scope::Step, &step.body, span);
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
        self.close(env);
    }

    pub(crate) fn evaluation(&mut self, eval: &ast::Eval, span: Span) {
        let index = self.graph.evals.len() as u32;
        let every = self.integer(&eval.every, &mut Env::of(0), "every", (1, ROWS));
        let Some(data) = self.dataset(&eval.over).and_then(|data| {
            self.not_a_pool(data, eval.over.span, "be evaluated on", "evaluate on a file of held-out rows")
        }) else {
            return;
        };
        let size = match &eval.axes[..] {
            [] => AxisSize::Rows(data),
            [AxisBinder { size: None, .. }] => AxisSize::Rows(data),
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] if self.is_switched_off(n) => AxisSize::Rows(data),
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] => {
                AxisSize::Fixed(self.integer(n, &mut Env::of(0), "rows", (1, ROWS)).unwrap_or(1))
            }
            [a, ..] => {
                self.report(Diagnostic::error(
                    Code::AxisBracket,
                    a.span,
                    "`eval` takes its rows along one axis of fixed size, or all of them",
                ));
                AxisSize::Rows(data)
            }
        };
        let name = eval.axes.first().map(|a| &a.name);
        let mut env = self.open(Scope::Eval(index), &eval.body, span);
        self.load_rows(data, name, size, span, &mut env);
        let mut metrics = vec![];
        self.statements(&eval.body, &mut env, &mut metrics, None);
        metrics.extend(self.take_score_metrics());
        self.graph.evals.push(Eval { every: every.unwrap_or(1), metrics, span });
        self.close(env);
    }

    fn schedule(&mut self, options: &[ast::Arg], at: Span) {
        let callee = Name { text: "step".into(), span: at };
        if let Some(word) =
            options.iter().filter_map(|arg| arg.label.as_ref()).find(|l| matches!(l.text.as_str(), "by" | "weight"))
        {
            let d = Diagnostic::error(Code::WrongArguments, word.span, format!("`{}` belongs to a dataset", word.text));
            return self.report(
                d.help(format!("write it without the comma and the colon: `step over d[B: 4] {} …`", word.text)),
            );
        }
        let slots = [label("iterations"), label("epochs"), label("shuffle")];
        let Some(found) = self.arguments(&callee, options, &slots) else {
            return;
        };
        if let Some(e) = found[2]
            && self.bool_of(e, &mut Env::of(0), "shuffle") == Some(false)
        {
            self.graph.order = RowOrder::Data;
        }
        let length = match found[..2] {
            [Some(n), epochs @ Some(_)] if self.is_switched_off(n) => [None, epochs],
            [Some(n), Some(epochs)] if self.names_param(n) => {
                self.integer(epochs, &mut Env::of(0), "epochs", (1, ROWS));
                [Some(n), None]
            }
            _ => [found[0], found[1]],
        };
        let schedule = match length {
            [Some(n), None] => self.integer(n, &mut Env::of(0), "iterations", (1, ROWS)).map(Schedule::Iterations),
            [None, Some(n)] => self.integer(n, &mut Env::of(0), "epochs", (1, ROWS)).map(Schedule::Epochs),
            [Some(n), Some(e)] => self.fail(
                Diagnostic::error(
                    Code::WrongArguments,
                    e.span,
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

    fn open(&mut self, scope: Scope, body: &[Stmt], span: Span) -> Env {
        self.body = Some(Body { scope, batches: vec![] });
        Env { columns: true, later: bound_names(body), ..Env::of(self.module_of(span)) }
    }

    fn close(&mut self, env: Env) {
        self.warn_unused(&env, 0);
        self.body = None;
    }

    /// Whether `first` is a binding of the step, outside the current `train` block.
    fn shadows(&self, first: Option<Span>) -> bool {
        match (&self.live, first) {
            (Some(live), Some(first)) => !live.block.range().contains(&(first.lo as usize)),
            _ => false,
        }
    }

    /// E011 unless the name is free here.
    pub(crate) fn free_name(&mut self, name: &Name, env: &mut Env) -> bool {
        // The default evaluation must serve a task with any columns.
        let own_data = self.datasets().filter(|data| data.span.file == name.span.file);
        let column = own_data.flat_map(|data| &data.columns).find(|c| c.name == name.text);
        let local = env.find(&name.text).map(|l| (l.span, l.kind));
        if let (Some((first, LocalKind::Binding)), true) = (local, self.shadows(local.map(|(s, _)| s))) {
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
                if let Some(Def::State(_)) = self.item(&name.text, env.module) {
                    return self.state_bound(name, first);
                }
                self.duplicate(name, first);
                false
            }
            None => true,
        }
    }

    /// E011 for rebinding a state, whose next value is set with `next`.
    fn state_bound(&mut self, name: &Name, first: Span) -> bool {
        let n = &name.text;
        let before = Span { lo: 0, hi: name.span.lo, ..name.span };
        let found =
            Diagnostic::error(Code::DuplicateName, name.span, format!("`{n}` is a state; `{n} = …` binds a new name"))
                .label(first, "declared here")
                .help(format!("use `next {n} = …` to set its value for the next iteration"));
        // The fix applies only if the name begins a statement.
        let line = self.sources.get(name.span.file).slice(before);
        let alone = line.trim_end_matches([' ', '\t']).ends_with(['\n', '{']);
        self.report(if alone {
            found.fix("write `next`", vec![(Span { hi: name.span.lo, ..name.span }, "next ".into())])
        } else {
            found
        });
        false
    }

    pub(crate) fn statements(
        &mut self,
        body: &[Stmt],
        env: &mut Env,
        metrics: &mut Vec<Metric>,
        mut train: Option<&mut TrainBody>,
    ) {
        for stmt in body {
            match &stmt.kind {
                StmtKind::Bad => env.lost_names = true,
                StmtKind::Bind { value, .. } if is_bad(value) => env.lost_axes = true,
                _ => {}
            }
        }
        for stmt in body {
            match &stmt.kind {
                StmtKind::Bind { .. } if self.is_too_large() => env.lost_names = true,
                StmtKind::Bind { name, value } => self.bind(name, value, env),
                StmtKind::Log(entries) => {
                    let into = match &mut train {
                        Some(t) => &mut t.metrics,
                        None => &mut *metrics,
                    };
                    for (name, e) in entries {
                        self.metric(name, e, env, into);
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
                        let place = self.place();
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

    fn metric(&mut self, name: &Name, e: &Expr, env: &mut Env, into: &mut Vec<Metric>) {
        let eval = matches!(self.body.as_ref().map(|b| b.scope), Some(Scope::Eval(_)));
        let first = self.logged.iter().find(|(e, n, _)| *e == eval && *n == name.text);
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
                .help(if eval {
                    "the metrics of all evaluations share one namespace; choose another name"
                } else {
                    "the metrics of `step` and of its `train` blocks share one namespace; choose another name"
                }),
            );
            return;
        }
        self.logged.push((eval, name.text.clone(), name.span));
        let expr = self.scalar(e, env, &format!("`log {}`", name.text));
        if let Some(expr) = expr {
            into.push(Metric { name: name.text.clone(), expr, span: name.span });
        }
    }

    /// Lowers an expression that must be a scalar number; otherwise E032, with the usual reductions as help.
    pub(crate) fn scalar(&mut self, e: &Expr, env: &mut Env, who: &str) -> Option<ExprRef> {
        let x = self.expr(e, env)?;
        let axes = self.ty(x).axes.clone();
        if !self.is_number(x) && !axes.is_empty() {
            // The missing reduction would also convert a boolean to a number.
            self.wrong_type::<()>(who, "one number", x, e.span);
            return None;
        }
        if !self.is_number(x) {
            return self.wrong_type(who, "a number", x, e.span);
        }
        self.one_number(x, e.span, who)?;
        Some(x)
    }

    /// E032 for a number that still has axes.
    pub(crate) fn one_number(&mut self, x: ExprRef, at: Span, who: &str) -> Option<()> {
        let axes = self.ty(x).axes.clone();
        if axes.is_empty() {
            return Some(());
        }
        let shown = self.show_axes(&axes);
        let text = self.quote(at).trim_matches('`').to_string();
        let x = if text == "this" { "x" } else { &text };
        let ragged = axes.iter().copied().find(|a| self.is_ragged(*a));
        let help = match ragged {
            Some(t) => {
                let rest: Vec<_> = axes.iter().copied().filter(|a| *a != t).collect();
                let t = self.axis_name(t);
                let rest = self.show_axes(&rest);
                format!("per token: `mean({x}, {shown})`; per response: `mean(mean({x}, {t}), {rest})`")
            }
            None => format!("`mean({x}, {shown})`"),
        };
        self.fail(
            Diagnostic::error(Code::NotAScalar, at, format!("{who} needs one number; this still has axes `{shown}`"))
                .help(help),
        )
    }

    fn bind(&mut self, name: &Name, value: &Expr, env: &mut Env) {
        if !self.free_name(name, env) {
            // The value is still checked for its own errors. Later uses of the name are ambiguous.
            let _ = self.bound_value(name, value, env);
            if let Some(local) = env.find(&name.text) {
                (local.val, local.used) = (Val::Poison, true);
            }
            return;
        }
        let position = env.later.iter().position(|(n, s)| *n == name.text && *s == name.span);
        let own = position.map(|i| env.later.remove(i));
        if own.is_some() && mentions(value, &name.text) && self.item(&name.text, env.module).is_none() {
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
        let val = self.bound_value(name, value, env).unwrap_or(Val::Poison);
        self.record_val(name.span, Some(name.span), &val);
        self.list_binding(name, &val);
        env.push(name, val, LocalKind::Binding);
    }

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
                        return self.score(output, inner.span, callee, args, env, Some(name));
                    }
                    (None, Some(Builtin::Pass(ForwardOutput::Logp))) => {
                        let val = self.distribution(inner.span, callee, args, axes, env, Some(name));
                        return val.or_else(|| poison_axes(axes, env));
                    }
                    (None, Some(b @ (Builtin::Pick | Builtin::Top))) if axes.is_empty() => {
                        self.select_along(b, inner.span, callee, args, env, Some(name))?
                    }
                    (Some(Def::Score), _) if axes.is_empty() => {
                        self.task_score(inner.span, callee, args, env, Some(name))?
                    }
                    (Some(Def::Reward(r)), _) => {
                        return self.reward_named(r, inner.span, callee, args, env, Some(name)).map(Val::Expr);
                    }
                    _ => self.val(value, env)?,
                }
            }
            _ => self.val(value, env)?,
        };
        match val {
            Val::Expr(x) if self.live.is_none() && self.vocabulary.axis(x).is_none() && self.is_computed(x) => {
                Some(Val::Expr(self.map(name, x, value.span)))
            }
            Val::Model(_) | Val::Axis(_) | Val::Axes(_) => self.alias_error(name, val, value.span),
            val => Some(val),
        }
    }

    /// E017: models and axes cannot be aliased.
    fn alias_error(&mut self, name: &Name, val: Val, at: Span) -> Option<Val> {
        let text = self.quote(at);
        let is = self.describe_val(&val);
        let help = match val {
            Val::Model(_) => format!(
                "a model cannot be aliased; `model {} = frozen({})` keeps a copy of its initial weights",
                name.text,
                text.trim_matches('`')
            ),
            _ => "an axis is named where it is used, as in `mean(x, T)`".to_string(),
        };
        self.fail(
            Diagnostic::error(Code::WrongType, at, format!("{text} is {is}, but only values can be bound to a name"))
                .help(help),
        )
    }

    /// Creates a `Map` node for a bound expression.
    pub(crate) fn map(&mut self, name: &Name, x: ExprRef, span: Span) -> ExprRef {
        let ty = self.ty(x).clone();
        let value = self.value(&name.text, ty.clone(), name.span);
        let scope = self.body.as_ref().map_or(Scope::Step, |b| b.scope);
        self.nodes.push(Node { name: name.text.clone(), scope, kind: NodeKind::Map { expr: x, value }, span });
        let bound = self.emit(Op::Value(value), vec![], ty, name.span);
        self.count_binding(bound, x, name.span);
        bound
    }

    /// Whether an expression needs computing: it is neither an existing value nor a constant of the run.
    pub(crate) fn is_computed(&self, x: ExprRef) -> bool {
        let mut open = vec![x];
        let mut seen = std::collections::BTreeSet::new();
        while let Some(e) = open.pop() {
            let expr = self.graph.expr(e);
            if matches!(expr.op, Op::Value(_) | Op::Index(_) | Op::AtLast(_) | Op::State(_)) {
                return !matches!(self.graph.expr(x).op, Op::Value(_));
            }
            open.extend(expr.args.iter().copied().filter(|a| seen.insert(*a)));
        }
        false
    }
}
