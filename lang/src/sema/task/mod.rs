//! Tasks: the rows, prompt, reward and evaluation that a program imports, and that `task=` replaces.
//!
//! A task is a module with names of its own. Its items are lowered into the program's graph, so no later stage knows of tasks.

mod kl_penalty;
mod link;
pub(crate) mod measure;
pub(crate) mod mixture;
mod prompt;
mod score;
mod score_group;
pub(crate) mod score_list;
mod score_parts;
mod unused;

use std::rc::Rc;

use crate::ast::{self, Arg, Expr, ExprId, ExprKind, ItemKind, Name};
use crate::graph::{Const, DATA_SOURCE, DataId, ModelId, ModelKind, NodeKind, Scope};
use crate::source::{FileId, Span, is_shipped_library};

use super::{Def, Env, LocalKind, PROGRAM, Prompt, Sema, Val};

/// The name of a task's held-out rows.
pub(crate) const HELD: &str = "held";

/// The task of the program that is being lowered.
#[derive(Clone)]
pub(crate) struct Task {
    /// The index of the task's module. It is module 0 if a task is checked on its own.
    pub module: usize,
    /// `std.task`, which has the defaults for what a task leaves out.
    pub defaults: usize,
    /// Whether the run has chosen another task than the one that the program names.
    pub is_chosen: bool,
    /// The task's first `data` item, which has the training rows.
    pub rows: ast::Data,
    /// The name under which the program imports the training rows.
    pub imported_rows: Option<String>,
    /// The columns that the task lacks, and that the program imports from the rows which replace the task's.
    pub added_columns: Vec<String>,
    pub scoring: score::Scoring,
    /// Whether an evaluation has taken `measure=`.
    pub is_measured: bool,
    /// The program's evaluation that only compares the policy with a teacher. `score=` and `measure=` get their own beside it.
    pub divergence_evaluation: Option<Span>,
    /// Whether its prompt is continued as plain text. In a mixture, the type of the joined prompt no longer says so.
    pub has_plain_prompt: bool,
}

/// The evaluations of `std.task`, in their order there.
enum DefaultEvaluation {
    OfScore,
    ForMeasure,
}

