//! Pools: their declaration, their columns, and `append`.
//!
//! A `rollout` column has the axes, the model and the temperature of the rollout that a later `append` stores in it.

use crate::ast::{self, Arg, AxisPattern, Expr, ExprKind, ItemKind, Name, StmtKind, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Append, AxisId, Binary, Const, Data, DataFormat, DataId, Elem, ExprRef, Node, NodeKind, Pool, PoolColumn, Rollout,
    RolloutId, Scope, Selection,
};
use crate::source::Span;

use super::args::{ROWS, label, required};
use super::{Batch, Env, Sema, Val};

impl Sema<'_> {
    /// `pool(size: 512, per: sums) { said: rollout, adv: float[G] }`
    pub(crate) fn pool(&mut self, d: &ast::Data, callee: &Name, args: &[Arg]) -> Option<Data> {
        let found = self.arguments(callee, args, &[required("size"), label("per")])?;
        let size = self.integer(found[0]?, &mut Env::of(0), "size", (1, ROWS))?;
        let per = match found[1] {
            Some(Expr { kind: ExprKind::Name(text), span, .. }) => {
                Some(self.dataset(&Name { text: text.clone(), span: *span })?)
            }
            Some(e) => return self.bad_option(e, "per", "the name of a dataset"),
            None => None,
        };
        let mut plain = d.clone();
        for column in &mut plain.columns {
            if is_rollout(&column.ty) {
                column.ty.kind = TypeKind::Name("json".into());
            }
            column.ty.axes = None;
        }
        Some(Data {
            name: d.name.text.clone(),
            format: DataFormat::Pool,
            path: format!("pool {}", d.name.text),
            split: None,
            config: None,
            columns: self.declared_columns(&plain)?,
            pool: Some(Pool { size, per }),
            has_python_reward: false,
            options: Default::default(),
            span: d.name.span,
            path_span: d.source.span,
        })
    }

    /// E025 if a pool is used where only an ordinary dataset is allowed.
    pub(crate) fn not_a_pool(&mut self, data: DataId, at: Span, role: &str, help: &str) -> Option<DataId> {
        match self.graph.pool(data) {
            Some(_) => self.fail(Diagnostic::error(Code::Misplaced, at, format!("a pool cannot {role}")).help(help)),
            None => Some(data),
        }
    }

    /// Checks that a pool follows another dataset on the `step` line: with `per:`, that dataset.
    pub(crate) fn may_draw(&mut self, data: DataId, name: &Name) -> Option<DataId> {
        match self.graph.pool(data).and_then(|pool| pool.per) {
            _ if self.batches().is_empty() => self.not_a_pool(
                data,
                name.span,
                "be the first dataset of a step",
                "it starts empty; write another dataset before it, or a `range(…)`",
            ),
            Some(per) if self.batch_of(per).is_none() => self.not_a_pool(
                data,
                name.span,
                "be read without the dataset of its `per:`",
                "write that one before it",
            ),
            _ => Some(data),
        }
    }

    /// E010 for the bare name of a pool's column.
    pub(crate) fn unqualified_pool_column(&mut self, name: &str, span: Span) -> Option<()> {
        let mut read = self.batches().iter().map(|batch| &self.graph.data[batch.data.0 as usize]);
        let Some(pool) = read.find(|data| data.pool.is_some() && data.columns.iter().any(|c| c.name == name)) else {
            return Some(());
        };
        let full = format!("{}.{name}", pool.name);
        let d = Diagnostic::error(Code::UnknownName, span, format!("no name `{name}` here"))
            .help(format!("the pool's column is `{full}`"));
        self.fail(d.guess(format!("use `{full}`"), vec![(span, full)]))
    }

    /// `kept.adv`, `kept.said`
    pub(crate) fn pool_column(&mut self, batch: Batch, index: usize, name: &Name, env: &mut Env) -> Option<Val> {
        let ty = self.column_type(batch.data, index)?;
        if is_rollout(&ty) {
            return self.pooled_rollout(batch, index, name, env).map(Val::Rollout);
        }
        let axes = self.cell_axes(&ty, name.span, env)?;
        self.column_of(batch, &name.text, &axes).map(Val::Expr)
    }

    /// `next kept = append([B, G], said: roll, where: r > 0)`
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
        self.record_callee(callee, 0);
        let slots = Vec::from_iter(
            [required("axes"), label("where")].into_iter().chain(pool.columns.iter().map(|c| label(&c.name))),
        );
        let found = self.arguments(callee, args, &slots)?;
        let axes = self.appended_axes(&pool, found[0]?, env)?;
        // The condition of a selection gives it its length.
        let mut condition = self.condition(axes[0]).unwrap_or_else(|| self.constant(&Const::Bool(true), span));
        if let Some(e) = found[1] {
            let holds = self.cell(e, ("where", Elem::Bool), &axes, env)?;
            condition = self.pair(Binary::And, (condition, span), (holds, e.span), Elem::Bool, span)?;
        }
        let mut values = vec![];
        let mut rollouts = vec![];
        for (index, (column, given)) in pool.columns.iter().zip(&found[2..]).enumerate() {
            let Some(e) = given else {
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
                let rollout = self.appended_rollout(e, &axes, env)?;
                self.link_latest(PoolColumn { data, column: index }, rollout, &axes, e.span)?;
                rollouts.push((index, rollout));
                continue;
            }
            let own = self.cell_axes(&ty, e.span, env)?;
            if own.iter().any(|a| axes.contains(a)) {
                let d = Diagnostic::error(
                    Code::WrongKindOfAxis,
                    ty.span,
                    format!("`{}` has an axis along which `append` makes rows", column.name),
                );
                return self.fail(
                    d.label(found[0]?.span, "a row for each of these").help("remove the axis from one of the two"),
                );
            }
            values.push((index, self.cell(e, (&column.name, column.elem), &[&axes[..], &own].concat(), env)?, own));
        }
        let kind = NodeKind::Append(Append { data, axes, condition, values, rollouts });
        self.nodes.push(Node { name: format!("next {}", pool.name), scope: Scope::Step, kind, span });
        Some(())
    }

    /// L001 and L011: pools that the step does not read, or does not fill.
    pub(crate) fn idle_pools(&mut self) {
        for (id, pool) in (0..).map(DataId).zip(self.graph.data.clone()).filter(|(_, data)| data.pool.is_some()) {
            let name = &pool.name;
            let reads = |node: &Node| match node.kind {
                NodeKind::Load { data, .. } => data == id,
                NodeKind::Latest { of, .. } | NodeKind::Select { by: Selection::Latest(of), .. } => of.data == id,
                _ => false,
            };
            if !self.nodes.iter().any(reads) {
                self.report(
                    Diagnostic::warning(Code::UnusedBinding, pool.span, format!("`{name}` is never used"))
                        .help(format!("add `{name}[R: 4]` to the `step` line")),
                );
            } else if !self.nexts.iter().any(|(own, _)| own == name) {
                self.report(
                    Diagnostic::warning(Code::UnchangingState, pool.span, format!("`{name}` stays empty"))
                        .help(append_example(&pool)),
                );
            }
        }
    }

    pub(super) fn column_type(&self, data: DataId, index: usize) -> Option<ast::Type> {
        let declared = self.graph.data[data.0 as usize].columns[index].span;
        self.modules[0].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Data(d) => Some(d.columns.iter().find(|c| c.name.span == declared)?.ty.clone()),
            _ => None,
        })
    }

    /// The axes in a column's type, resolved in the body at `used`.
    pub(super) fn cell_axes(&mut self, ty: &ast::Type, used: Span, env: &mut Env) -> Option<Vec<AxisId>> {
        let mut axes = vec![];
        for pattern in ty.axes.iter().flatten() {
            let local = match pattern {
                AxisPattern::Name(name) => env.find(&name.text),
                AxisPattern::Rest(_) => None,
            };
            match local.map(|l| &l.val) {
                Some(Val::Axis(a)) if self.fixed_size(*a).is_some() && !self.is_rows(*a) => axes.push(*a),
                Some(Val::Poison) => return None,
                _ => {
                    let d = Diagnostic::error(
                        Code::NoSuchAxis,
                        used,
                        format!("the axes of {} are not group axes of the lines above", self.quote(ty.span)),
                    );
                    return self.fail(d.label(ty.span, "declared here").help("a column can have axes such as `G`, and be used below their `generate`; it has no row or token axis"));
                }
            }
        }
        Some(self.ordered(axes))
    }

    fn pooled_rollout(&mut self, batch: Batch, index: usize, name: &Name, env: &mut Env) -> Option<RolloutId> {
        let pool = self.graph.data[batch.data.0 as usize].clone();
        let full = format!("{}.{}", pool.name, name.text);
        if let Some(known) = self.graph.rollouts.iter().position(|r| r.name == full) {
            return Some(RolloutId(known as u32));
        }
        let (source, appended) = self.written_source(&pool.name, &name.text).unwrap_or_default();
        let from = match env.find(&source).map(|l| &l.val) {
            Some(Val::Rollout(r)) => *r,
            Some(Val::Poison) => return None,
            _ if !source.is_empty() => {
                let d = Diagnostic::error(
                    Code::Misplaced,
                    name.span,
                    format!("`{full}` is read above `{source}`, which fills it"),
                );
                return self.fail(d.help(
                    "for the `step` line and for prompts, append a column of numbers or texts, as in `born: iteration`",
                ));
            }
            _ => {
                let d = Diagnostic::error(
                    Code::Misplaced,
                    name.span,
                    format!("`{full}` is read above the rollout that fills it"),
                );
                return self.fail(d.help(format!(
                    "bind a rollout to a name first, and pass that name to `append`, {}",
                    append_example(&pool)
                )));
            }
        };
        let of = self.graph.rollout(from).clone();
        let stays = |a: &AxisId| !appended.iter().any(|name| name == self.axis_name(*a));
        let mut made = Rollout {
            name: full,
            rows: batch.rows,
            over: of.over.into_iter().filter(stays).collect(),
            group: of.group.filter(stays),
            tokens: of.tokens,
        };
        made.tokens = self.derived(of.tokens, &made.name, of.rows, None);
        self.graph.axes[made.tokens.0 as usize].parents = made.axes();
        Some(self.derived_rollout(from, Selection::Pooled(index), made, Scope::Step, name.span))
    }

    /// The name that a pool's `append` gives a column, and the names of its axes.
    pub(super) fn written_source(&self, pool: &str, column: &str) -> Option<(String, Vec<String>)> {
        let args = self.written_step()?.body.iter().find_map(|stmt| match &stmt.kind {
            StmtKind::Next { name, value: Expr { kind: ExprKind::Call { args, .. }, .. } } if name.text == pool => {
                Some(args)
            }
            _ => None,
        })?;
        let labelled = |wanted: &str| args.iter().find(|arg| arg.label.as_ref().map_or("axes", |l| &l.text) == wanted);
        Some((names(&labelled(column)?.value).pop()?, names(&labelled("axes")?.value)))
    }

    fn appended_axes(&mut self, pool: &Data, e: &Expr, env: &mut Env) -> Option<Vec<AxisId>> {
        let named = self.axes_argument(e, env, None, "appended along")?;
        let axes = self.ordered(named.into_iter().map(|(a, _)| a).collect());
        let per = pool.pool?.per.and_then(|per| self.batch_of(per));
        let is_source = |rows: AxisId| self.is_rows(rows) && per.is_none_or(|per| per.rows == self.graph.origin(rows));
        match &axes[..] {
            [rows, groups @ ..]
                if is_source(*rows) && groups.iter().all(|a| self.fixed_size(*a).is_some() && !self.is_rows(*a)) =>
            {
                Some(axes)
            }
            _ => {
                let d =
                    Diagnostic::error(Code::WrongKindOfAxis, e.span, "`append` takes one row axis, and any group axes");
                self.fail(d.help("`B` adds a row per prompt, and `[B, G]` one per response; with `per:` the rows are those of that dataset"))
            }
        }
    }

    fn appended_rollout(&mut self, e: &Expr, axes: &[AxisId], env: &mut Env) -> Option<RolloutId> {
        if let Val::Rollout(r) = self.val(e, env)? {
            let own = self.graph.rollout(r).axes();
            let mut supersets = std::iter::successors(Some(axes[0]), |a| self.graph.axis(*a).of);
            if supersets.any(|rows| rows == own[0]) && axes[1..].iter().all(|a| own.contains(a)) {
                return Some(r);
            }
        }
        let d = Diagnostic::error(
            Code::WrongType,
            e.span,
            format!("{} is not a rollout over `{}`", self.quote(e.span), self.show_axes(axes)),
        );
        self.fail(d.help("pass the rollout of `generate`, and choose among its responses with `where:`"))
    }

    /// Lowers a cell: a value of the column's type whose axes are among `axes`.
    pub(super) fn cell(
        &mut self,
        e: &Expr,
        (column, elem): (&str, Elem),
        axes: &[AxisId],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let x = self.expr(e, env)?;
        let x = self.narrow_to(x, axes[0]);
        if self.elem(x) != elem && (elem, self.elem(x)) != (Elem::Float, Elem::Int) {
            let d = Diagnostic::error(
                Code::WrongType,
                e.span,
                format!("`{column}` is `{}`, and {} is `{}`", elem.name(), self.quote(e.span), self.elem(x).name()),
            );
            return self.fail(d.help("convert the value, or change the column's type"));
        }
        let Some(stray) = self.ty(x).axes.iter().copied().chain(self.vocabulary.axis(x)).find(|a| !axes.contains(a))
        else {
            return Some(x);
        };
        if axes.iter().any(|a| self.axis_name(*a) == self.axis_name(stray)) {
            let d = Diagnostic::error(
                Code::NotAScalar,
                e.span,
                format!("{} has only some entries of `{}`", self.quote(e.span), self.axis_name(stray)),
            );
            return self.fail(d.help(
                "append the whole value, and choose with `where:`; `sum(1, G, upto: -r) <= 2` marks the two best",
            ));
        }
        let d = Diagnostic::error(
            Code::NotAScalar,
            e.span,
            format!(
                "{} has the axis `{}`, and `{column}` has `{}`",
                self.quote(e.span),
                self.axis_name(stray),
                self.show_axes(axes)
            ),
        );
        self.fail(d.help("reduce over it; a group axis can also be added to the axes of `append`, or to a column's type as in `float[G]`"))
    }
}

pub(super) fn is_rollout(ty: &ast::Type) -> bool {
    matches!(&ty.kind, TypeKind::Name(name) if name == "rollout")
}

/// The names in `B` or `[B, G]`.
fn names(e: &Expr) -> Vec<String> {
    match &e.kind {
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
