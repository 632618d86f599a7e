//! `rows D = B where c`: row subsets, and the narrowing of values to them.
//!
//! `D` is a new axis with those rows of its *parent* `B` for which `c` holds. To *narrow* a value over `B` is to keep
//! only the rows of `D`. That happens implicitly wherever it is combined with a value over `D`.

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, Elem, ExprRef, Forward, Node, NodeKind, Op, Refill, Scope, Type};
use crate::sema::exprs::args::{MAX_ROWS, label};
use crate::sema::{Env, LocalKind, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers `rows name = of where cond`.
    pub(crate) fn rows(&mut self, name: &Name, of: &Name, cond: &Expr, options: &[Arg], env: &mut Env) {
        let is_free = self.check_name_free(name, env);
        let val = match self.subset(name, of, cond, options, env) {
            Some(axis) => Val::Axis(axis),
            None => Val::Poison,
        };
        if is_free {
            self.record_val(name.span, Some(name.span), &val);
            env.push(name, val, LocalKind::Axis);
        }
    }

    /// Lowers the condition and the options of a `rows` statement, and returns the axis of the subset.
    fn subset(&mut self, name: &Name, of: &Name, cond: &Expr, options: &[Arg], env: &mut Env) -> Option<AxisId> {
        if self.train_block.is_some() {
            return self.fail(
                Diagnostic::error(Code::Misplaced, name.span, "`rows` cannot appear in a `train` block")
                    .help("select the rows above `train`; the selection can be used inside it"),
            );
        }

        let parent = self.row_axis(of, env)?;
        let callee = Name { text: "rows".into(), span: name.span };
        let [limit_arg, rounds_arg] = self.fixed_arguments(&callee, options, &[label("limit"), label("rounds")])?;
        let rounds = match rounds_arg {
            Some(expr) => self.integer(expr, env, "rounds", (1, MAX_ROWS))?,
            None => 1,
        };
        let limit = match limit_arg {
            Some(expr) => Some(self.integer(expr, env, "limit", (1, MAX_ROWS))?),
            None => None,
        };
        if let Some((n, expr)) = limit.zip(limit_arg)
            && let Some(size) = self.fixed_size(parent).map(|size| size * rounds)
            && n > size
        {
            let parent_name = self.axis_name(parent).to_string();
            let introduced = self.graph.axis(parent).span;
            return self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    expr.span,
                    format!("`limit: {n}` is more than the {size} rows of `{parent_name}`, so it limits nothing"),
                )
                .label(introduced, format!("{size} rows"))
                .help(format!("a selection has at most {size} rows; increase `{parent_name}` to select from more")),
            );
        }

        let condition = self.expr(cond, env)?;
        if self.elem(condition) != Elem::Bool {
            return self.wrong_type("`where`", "a boolean", condition, cond.span);
        }
        let condition = if self.ty(condition).axes.is_empty() {
            self.broadcast_to_rows(condition, parent, cond.span)
        } else {
            self.narrow_to(condition, parent)
        };
        // After `top`, the name of the row axis refers to the selected rows.
        let parent = self.axis_in(condition, parent).unwrap_or(parent);
        let axes = self.ty(condition).axes.clone();
        if axes != [parent] {
            let shown = self.show_axes(&axes);
            let parent_name = self.axis_name(parent).to_string();

            return self.fail(
                Diagnostic::error(
                    Code::NotAScalar,
                    cond.span,
                    format!("`where` needs one boolean for each of `{parent_name}`; this has axes `{shown}`"),
                )
                .help(format!("as in `where std(r, G) > 0`: reduced to `[{parent_name}]`")),
            );
        }

        let condition = self.add_map_node(name, condition, cond.span);
        if let Some(expr) = rounds_arg {
            self.refill(condition, limit, rounds, expr.span)?;
        }
        let axis = self.new_axis(&name.text, AxisSize::Subset(limit), vec![], name.span);
        self.graph.axes[axis.0 as usize].of = Some(parent);
        self.draft.conditions.insert(axis, condition);
        Some(axis)
    }

    /// Broadcasts a scalar boolean over a row axis, as `x and x` with that axis in its type. For a subset, the second
    /// operand is the subset's condition, which supplies the number of rows.
    fn broadcast_to_rows(&mut self, x: ExprRef, rows: AxisId, span: Span) -> ExprRef {
        let args = vec![x, self.subset_condition(rows).unwrap_or(x)];
        self.emit(Op::Binary(Binary::And), args, Type { elem: Elem::Bool, axes: vec![rows] }, span)
    }

    /// The condition of a subset, narrowed to that subset, so it has one `true` per selected row. A node reads it to
    /// learn the number of rows. `None` if the axis is not a subset.
    pub(crate) fn subset_condition(&mut self, subset: AxisId) -> Option<ExprRef> {
        let condition = *self.draft.conditions.get(&subset)?;
        Some(self.narrow_to(condition, subset))
    }

    /// Checks and records `rounds:`. The run then repeats the statements above `rows` on new batches, until `limit`
    /// rows satisfy the condition or `rounds` batches are used, and concatenates the results.
    fn refill(&mut self, condition: ExprRef, limit: Option<usize>, rounds: usize, at: Span) -> Option<()> {
        let rows = self.ty(condition).axes[0];
        let Op::Value(condition) = self.graph.expr(condition).op else {
            return None;
        };
        let Some(limit) = limit else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, at, "`rounds:` needs a `limit:` to fill")
                    .help("as in `limit: 8, rounds: 4`"),
            );
        };
        let is_from_selection = self.graph.axis(rows).of.is_some();
        if self.body.as_ref()?.scope != Scope::Step || self.graph.refill.is_some() || is_from_selection {
            let error = Diagnostic::error(
                Code::Misplaced,
                at,
                "only one `rows` per step can have `rounds:`, and it must select from all rows",
            );
            return self.fail(error.help("remove `rounds:` here; combine two conditions with `and`"));
        }
        if self.batches().iter().any(|batch| batch.rows == rows && self.graph.pool(batch.data).is_some()) {
            let error = Diagnostic::error(Code::Misplaced, at, "`rounds:` cannot refill the rows of a pool");
            return self.fail(error.help("every round would take the same rows; use a larger batch"));
        }

        let is_steps_of_rows =
            |axis: AxisId| self.graph.steps(axis).is_some() && self.graph.axis(axis).of == Some(rows);
        let is_per_row = |axes: &[AxisId]| axes.first().is_some_and(|axis| *axis == rows || is_steps_of_rows(*axis));
        let is_repeatable = |node: &&Node| match &node.kind {
            NodeKind::Train(_) | NodeKind::EmaUpdate { .. } => false,
            NodeKind::Generate { rollout, .. } | NodeKind::Forward(Forward { rollout, .. }) => {
                is_per_row(&[self.graph.rollout(*rollout).rows])
            }
            NodeKind::Served(served) => is_per_row(&[self.graph.rollout(served.rollout).rows]),
            NodeKind::Reward { value, .. } => is_per_row(&self.graph.value(*value).ty.axes),
            _ => true,
        };
        if let Some(node) = self.draft.nodes.iter().find(|node| !is_repeatable(node)) {
            let error = Diagnostic::error(
                Code::Misplaced,
                at,
                format!("`rounds:` cannot repeat `{}` for further rows", node.name),
            );
            let help = format!(
                "calls above `rows` must read all of `{}`, and cannot train; move other calls below it",
                self.axis_name(rows)
            );
            return self.fail(error.label(node.span, "this call comes before `rows`").help(help));
        }

        self.graph.refill = Some(Refill { rows, condition, limit, rounds });
        Some(())
    }

    /// Resolves a name to a row axis or a subset of one.
    pub(crate) fn row_axis(&mut self, name: &Name, env: &mut Env) -> Option<AxisId> {
        let rows = self.batches().first()?.rows;
        let local = env.find(&name.text).map(|l| {
            l.used = true;
            (l.val.clone(), l.span)
        });
        if let Some((val, def)) = &local {
            self.record_val(name.span, Some(*def), val);
        }

        match local.map(|(val, _)| val) {
            Some(Val::Axis(a)) if self.is_rows(a) => Some(a),
            Some(Val::Poison) => None,
            None if self.may_be_unparsed(&name.text, env) => None,
            _ => {
                let row = self.axis_name(rows).to_string();
                self.fail(
                    Diagnostic::error(Code::NoSuchAxis, name.span, format!("`{}` is not the row axis", name.text))
                        .help(format!("rows are chosen from `{row}`: `rows D = {row} where …`")),
                )
            }
        }
    }

    /// Narrows operands to the row subset that another operand has.
    pub(crate) fn narrow(&mut self, operands: &mut [(ExprRef, Span)]) {
        let mut subsets: Vec<AxisId> = operands
            .iter()
            .flat_map(|(x, _)| self.ty(*x).axes.clone())
            .filter(|a| matches!(self.graph.axis(*a).size, AxisSize::Subset(_)))
            .collect();
        // A nested subset sorts after its parent.
        subsets.sort_unstable();
        subsets.dedup();

        for subset in subsets {
            for operand in operands.iter_mut() {
                operand.0 = self.narrow_to(operand.0, subset);
            }
        }
    }

    /// Narrows `x` to the row subsets named in `expr`, as for `mean(x, [D, G])` with `x` over `[B, G]`.
    pub(crate) fn narrow_to_named(&mut self, x: ExprRef, expr: &Expr, env: &mut Env) -> ExprRef {
        let names: Vec<&str> = match &expr.kind {
            ExprKind::Name(n) => vec![n],
            ExprKind::Paren(inner) => return self.narrow_to_named(x, inner, env),
            ExprKind::List(entries) => entries
                .iter()
                .filter_map(|expr| match &expr.kind {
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

    /// Restricts `x` to the rows of `subset`. Returns `x` unchanged if the axis is not a subset of its rows.
    pub(crate) fn narrow_to(&mut self, x: ExprRef, subset: AxisId) -> ExprRef {
        let AxisSize::Subset(_) = self.graph.axis(subset).size else {
            return x;
        };
        let Some(parent) = self.graph.axis(subset).of else {
            return x;
        };
        if self.ty(x).axes.contains(&subset) {
            return x;
        }

        // The parent may be a subset itself, so narrow to it first.
        let x = self.narrow_to(x, parent);
        if self.ty(x).axes.contains(&parent) { self.restrict(x, parent, subset) } else { x }
    }

    fn restrict(&mut self, x: ExprRef, parent: AxisId, subset: AxisId) -> ExprRef {
        let Some(condition) = self.draft.conditions.get(&subset).copied() else {
            return x;
        };

        let ty = self.ty(x).clone();
        let mut axes = vec![];
        for axis in ty.axes {
            if axis == parent {
                axes.push(subset);
            } else if self.graph.axis(axis).parents.contains(&parent) {
                axes.push(self.derived_axis(axis, &format!("rows {}", subset.0), parent, Some(subset)));
            } else {
                axes.push(axis);
            }
        }
        let ty = Type { elem: ty.elem, axes: self.sorted_axes(axes) };

        if self.draft.vocabulary.axis(x).is_some() {
            return self.narrow_operands(x, subset, ty);
        }
        let span = self.graph.expr(x).span;
        self.emit(Op::Restrict(subset), vec![x, condition], ty, span)
    }

    /// The axis that `source` becomes after a selection along the axis `by`. Among its parents, `by` is replaced by
    /// `into`, or removed if that is `None`. For example, selecting rows `D` of `B` turns the tokens of `[B, G]` into
    /// tokens of `[D, G]`.
    ///
    /// `key` identifies the selection. Equal keys give the same axis, so values that are selected alike can be
    /// combined.
    pub(crate) fn derived_axis(&mut self, source: AxisId, key: &str, by: AxisId, into: Option<AxisId>) -> AxisId {
        let key = (source, key.to_string());
        if let Some(known) = self.draft.derived.get(&key) {
            return *known;
        }

        let old = self.graph.axis(source).clone();
        let parents = old.parents.iter().filter_map(|p| if *p == by { into } else { Some(*p) });
        let parents = parents.collect();
        let axis = self.new_axis(&old.name, old.size, parents, old.span);
        self.graph.axes[axis.0 as usize].of = Some(source);
        self.draft.derived.insert(key, axis);
        axis
    }

    /// The axis of `x` that `axis` refers to: `axis` itself, or a selection of it.
    pub(crate) fn axis_in(&self, x: ExprRef, axis: AxisId) -> Option<AxisId> {
        let axes = &self.ty(x).axes;
        let exact = axes.iter().copied().chain(self.draft.vocabulary.axis(x)).find(|candidate| *candidate == axis);
        exact.or_else(|| axes.iter().copied().find(|candidate| self.same_axis(*candidate, axis)))
    }

    /// Whether two axes count as one in a program. The axis that `top` derives from `G` is also named `G` and matches
    /// it; a row subset has its own name and does not.
    pub(crate) fn same_axis(&self, a: AxisId, b: AxisId) -> bool {
        let name = |x: AxisId| &self.graph.axis(x).name;
        a == b || (self.graph.origin(a) == self.graph.origin(b) && name(a) == name(b))
    }
}
