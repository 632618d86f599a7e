//! The datasets that a step or an evaluation reads: their rows, their columns, and conditions on their rows.

use crate::ast::{self, AxisBinder, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Data, DataId, Elem, ExprRef, Node, NodeKind, Op, Priority, Type};
use crate::source::Span;

use super::args::ROWS;
use super::{Batch, Def, Env, LocalKind, Sema, Val, nearest};

impl Sema<'_> {
    /// Lowers `d[B: 4] where level <= stage`. `None` if the body cannot be checked.
    pub(crate) fn batch(&mut self, batch: &ast::Batch, span: Span, env: &mut Env) -> Option<()> {
        // In `[batch]` the size has no axis name, so the body lacks that axis.
        let lone = |a: &&AxisBinder| a.size.is_none() && self.is_param(&a.name.text);
        let unnamed = batch.axes.first().filter(lone);
        let size = match &batch.axes[..] {
            [AxisBinder { size: Some(ast::AxisSize::Fixed(n)), .. }] => {
                self.integer(n, &mut Env::of(0), "batch", (1, ROWS))
            }
            _ => {
                let at = batch.axes.first().map_or(batch.over.span, |a| a.span);
                let size = unnamed.map_or("8", |a| a.name.text.as_str());
                self.fail(
                    Diagnostic::error(Code::AxisBracket, at, "`step` takes its rows along one axis of fixed size")
                        .help(format!("as in `step over {}[B: {size}]`", batch.over.text)),
                )
            }
        };
        let data = self.dataset(&batch.over)?;
        if self.batch_of(data).is_some() {
            let d = Diagnostic::error(
                Code::DuplicateName,
                batch.over.span,
                format!("this step reads `{}` twice", batch.over.text),
            );
            return self.fail(d.help("declare a second `data` for the same file"));
        }
        self.may_draw(data, &batch.over)?;
        // After a wrong size is reported, the body is still checked.
        let size = AxisSize::Fixed(size.unwrap_or(1));
        let name = batch.axes.first().map(|a| &a.name).filter(|_| unnamed.is_none());
        env.lost_axes |= name.is_none();
        let own = self.load_rows(data, name, size, span, env)?;
        // A condition sees only the columns of its own dataset.
        let all = std::mem::replace(&mut self.body.as_mut()?.batches, vec![own]);
        let condition = batch.filter.as_ref().and_then(|e| self.filter(e, own, env));
        let condition = self.with_task_filter(condition, own, batch.over.span);
        let order = batch.priority.as_ref().and_then(|(word, e)| self.priority(word, e, own, env));
        self.body.as_mut()?.batches = all;
        if let NodeKind::Load { filter, priority, .. } = &mut self.nodes[own.load].kind {
            (*filter, *priority) = (condition, order);
        }
        Some(())
    }

    pub(crate) fn load_rows(
        &mut self,
        data: DataId,
        axis: Option<&Name>,
        size: AxisSize,
        span: Span,
        env: &mut Env,
    ) -> Option<Batch> {
        let (name, at) = axis.map_or(("", span), |a| (a.text.as_str(), a.span));
        let rows = self.new_axis(name, size, vec![], at);
        let batch = Batch { data, rows, load: self.nodes.len() };
        let body = self.body.as_mut()?;
        body.batches.push(batch);
        self.nodes.push(Node {
            name: self.graph.data[data.0 as usize].name.clone(),
            scope: body.scope,
            kind: NodeKind::Load { data, axis: rows, columns: vec![], filter: None, priority: None },
            span: at,
        });
        if let Some(a) = axis {
            self.free_name(a, env);
            self.record_val(a.span, Some(a.span), &Val::Axis(rows));
            env.push(a, Val::Axis(rows), LocalKind::Axis);
        }
        Some(batch)
    }

    pub(crate) fn dataset(&mut self, over: &Name) -> Option<DataId> {
        self.not_left_out(over)?;
        let module = self.module_of(over.span);
        if let Some((def, at)) = self.modules[module].names.get(&over.text).cloned() {
            self.record_def(over.span, at, &def);
        }
        match self.modules[module].names.get(&over.text) {
            Some((Def::Data(d), _)) => Some(*d),
            Some((Def::Poison, _)) => None,
            None if self.lost_items(module) => None,
            other => {
                let is = if other.is_some() {
                    "is not a dataset"
                } else if self.graph.data.iter().flat_map(|d| &d.columns).any(|c| c.name == over.text) {
                    "is a column that cannot be used as a dataset here"
                } else {
                    "is not declared"
                };
                let mut d = Diagnostic::error(Code::UnknownName, over.span, format!("`{}` {is}", over.text));
                let names: Vec<String> = self.graph.data.iter().map(|d| d.name.clone()).collect();
                d = match nearest(&over.text, names.iter().map(String::as_str)) {
                    Some(near) => d
                        .help(format!("a similar one: `{near}`"))
                        .guess(format!("use `{near}`"), vec![(over.span, near.to_string())]),
                    None if names.is_empty() => d.help("this program declares no `data`"),
                    None => d.help(format!("the datasets are `{}`", names.join("`, `"))),
                };
                self.fail(d)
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
        self.batches().iter().map(|batch| &self.graph.data[batch.data.0 as usize]).filter(|data| data.pool.is_none())
    }

    /// Whether an axis is the row axis of a dataset, or a subset of it.
    pub(crate) fn is_rows(&self, axis: AxisId) -> bool {
        self.batches().iter().any(|batch| batch.rows == self.graph.origin(axis))
    }

    /// E031 if `axes` combines the rows of two datasets.
    pub(crate) fn check_one_dataset(&mut self, axes: &[AxisId], span: Span) -> Option<()> {
        let is_met = |batch: &&Batch| axes.iter().any(|a| self.graph.origin(*a) == batch.rows);
        let mut met = self.batches().iter().filter(is_met).map(|batch| self.axis_name(batch.rows));
        let (Some(a), Some(b)) = (met.next(), met.next()) else {
            return Some(());
        };
        let d =
            Diagnostic::error(Code::RaggedMismatch, span, format!("`{a}` and `{b}` are rows of different datasets"));
        self.fail(d.help(
            "a response can only be combined with columns of its own dataset; reduce each loss first, then add them",
        ))
    }

    /// Resolves an unqualified column name.
    pub(crate) fn column(&mut self, name: &str, span: Span) -> Option<ExprRef> {
        let mut batches = self.batches().to_vec();
        batches.retain(|batch| self.graph.pool(batch.data).is_none() && self.sees_columns(span, batch.data));
        let found: Vec<_> =
            batches.into_iter().filter_map(|batch| Some((batch.data, self.column_of(batch, name, &[])?))).collect();
        if let [(a, _), (b, _), ..] = found[..] {
            let [a, b] = [a, b].map(|data| &self.graph.data[data.0 as usize].name);
            let d = Diagnostic::error(Code::UnknownName, span, format!("both `{a}` and `{b}` have a column `{name}`"));
            self.report(d.help(format!("write `{a}.{name}` or `{b}.{name}`")));
        }
        Some(found.first()?.1)
    }

    /// The batch that `maths` of `maths.question` names.
    pub(crate) fn named_batch(&self, base: &Expr, env: &Env) -> Option<Batch> {
        let ExprKind::Name(name) = &base.kind else {
            return None;
        };
        match self.item(name, env.module)? {
            Def::Data(data) if env.columns => self.batch_of(data),
            _ => None,
        }
    }

    /// `maths.question`
    pub(crate) fn member_column(&mut self, batch: Batch, name: &Name, env: &mut Env) -> Option<Val> {
        let data = &self.graph.data[batch.data.0 as usize];
        if let Some(index) = data.columns.iter().position(|c| c.name == name.text) {
            let declared = data.columns[index].span;
            let val = match data.pool {
                Some(_) => self.pool_column(batch, index, name, env)?,
                None => Val::Expr(self.column_of(batch, &name.text, &[])?),
            };
            self.record_val(name.span, Some(declared), &val);
            return Some(val);
        }
        let names: Vec<&str> = data.columns.iter().map(|c| c.name.as_str()).collect();
        let d =
            Diagnostic::error(Code::UnknownName, name.span, format!("`{}` has no column `{}`", data.name, name.text));
        self.fail(d.help(format!("it has `{}`", names.join("`, `"))))
    }

    /// A column's value, added to its `Load` node on first use. A pool's column may have `axes`.
    pub(super) fn column_of(
        &mut self,
        Batch { data, rows, load }: Batch,
        name: &str,
        axes: &[AxisId],
    ) -> Option<ExprRef> {
        let columns = &self.graph.data.get(data.0 as usize)?.columns;
        let index = columns.iter().position(|c| c.name == name)?;
        if let Some(known) = self.columns.get(&(load, index)) {
            return Some(*known);
        }
        let elem = columns[index].elem;
        let span = columns[index].span;
        let ty = Type { elem, axes: [&[rows], axes].concat() };
        let value = self.value(name, ty.clone(), span);
        if let NodeKind::Load { columns, .. } = &mut self.nodes[load].kind {
            columns.push((index, value));
        }
        let e = self.emit(Op::Value(value), vec![], ty, span);
        self.columns.insert((load, index), e);
        Some(e)
    }

    fn filter(&mut self, e: &Expr, batch: Batch, env: &mut Env) -> Option<ExprRef> {
        let first = self.graph.exprs.len();
        let x = self.expr(e, env)?;
        if self.elem(x) != Elem::Bool {
            return self.wrong_type("`where`", "a boolean", x, e.span);
        }
        let compares_rows = self.graph.exprs[first..].iter().any(|part| {
            matches!(
                part.op,
                Op::Reduce { .. } | Op::Keyed { .. } | Op::JoinAlong(_) | Op::Pick(_) | Op::Top { .. } | Op::Index(_)
            )
        });
        if compares_rows || self.nodes.len() > batch.load + 1 || self.ty(x).axes != [batch.rows] {
            let d = Diagnostic::error(
                Code::Misplaced,
                e.span,
                "`where` on the `step` line can only use the row's own columns and states",
            );
            return self.fail(d.help(
                "to filter by rewards, other rows or the iteration alone, use `rows D = B where …` in the body",
            ));
        }
        Some(x)
    }

    /// Lowers `by score` or `weight w`. Unlike `where`, these see all rows at once.
    fn priority(&mut self, word: &Name, e: &Expr, batch: Batch, env: &mut Env) -> Option<Priority> {
        let x = self.expr(e, env)?;
        self.need_number(&word.text, x, e.span)?;
        if self.nodes.len() > batch.load + 1 || self.ty(x).axes.iter().any(|a| *a != batch.rows) {
            let d = Diagnostic::error(
                Code::Misplaced,
                e.span,
                format!("`{}` takes a number per row, from columns and states", word.text),
            );
            return self.fail(d.help("keep rewards in a state per row; `weight` draws at random by itself"));
        }
        Some(if word.text == "by" { Priority::Score(x) } else { Priority::Weight(x) })
    }

    pub(super) fn is_param(&self, name: &str) -> bool {
        matches!(self.item(name, 0), Some(Def::Param(_) | Def::Setting))
    }
}
