//! `state` and `next`: values that are carried from one iteration to the next.
//!
//! A state is one number, or one per row of a dataset (`float[sums]`), or one per *key*, which is a distinct value of a
//! column (`float[level]`). `next` also updates frozen models by EMA, and appends to pools.

use crate::ast::{self, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, DataId, Elem, ExprRef, ModelId, ModelKind, Node, NodeKind, Scope, State, StateId, Type};
use crate::sema::exprs::args::required;
use crate::sema::{Def, Env, PROGRAM, Sema, UsedItem, Val};
use crate::source::Span;
use crate::spelling::nearest;

/// The right side of `next anchor = …` for a model.
#[derive(Clone, Copy)]
struct EmaTarget {
    /// The model to move towards.
    model: ModelId,
    /// The span of that model's name.
    span: Span,
    rate: ExprRef,
}

impl Sema<'_> {
    /// Lowers `state beta: float = 0.1`.
    pub(crate) fn state(&mut self, item: &ast::State) -> Option<State> {
        if matches!(&item.ty.kind, ast::TypeKind::Name(n) if matches!(n.as_str(), "text" | "chat" | "rollout")) {
            let error = Diagnostic::error(
                Code::WrongType,
                item.ty.span,
                format!("a state is a number, not {}", self.quote(item.ty.span)),
            );
            return self
                .fail(error.help("a pool carries texts and rollouts between iterations; `rlhf doc pool` shows how"));
        }

        let (elem, per, key) = match item.ty.axes.as_deref() {
            Some([ast::AxisPattern::Name(of)]) => {
                let elem = self.element(&ast::Type { axes: None, ..item.ty.clone() })?;
                let (data, key) = self.state_rows(of)?;
                (elem, Some(data), key)
            }
            _ => (self.element(&item.ty)?, None, None),
        };
        if key.is_some() && elem != Elem::Float {
            let error = Diagnostic::error(Code::WrongType, item.ty.span, "a state per key is a `float`");
            return self.fail(error.help("`next` gives each key the mean over its rows"));
        }
        if !matches!(elem, Elem::Float | Elem::Int | Elem::Bool) {
            let text = self.quote(item.ty.span);
            return self.fail(
                Diagnostic::error(Code::WrongType, item.ty.span, format!("a state is a number, not {text}"))
                    .help("`float`, `int` and `bool` can be carried between iterations"),
            );
        }

        let value = self.constant_of(&item.init, &mut Env::of_program(), &item.name.text)?;
        let init = match (elem, value) {
            (Elem::Float, Const::Int(i)) => Const::Float(i as f64),
            (Elem::Float, v @ Const::Float(_)) | (Elem::Int, v @ Const::Int(_)) | (Elem::Bool, v @ Const::Bool(_)) => v,
            _ => {
                let text = self.quote(item.init.span);
                let name = elem.name();
                return self.fail(
                    Diagnostic::error(
                        Code::WrongType,
                        item.init.span,
                        format!("`{}` is `{name}`, but its initial value {text} is not", item.name.text),
                    )
                    .label(item.ty.span, "declared here"),
                );
            }
        };
        Some(State { name: item.name.text.clone(), elem, init, per, key, span: item.name.span })
    }

    /// Resolves the bracket of a per-row state. `float[sums]` names a dataset; `float[level]` names a key column, in
    /// the step's first dataset that has it.
    fn state_rows(&mut self, name: &Name) -> Option<(DataId, Option<usize>)> {
        let keyed = self.written_step().into_iter().flat_map(|step| &step.batches).find_map(|batch| {
            let Def::Data(data) = self.modules.item(&batch.over.text, PROGRAM)? else {
                return None;
            };
            let columns = &self.graph.data[data.0 as usize].columns;
            let can_be_key = |elem: Elem| !elem.is_json() && !elem.is_image() && elem != Elem::Chat;
            let key = columns.iter().position(|column| column.name == name.text && can_be_key(column.elem))?;
            Some((data, Some(key)))
        });

        let names_item = self.modules.item(&name.text, PROGRAM).is_some();
        let (data, key) = match keyed {
            Some(keyed) if !names_item => keyed,
            _ => (self.dataset(name)?, None),
        };
        self.check_not_pool(data, name.span, "have states", "give the pool another column")?;
        Some((data, key))
    }

    /// The type of a state; a per-row state has the row axis of its dataset.
    pub(crate) fn state_type(&mut self, id: StateId, span: Span) -> Option<Type> {
        let State { name, elem, per, .. } = self.graph.states.get(id.0 as usize)?;
        let Some(data) = *per else {
            return Some(Type::scalar(*elem));
        };
        if let Some(batch) = self.batch_of(data) {
            return Some(Type { elem: *elem, axes: vec![batch.rows] });
        }

        let data = &self.graph.data[data.0 as usize].name;
        let error = Diagnostic::error(
            Code::Misplaced,
            span,
            format!("`{name}` belongs to the rows of `{data}`, which are not read here"),
        );
        self.fail(error.help(format!("a step or an evaluation `over {data}` can read it")))
    }

    /// Lowers `next beta = …`, `next anchor = lerp(anchor, policy, 0.01)`.
    pub(crate) fn next(&mut self, name: &Name, value: &Expr, span: Span, env: &mut Env) {
        if self.train_block.is_some() || self.body.as_ref().map(|b| b.scope) != Some(Scope::Step) {
            let place = self.context_name();
            self.report(
                Diagnostic::error(Code::Misplaced, name.span, format!("`next` cannot appear in {place}"))
                    .help("it belongs in `step`, outside `train`"),
            );
            return;
        }
        if let Some((_, first)) = self.effects.nexts.iter().find(|(n, _)| *n == name.text) {
            let first = *first;
            let line = self.line(first);
            self.report(
                Diagnostic::error(
                    Code::DuplicateName,
                    name.span,
                    format!("`next {}` is already set on line {line}", name.text),
                )
                .label(first, "set here")
                .help("choose between values with `if c then a else b`"),
            );
            return;
        }
        self.effects.nexts.push((name.text.clone(), name.span));

        let item = self.modules.item_at(&name.text, PROGRAM);
        if let Some((def, at)) = &item {
            self.record_def(name.span, *at, def);
        }
        let result = match item.map(|(def, _)| def) {
            Some(Def::State(state)) => self.next_state(state, name, value, span, env),
            Some(Def::Model(model)) => self.next_model(model, name, value, span, env),
            Some(Def::Data(data)) if self.graph.pool(data).is_some() => self.append(data, value, span, env),
            Some(Def::Poison) => None,
            None if self.may_be_unparsed(&name.text, env) => None,
            other => self.not_a_state(name, other.is_some(), env),
        };
        if result.is_none() {
            // A failed `next` does not count towards the duplicate check.
            self.effects.nexts.retain(|(n, _)| *n != name.text);
        }
    }

    fn not_a_state(&mut self, name: &Name, is_item: bool, env: &mut Env) -> Option<()> {
        let bound = env.find(&name.text).map(|l| l.span);
        let message = match (is_item, bound) {
            (false, None) => format!("no state or model `{}` in this file", name.text),
            _ => format!("`{}` is not a state, so it has no next value", name.text),
        };
        let mut error = Diagnostic::error(Code::UnknownName, name.span, message);
        if let Some(at) = bound {
            error = error.label(at, "bound here, for one iteration");
        }

        let mut names: Vec<String> = self.graph.states.iter().map(|s| s.name.clone()).collect();
        names.extend(self.graph.models.iter().map(|m| m.name.clone()));
        error = match nearest(&name.text, names.iter().map(String::as_str)) {
            Some(similar) => error
                .help(format!("a similar one: `{similar}`"))
                .guess(format!("use `{similar}`"), vec![(name.span, similar.into())]),
            None => error.help(format!("declare it above `step`: `state {}: float = 0`", name.text)),
        };
        self.fail(error)
    }

    fn next_state(&mut self, id: StateId, name: &Name, value: &Expr, span: Span, env: &mut Env) -> Option<()> {
        let x = self.expr(value, env)?;
        let state = self.graph.states[id.0 as usize].clone();
        let actual = self.elem(x);
        let fits = match state.elem {
            Elem::Float => self.is_number(x),
            elem => actual == elem,
        };
        if !fits {
            let text = self.quote(value.span);
            let actual = actual.name();
            return self.fail(
                Diagnostic::error(
                    Code::WrongType,
                    value.span,
                    format!("`{}` is `{}`, and {text} is `{actual}`", name.text, state.elem.name()),
                )
                .label(state.span, "declared here"),
            );
        }

        // Compare the state's axes with the value's. A per-row state takes a value over its rows or a subset of them,
        // or a scalar that needs no computing, such as a constant. Any other state takes a scalar.
        match (&self.state_type(id, name.span)?.axes[..], &self.ty(x).axes[..]) {
            ([rows], [axis]) if self.graph.origin(*axis) == *rows => {}
            ([_], []) if !self.is_computed(x) => {}
            ([rows], axes) => {
                let message = format!(
                    "`{}` has one value per row of `{}`; this has axes `{}`",
                    name.text,
                    self.axis_name(*rows),
                    self.show_axes(axes)
                );
                return self.fail(
                    Diagnostic::error(Code::NotAScalar, value.span, message)
                        .help("keep the rows and reduce the others, as in `mean(r, G)`"),
                );
            }
            _ => self.check_scalar(x, value.span, &format!("`next {}`", name.text))?,
        }

        self.draft.nodes.push(Node {
            name: format!("next {}", name.text),
            scope: Scope::Step,
            kind: NodeKind::Next { state: id, expr: x },
            span,
        });
        Some(())
    }

    /// Lowers the EMA update of a frozen model towards its origin.
    fn next_model(&mut self, model: ModelId, name: &Name, value: &Expr, span: Span, env: &mut Env) -> Option<()> {
        let declared = self.graph.model(model).span;
        if !matches!(self.graph.model(model).kind, ModelKind::Frozen(_)) {
            return self.fail(
                Diagnostic::error(
                    Code::TrainedTwice,
                    name.span,
                    format!("`{}` is not frozen: its next version comes from `train`", name.text),
                )
                .label(declared, "declared here")
                .help("`next` moves a `frozen` model towards a trained one"),
            );
        }

        let EmaTarget { model: toward, span: at, rate } = self.ema_target(name, value, env)?;
        if matches!(self.graph.model(toward).kind, ModelKind::Frozen(_)) {
            let target_name = self.graph.model(toward).name.clone();
            return self.fail(
                Diagnostic::error(
                    Code::WrongModel,
                    at,
                    format!("`{target_name}` is frozen, so it cannot be the target of `lerp`"),
                )
                .help("`next` moves a frozen model towards one that is trained"),
            );
        }
        if self.origin_of(model) != toward {
            let model_name = name.text.clone();
            let target_name = self.graph.model(toward).name.clone();
            return self.fail(
                Diagnostic::error(
                    Code::WrongModel,
                    at,
                    format!("`{model_name}` and `{target_name}` come from different models and cannot be blended"),
                )
                .label(declared, "declared here")
                .help(format!("`model {model_name} = frozen({target_name})` starts from the same weights")),
            );
        }

        self.used.insert(UsedItem::Model(model.0 as usize));
        self.used.insert(UsedItem::Model(toward.0 as usize));
        // A model whose update is switched off needs no weights of its own. A plain rate of 0 keeps them, so that a branch can
        // freeze a model that has moved.
        let is_conditional = matches!(value.kind, ExprKind::If { .. });
        if is_conditional && self.as_const(rate).and_then(|rate| rate.number()) == Some(0.0) {
            return Some(());
        }
        self.draft.nodes.push(Node {
            name: format!("next {}", name.text),
            scope: Scope::Step,
            kind: NodeKind::EmaUpdate { model, toward, rate },
            span,
        });
        Some(())
    }

    fn origin_of(&self, m: ModelId) -> ModelId {
        match self.graph.model(m).kind {
            ModelKind::Frozen(of) => of,
            _ => m,
        }
    }

    /// The target and rate of an EMA update, from `policy`, `lerp(anchor, policy, rate)`, or an `if` of these.
    fn ema_target(&mut self, name: &Name, value: &Expr, env: &mut Env) -> Option<EmaTarget> {
        let updated = &name.text;
        match &value.kind {
            ExprKind::Paren(inner) => return self.ema_target(name, inner, env),
            ExprKind::If { cond, then, otherwise } => {
                let condition = self.expr(cond, env)?;
                self.check_scalar(condition, cond.span, &format!("`next {updated}`"))?;
                let then = self.ema_target(name, then, env)?;
                let otherwise = self.ema_target(name, otherwise, env)?;

                // A branch that names the updated model itself leaves it unchanged, which is a rate of 0.
                let then_is_noop = self.graph.model(then.model).name == *updated;
                let else_is_noop = self.graph.model(otherwise.model).name == *updated;
                if then.model != otherwise.model && !then_is_noop && !else_is_noop {
                    return self.bad_ema_target(updated, value.span);
                }

                let span = value.span;
                let zero = self.number(0.0, false, span);
                let then_rate = if then_is_noop { zero } else { then.rate };
                let else_rate = if else_is_noop { zero } else { otherwise.rate };
                let rate = self.select((condition, cond.span), (then_rate, span), (else_rate, span), span)?;
                let target = if then_is_noop { otherwise } else { then };
                return Some(EmaTarget { rate, ..target });
            }
            ExprKind::Name(n) => {
                if let Val::Model(model) = self.resolve(n, value.span, env)? {
                    let rate = self.number(1.0, false, value.span);
                    return Some(EmaTarget { model, span: value.span, rate });
                }
            }
            ExprKind::Call { callee, args, axes } if callee.text == "lerp" && axes.is_empty() => {
                self.record_callee(callee, PROGRAM);
                let slots = [required("from"), required("to"), required("rate")];
                let [from_arg, to_arg, rate_arg] = self.fixed_arguments(callee, args, &slots)?;

                let from = from_arg?;
                let Val::Model(first) = self.val(from, env)? else {
                    return self.bad_ema_target(updated, from.span);
                };
                if self.graph.model(first).name != *updated {
                    let other = self.graph.model(first).name.clone();
                    return self.fail(
                        Diagnostic::error(
                            Code::WrongModel,
                            from.span,
                            format!("the next `{updated}` starts from `{updated}`, not from `{other}`"),
                        )
                        .help(format!("as in `next {updated} = lerp({updated}, {other}, 0.01)`")),
                    );
                }

                let to = to_arg?;
                let Val::Model(toward) = self.val(to, env)? else {
                    return self.bad_ema_target(updated, to.span);
                };

                let rate_expr = rate_arg?;
                let rate = self.expr(rate_expr, env)?;
                self.check_number("lerp", rate, rate_expr.span)?;
                self.check_scalar(rate, rate_expr.span, "`lerp`")?;
                self.check_rate(rate, rate_expr)?;
                return Some(EmaTarget { model: toward, span: to.span, rate });
            }
            ExprKind::Bad => return None,
            _ => {}
        }
        self.bad_ema_target(updated, value.span)
    }

    fn check_rate(&mut self, rate: ExprRef, expr: &Expr) -> Option<()> {
        let value = match self.as_const(rate) {
            Some(Const::Float(value)) => value,
            Some(Const::Int(value)) => value as f64,
            _ => return Some(()),
        };
        if (0.0..=1.0).contains(&value) {
            return Some(());
        }
        self.fail(
            Diagnostic::error(Code::BadOption, expr.span, format!("`rate` cannot be {value}"))
                .help("0 keeps the model unchanged, 1 copies the other model's weights"),
        )
    }

    fn bad_ema_target<T>(&mut self, updated: &str, at: Span) -> Option<T> {
        let text = self.quote(at);
        self.fail(
            Diagnostic::error(
                Code::WrongModel,
                at,
                format!("{text} is not a model that `{updated}` can be updated from"),
            )
            .help(format!("as in `next {updated} = lerp({updated}, policy, 0.01)`")),
        )
    }
}