impl Sema<'_> {
    pub(crate) fn task_file(&self) -> Option<FileId> {
        Some(self.modules[self.task.as_ref()?.module].file.id)
    }

    /// Whether a module is the task or its defaults, whose functions may read the columns of the current rows.
    pub(crate) fn is_task_module(&self, module: usize) -> bool {
        self.task.as_ref().is_some_and(|task| [task.module, task.defaults].contains(&module))
    }

    /// The texts whose items are lowered: the task's, then the program's. In a mixture, only the current task counts.
    pub(crate) fn written_files(&self) -> Vec<Rc<ast::File>> {
        let task = self.task.as_ref().map(|task| task.module);
        let task = task.filter(|module| *module != PROGRAM && !self.is_between_tasks());
        task.into_iter().chain([PROGRAM]).map(|module| self.modules[module].file.clone()).collect()
    }

    /// Whether a dataset's columns are in scope at a span. A program must import its task's columns, so that they cannot
    /// shadow its own names.
    pub(crate) fn sees_columns(&self, at: Span, data: DataId) -> bool {
        self.is_of_task(data) == (Some(at.file) == self.task_file())
    }

    /// Whether the task declares a dataset, or it joins the rows of several.
    pub(crate) fn is_of_task(&self, data: DataId) -> bool {
        self.is_mixture(data) || Some(self.graph.data[data.0 as usize].span.file) == self.task_file()
    }

    /// Whether a declared column is one that the task got because the program imports it.
    pub(crate) fn is_added_column(&self, declared: &ast::Column) -> bool {
        let is_added = self.task.as_ref().is_some_and(|task| task.added_columns.contains(&declared.name.text));
        // The name of a mapped column has the span of the setting that maps it.
        is_added && Some(declared.ty.span.file) == self.task_file()
    }

    /// The value of a name that the program imports from its task: a function without arguments, or else a column.
    pub(crate) fn task_value(&mut self, name: &str, span: Span) -> Option<Val> {
        self.by_task(span, |sema| {
            let value = sema.own_value(name, span)?;
            if let (Val::Prompt(prompt), "prompt") = (&value, name) {
                sema.task.as_mut()?.has_plain_prompt = !prompt.is_chat;
            }
            Some(value)
        })
    }

    /// [`Sema::task_value`] in one task.
    fn own_value(&mut self, name: &str, span: Span) -> Option<Val> {
        let task = self.task.as_ref()?;
        let declared = task.rows.name.span;
        let is_added = task.added_columns.iter().any(|added| added == name);
        let callee = Name { text: name.into(), span };
        let mut agents = self.graph.rewards.iter().filter(|env| env.options.agent.is_some());
        let has_agent = agents.any(|agent| self.mixing.is_none() || agent.span.file == declared.file);

        let val = match self.modules.function_of(task.module, name) {
            Some(function) => self.inline_with(function, &callee, &[])?,
            // The column is looked up from a span in the task's file, since it is in scope only there.
            None => Val::Expr(match self.column(name, declared) {
                Some(column) => column,
                // An agent writes its own prompts, so this one only carries the sampling options.
                None if name == "prompt" && has_agent => {
                    let empty = self.constant(&Const::Text(String::new()), span);
                    if self.mixing.is_some() { self.as_messages(empty, span) } else { empty }
                }
                None if name == DATA_SOURCE && self.mixing.is_some() => self.task_of_rows(span)?,
                None if name == DATA_SOURCE => {
                    let file = &self.sources.get(self.modules[self.task.as_ref()?.module].file.id).name;
                    let task = mixture::task_name(
                        file.strip_prefix("task.").filter(|_| is_shipped_library(file)).unwrap_or(file),
                    );
                    self.constant(&Const::Text(task), span)
                }
                None => return self.missing_from_task(&callee),
            }),
        };

        match self.as_task_value(name, val) {
            // A further prompt in the user's file is read like the first.
            Val::Prompt(further) if is_added => {
                let first = self.task_value("prompt", span)?;
                Some(Val::Prompt(Prompt { is_chat: self.require_prompt(first, span)?.is_chat, ..further }))
            }
            val => Some(val),
        }
    }

    /// Lowers the task's evaluations. If neither the task nor the program has one, lowers the default evaluation of
    /// `std.task`.
    pub(crate) fn task_evaluations(&mut self) -> Option<()> {
        let Task { module, defaults, divergence_evaluation, .. } = *self.task.as_ref()?;
        let policy = self.policy()?;
        let span = self.graph.model(policy).span;
        // A task calls the trained model `policy`, whatever its name in the program.
        for module in [module, defaults] {
            self.modules[module].names.entry("policy".into()).or_insert((Def::Model(policy), span));
        }
        self.evaluations(module, |_| true);

        // A shipped task's evaluation of its example rows does not stand in for one of the user's held-out rows.
        let example_file = self.task_file().filter(|_| is_shipped_library(&self.modules[module].name));
        let is_held_given = self.override_value(HELD).is_some();
        let is_evaluation = |item: &ast::Item| match &item.kind {
            ItemKind::Eval(eval) if Some(item.span) == divergence_evaluation || self.reads_missing_name(eval) => false,
            ItemKind::Eval(eval) => eval.over.text == HELD || !is_held_given || Some(item.span.file) != example_file,
            _ => false,
        };
        let has_evaluation = self.written_files().iter().any(|file| file.items.iter().any(is_evaluation));
        let rows = match self.modules.item_at(HELD, module) {
            // A task that is checked alone has no step, so an evaluation on its training rows checks its prompt and score.
            None if module == PROGRAM => self.modules.item_at(&self.task.as_ref()?.rows.name.text, PROGRAM),
            held => held,
        };
        let has_score = self.has_own_reward() || self.has_scored() || self.override_value("score").is_some();
        // With `held=`, lower the evaluation even without a score: an error is better than ignoring the rows.
        let has_unused_rows = is_held_given && self.override_value(measure::MEASURE).is_none();
        // Distillation needs no reward, so it evaluates only one that the run has named.
        let needs_score =
            if divergence_evaluation.is_some() { self.is_score_replaced() } else { has_score || has_unused_rows };
        if !has_evaluation && needs_score {
            self.modules[defaults].names.insert(HELD.into(), rows?);
            self.default_evaluation(DefaultEvaluation::OfScore);
        }
        Some(())
    }

    /// Whether the evaluation that is being lowered has another model give log-probabilities of the policy's samples, in a program
    /// without rewards.
    pub(crate) fn compares_with_teacher(&self) -> bool {
        let Some((body, sampled)) = self.body.as_ref().zip(self.last_rollout_of_policy()) else { return false };
        let nodes = || self.draft.nodes.iter().filter(|node| [Scope::Step, body.scope].contains(&node.scope));
        let is_teacher = |kind: &NodeKind| match kind {
            NodeKind::Served(call) => call.rollout == sampled,
            NodeKind::Forward(call) => call.rollout == sampled && Some(call.model) != self.trained_policy(),
            _ => false,
        };
        let is_reward = |kind: &NodeKind| match kind {
            NodeKind::Forward(call) => matches!(self.graph.head(call.model), ModelKind::Scalar { .. }),
            kind => matches!(kind, NodeKind::Reward { .. }),
        };
        !self.has_scored() && nodes().any(|node| is_teacher(&node.kind)) && !nodes().any(|node| is_reward(&node.kind))
    }

    fn default_evaluation(&mut self, which: DefaultEvaluation) -> Option<()> {
        let file = self.modules[self.task.as_ref()?.defaults].file.clone();
        let item = file.items.iter().filter(|item| matches!(item.kind, ItemKind::Eval(_))).nth(which as usize)?;
        if let ItemKind::Eval(eval) = &item.kind
            && !self.is_left_out(HELD)
        {
            self.evaluation(eval, item.span);
        }
        Some(())
    }

    /// The model that a task evaluates: the first language model that is trained. A task on its own gets a stand-in.
    fn policy(&mut self) -> Option<ModelId> {
        if self.task.as_ref()?.module == PROGRAM {
            let kind = ModelKind::Causal { checkpoint: String::new(), span: Span::default() };
            let name = Name { text: "policy".into(), span: self.task.as_ref()?.rows.name.span };
            return Some(self.add_model(&name, kind));
        }
        self.trained_policy()
    }

    fn trained_policy(&self) -> Option<ModelId> {
        let mut trained = self.effects.trained.iter().map(|(model, _)| *model);
        trained.find(|model| matches!(self.graph.model(*model).kind, ModelKind::Causal { .. }))
    }

    /// Inlines a function on values that are lowered already.
    fn inline_with(&mut self, (module, item): (usize, usize), callee: &Name, values: &[Val]) -> Option<Val> {
        let (args, mut env) = self.as_arguments(values, callee.span);
        self.inline(module, item, callee.span, callee, &args, &mut env)
    }

    /// Wraps lowered values as syntax, so that the compiler can make a call that is not in the text. Each value is
    /// bound to a made-up name in a new scope. Returns arguments that read those names, and that scope.
    fn as_arguments(&self, values: &[Val], span: Span) -> (Vec<Arg>, Env) {
        let mut env = Env::of(self.modules.module_of(span));
        let mut args = vec![];
        for (position, value) in values.iter().enumerate() {
            // The names are `0`, `1`, …, which cannot clash with an identifier.
            let name = Name { text: position.to_string(), span };
            env.push(&name, value.clone(), LocalKind::Implicit);
            args.push(Arg { label: None, value: Expr { id: ExprId(0), span, kind: ExprKind::Name(name.text) } });
        }
        (args, env)
    }
}
