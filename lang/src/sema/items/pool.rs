//! Pools: their declaration, their columns, and `append`.
//!
//! A *pool* is a dataset that starts empty and that the step fills with `next kept = append(…)`, like a replay buffer. A
//! *cell* is the value of one column in one row. It may have group axes, as in `adv: float[G]`.
//!
//! A `rollout` column has the axes, the model and the temperature of the rollout that a later `append` stores in it.

use crate::ast::{self, Arg, AxisPattern, Expr, ExprKind, ItemKind, Name, StmtKind, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Append, AxisId, Binary, Const, Data, DataFormat, DataId, Elem, ExprRef, Node, NodeKind, Pool, PoolColumn, Rollout,
    RolloutId, Scope, Selection,
};
use crate::sema::exprs::args::{MAX_ROWS, label, required};
use crate::sema::{Batch, Env, PROGRAM, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers `pool(size: 512, per: sums) { said: rollout, adv: float[G] }`.
    pub(crate) fn pool(&mut self, item: &ast::Data, callee: &Name, args: &[Arg]) -> Option<Data> {
        let [size_arg, per_arg] = self.fixed_arguments(callee, args, &[required("size"), label("per")])?;
        let size = self.integer(size_arg?, &mut Env::of_program(), "size", (1, MAX_ROWS))?;
        let per = match per_arg {
            Some(Expr { kind: ExprKind::Name(text), span, .. }) => {
                Some(self.dataset(&Name { text: text.clone(), span: *span })?)
            }
            Some(expr) => return self.bad_option(expr, "per", "the name of a dataset"),
            None => None,
        };

        // The graph's columns have only element types. `column_type` reads rollouts and axes from the declaration.
        let mut plain = item.clone();
        for column in &mut plain.columns {
            if is_rollout(&column.ty) {
                column.ty.kind = TypeKind::Name("json".into());
            }
            column.ty.axes = None;
        }

        Some(Data {
            name: item.name.text.clone(),
            format: DataFormat::Pool,
            path: format!("pool {}", item.name.text),
            split: None,
            config: None,
            columns: self.declared_columns(&plain)?,
            pool: Some(Pool { size, per }),
            has_python_reward: false,
            options: Default::default(),
            span: item.name.span,
            path_span: item.source.span,
        })
    }

    /// E025 if a pool is used where only an ordinary dataset is allowed.
    pub(crate) fn check_not_pool(&mut self, data: DataId, at: Span, role: &str, help: &str) -> Option<DataId> {
        match self.graph.pool(data) {
            Some(_) => self.fail(Diagnostic::error(Code::Misplaced, at, format!("a pool cannot {role}")).help(help)),
            None => Some(data),
        }
    }

    /// Checks a pool's position on the `step` line: it cannot be first, and it must follow the dataset of its `per:`.
    pub(crate) fn check_pool_position(&mut self, data: DataId, name: &Name) -> Option<DataId> {
        match self.graph.pool(data).and_then(|pool| pool.per) {
            _ if self.batches().is_empty() => self.check_not_pool(
                data,
                name.span,
                "be the first dataset of a step",
                "it starts empty; write another dataset before it, or a `range(…)`",
            ),
            Some(per) if self.batch_of(per).is_none() => self.check_not_pool(
                data,
                name.span,
                "be read without the dataset of its `per:`",
                "write that one before it",
            ),
            _ => Some(data),
        }
    }

    /// Fails with E010 if `name` is a column of a pool, which must be written as `POOL.name`.
    pub(crate) fn check_not_pool_column(&mut self, name: &str, span: Span) -> Option<()> {
        let mut datasets = self.batches().iter().map(|batch| &self.graph.data[batch.data.0 as usize]);
        let Some(pool) = datasets.find(|data| data.pool.is_some() && data.columns.iter().any(|c| c.name == name))
        else {
            return Some(());
        };
        let qualified_name = format!("{}.{name}", pool.name);
        let diagnostic = Diagnostic::error(Code::UnknownName, span, format!("no name `{name}` here"))
            .help(format!("the pool's column is `{qualified_name}`"));
        self.fail(diagnostic.guess(format!("use `{qualified_name}`"), vec![(span, qualified_name)]))
    }

    /// Lowers `kept.adv`, `kept.said`.
    pub(crate) fn pool_column(&mut self, batch: Batch, index: usize, name: &Name, env: &mut Env) -> Option<Val> {
        let ty = self.column_type(batch.data, index)?;
        if is_rollout(&ty) {
            return self.pooled_rollout(batch, index, name, env).map(Val::Rollout);
        }
        let axes = self.cell_axes(&ty, name.span, env)?;
        self.column_of(batch, &name.text, &axes).map(Val::Expr)
    }

    /// Lowers `next kept = append([B, G], said: roll, where: r > 0)`.
    pub(crate) fn append(&mut self, data: DataId, value: &Expr, span: Span, env: &mut Env) -> Option<()> {
        let pool = self.graph.data[data.0 as usize].clone();
        let (callee, args) = match &value.kind {
            ExprKind::Call { callee, args, axes } if callee.text == "append" && axes.is_empty() => (callee, args),
            ExprKind::Bad => return None,
            _ => {
                return self.fail(
                    Diagnostic::error(Code::WrongType, value.span, "a pool gets its rows from `append`")
                        .help(append_example(&pool)),
                );
            }
        };
        self.record_callee(callee, PROGRAM);

        let slots = Vec::from_iter(
            [required("axes"), label("where")].into_iter().chain(pool.columns.iter().map(|c| label(&c.name))),
        );
        let matched = self.arguments(callee, args, &slots)?;
        let (&[axes_arg, where_arg], column_args) = matched.split_first_chunk()?;
        let axes = self.appended_axes(&pool, axes_arg?, env)?;

        // For a row subset, start from its condition, which determines how many rows it has.
        let mut condition = self.subset_condition(axes[0]).unwrap_or_else(|| self.constant(&Const::Bool(true), span));
        if let Some(expr) = where_arg {
            let filter = self.cell(expr, ("where", Elem::Bool), &axes, env)?;
            condition = self.elementwise(Binary::And, (condition, span), (filter, expr.span), Elem::Bool, span)?;
        }

        let mut values = vec![];
        let mut rollouts = vec![];
        for (index, (column, given)) in pool.columns.iter().zip(column_args).enumerate() {
            let Some(expr) = given else {
                return self.fail(
                    Diagnostic::error(
                        Code::WrongArguments,
                        callee.span,
                        format!("`append` lacks the column `{}`", column.name),
                    )
                    .help(append_example(&pool)),
                );
            };
            let ty = self.column_type(data, index)?;
            if is_rollout(&ty) {
                let rollout = self.appended_rollout(expr, &axes, env)?;
                self.link_latest(PoolColumn { data, column: index }, rollout, &axes, expr.span)?;
                rollouts.push((index, rollout));
                continue;
            }

            let cell_axes = self.cell_axes(&ty, expr.span, env)?;
            if cell_axes.iter().any(|a| axes.contains(a)) {
                let error = Diagnostic::error(
                    Code::WrongKindOfAxis,
                    ty.span,
                    format!("`{}` has an axis along which `append` makes rows", column.name),
                );
                return self.fail(
                    error.label(axes_arg?.span, "a row for each of these").help("remove the axis from one of the two"),
                );
            }
            let cell = self.cell(expr, (&column.name, column.elem), &[&axes[..], &cell_axes].concat(), env)?;
            values.push((index, cell, cell_axes));
        }

        let kind = NodeKind::Append(Append { data, axes, condition, values, rollouts });
        self.draft.nodes.push(Node { name: format!("next {}", pool.name), scope: Scope::Step, kind, span });
        Some(())
    }

    /// L001 and L011: pools that the step does not read, or does not fill.
    pub(crate) fn warn_unused_pools(&mut self) {
        for (id, pool) in (0..).map(DataId).zip(self.graph.data.clone()).filter(|(_, data)| data.pool.is_some()) {
            let name = &pool.name;
            let reads_pool = |node: &Node| match node.kind {
                NodeKind::Load { data, .. } => data == id,
                NodeKind::Latest { of, .. } | NodeKind::Select { by: Selection::Latest(of), .. } => of.data == id,
                _ => false,
            };
            if !self.draft.nodes.iter().any(reads_pool) {
                self.report(
                    Diagnostic::warning(Code::UnusedBinding, pool.span, format!("`{name}` is never used"))
                        .help(format!("add `{name}[R: 4]` to the `step` line")),
                );
            } else if !self.effects.nexts.iter().any(|(updated, _)| updated == name) {
                self.report(
                    Diagnostic::warning(Code::UnchangingState, pool.span, format!("`{name}` stays empty"))
                        .help(append_example(&pool)),
                );
            }
        }
    }

    /// The type of a pool's column as it is declared.
    pub(crate) fn column_type(&self, data: DataId, index: usize) -> Option<ast::Type> {
        let declared = self.graph.data[data.0 as usize].columns[index].span;
        self.modules[PROGRAM].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Data(pool) => Some(pool.columns.iter().find(|c| c.name.span == declared)?.ty.clone()),
            _ => None,
        })
    }

    /// Resolves the axis names in a column's type, such as the `G` of `float[G]`, in the scope where the column is
    /// `used`.
    pub(crate) fn cell_axes(&mut self, ty: &ast::Type, used: Span, env: &mut Env) -> Option<Vec<AxisId>> {
        let mut axes = vec![];
        for pattern in ty.axes.iter().flatten() {
            let local = match pattern {
                AxisPattern::Name(name) => env.find(&name.text),
                AxisPattern::Rest(_) => None,
            };
            match local.map(|l| &l.val) {
                Some(Val::Axis(a)) if self.is_group_axis(*a) => axes.push(*a),
                Some(Val::Poison) => return None,
                _ => {
                    let error = Diagnostic::error(
                        Code::NoSuchAxis,
                        used,
                        format!("the axes of {} are not group axes of the lines above", self.quote(ty.span)),
                    );
                    return self.fail(error.label(ty.span, "declared here").help("a column can have axes such as `G`, and be used below their `generate`; it has no row or token axis"));
                }
            }
        }
        Some(self.sorted_axes(axes))
    }

    /// The rollout of a pool's column, whose `Select` node is added on first use.
    fn pooled_rollout(&mut self, batch: Batch, index: usize, name: &Name, env: &mut Env) -> Option<RolloutId> {
        let pool = self.graph.data[batch.data.0 as usize].clone();
        let qualified_name = format!("{}.{}", pool.name, name.text);
        if let Some(known) = self.graph.rollouts.iter().position(|r| r.name == qualified_name) {
            return Some(RolloutId(known as u32));
        }

        let (source, appended_axes) = self.peek_append(&pool.name, &name.text).unwrap_or_default();
        let from = match env.find(&source).map(|l| &l.val) {
            Some(Val::Rollout(r)) => *r,
            Some(Val::Poison) => return None,
            _ if !source.is_empty() => {
                let error = Diagnostic::error(
                    Code::Misplaced,
                    name.span,
                    format!("`{qualified_name}` is read above `{source}`, which fills it"),
                );
                return self.fail(error.help(
                    "for the `step` line and for prompts, append a column of numbers or texts, as in `born: iteration`",
                ));
            }
            _ => {
                let error = Diagnostic::error(
                    Code::Misplaced,
                    name.span,
                    format!("`{qualified_name}` is read above the rollout that fills it"),
                );
                return self.fail(error.help(format!(
                    "bind a rollout to a name first, and pass that name to `append`, {}",
                    append_example(&pool)
                )));
            }
        };

        // The axes along which `append` makes rows become the pool's row axis. The source's other axes are kept.
        let original = self.graph.rollout(from).clone();
        let is_kept = |a: &AxisId| !appended_axes.iter().any(|name| name == self.axis_name(*a));
        let mut pooled = Rollout {
            name: qualified_name,
            rows: batch.rows,
            over: original.over.into_iter().filter(is_kept).collect(),
            group: original.group.filter(is_kept),
            tokens: original.tokens,
        };
        pooled.tokens = self.derived_axis(original.tokens, &pooled.name, original.rows, None);
        self.graph.axes[pooled.tokens.0 as usize].parents = pooled.axes();
        Some(self.derived_rollout(from, Selection::Pooled(index), pooled, Scope::Step, name.span))
    }

    /// Looks ahead in the syntax tree to a pool's `append`, which may not be lowered yet. For `append([B, G], said:
    /// roll)` and the column `said`, it returns the names `roll` and `[B, G]`.
    pub(crate) fn peek_append(&self, pool: &str, column: &str) -> Option<(String, Vec<String>)> {
        let args = self.written_step()?.body.iter().find_map(|stmt| match &stmt.kind {
            StmtKind::Next { name, value: Expr { kind: ExprKind::Call { args, .. }, .. } } if name.text == pool => {
                Some(args)
            }
            _ => None,
        })?;
        let labelled = |wanted: &str| args.iter().find(|arg| arg.label.as_ref().map_or("axes", |l| &l.text) == wanted);
        Some((names(&labelled(column)?.value).pop()?, names(&labelled("axes")?.value)))
    }

    /// Resolves the first argument of `append` to a row axis followed by any group axes.
    fn appended_axes(&mut self, pool: &Data, expr: &Expr, env: &mut Env) -> Option<Vec<AxisId>> {
        let named = self.axes_argument(expr, env, None, "appended along")?;
        let axes = self.sorted_axes(named.into_iter().map(|(a, _)| a).collect());
        let per = pool.pool?.per.and_then(|per| self.batch_of(per));
        let is_source = |rows: AxisId| self.is_rows(rows) && per.is_none_or(|per| per.rows == self.graph.origin(rows));
        match &axes[..] {
            [rows, groups @ ..] if is_source(*rows) && groups.iter().all(|a| self.is_group_axis(*a)) => Some(axes),
            _ => {
                let error = Diagnostic::error(
                    Code::WrongKindOfAxis,
                    expr.span,
                    "`append` takes one row axis, and any group axes",
                );
                self.fail(error.help("`B` adds a row per prompt, and `[B, G]` one per response; with `per:` the rows are those of that dataset"))
            }
        }
    }

    /// Resolves the value of a `rollout` column. The rollout must have all of `axes`, but the first of them may be a
    /// subset of its rows.
    fn appended_rollout(&mut self, expr: &Expr, axes: &[AxisId], env: &mut Env) -> Option<RolloutId> {
        if let Val::Rollout(rollout) = self.val(expr, env)? {
            let rollout_axes = self.graph.rollout(rollout).axes();
            let mut supersets = std::iter::successors(Some(axes[0]), |a| self.graph.axis(*a).of);
            if supersets.any(|rows| rows == rollout_axes[0]) && axes[1..].iter().all(|a| rollout_axes.contains(a)) {
                return Some(rollout);
            }
        }

        let error = Diagnostic::error(
            Code::WrongType,
            expr.span,
            format!("{} is not a rollout over `{}`", self.quote(expr.span), self.show_axes(axes)),
        );
        self.fail(error.help("pass the rollout of `generate`, and choose among its responses with `where:`"))
    }

    /// Lowers a cell: a value of the column's type whose axes are among `axes`.
    pub(crate) fn cell(
        &mut self,
        expr: &Expr,
        (column, elem): (&str, Elem),
        axes: &[AxisId],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let x = self.expr_as(elem, expr, env)?;
        let x = self.narrow_to(x, axes[0]);
        if self.elem(x) != elem && (elem, self.elem(x)) != (Elem::Float, Elem::Int) {
            let error = Diagnostic::error(
                Code::WrongType,
                expr.span,
                format!("`{column}` is `{}`, and {} is `{}`", elem.name(), self.quote(expr.span), self.elem(x).name()),
            );
            return self.fail(error.help("convert the value, or change the column's type"));
        }

        let Some(extra_axis) =
            self.ty(x).axes.iter().copied().chain(self.draft.vocabulary.axis(x)).find(|a| !axes.contains(a))
        else {
            return Some(x);
        };

        if axes.iter().any(|a| self.axis_name(*a) == self.axis_name(extra_axis)) {
            let error = Diagnostic::error(
                Code::NotAScalar,
                expr.span,
                format!("{} has only some entries of `{}`", self.quote(expr.span), self.axis_name(extra_axis)),
            );
            return self.fail(error.help(
                "append the whole value, and choose with `where:`; `sum(1, G, upto: -r) <= 2` marks the two best",
            ));
        }
        let error = Diagnostic::error(
            Code::NotAScalar,
            expr.span,
            format!(
                "{} has the axis `{}`, and `{column}` has `{}`",
                self.quote(expr.span),
                self.axis_name(extra_axis),
                self.show_axes(axes)
            ),
        );
        self.fail(error.help("reduce over it; a group axis can also be added to the axes of `append`, or to a column's type as in `float[G]`"))
    }
}

pub(crate) fn is_rollout(ty: &ast::Type) -> bool {
    matches!(&ty.kind, TypeKind::Name(name) if name == "rollout")
}

/// The names in `B` or `[B, G]`.
fn names(expr: &Expr) -> Vec<String> {
    match &expr.kind {
        ExprKind::Name(name) => vec![name.clone()],
        ExprKind::Paren(inner) => names(inner),
        ExprKind::List(entries) => entries.iter().flat_map(names).collect(),
        _ => vec![],
    }
}

fn append_example(pool: &Data) -> String {
    let cells = Vec::from_iter(pool.columns.iter().map(|c| format!(", {}: …", c.name)));
    format!("as in `next {} = append(B{})`", pool.name, cells.concat())
}
