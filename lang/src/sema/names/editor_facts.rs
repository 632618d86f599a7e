//! Records the resolution of each name during lowering, for editors.

use crate::ast::{Expr, Name};
use crate::facts::{Facts, NameKind, Occurrence};
use crate::graph::{Builtin, RolloutId, Type};
use crate::sema::{Def, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Records an occurrence of a name that is defined at `def`.
    pub(crate) fn record(&mut self, span: Span, def: Option<Span>, kind: NameKind) {
        self.facts.names.push(Occurrence { span, def, kind });
    }

    /// Records a name that resolves to `val`.
    pub(crate) fn record_val(&mut self, span: Span, def: Option<Span>, val: &Val) {
        let kind = match val {
            Val::Expr(x) => NameKind::Value(self.ty(*x).clone()),
            Val::Axis(a) => NameKind::Axis(*a),
            Val::Axes(axes) => NameKind::Axes(axes.clone()),
            Val::Model(m) => NameKind::Model(*m),
            Val::Rollout(r) => NameKind::Rollout(*r),
            Val::Prompt(_) => NameKind::Prompt,
            Val::Served(_) | Val::Poison => NameKind::Unknown,
        };
        self.record(span, def, kind);
    }

    /// Records that the name at `span` resolves to an item. `at` is where the name entered the file's scope. If that is
    /// a `use` line, the item's own declaration is recorded as the definition instead.
    pub(crate) fn record_def(&mut self, span: Span, at: Span, def: &Def) {
        let at = match def {
            Def::Fn { module, item } => self.modules.function_name(*module, *item).map_or(at, |n| n.span),
            Def::FromTask => self.imported_definition(self.sources.get(span.file).slice(span)).unwrap_or(at),
            Def::Data(data) => self.graph.data[data.0 as usize].span,
            Def::Reward(reward) => self.graph.rewards[reward.0 as usize].span,
            _ => at,
        };

        let kind = match def {
            Def::Param(index) => match self.graph.params.get(*index) {
                Some(param) => NameKind::Value(Type::scalar(param.value.elem())),
                None => NameKind::Unknown,
            },
            Def::Data(data) => NameKind::Data(*data),
            Def::Model(model) => NameKind::Model(*model),
            Def::Reward(reward) => NameKind::Reward(*reward),
            Def::State(s) => match self.graph.states.get(s.0 as usize) {
                Some(s) => NameKind::Value(Type::scalar(s.elem)),
                None => NameKind::Unknown,
            },
            Def::Fn { .. } | Def::FromTask | Def::Score => NameKind::Function,
            Def::Builtin(_) => return self.record(span, None, NameKind::Builtin),
            // A setting is recorded once it has a value.
            Def::Setting => return,
            Def::Served(_) | Def::Poison => NameKind::Unknown,
        };
        self.record(span, Some(at), kind);
    }

    /// Records the target of a call.
    pub(crate) fn record_callee(&mut self, callee: &Name, module: usize) {
        match self.modules.item_at(&callee.text, module) {
            Some((def, at)) => self.record_def(callee.span, at, &def),
            None if Builtin::named(&callee.text).is_some() => {
                self.record(callee.span, None, NameKind::Builtin);
            }
            None => {}
        }
    }

    /// Records the type of an AST expression.
    pub(crate) fn record_type(&mut self, expr: &Expr, val: &Option<Val>) {
        if let Some(Val::Expr(x)) = val {
            let ty = self.ty(*x).clone();
            self.facts.values.push((expr.span, ty));
        }
    }

    /// Takes the recorded facts, with the tables that their types refer to.
    pub(crate) fn take_facts(&mut self) -> Facts {
        Facts {
            axes: self.graph.axes.clone(),
            models: self.graph.models.clone(),
            data: self.graph.data.clone(),
            rewards: self.graph.rewards.clone(),
            rollouts: self.graph.rollouts.clone(),
            agents: (0..self.draft.origins.len() as u32).map(RolloutId).filter(|r| self.has_agent(*r)).collect(),
            episodes: (0..self.draft.origins.len() as u32)
                .map(RolloutId)
                .filter(|r| self.has_environment(*r))
                .collect(),
            ..std::mem::take(&mut self.facts)
        }
    }
}
