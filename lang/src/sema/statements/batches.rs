//! The datasets that a step or an evaluation reads: their rows, their columns, and conditions on their rows.

use crate::ast::{self, AxisBinder, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Data, DataId, Elem, ExprRef, Node, NodeKind, Op, Priority, Type};
use crate::sema::exprs::args::MAX_ROWS;
use crate::sema::{Batch, Def, Env, LocalKind, PROGRAM, Sema, Val};
use crate::source::Span;
use crate::spelling::nearest;

impl Sema<'_> {
    /// Lowers `d[B: 4] where level <= stage`. `None` if the body cannot be checked.
    pub(crate) fn batch(&mut self, batch: &ast::Batch, span: Span, env: &mut Env) -> Option<()> {
        // A common mistake is `d[batch]` for `d[B: batch]`. The name is then a size, and must not be bound as an axis.
        let is_bare_size = |binder: &&AxisBinder| binder.size.is_none() && self.is_param(&binder.name.text);
        let bare_size = batch.axes.first().filter(is_bare_size);
        let size = match &batch.axes[..] {
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] => {
                self.integer(n, &mut Env::of_program(), "batch", (1, MAX_ROWS))
            }
            _ => {
                let at = batch.axes.first().map_or(batch.over.span, |binder| binder.span);
                let size = bare_size.map_or("8", |binder| binder.name.text.as_str());
                self.fail(
                    Diagnostic::error(Code::AxisBracket, at, "`step` takes its rows along one axis of fixed size")
                        .help(format!("as in `step over {}[B: {size}]`", batch.over.text)),
                )
            }
        };

        let data = self.dataset(&batch.over)?;
        if self.batch_of(data).is_some() {
            let error = Diagnostic::error(
                Code::DuplicateName,
                batch.over.span,
                format!("this step reads `{}` twice", batch.over.text),
            );
            return self.fail(error.help("declare a second `data` for the same file"));
        }
        self.check_pool_position(data, &batch.over)?;

        // After a wrong size is reported, the body is still checked.
        let size = AxisSize::Fixed(size.unwrap_or(1));
        let name = if bare_size.is_some() { None } else { batch.axes.first().map(|binder| &binder.name) };
        env.has_unparsed_axes |= name.is_none();
        let loaded = self.load_rows(data, name, size, span, env)?;

        // `where`, `by` and `weight` see only the columns of their own dataset, so the other batches are hidden
        // meanwhile.
        let all_batches = std::mem::replace(&mut self.body.as_mut()?.batches, vec![loaded]);
        let condition = batch.filter.as_ref().and_then(|e| self.filter(e, loaded, env));
        let condition = self.with_task_filter(condition, loaded, batch.over.span);
        let order = batch.priority.as_ref().and_then(|(word, e)| self.priority(word, e, loaded, env));
        self.body.as_mut()?.batches = all_batches;
        if let Some((word, _)) = &batch.priority {
            self.refuse_priority_with_shares(loaded.data, word)?;
        }

        if let NodeKind::Load { filter, priority, .. } = &mut self.draft.nodes[loaded.load].kind {
            *filter = condition;
            *priority = order;
        }
        Some(())
    }

    /// Adds the `Load` node of a dataset to the current body, and binds its row axis.
    pub(crate) fn load_rows(
        &mut self,
        data: DataId,
        axis: Option<&Name>,
        size: AxisSize,
        span: Span,
        env: &mut Env,
    ) -> Option<Batch> {
        let (name, at) = axis.map_or(("", span), |axis_name| (axis_name.text.as_str(), axis_name.span));
        let rows = self.new_axis(name, size, vec![], at);
        let batch = Batch { data, rows, load: self.draft.nodes.len() };
        let body = self.body.as_mut()?;
        body.batches.push(batch);
        self.draft.nodes.push(Node {
            name: self.graph.data[data.0 as usize].name.clone(),
            scope: body.scope,
            kind: NodeKind::Load { data, axis: rows, columns: vec![], filter: None, priority: None },
            span: at,
        });

        if let Some(axis_name) = axis {
            self.check_name_free(axis_name, env);
            self.record_val(axis_name.span, Some(axis_name.span), &Val::Axis(rows));
            env.push(axis_name, Val::Axis(rows), LocalKind::Axis);
        }
        Some(batch)
    }

    /// Resolves the name of a dataset.
    pub(crate) fn dataset(&mut self, over: &Name) -> Option<DataId> {
        self.check_not_left_out(over)?;
        let module = self.modules.module_of(over.span);
        if let Some((def, at)) = self.modules[module].names.get(&over.text).cloned() {
            self.record_def(over.span, at, &def);
        }

        match self.modules[module].names.get(&over.text) {
            Some((Def::Data(data), _)) => Some(*data),
            Some((Def::Poison, _)) => None,
            None if self.modules.has_unparsed_items(module) => None,
            other => {
                let problem = if other.is_some() {
                    "is not a dataset"
                } else if self.graph.data.iter().flat_map(|data| &data.columns).any(|c| c.name == over.text) {
                    "is a column that cannot be used as a dataset here"
                } else {
                    "is not declared"
                };
                let mut diagnostic =
                    Diagnostic::error(Code::UnknownName, over.span, format!("`{}` {problem}", over.text));
                let names: Vec<String> = self.graph.data.iter().map(|data| data.name.clone()).collect();
                diagnostic = match nearest(&over.text, names.iter().map(String::as_str)) {
                    Some(similar) => diagnostic
                        .help(format!("a similar one: `{similar}`"))
                        .guess(format!("use `{similar}`"), vec![(over.span, similar.to_string())]),
                    None if names.is_empty() => diagnostic.help("this program declares no `data`"),
                    None => diagnostic.help(format!("the datasets are `{}`", names.join("`, `"))),
                };
                self.fail(diagnostic)
            }
        }
    }

    pub(crate) fn batches(&self) -> &[Batch] {
        self.body.as_ref().map_or(&[], |body| &body.batches)
    }

    pub(crate) fn batch_of(&self, data: DataId) -> Option<Batch> {
        self.batches().iter().copied().find(|batch| batch.data == data)
    }

    /// The datasets whose columns are in scope in the body. A pool's columns must be qualified.
    pub(crate) fn datasets(&self) -> impl Iterator<Item = &Data> {
        let ids = self.batches().iter().map(|batch| self.own_rows(batch.data));
        ids.map(|id| &self.graph.data[id.0 as usize]).filter(|data| data.pool.is_none())
    }

    /// Whether an axis is the row axis of a dataset, or a subset of it.
    pub(crate) fn is_rows(&self, axis: AxisId) -> bool {
        self.batches().iter().any(|batch| batch.rows == self.graph.origin(axis))
    }

    /// E031 if `axes` combines the rows of two datasets.
    pub(crate) fn check_one_dataset(&mut self, axes: &[AxisId], span: Span) -> Option<()> {
        let is_involved = |batch: &&Batch| axes.iter().any(|a| self.graph.origin(*a) == batch.rows);
        let mut row_axes = self.batches().iter().filter(is_involved).map(|batch| self.axis_name(batch.rows));
        let (Some(a), Some(b)) = (row_axes.next(), row_axes.next()) else {
            return Some(());
        };
        let error =
            Diagnostic::error(Code::RaggedMismatch, span, format!("`{a}` and `{b}` are rows of different datasets"));
        self.fail(error.help(
            "a response can only be combined with columns of its own dataset; reduce each loss first, then add them",
        ))
    }

    /// Resolves an unqualified column name.
    pub(crate) fn column(&mut self, name: &str, span: Span) -> Option<ExprRef> {
        let mut batches = self.batches().to_vec();
        batches.retain(|batch| self.graph.pool(batch.data).is_none() && self.sees_columns(span, batch.data));
        let candidates: Vec<_> =
            batches.into_iter().filter_map(|batch| Some((batch.data, self.column_of(batch, name, &[])?))).collect();

        if let [(a, _), (b, _), ..] = candidates[..] {
            let [a, b] = [a, b].map(|data| &self.graph.data[data.0 as usize].name);
            let diagnostic =
                Diagnostic::error(Code::UnknownName, span, format!("both `{a}` and `{b}` have a column `{name}`"));
            self.report(diagnostic.help(format!("write `{a}.{name}` or `{b}.{name}`")));
        }
        Some(candidates.first()?.1)
    }

    /// The batch of the dataset that `base` names, as `maths` does in `maths.question`.
    pub(crate) fn named_batch(&self, base: &Expr, env: &Env) -> Option<Batch> {
        let ExprKind::Name(name) = &base.kind else {
            return None;
        };
        match self.modules.item(name, env.module)? {
            Def::Data(data) if env.columns => {
                self.batches().iter().copied().find(|batch| [batch.data, self.own_rows(batch.data)].contains(&data))
            }
            _ => None,
        }
    }

    /// Resolves a qualified column such as `maths.question`.
    pub(crate) fn member_column(&mut self, batch: Batch, name: &Name, env: &mut Env) -> Option<Val> {
        if self.is_mixture(batch.data) && self.is_between_tasks() {
            return self.by_task(name.span, |sema| sema.member_column(batch, name, env));
        }
        let data = &self.graph.data[self.own_rows(batch.data).0 as usize];
        if let Some(index) = data.columns.iter().position(|c| c.name == name.text) {
            let declared = data.columns[index].span;
            let is_of_task = Some(data.span.file) == self.task_file();
            let val = match data.pool {
                Some(_) => self.pool_column(batch, index, name, env)?,
                None => Val::Expr(self.column_of(batch, &name.text, &[])?),
            };
            self.record_val(name.span, Some(declared), &val);
            return Some(if is_of_task { self.as_task_value(&name.text, val) } else { val });
        }

        let names: Vec<&str> = data.columns.iter().map(|c| c.name.as_str()).collect();
        let error =
            Diagnostic::error(Code::UnknownName, name.span, format!("`{}` has no column `{}`", data.name, name.text));
        self.fail(error.help(format!("it has `{}`", names.join("`, `"))))
    }

    /// A column's value, added to its `Load` node on first use. A pool's column may have `axes`.
    pub(crate) fn column_of(
        &mut self,
        Batch { data, rows, load }: Batch,
        name: &str,
        axes: &[AxisId],
    ) -> Option<ExprRef> {
        let name = &if self.is_mixture(data) { self.qualified(name) } else { name.into() };
        let columns = &self.graph.data.get(data.0 as usize)?.columns;
        let index = columns.iter().position(|c| c.name == *name)?;
        if let Some(known) = self.draft.columns.get(&(load, index)) {
            return Some(*known);
        }

        let elem = columns[index].elem;
        let span = columns[index].span;
        let ty = Type { elem, axes: [&[rows], axes].concat() };
        let value = self.value(name, ty.clone(), span);
        if let NodeKind::Load { columns, .. } = &mut self.draft.nodes[load].kind {
            columns.push((index, value));
        }
        let expr = self.emit(Op::Value(value), vec![], ty, span);
        self.draft.columns.insert((load, index), expr);
        Some(expr)
    }

    /// Lowers the `where` of a dataset on the `step` line.
    fn filter(&mut self, expr: &Expr, batch: Batch, env: &mut Env) -> Option<ExprRef> {
        let first_new_expr = self.graph.exprs.len();
        let condition = self.expr(expr, env)?;
        if self.elem(condition) != Elem::Bool {
            return self.wrong_type("`where`", "a boolean", condition, expr.span);
        }

        let compares_rows = self.graph.exprs[first_new_expr..].iter().any(|part| {
            matches!(
                part.op,
                Op::Reduce { .. } | Op::Keyed { .. } | Op::JoinAlong(_) | Op::Pick(_) | Op::Top { .. } | Op::Index(_)
            )
        });
        let has_calls = self.draft.has_nodes_after_load(batch);
        if compares_rows || has_calls || self.ty(condition).axes != [batch.rows] {
            let error = Diagnostic::error(
                Code::Misplaced,
                expr.span,
                "`where` on the `step` line can only use the row's own columns and states",
            );
            return self.fail(error.help(
                "to filter by rewards, other rows or the iteration alone, use `rows D = B where …` in the body",
            ));
        }
        Some(condition)
    }

    /// Lowers `by score` or `weight w`. Unlike `where`, these see all rows at once.
    fn priority(&mut self, word: &Name, expr: &Expr, batch: Batch, env: &mut Env) -> Option<Priority> {
        let x = self.expr(expr, env)?;
        self.check_number(&word.text, x, expr.span)?;

        let has_calls = self.draft.has_nodes_after_load(batch);
        if has_calls || self.ty(x).axes.iter().any(|a| *a != batch.rows) {
            let error = Diagnostic::error(
                Code::Misplaced,
                expr.span,
                format!("`{}` takes a number per row, from columns and states", word.text),
            );
            return self.fail(error.help("keep rewards in a state per row; `weight` draws at random by itself"));
        }
        Some(if word.text == "by" { Priority::Score(x) } else { Priority::Weight(x) })
    }

    pub(crate) fn is_param(&self, name: &str) -> bool {
        matches!(self.modules.item(name, PROGRAM), Some(Def::Param(_) | Def::Setting))
    }
}
