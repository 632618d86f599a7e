//! `state` and `next`: values that are carried from one iteration to the next.

use crate::ast::{self, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, DataId, Elem, ModelId, ModelKind, Node, NodeKind, Scope, State, StateId, Type};
use crate::source::Span;

use super::args::required;
use super::{Def, Env, Sema, Val};

impl Sema<'_> {
    /// `state beta: float = 0.1`
    pub(crate) fn state(&mut self, s: &ast::State) -> Option<State> {
        if matches!(&s.ty.kind, ast::TypeKind::Name(n) if matches!(n.as_str(), "text" | "chat" | "rollout")) {
            let d = Diagnostic::error(
                Code::WrongType,
                s.ty.span,
                format!("a state is a number, not {}", self.quote(s.ty.span)),
            );
            return self
                .fail(d.help("a pool carries texts and rollouts between iterations; `rlhf doc pool` shows how"));
        }
        let (elem, (per, key)) = match s.ty.axes.as_deref() {
            Some([ast::AxisPattern::Name(of)]) => (
                self.element(&ast::Type { axes: None, ..s.ty.clone() })?,
                self.state_rows(of).map(|(data, key)| (Some(data), key))?,
            ),
            _ => (self.element(&s.ty)?, (None, None)),
        };
        if key.is_some() && elem != Elem::Float {
            let d = Diagnostic::error(Code::WrongType, s.ty.span, "a state per key is a `float`");
            return self.fail(d.help("`next` gives each key the mean over its rows"));
        }
        if !matches!(elem, Elem::Float | Elem::Int | Elem::Bool) {
            let text = self.quote(s.ty.span);
            return self.fail(
                Diagnostic::error(Code::WrongType, s.ty.span, format!("a state is a number, not {text}"))
                    .help("`float`, `int` and `bool` can be carried between iterations"),
            );
        }
        let value = self.constant_of(&s.init, &mut Env::of(0), &s.name.text)?;
        let init = match (elem, value) {
            (Elem::Float, Const::Int(i)) => Const::Float(i as f64),
            (Elem::Float, v @ Const::Float(_)) | (Elem::Int, v @ Const::Int(_)) | (Elem::Bool, v @ Const::Bool(_)) => v,
            _ => {
                let text = self.quote(s.init.span);
                let name = elem.name();
                return self.fail(
                    Diagnostic::error(
                        Code::WrongType,
                        s.init.span,
                        format!("`{}` is `{name}`, but its initial value {text} is not", s.name.text),
                    )
                    .label(s.ty.span, "declared here"),
                );
            }
        };
        Some(State { name: s.name.text.clone(), elem, init, per, key, span: s.name.span })
    }

    /// Resolves the bracket of a per-row state. `float[sums]` names a dataset; `float[level]` names a key column, in
    /// the step's first dataset that has it.
    fn state_rows(&mut self, of: &Name) -> Option<(DataId, Option<usize>)> {
        let keyed = self.written_step().into_iter().flat_map(|step| &step.batches).find_map(|batch| {
            let Def::Data(data) = self.item(&batch.over.text, 0)? else {
                return None;
            };
            let columns = &self.graph.data[data.0 as usize].columns;
            Some((
                data,
                Some(columns.iter().position(|c| {
                    c.name == of.text && !c.elem.is_json() && !c.elem.is_image() && c.elem != Elem::Chat
                })?),
            ))
        });
        let (data, key) = match keyed.filter(|_| self.item(&of.text, 0).is_none()) {
            Some(keyed) => keyed,
            None => (self.dataset(of)?, None),
        };
        self.not_a_pool(data, of.span, "have states", "give the pool another column")?;
        Some((data, key))
    }

    /// The type of a state; a per-row state has the row axis of its dataset.
    pub(crate) fn state_type(&mut self, s: StateId, span: Span) -> Option<Type> {
        let State { name, elem, per, .. } = self.graph.states.get(s.0 as usize)?;
        let Some(data) = *per else {
            return Some(Type::scalar(*elem));
        };
        if let Some(batch) = self.batch_of(data) {
            return Some(Type { elem: *elem, axes: vec![batch.rows] });
        }
        let data = &self.graph.data[data.0 as usize].name;
        let d = Diagnostic::error(
            Code::Misplaced,
            span,
            format!("`{name}` belongs to the rows of `{data}`, which are not read here"),
        );
        self.fail(d.help(format!("a step or an evaluation `over {data}` can read it")))
    }

    /// `next beta = …`, `next anchor = lerp(anchor, policy, 0.01)`
    pub(crate) fn next(&mut self, name: &Name, value: &Expr, span: Span, env: &mut Env) {
        if self.live.is_some() || self.body.as_ref().map(|b| b.scope) != Some(Scope::Step) {
            let place = self.place();
            self.report(
                Diagnostic::error(Code::Misplaced, name.span, format!("`next` cannot appear in {place}"))
                    .help("it belongs in `step`, outside `train`"),
            );
            return;
        }
        if let Some((_, first)) = self.nexts.iter().find(|(n, _)| *n == name.text) {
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
        self.nexts.push((name.text.clone(), name.span));
        let found = self.item_at(&name.text, 0);
        if let Some((def, at)) = &found {
            self.record_def(name.span, *at, def);
        }
        let done = match found.map(|(def, _)| def) {
            Some(Def::State(s)) => self.next_state(s, name, value, span, env),
            Some(Def::Model(m)) => self.next_model(m, name, value, span, env),
            Some(Def::Data(d)) if self.graph.pool(d).is_some() => self.append(d, value, span, env),
            Some(Def::Poison) => None,
            None if self.is_lost(&name.text, env) => None,
            other => self.not_a_state(name, other.is_some(), env),
        };
        if done.is_none() {
            // A failed `next` does not count towards the duplicate check.
            self.nexts.retain(|(n, _)| *n != name.text);
        }
    }

    fn not_a_state(&mut self, name: &Name, item: bool, env: &mut Env) -> Option<()> {
        let bound = env.find(&name.text).map(|l| l.span);
        let what = match (item, bound) {
            (false, None) => format!("no state or model `{}` in this file", name.text),
            _ => format!("`{}` is not a state, so it has no next value", name.text),
        };
        let mut d = Diagnostic::error(Code::UnknownName, name.span, what);
        if let Some(at) = bound {
            d = d.label(at, "bound here, for one iteration");
        }
        let mut names: Vec<String> = self.graph.states.iter().map(|s| s.name.clone()).collect();
        names.extend(self.graph.models.iter().map(|m| m.name.clone()));
        d = match super::nearest(&name.text, names.iter().map(String::as_str)) {
            Some(near) => d
                .help(format!("a similar one: `{near}`"))
                .guess(format!("use `{near}`"), vec![(name.span, near.into())]),
            None => d.help(format!("declare it above `step`: `state {}: float = 0`", name.text)),
        };
        self.fail(d)
    }

    fn next_state(&mut self, s: StateId, name: &Name, value: &Expr, span: Span, env: &mut Env) -> Option<()> {
        let x = self.expr(value, env)?;
        let state = self.graph.states[s.0 as usize].clone();
        let is = self.elem(x);
        let fits = match state.elem {
            Elem::Float => self.is_number(x),
            elem => is == elem,
        };
        if !fits {
            let text = self.quote(value.span);
            let is = is.name();
            return self.fail(
                Diagnostic::error(
                    Code::WrongType,
                    value.span,
                    format!("`{}` is `{}`, and {text} is `{is}`", name.text, state.elem.name()),
                )
                .label(state.span, "declared here"),
            );
        }
        match (&self.state_type(s, name.span)?.axes[..], &self.ty(x).axes[..]) {
            ([rows], [own]) if self.graph.origin(*own) == *rows => {}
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
            _ => self.one_number(x, value.span, &format!("`next {}`", name.text))?,
        }
        self.nodes.push(Node {
            name: format!("next {}", name.text),
            scope: Scope::Step,
            kind: NodeKind::Next { state: s, expr: x },
            span,
        });
        Some(())
    }

    /// Lowers the EMA update of a frozen model towards its origin.
    fn next_model(&mut self, m: ModelId, name: &Name, value: &Expr, span: Span, env: &mut Env) -> Option<()> {
        let declared = self.graph.model(m).span;
        if !matches!(self.graph.model(m).kind, ModelKind::Frozen(_)) {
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
        let (toward, at, rate) = self.blend(name, value, env)?;
        if matches!(self.graph.model(toward).kind, ModelKind::Frozen(_)) {
            let b = self.graph.model(toward).name.clone();
            return self.fail(
                Diagnostic::error(
                    Code::WrongModel,
                    at,
                    format!("`{b}` is frozen, so it cannot be the target of `lerp`"),
                )
                .help("`next` moves a frozen model towards one that is trained"),
            );
        }
        if self.origin_of(m) != toward {
            let a = name.text.clone();
            let b = self.graph.model(toward).name.clone();
            return self.fail(
                Diagnostic::error(
                    Code::WrongModel,
                    at,
                    format!("`{a}` and `{b}` come from different models and cannot be blended"),
                )
                .label(declared, "declared here")
                .help(format!("`model {a} = frozen({b})` starts from the same weights")),
            );
        }
        self.used.insert(('m', m.0 as usize));
        self.used.insert(('m', toward.0 as usize));
        self.nodes.push(Node {
            name: format!("next {}", name.text),
            scope: Scope::Step,
            kind: NodeKind::EmaUpdate { model: m, toward, rate },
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
    fn blend(&mut self, name: &Name, value: &Expr, env: &mut Env) -> Option<(ModelId, Span, crate::graph::ExprRef)> {
        let own = &name.text;
        match &value.kind {
            ExprKind::Paren(inner) => return self.blend(name, inner, env),
            ExprKind::If { cond, then, otherwise } => {
                let holds = self.expr(cond, env)?;
                self.one_number(holds, cond.span, &format!("`next {own}`"))?;
                let a = self.blend(name, then, env)?;
                let b = self.blend(name, otherwise, env)?;
                let stays = [a, b].map(|(m, ..)| self.graph.model(m).name == *own);
                if a.0 != b.0 && stays == [false; 2] {
                    return self.no_blend(own, value.span);
                }
                let zero = self.number(0.0, false, value.span);
                let rate = |stays: bool, rate| (if stays { zero } else { rate }, value.span);
                let rate = self.select((holds, cond.span), rate(stays[0], a.2), rate(stays[1], b.2), value.span)?;
                let (toward, at, _) = if stays[0] { b } else { a };
                return Some((toward, at, rate));
            }
            ExprKind::Name(n) => {
                if let Val::Model(m) = self.resolve(n, value.span, env)? {
                    let rate = self.number(1.0, false, value.span);
                    return Some((m, value.span, rate));
                }
            }
            ExprKind::Call { callee, args, axes } if callee.text == "lerp" && axes.is_empty() => {
                self.record_callee(callee, 0);
                let slots = [required("from"), required("to"), required("rate")];
                let found = self.arguments(callee, args, &slots)?;
                let from = found[0]?;
                let Val::Model(first) = self.val(from, env)? else {
                    return self.no_blend(own, from.span);
                };
                if self.graph.model(first).name != *own {
                    let other = self.graph.model(first).name.clone();
                    return self.fail(
                        Diagnostic::error(
                            Code::WrongModel,
                            from.span,
                            format!("the next `{own}` starts from `{own}`, not from `{other}`"),
                        )
                        .help(format!("as in `next {own} = lerp({own}, {other}, 0.01)`")),
                    );
                }
                let to = found[1]?;
                let Val::Model(toward) = self.val(to, env)? else {
                    return self.no_blend(own, to.span);
                };
                let at = found[2]?;
                let rate = self.expr(at, env)?;
                self.need_number("lerp", rate, at.span)?;
                self.one_number(rate, at.span, "`lerp`")?;
                self.rate_in_range(rate, at)?;
                return Some((toward, to.span, rate));
            }
            ExprKind::Bad => return None,
            _ => {}
        }
        self.no_blend(own, value.span)
    }

    fn rate_in_range(&mut self, rate: crate::graph::ExprRef, at: &Expr) -> Option<()> {
        let v = match self.as_const(rate) {
            Some(Const::Float(v)) => v,
            Some(Const::Int(v)) => v as f64,
            _ => return Some(()),
        };
        if (0.0..=1.0).contains(&v) {
            return Some(());
        }
        self.fail(
            Diagnostic::error(Code::BadOption, at.span, format!("`rate` cannot be {v}"))
                .help("0 keeps the model unchanged, 1 copies the other model's weights"),
        )
    }

    fn no_blend<T>(&mut self, own: &str, at: Span) -> Option<T> {
        let text = self.quote(at);
        self.fail(
            Diagnostic::error(Code::WrongModel, at, format!("{text} is not a model that `{own}` can be updated from"))
                .help(format!("as in `next {own} = lerp({own}, policy, 0.01)`")),
        )
    }
}
