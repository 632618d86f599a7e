//! Lowering of a program's items: first the declarations, then the bodies.

use crate::ast::{self, ItemKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{DataId, ModelId, Node, NodeKind, Reward, RewardId, RewardSource, StateId};
use crate::sema::{Def, PROGRAM, Sema, UsedItem};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers the program. Module 0 must be parsed, and the prelude must be module 1.
    pub(crate) fn program(&mut self) {
        self.imports(PROGRAM);
        self.link_lone_task();
        self.params();
        if self.mixing.is_some() {
            self.declare_mixture();
            self.export_task_items();
        }
        let first_data = self.graph.data.len();
        for file in self.written_files() {
            self.declare(&file);
            self.export_task_items();
        }
        self.hold_out_shares(first_data);

        let file = self.modules[PROGRAM].file.clone();
        for item in &file.items {
            match &item.kind {
                ItemKind::Model(model) => self.model(model),
                ItemKind::Place(place) => self.only_place(place, item.span),
                _ => {}
            }
        }

        let steps = file.items.iter().filter(|i| matches!(i.kind, ItemKind::Step(_)));
        let mut first_step = None;
        for item in steps {
            match first_step {
                None => first_step = Some(item.span),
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
        // If the main file is itself a task, `task_evaluations` lowers its evaluations.
        if !self.is_task_module(PROGRAM) {
            self.evaluations(PROGRAM, |_| true);
        }
        if self.mixing.is_some() {
            self.evaluate_mixed_tasks();
            self.review_shared_settings();
            self.warn_of_unknown_tasks();
        } else {
            self.task_evaluations();
            self.evaluate_measure();
        }
        self.skip_unchosen_rewards();
        self.settle_intervals();
        self.note_rewards_in_data();
        self.review_metric_calls();

        self.report_unknown_params();
        self.each_task(Sema::warn_unused_task_items);

        // `held=none` or the columns of `held` remove an evaluation, which may be the only use of an item.
        let omits_a_dataset = self.graph.params.iter().any(|param| self.is_left_out(&param.name));
        let omits_an_evaluation =
            file.items.iter().any(|item| matches!(&item.kind, ItemKind::Eval(eval) if self.is_for_other_rows(eval)));
        let knows_all_uses = first_step.is_some() && !omits_a_dataset && !omits_an_evaluation;
        self.check_uncalled_functions(&file, knows_all_uses);
        if knows_all_uses {
            self.warn_unused_items(&file);
        }
    }

    /// Lowers the evaluations of a text that are `wanted`, except those without rows.
    pub(crate) fn evaluations(&mut self, module: usize, wanted: impl Fn(&ast::Eval) -> bool) {
        for item in &self.modules[module].file.clone().items {
            if let ItemKind::Eval(eval) = &item.kind
                && wanted(eval)
                && !self.is_left_out(&eval.over.text)
                && !self.lacks_held_rows(&eval.over)
                && !self.is_for_other_rows(eval)
                && !self.reads_missing_name(eval)
            {
                self.evaluation(eval, item.span);
            }
        }
    }

    /// Declares data, states, rewards and models, so that models may refer to each other.
    pub(crate) fn declare(&mut self, file: &ast::File) {
        let module = self.modules.module_of(Span::new(file.id, 0, 0));
        let mut items: Vec<&ast::Item> = file.items.iter().collect();
        // Pools and per-row states refer to a dataset that may be written below them, so they are declared last.
        items.sort_by_key(|item| match &item.kind {
            ItemKind::State(state_item) if state_item.ty.axes.is_some() => 2,
            ItemKind::Data(data_item) if data_item.is_pool() => 1,
            _ => 0,
        });

        for item in items {
            match &item.kind {
                ItemKind::Data(data_item) if self.is_left_out(&data_item.name.text) => {
                    self.define(module, &data_item.name, Def::Poison)
                }
                ItemKind::Data(data_item) => {
                    let declared = self.data_with_options(data_item);
                    let def = match self.data(&declared).and_then(|data| self.replace_data(data)) {
                        Some(data) => {
                            self.graph.data.push(data);
                            Def::Data(DataId(self.graph.data.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &data_item.name, def);
                }
                ItemKind::State(state_item) => {
                    let def = match self.state(state_item) {
                        Some(state) => {
                            self.graph.states.push(state);
                            Def::State(StateId(self.graph.states.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &state_item.name, def);
                }
                // A task's `score`, or its replacement by `score=`, is declared lazily at its first call.
                ItemKind::Reward(reward_item) if reward_item.name.text == "score" && self.is_task_module(module) => {}
                ItemKind::Reward(reward_item) => {
                    let declared = ast::Reward {
                        source: self.with_options(&reward_item.name.text, &reward_item.source),
                        ..reward_item.clone()
                    };
                    let def = match self.reward(&declared).and_then(|reward| self.replace_reward(reward)) {
                        Some(reward) => {
                            self.graph.rewards.push(reward);
                            Def::Reward(RewardId(self.graph.rewards.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &reward_item.name, def);
                }
                ItemKind::Model(model_item) if self.is_served(model_item) => {
                    let def = self.served_model(model_item).map_or(Def::Poison, Def::Served);
                    self.define(module, &model_item.name, def);
                }
                ItemKind::Model(model_item) => {
                    let def = match self.model_kind(model_item) {
                        Some(model) => {
                            self.graph.models.push(model);
                            Def::Model(ModelId(self.graph.models.len() as u32 - 1))
                        }
                        None => Def::Poison,
                    };
                    self.define(module, &model_item.name, def);
                }
                _ => {}
            }
        }
    }

    /// Tells the datasets whether rewards may ask for columns that are not declared.
    fn note_rewards_in_data(&mut self) {
        let is_python_reward = |r: &Reward| r.turns.is_none() && matches!(r.source, RewardSource::Python { .. });
        for data in &mut self.graph.data {
            data.has_python_reward = self.graph.rewards.iter().any(is_python_reward);
            data.options.reads_all_columns = self.graph.rewards.iter().any(|reward| reward.options.columns);
        }
    }

    /// The program's `step`, as it is written.
    pub(crate) fn written_step(&self) -> Option<&ast::Step> {
        self.modules[PROGRAM].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Step(step) => Some(step),
            _ => None,
        })
    }

    /// Lowers a `place` item; E011 if the program already has one.
    pub(crate) fn only_place(&mut self, place: &ast::Place, span: Span) {
        if let Some(first) = &self.graph.place {
            let first = first.span;
            self.report(
                Diagnostic::error(Code::DuplicateName, place.program.span, "a program has one `place`")
                    .label(first, "the first one"),
            );
            return;
        }
        self.graph.place = self.plan(place, span);
    }

    /// L001 and L011: states that nothing reads or nothing changes.
    fn warn_unused_states(&mut self) {
        for index in 0..self.graph.states.len() {
            let name = self.graph.states[index].name.clone();
            let span = self.graph.states[index].span;
            if name.starts_with('_') {
                continue;
            }

            let updates_state =
                |node: &Node| matches!(&node.kind, NodeKind::Next { state, .. } if state.0 as usize == index);
            if !self.used.contains(&UsedItem::State(index)) {
                self.report(
                    Diagnostic::warning(Code::UnusedBinding, span, format!("`{name}` is never used"))
                        .help("remove it, or begin its name with `_` to keep it"),
                );
            } else if !self.draft.nodes.iter().any(updates_state) {
                self.report(
                    Diagnostic::warning(Code::UnchangingState, span, format!("`{name}` never changes"))
                        .help(format!("`next {name} = …` in `step` changes it; a constant is a `param`")),
                );
            }
        }
    }

    /// L002 and L003: declarations that are never used.
    fn warn_unused_items(&mut self, file: &ast::File) {
        if self.failed() {
            return;
        }

        for index in 0..self.graph.params.len() {
            let param = &self.graph.params[index];
            // With `std.settings`, a param that is unused here may be needed with other overrides or algorithms.
            let is_own_param_at_defaults = self.overrides.is_empty() && param.span.file == file.id;
            let should_be_used = self.modules.settings.is_none() || is_own_param_at_defaults;
            if should_be_used && !self.used.contains(&UsedItem::Param(index)) && !param.name.starts_with('_') {
                let warning = Diagnostic::warning(
                    Code::UnusedParam,
                    param.span,
                    format!("`{}` is never used; overriding it would have no effect", param.name),
                )
                .help("use it in the program, or remove it");
                self.report(warning);
            }
        }

        for index in 0..self.graph.models.len() {
            let model = &self.graph.models[index];
            if !self.used.contains(&UsedItem::Model(index)) && !model.name.starts_with('_') {
                let warning = Diagnostic::warning(
                    Code::UnusedModel,
                    model.span,
                    format!("`{}` is loaded and never called", model.name),
                )
                .help("remove it: its weights waste memory");
                self.report(warning);
            }
        }

        self.warn_unused_states();
        self.warn_unused_pools();

        for item in &file.items {
            if let ItemKind::Reward(reward) = &item.kind
                && let Some((Def::Reward(id), _)) = self.modules[PROGRAM].names.get(&reward.name.text)
                && !self.used.contains(&UsedItem::Reward(id.0 as usize))
                && !reward.name.text.starts_with('_')
            {
                let warning = Diagnostic::warning(
                    Code::UnusedBinding,
                    reward.name.span,
                    format!("`{}` is never used", reward.name.text),
                )
                .help("remove it, or begin its name with `_` to keep it");
                self.report(warning);
            }
        }
    }
}
