//! `rows D = B where c`: row subsets, and the narrowing of values to them.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, Elem, ExprRef, Forward, Node, NodeKind, Op, Refill, Scope, Type};
use crate::source::Span;

use super::args::{ROWS, label};
use super::{Env, LocalKind, Sema, Val};

impl Sema<'_> {
    pub(crate) fn rows(&mut self, name: &Name, of: &Name, cond: &Expr, options: &[Arg], env: &mut Env) {
        let free = self.free_name(name, env);
        let val = match self.subset(name, of, cond, options, env) {
            Some(axis) => Val::Axis(axis),
            None => Val::Poison,
        };
        if free {
            self.record_val(name.span, Some(name.span), &val);
            env.push(name, val, LocalKind::Axis);
        }
    }

    fn subset(&mut self, name: &Name, of: &Name, cond: &Expr, options: &[Arg], env: &mut Env) -> Option<AxisId> {
        if self.live.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, name.span, "`rows` cannot appear in a `train` block")
                    .help("select the rows above `train`; the selection can be used inside it"),
            );
        }
        let parent = self.row_axis(of, env)?;
        let callee = Name { text: "rows".into(), span: name.span };
        let found = self.arguments(&callee, options, &[label("limit"), label("rounds")])?;
        let rounds = match found[1] {
            Some(e) => self.integer(e, env, "rounds", (1, ROWS))?,
            None => 1,
        };
        let limit = match found[0] {
            Some(e) => Some(self.integer(e, env, "limit", (1, ROWS))?),
            None => None,
        };
        if let (Some(n), Some(e), Some(size)) = (limit, found[0], self.fixed_size(parent).map(|size| size * rounds))
            && n > size
        {
            let p = self.axis_name(parent).to_string();
            let introduced = self.graph.axis(parent).span;
            return self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    e.span,
                    format!("`limit: {n}` is more than the {size} rows of `{p}`, so it limits nothing"),
                )
                .label(introduced, format!("{size} rows"))
                .help(format!("a selection has at most {size} rows; increase `{p}` to select from more")),
            );
        }
        let x = self.expr(cond, env)?;
        if self.elem(x) != Elem::Bool {
            return self.wrong_type("`where`", "a boolean", x, cond.span);
        }
        let x =
            if self.ty(x).axes.is_empty() { self.repeated(x, parent, cond.span) } else { self.narrow_to(x, parent) };
        // After `top`, the name of the row axis refers to the selected rows.
        let parent = self.axis_in(x, parent).unwrap_or(parent);
        let axes = self.ty(x).axes.clone();
        if axes != [parent] {
            let shown = self.show_axes(&axes);
            let p = self.axis_name(parent).to_string();

            return self.fail(
                Diagnostic::error(
                    Code::NotAScalar,
                    cond.span,
                    format!("`where` needs one boolean for each of `{p}`; this has axes `{shown}`"),
                )
                .help(format!("as in `where std(r, G) > 0`: reduced to `[{p}]`")),
            );
        }
        let x = self.map(name, x, cond.span);
        if let Some(e) = found[1] {
            self.refill(x, limit, rounds, e.span)?;
        }
        let axis = self.new_axis(&name.text, AxisSize::Subset(limit), vec![], name.span);
        self.graph.axes[axis.0 as usize].of = Some(parent);
        self.conditions.insert(axis, x);
        Some(axis)
    }

    /// Broadcasts a scalar boolean over a row axis.
    fn repeated(&mut self, x: ExprRef, rows: AxisId, span: Span) -> ExprRef {
        let args = vec![x, self.condition(rows).unwrap_or(x)];
        self.emit(Op::Binary(Binary::And), args, Type { elem: Elem::Bool, axes: vec![rows] }, span)
    }

    /// The condition of a subset, narrowed to that subset. Reading it makes a node depend on the selection.
    pub(crate) fn condition(&mut self, part: AxisId) -> Option<ExprRef> {
        let condition = *self.conditions.get(&part)?;
        Some(self.narrow_to(condition, part))
    }

    /// With `rounds:`, the statements above repeat on new batches, and their results are concatenated.
    fn refill(&mut self, condition: ExprRef, limit: Option<usize>, rounds: usize, at: Span) -> Option<()> {
        let (rows, &Op::Value(condition)) = (self.ty(condition).axes[0], &self.graph.expr(condition).op) else {
            return None;
        };
        let Some(limit) = limit else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, at, "`rounds:` needs a `limit:` to fill")
                    .help("as in `limit: 8, rounds: 4`"),
            );
        };
        if self.body.as_ref()?.scope != Scope::Step || self.graph.refill.is_some() || self.graph.axis(rows).of.is_some()
        {
            let d = Diagnostic::error(
                Code::Misplaced,
                at,
                "only one `rows` per step can have `rounds:`, and it must select from all rows",
            );
            return self.fail(d.help("remove `rounds:` here; combine two conditions with `and`"));
        }
        if self.batches().iter().any(|batch| batch.rows == rows && self.graph.pool(batch.data).is_some()) {
            let d = Diagnostic::error(Code::Misplaced, at, "`rounds:` cannot refill the rows of a pool");
            return self.fail(d.help("every round would take the same rows; use a larger batch"));
        }
        let is_per_row = |axes: &[AxisId]| {
            axes.first()
                .is_some_and(|a| *a == rows || self.graph.steps(*a).is_some() && self.graph.axis(*a).of == Some(rows))
        };
        let repeats = |node: &&Node| match &node.kind {
            NodeKind::Train(_) | NodeKind::EmaUpdate { .. } => false,
            NodeKind::Generate { rollout, .. } | NodeKind::Forward(Forward { rollout, .. }) => {
                is_per_row(&[self.graph.rollout(*rollout).rows])
            }
            NodeKind::Reward { value, .. } => is_per_row(&self.graph.value(*value).ty.axes),
            _ => true,
        };
        if let Some(node) = self.nodes.iter().find(|node| !repeats(node)) {
            let d = Diagnostic::error(
                Code::Misplaced,
                at,
                format!("`rounds:` cannot repeat `{}` for further rows", node.name),
            );
            let help = format!(
                "calls above `rows` must read all of `{}`, and cannot train; move other calls below it",
                self.axis_name(rows)
            );
            return self.fail(d.label(node.span, "this call comes before `rows`").help(help));
        }
        self.graph.refill = Some(Refill { rows, condition, limit, rounds });
        Some(())
    }

    /// Resolves a name to a row axis or a subset of one.
    pub(crate) fn row_axis(&mut self, of: &Name, env: &mut Env) -> Option<AxisId> {
        let rows = self.batches().first()?.rows;
        let local = env.find(&of.text).map(|l| {
            l.used = true;
            (l.val.clone(), l.span)
        });
        if let Some((val, def)) = &local {
            self.record_val(of.span, Some(*def), val);
        }
        match local.map(|(val, _)| val) {
            Some(Val::Axis(a)) if self.is_rows(a) => Some(a),
            Some(Val::Poison) => None,
            None if self.is_lost(&of.text, env) => None,
            _ => {
                let row = self.axis_name(rows).to_string();
                self.fail(
                    Diagnostic::error(Code::NoSuchAxis, of.span, format!("`{}` is not the row axis", of.text))
                        .help(format!("rows are chosen from `{row}`: `rows D = {row} where …`")),
                )
            }
        }
    }

    /// Narrows operands to the row subset that another operand has.
    pub(crate) fn narrow(&mut self, operands: &mut [(ExprRef, Span)]) {
        let mut parts: Vec<AxisId> = operands
            .iter()
            .flat_map(|(x, _)| self.ty(*x).axes.clone())
            .filter(|a| matches!(self.graph.axis(*a).size, AxisSize::Subset(_)))
            .collect();
        // A nested subset sorts after its parent.
        parts.sort_unstable();
        parts.dedup();
        for part in parts {
            for operand in operands.iter_mut() {
                operand.0 = self.narrow_to(operand.0, part);
            }
        }
    }

    /// Narrows `x` to the row subsets named in `e`, as for `mean(x, [D, G])` with `x` over `[B, G]`.
    pub(crate) fn narrow_to_named(&mut self, x: ExprRef, e: &Expr, env: &mut Env) -> ExprRef {
        let names: Vec<&str> = match &e.kind {
            ExprKind::Name(n) => vec![n],
            ExprKind::Paren(inner) => return self.narrow_to_named(x, inner, env),
            ExprKind::List(entries) => entries
                .iter()
                .filter_map(|e| match &e.kind {
                    ExprKind::Name(n) => Some(n.as_str()),
                    _ => None,
                })
                .collect(),
            _ => vec![],
        };
        let mut x = x;
        for name in names {
            let axes = match env.find(name).map(|l| &l.val) {
                Some(Val::Axis(a)) => vec![*a],
                Some(Val::Axes(axes)) => axes.clone(),
                _ => vec![],
            };
            for axis in axes {
                x = self.narrow_to(x, axis);
            }
        }
        x
    }

    pub(crate) fn narrow_to(&mut self, x: ExprRef, part: AxisId) -> ExprRef {
        let AxisSize::Subset(_) = self.graph.axis(part).size else {
            return x;
        };
        let Some(of) = self.graph.axis(part).of else {
            return x;
        };
        if self.ty(x).axes.contains(&part) {
            return x;
        }
        let x = self.narrow_to(x, of);
        if self.ty(x).axes.contains(&of) { self.restrict(x, of, part) } else { x }
    }

    fn restrict(&mut self, x: ExprRef, of: AxisId, part: AxisId) -> ExprRef {
        let Some(condition) = self.conditions.get(&part).copied() else {
            return x;
        };
        let ty = self.ty(x).clone();
        let mut axes = vec![];
        for a in ty.axes {
            axes.push(match self.graph.axis(a).parents.contains(&of) {
                _ if a == of => part,
                true => self.derived(a, &format!("rows {}", part.0), of, Some(part)),
                false => a,
            });
        }
        let ty = Type { elem: ty.elem, axes: self.ordered(axes) };
        if self.vocabulary.axis(x).is_some() {
            return self.narrowed_below(x, part, ty);
        }
        let span = self.graph.expr(x).span;
        self.emit(Op::Restrict(part), vec![x, condition], ty, span)
    }

    /// The ragged axis `a` after a selection along its parent `by`, which is replaced by `into` or removed. The same
    /// selection gives the same axis.
    pub(crate) fn derived(&mut self, a: AxisId, key: &str, by: AxisId, into: Option<AxisId>) -> AxisId {
        let key = (a, key.to_string());
        if let Some(known) = self.derived.get(&key) {
            return *known;
        }
        let old = self.graph.axis(a).clone();
        let parents = old.parents.iter().filter_map(|p| if *p == by { into } else { Some(*p) });
        let parents = parents.collect();
        let axis = self.new_axis(&old.name, old.size, parents, old.span);
        self.graph.axes[axis.0 as usize].of = Some(a);
        self.derived.insert(key, axis);
        axis
    }

    /// The axis of `x` that `a` refers to: `a` itself, or a selection of it.
    pub(crate) fn axis_in(&self, x: ExprRef, a: AxisId) -> Option<AxisId> {
        let axes = &self.ty(x).axes;
        let found = axes.iter().copied().chain(self.vocabulary.axis(x)).find(|b| *b == a);
        found.or_else(|| axes.iter().copied().find(|b| self.same_axis(*b, a)))
    }

    /// Whether two axes are the same, ignoring selections of responses.
    pub(crate) fn same_axis(&self, a: AxisId, b: AxisId) -> bool {
        let name = |x: AxisId| &self.graph.axis(x).name;
        a == b || (self.graph.origin(a) == self.graph.origin(b) && name(a) == name(b))
    }
}
