//! Lowering of a program's items: first the declarations, then the bodies.

use crate::ast::{self, ItemKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{DataId, ModelId, NodeKind, Reward, RewardId, RewardSource, StateId};
use crate::source::Span;

use super::{Def, Sema};

impl Sema<'_> {
    /// Lowers the program. Module 0 must be parsed, and the prelude must be module 1.
    pub(crate) fn program(&mut self, overrides: &[(String, String)]) {
        self.overrides = overrides.to_vec();
        self.imports(0);
        self.link_lone_task();
        self.params();
        for file in self.written_files() {
            self.declare(&file);
            self.export_task_items();
        }
        self.hold_out_shares();

        let file = self.modules[0].file.clone();
        for item in &file.items {
            match &item.kind {
                ItemKind::Model(m) => self.model(m),
                ItemKind::Place(p) => self.only_place(p, item.span),
                _ => {}
            }
        }
        let steps = file.items.iter().filter(|i| matches!(i.kind, ItemKind::Step(_)));
        let mut first = None;
        for item in steps {
            match first {
                None => first = Some(item.span),
                Some(at) => self.report(
                    Diagnostic::error(Code::DuplicateName, item.span, "a program has one `step`")
                        .label(at, "the first one"),
                ),
            }
        }
        // Evaluations read the models after the step, regardless of their position in the file.
        for item in &file.items {
            if let ItemKind::Step(step) = &item.kind {
                let earlier = self.diagnostics.len();
                self.step(step, item.span);
                self.blame_chosen_task(earlier);
                break;
            }
        }
        if !self.is_of_task(0) {
            self.evaluations(0);
        }
        self.task_evaluations();
        self.note_rewards_in_data();

        self.unknown_params();
        self.idle_settings();
        self.misspelt_task_names();
        self.uncalled_functions(&file, first.is_some());
        // An evaluation that is left out may be the only use of an item.
        if first.is_some() && !self.graph.params.iter().any(|param| self.is_left_out(&param.name)) {
            self.unused_items(&file);
        }
    }

    /// Lowers the evaluations of a text, except those without rows.
    pub(super) fn evaluations(&mut self, module: usize) {
        for item in &self.modules[module].file.clone().items {
            if let ItemKind::Eval(eval) = &item.kind
                && !self.is_left_out(&eval.over.text)
                && !self.lacks_held_rows(&eval.over)
            {
                self.evaluation(eval, item.span);
            }
        }
    }

    /// Declares data, states, rewards and models, so that models may refer to each other.
    fn declare(&mut self, file: &ast::File) {
        let module = self.module_of(Span::new(file.id, 0, 0));
        let mut items: Vec<&ast::Item> = file.items.iter().collect();
        // Per-row states and pools refer to a dataset, which may be declared later.
        items.sort_by_key(|item| match &item.kind {
            ItemKind::State(s) if s.ty.axes.is_some() => 2,
            ItemKind::Data(d) if d.is_pool() => 1,
            _ => 0,
        });
        for item in items {
            match &item.kind {
                ItemKind::Data(d) if self.is_left_out(&d.name.text) => self.define(module, &d.name, Def::Poison),
                ItemKind::Data(d) => {
                    let declared = self.data_with_options(d);
                    let def = match self.data(&declared).and_then(|data| self.replace_data(data)) {
                        Some(data) => {
                            self.graph.data.push(data);
                            Def::Data(DataId(self.graph.data.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &d.name, def);
                }
                ItemKind::State(s) => {
                    let def = match self.state(s) {
                        Some(state) => {
                            self.graph.states.push(state);
                            Def::State(StateId(self.graph.states.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &s.name, def);
                }
                // The first call of a task's `score` declares it, or what the run puts in its place.
                ItemKind::Reward(r) if r.name.text == "score" && self.is_of_task(module) => {}
                ItemKind::Reward(r) => {
                    let declared = ast::Reward { source: self.with_options(&r.name.text, &r.source), ..r.clone() };
                    let def = match self.reward(&declared).and_then(|reward| self.replace_reward(reward)) {
                        Some(reward) => {
                            self.graph.rewards.push(reward);
                            Def::Reward(RewardId(self.graph.rewards.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &r.name, def);
                }
                ItemKind::Model(m) => {
                    let def = match self.model_kind(m) {
                        Some(model) => {
                            self.graph.models.push(model);
                            Def::Model(ModelId(self.graph.models.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &m.name, def);
                }
                _ => {}
            }
        }
    }

    /// Tells the datasets whether rewards may ask for columns that are not declared.
    fn note_rewards_in_data(&mut self) {
        let in_python = |r: &Reward| r.turns.is_none() && matches!(r.source, RewardSource::Python { .. });
        for data in &mut self.graph.data {
            data.has_python_reward = self.graph.rewards.iter().any(in_python);
            data.options.reads_all_columns = self.graph.rewards.iter().any(|reward| reward.options.columns);
        }
    }

    /// The program's `step`, as it is written.
    pub(crate) fn written_step(&self) -> Option<&ast::Step> {
        self.modules[0].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Step(step) => Some(step),
            _ => None,
        })
    }

    /// Lowers a `place` item; E011 if the program already has one.
    pub(crate) fn only_place(&mut self, p: &ast::Place, span: Span) {
        if let Some(first) = &self.graph.place {
            let first = first.span;
            self.report(
                Diagnostic::error(Code::DuplicateName, p.program.span, "a program has one `place`")
                    .label(first, "the first one"),
            );
            return;
        }
        self.graph.place = self.plan(p, span);
    }

    /// L001 and L011: states that nothing reads or nothing changes.
    fn idle_states(&mut self) {
        for i in 0..self.graph.states.len() {
            let name = self.graph.states[i].name.clone();
            let span = self.graph.states[i].span;
            if name.starts_with('_') {
                continue;
            }
            let changes =
                |n: &crate::graph::Node| matches!(&n.kind, NodeKind::Next { state, .. } if state.0 as usize == i);
            if !self.used.contains(&('s', i)) {
                self.report(
                    Diagnostic::warning(Code::UnusedBinding, span, format!("`{name}` is never used"))
                        .help("remove it, or begin its name with `_` to keep it"),
                );
            } else if !self.nodes.iter().any(changes) {
                self.report(
                    Diagnostic::warning(Code::UnchangingState, span, format!("`{name}` never changes"))
                        .help(format!("`next {name} = …` in `step` changes it; a constant is a `param`")),
                );
            }
        }
    }

    /// L002 and L003: declarations that are never used.
    fn unused_items(&mut self, file: &ast::File) {
        if self.failed() {
            return;
        }
        for i in 0..self.graph.params.len() {
            let p = &self.graph.params[i];
            // Shared params may serve only other runs.
            let is_own = self.settings.module.is_none() || self.overrides.is_empty() && p.span.file == file.id;
            if is_own && !self.used.contains(&('p', i)) && !p.name.starts_with('_') {
                let d = Diagnostic::warning(
                    Code::UnusedParam,
                    p.span,
                    format!("`{}` is never used; overriding it would have no effect", p.name),
                )
                .help("use it in the program, or remove it");
                self.report(d);
            }
        }
        for i in 0..self.graph.models.len() {
            let m = &self.graph.models[i];
            if !self.used.contains(&('m', i)) && !m.name.starts_with('_') {
                let d =
                    Diagnostic::warning(Code::UnusedModel, m.span, format!("`{}` is loaded and never called", m.name))
                        .help("remove it: its weights waste memory");
                self.report(d);
            }
        }
        self.idle_states();
        self.idle_pools();
        for item in &file.items {
            if let ItemKind::Reward(r) = &item.kind
                && let Some((Def::Reward(id), _)) = self.modules[0].names.get(&r.name.text)
                && !self.used.contains(&('r', id.0 as usize))
            {
                let d =
                    Diagnostic::warning(Code::UnusedBinding, r.name.span, format!("`{}` is never used", r.name.text))
                        .help("remove it, or begin its name with `_` to keep it");
                self.report(d);
            }
        }
    }
}
