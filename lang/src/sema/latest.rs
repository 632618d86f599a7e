//! `latest`: a pool with `per:`, read along the rows of that dataset.
//!
//! A rollout may be read above the call that fills its column, as a draft is. Until the `append` is lowered, it is its own source.

use crate::ast::{Arg, AxisBinder, Expr, ExprKind, Name, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, Node, NodeKind, Op, PoolColumn, RolloutId, Scope, Selection, Type};
use crate::source::Span;

use super::args::{label, required};
use super::pool::is_rollout;
use super::{Env, Origin, Sema, Val};

impl Sema<'_> {
    /// `latest(seen.score, otherwise: 0.5)`, `latest(seen.said)[G: 4, D: ..64]`
    pub(crate) fn latest(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        axes: &[AxisBinder],
        env: &mut Env,
        name: &Name,
    ) -> Option<Val> {
        let found = self.arguments(callee, args, &[required("column"), label("otherwise")])?;
        if self.in_body(span, "latest")? != Scope::Step || self.live.is_some() {
            let d = Diagnostic::error(Code::Misplaced, span, "`latest` can only appear in the step, outside `train`");
            return self.fail(d.help("bind it in the step, above `train`"));
        }
        let (of, rows, member) = self.keyed_column(found[0]?)?;
        let column = self.graph.data[of.data.0 as usize].columns[of.column].clone();
        let written = self.column_type(of.data, of.column)?;
        let (kind, val) = if is_rollout(&written) {
            if let Some(e) = found[1] {
                let d = Diagnostic::error(Code::WrongArguments, e.span, "a rollout has no `otherwise:`");
                return self.fail(d.help("a row without an entry gets empty responses"));
            }
            let (source, origin) = self.pooled_origin(of, span, env)?;
            let group = self.group_binder(callee, axes, env)?;
            let (rollout, _) = self.rollout(name, callee, axes, group, env, &[rows])?;
            self.origins.push(Origin { node: self.nodes.len(), ..origin });
            (
                NodeKind::Select {
                    from: source.unwrap_or(rollout),
                    by: Selection::Latest(of),
                    rollout,
                    members: vec![],
                },
                Val::Rollout(rollout),
            )
        } else {
            if let Some(first) = axes.first() {
                let d = Diagnostic::error(
                    Code::AxisBracket,
                    first.span,
                    format!("`{}` is not a rollout, so it introduces no axis", column.name),
                );
                return self.fail(d.help("remove the bracket"));
            }
            let ty = Type { elem: column.elem, axes: [vec![rows], self.cell_axes(&written, span, env)?].concat() };
            let otherwise = match found[1] {
                Some(e) => Some(self.cell(e, (&column.name, column.elem), &ty.axes, env)?),
                None => None,
            };
            let value = self.value(&name.text, ty.clone(), name.span);
            (NodeKind::Latest { of, otherwise, value }, Val::Expr(self.emit(Op::Value(value), vec![], ty, span)))
        };
        self.nodes.push(Node { name: name.text.clone(), scope: Scope::Step, kind, span });
        self.record_val(member, Some(column.span), &val);
        Some(val)
    }

    /// Checks the rollouts that `latest` has read from a column against `source`, which is appended along `axes`, and links them.
    pub(super) fn link_latest(
        &mut self,
        column: PoolColumn,
        source: RolloutId,
        axes: &[AxisId],
        at: Span,
    ) -> Option<()> {
        for index in 0..self.nodes.len() {
            if let NodeKind::Select { from, by: Selection::Latest(of), rollout, .. } = self.nodes[index].kind
                && of == column
            {
                if let Some(d) = self.mismatch(rollout, from, source, axes) {
                    return self.fail(d.label(at, "appended here"));
                }
                if let NodeKind::Select { from, .. } = &mut self.nodes[index].kind {
                    *from = source;
                }
            }
        }
        Some(())
    }

    /// E025 if a rollout that is used as a prompt comes from `latest`: a row without an entry has no prompt to continue.
    pub(super) fn refuse_latest_as_prompt(&mut self, r: RolloutId, span: Span) {
        if self.is_latest(r) {
            let name = &self.graph.rollout(r).name;
            let d = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{name}` cannot be a prompt, since some rows have no entry"),
            );
            self.report(d.help(format!("use `{name}.text` in a prompt, or `prefix: {name}`")));
        }
    }

    fn is_latest(&self, r: RolloutId) -> bool {
        match self.nodes[self.origins[r.0 as usize].node].kind {
            NodeKind::Select { from, by, .. } => matches!(by, Selection::Latest(_)) || self.is_latest(from),
            _ => false,
        }
    }

    fn mismatch(&self, read: RolloutId, assumed: RolloutId, source: RolloutId, axes: &[AxisId]) -> Option<Diagnostic> {
        let [own, stored] = [read, source].map(|r| self.graph.rollout(r));
        let [own_origin, origin] = [read, source].map(|r| &self.origins[r.0 as usize]);
        let span = self.nodes[own_origin.node].span;
        let is_alike = own_origin.temperature == origin.temperature && own_origin.truncation == origin.truncation;
        if assumed == read && (!is_alike || self.has_environment(source) || self.is_latest(source)) {
            let d = Diagnostic::error(
                Code::Misplaced,
                span,
                format!("`{}` is read above `{}`, which fills it", own.name, stored.name),
            );
            return Some(
                d.help("move it below; only a `generate` without `with:` and `renormalize:` can be read above"),
            );
        }
        let kept = Vec::from_iter(stored.axes().into_iter().skip(1).filter(|axis| !axes.contains(axis)));
        let count: usize = kept.iter().filter_map(|axis| self.graph.most(*axis)).product();
        let limit = self.graph.most(stored.tokens)?;
        let fits = own.group.map_or(Some(1), |group| self.graph.most(group)) == Some(count)
            && self.graph.most(own.tokens) >= Some(limit);
        (!fits).then(|| {
            let group = if count > 1 {
                format!("{}: {count}, ", own.group.map_or("K", |group| self.axis_name(group)))
            } else {
                String::new()
            };
            let message = format!("the axes of `{}` do not match the pool's entries", own.name);
            Diagnostic::error(Code::AxisBracket, span, message)
                .help(format!("write `[{group}{}: ..{limit}]`", self.axis_name(own.tokens)))
        })
    }

    /// The column that `seen.score` names, the row axis of its pool's `per:`, and the span of the column's name.
    fn keyed_column(&mut self, e: &Expr) -> Option<(PoolColumn, AxisId, Span)> {
        let refusal = Diagnostic::error(Code::WrongType, e.span, format!("{} is not a column of a pool with `per:`", self.quote(e.span)))
            .help("as in `latest(seen.score)`, with `data seen = pool(size: 1, per: sums) { score: float }` and `step over sums`");
        let ExprKind::Member { base, member: name } = &e.kind else {
            return self.fail(refusal);
        };
        let ExprKind::Name(pool) = &base.kind else {
            return self.fail(refusal);
        };
        let data = self.dataset(&Name { text: pool.clone(), span: base.span })?;
        let column = self.graph.data[data.0 as usize].columns.iter().position(|column| column.name == name.text);
        let Some((column, batch)) = column.zip(self.graph.pool(data).and_then(|pool| self.batch_of(pool.per?))) else {
            return self.fail(refusal);
        };
        if self.nexts.iter().any(|(own, _)| own == pool) {
            let d = Diagnostic::error(Code::Misplaced, e.span, format!("`latest` comes after `next {pool}`"));
            return self.fail(d.help("move it above; it reads the entries of earlier iterations"));
        }
        Some((PoolColumn { data, column }, batch.rows, name.span))
    }

    /// The rollout that fills a column if it is bound already, and its origin as far as that is known.
    fn pooled_origin(&mut self, of: PoolColumn, span: Span, env: &mut Env) -> Option<(Option<RolloutId>, Origin)> {
        let pool = &self.graph.data[of.data.0 as usize];
        let Some((source, _)) = self.written_source(&pool.name, &pool.columns[of.column].name) else {
            let d = Diagnostic::error(Code::Misplaced, span, format!("no rollout is appended to `{}`", pool.name));
            return self.fail(d.help("bind a rollout to a name, and pass that name to `append`"));
        };
        if let Some(Val::Rollout(r)) = env.find(&source).map(|local| &local.val) {
            return Some((Some(*r), Origin { ..self.origins[r.0 as usize] }));
        }
        let written = self.written_step()?.body.iter().find_map(|stmt| match &stmt.kind {
            StmtKind::Bind { name, value: Expr { kind: ExprKind::Call { args, .. }, .. }, .. }
                if name.text == source =>
            {
                args.iter().find(|arg| arg.label.as_ref().is_some_and(|label| label.text == "temperature")).cloned()
            }
            _ => None,
        });
        let temperature = written.map_or(Some(1.0), |arg| self.real(&arg.value, env, "temperature", (0.0, 100.0)))?;
        Some((None, Origin { node: 0, temperature: Some(temperature), truncation: None }))
    }
}
