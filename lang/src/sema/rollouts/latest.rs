//! `latest(seen.score)`: for each row of the batch, the newest entry that a pool holds for that row.
//!
//! The pool must be declared with `per: DATASET`, which keeps its entries by the rows of that dataset.
//!
//! The *source* of a rollout column is the rollout that `append` stores in it. `latest` may be written above the
//! `generate` of that source, for example to use old responses as drafts. The source has no id yet, so the `Select` node
//! of `latest` points at its own rollout as a placeholder. `link_latest` replaces that when the `append` is lowered.

use crate::ast::{Arg, AxisBinder, Expr, ExprKind, Name, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, Node, NodeKind, Op, PoolColumn, RolloutId, Scope, Selection, Type};
use crate::sema::exprs::args::{label, required};
use crate::sema::items::pool::is_rollout;
use crate::sema::{Env, Origin, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers `latest(seen.score, otherwise: 0.5)`, `latest(seen.said)[G: 4, D: ..64]`.
    pub(crate) fn latest(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        let [column_arg, otherwise_arg] =
            self.fixed_arguments(callee, args, &[required("column"), label("otherwise")])?;
        if self.require_body(span, "latest")? != Scope::Step || self.train_block.is_some() {
            let error =
                Diagnostic::error(Code::Misplaced, span, "`latest` can only appear in the step, outside `train`");
            return self.fail(error.help("bind it in the step, above `train`"));
        }

        let (pool_column, rows, member_span) = self.keyed_column(column_arg?)?;
        let column = self.graph.data[pool_column.data.0 as usize].columns[pool_column.column].clone();
        let declared_type = self.column_type(pool_column.data, pool_column.column)?;
        let (kind, val) = if is_rollout(&declared_type) {
            if let Some(expr) = otherwise_arg {
                let error = Diagnostic::error(Code::WrongArguments, expr.span, "a rollout has no `otherwise:`");
                return self.fail(error.help("a row without an entry gets empty responses"));
            }

            let (source, origin) = self.pooled_origin(pool_column, span, env)?;
            let group = self.group_binder(callee, axes, env)?;
            let (rollout, _) = self.rollout(name, callee, axes, group, env, &[rows])?;
            self.draft.origins.push(Origin { node: self.draft.nodes.len(), ..origin });
            let from = source.unwrap_or(rollout);
            let kind = NodeKind::Select { from, by: Selection::Latest(pool_column), rollout, members: vec![] };
            (kind, Val::Rollout(rollout))
        } else {
            if let Some(first) = axes.first() {
                let error = Diagnostic::error(
                    Code::AxisBracket,
                    first.span,
                    format!("`{}` is not a rollout, so it introduces no axis", column.name),
                );
                return self.fail(error.help("remove the bracket"));
            }

            let ty =
                Type { elem: column.elem, axes: [vec![rows], self.cell_axes(&declared_type, span, env)?].concat() };
            let otherwise = match otherwise_arg {
                Some(expr) => Some(self.cell(expr, (&column.name, column.elem), &ty.axes, env)?),
                None => None,
            };
            let value = self.value(&name.text, ty.clone(), name.span);
            (
                NodeKind::Latest { of: pool_column, otherwise, value },
                Val::Expr(self.emit(Op::Value(value), vec![], ty, span)),
            )
        };

        self.draft.nodes.push(Node { name: name.text.clone(), scope: Scope::Step, kind, span });
        self.record_val(member_span, Some(column.span), &val);
        Some(val)
    }

    /// Sets `source`, which is appended along `axes`, as the source of every `latest` that reads `column`.
    pub(crate) fn link_latest(
        &mut self,
        column: PoolColumn,
        source: RolloutId,
        axes: &[AxisId],
        at: Span,
    ) -> Option<()> {
        for index in 0..self.draft.nodes.len() {
            if let NodeKind::Select { from, by: Selection::Latest(of), rollout, .. } = self.draft.nodes[index].kind
                && of == column
            {
                if let Some(diagnostic) = self.source_mismatch(rollout, from, source, axes) {
                    return self.fail(diagnostic.label(at, "appended here"));
                }
                if let NodeKind::Select { from, .. } = &mut self.draft.nodes[index].kind {
                    *from = source;
                }
            }
        }
        Some(())
    }

    /// E025 if a rollout that is used as a prompt comes from `latest`: a row without an entry has no prompt to continue.
    pub(super) fn refuse_latest_as_prompt(&mut self, r: RolloutId, span: Span) {
        if self.draft.is_latest(r) {
            let name = &self.graph.rollout(r).name;
            let error = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{name}` cannot be a prompt, since some rows have no entry"),
            );
            self.report(error.help(format!("use `{name}.text` in a prompt, or `prefix: {name}`")));
        }
    }

    /// Checks that the rollout `read` of a `latest` can hold the entries of `source`, which is appended along `axes`,
    /// and returns the error if not. `assumed` is the source that its node has so far.
    fn source_mismatch(
        &self,
        read: RolloutId,
        assumed: RolloutId,
        source: RolloutId,
        axes: &[AxisId],
    ) -> Option<Diagnostic> {
        let [recalled, stored] = [read, source].map(|id| self.graph.rollout(id));
        let [recalled_origin, stored_origin] = [read, source].map(|id| &self.draft.origins[id.0 as usize]);
        let span = self.draft.nodes[recalled_origin.node].span;

        let has_same_sampling = recalled_origin.temperature == stored_origin.temperature
            && recalled_origin.truncation == stored_origin.truncation;
        let is_read_above_source = assumed == read;
        if is_read_above_source && (!has_same_sampling || self.has_environment(source) || self.draft.is_latest(source))
        {
            let error = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{}` is read above `{}`, which fills it", recalled.name, stored.name),
            );
            return Some(
                error.help("move it below; only a `generate` without `with:` and `renormalize:` can be read above"),
            );
        }

        // `append` makes an entry per element of `axes`. An entry holds the responses along the remaining group axes.
        let entry_axes = Vec::from_iter(stored.axes().into_iter().skip(1).filter(|axis| !axes.contains(axis)));
        let responses_per_entry: usize = entry_axes.iter().filter_map(|axis| self.graph.most(*axis)).product();
        let limit = self.graph.most(stored.tokens)?;
        let fits = recalled.group.map_or(Some(1), |group| self.graph.most(group)) == Some(responses_per_entry)
            && self.graph.most(recalled.tokens) >= Some(limit);
        if fits {
            return None;
        }

        let group = if responses_per_entry > 1 {
            format!("{}: {responses_per_entry}, ", recalled.group.map_or("K", |group| self.axis_name(group)))
        } else {
            String::new()
        };
        let message = format!("the axes of `{}` do not match the pool's entries", recalled.name);
        Some(
            Diagnostic::error(Code::AxisBracket, span, message)
                .help(format!("write `[{group}{}: ..{limit}]`", self.axis_name(recalled.tokens))),
        )
    }

    /// The column that `seen.score` names, the row axis of its pool's `per:`, and the span of the column's name.
    fn keyed_column(&mut self, expr: &Expr) -> Option<(PoolColumn, AxisId, Span)> {
        let message = format!("{} is not a column of a pool with `per:`", self.quote(expr.span));
        let error = Diagnostic::error(Code::WrongType, expr.span, message)
            .help("as in `latest(seen.score)`, with `data seen = pool(size: 1, per: sums) { score: float }` and `step over sums`");
        let ExprKind::Member { base, member: name, .. } = &expr.kind else {
            return self.fail(error);
        };
        let ExprKind::Name(pool) = &base.kind else {
            return self.fail(error);
        };

        let data = self.dataset(&Name { text: pool.clone(), span: base.span })?;
        let column = self.graph.data[data.0 as usize].columns.iter().position(|column| column.name == name.text);
        let Some((column, batch)) = column.zip(self.graph.pool(data).and_then(|pool| self.batch_of(pool.per?))) else {
            return self.fail(error);
        };

        if self.effects.nexts.iter().any(|(updated, _)| updated == pool) {
            let diagnostic =
                Diagnostic::error(Code::Misplaced, expr.span, format!("`latest` comes after `next {pool}`"));
            return self.fail(diagnostic.help("move it above; it reads the entries of earlier iterations"));
        }
        Some((PoolColumn { data, column }, batch.rows, name.span))
    }

    /// The source of a rollout column, or `None` if it is bound further down, and the source's sampling settings. The
    /// caller must set the origin's `node`.
    fn pooled_origin(&mut self, of: PoolColumn, span: Span, env: &mut Env) -> Option<(Option<RolloutId>, Origin)> {
        let pool = &self.graph.data[of.data.0 as usize];
        let Some((source, _)) = self.peek_append(&pool.name, &pool.columns[of.column].name) else {
            let error = Diagnostic::error(Code::Misplaced, span, format!("no rollout is appended to `{}`", pool.name));
            return self.fail(error.help("bind a rollout to a name, and pass that name to `append`"));
        };
        if let Some(Val::Rollout(r)) = env.find(&source).map(|local| &local.val) {
            return Some((Some(*r), Origin { ..self.draft.origins[r.0 as usize] }));
        }

        // The `generate` is further down and not yet lowered, so its temperature is read from the syntax tree.
        let temperature_arg = self.written_step()?.body.iter().find_map(|stmt| match &stmt.kind {
            StmtKind::Bind { name, value: Expr { kind: ExprKind::Call { args, .. }, .. }, .. }
                if name.text == source =>
            {
                args.iter().find(|arg| arg.label.as_ref().is_some_and(|label| label.text == "temperature")).cloned()
            }
            _ => None,
        });
        let temperature = match temperature_arg {
            Some(arg) => self.real(&arg.value, env, "temperature", (0.0, 100.0))?,
            None => 1.0,
        };
        Some((None, Origin { node: 0, temperature: Some(temperature), truncation: None }))
    }
}
