//! The choice of a program's task, and the names that the program imports from it.
//!
//! The *default* task is the one in the program's `use` line. A *chosen* task is another one that the run puts in its
//! place, usually with `task=`.

use std::rc::Rc;

use crate::ast::{self, ExprKind, Item, ItemKind, Name, Use, UsePath};
use crate::compile::Purpose;
use crate::diag::{Code, Diagnostic, Label, Level};
use crate::graph::{Builtin, DATA_SOURCE};
use crate::ide::Names;
use crate::sema::items::held_rows::reads;
use crate::sema::params::options::labelled;
use crate::sema::params::replacement::replaceable;
use crate::sema::{Def, PROGRAM, Sema};
use crate::source::Span;
use crate::spelling::nearest;

use super::mixture::listed_tasks;
use super::{HELD, Task};

/// The function names that have a special meaning in a task.
const TASK_FUNCTIONS: [&str; 5] = ["prompt", "score", "sampling", "fits", "default_score"];

/// The names that a program may import from a task which does not define them.
const OPTIONAL_NAMES: [&str; 3] = ["prompt", "score", HELD];

/// The name of the training rows of a task that has only held-out rows. No run reads them.
const STAND_IN_ROWS: &str = "_rows";

impl Sema<'_> {
    /// Whether an import of the program names its task: `task.sums`, or a file from which it takes the step's rows.
    pub(crate) fn names_task(&self, import: &Use) -> bool {
        match &import.path {
            UsePath::Dotted(_) => import.names_shipped_task(),
            UsePath::File(..) => import.names.iter().any(|name| self.is_stepped_over(name)),
        }
    }

    /// Loads the task of this run, and defines the names that the program imports from it.
    pub(crate) fn import_task(&mut self, import: &Use) {
        let is_linked = self.link_task(import).is_some();
        self.task_failed_to_load |= !is_linked;
        for name in &import.names {
            // Datasets and rewards are not lowered yet. They stay `Def::FromTask` until `export_task_items`.
            let defs = match self.mixing {
                _ if !is_linked => vec![],
                Some(_) => self.each_trained_task(|sema| sema.task_export(name)),
                None => vec![self.task_export(name)],
            };
            let def = defs.into_iter().reduce(|first, other| other.and(first)).flatten();
            self.define(PROGRAM, name, def.unwrap_or(Def::Poison));
        }
    }

    /// Treats the main file as a task, so that it can be checked alone, if it has data and a task's items but no step.
    pub(crate) fn link_lone_task(&mut self) {
        let items = &self.modules[PROGRAM].file.items;
        let is_task_item = |item: &Item| match &item.kind {
            ItemKind::Fn(function) => TASK_FUNCTIONS.contains(&&*function.name.text),
            ItemKind::Reward(reward) => reward.name.text == "score",
            ItemKind::Eval(_) => true,
            _ => false,
        };
        let is_program_item =
            |item: &Item| matches!(item.kind, ItemKind::Step(_) | ItemKind::Model(_) | ItemKind::Bad(None));

        let is_task = items.iter().any(is_task_item) && !items.iter().any(is_program_item);
        if self.task.is_none() && is_task && self.declared_data(PROGRAM).next().is_some() {
            self.task = self.task_of(PROGRAM, Span::default(), Purpose::Evaluation);
        }
    }

    /// Replaces the program's `Def::FromTask` placeholders by the task's datasets and rewards, once those are declared.
    pub(crate) fn export_task_items(&mut self) {
        if self.mixing.is_some() {
            return self.export_mixture().unwrap_or_default();
        }
        let Some(task) = self.task.as_ref().filter(|task| task.module != PROGRAM) else { return };
        let items = self.modules[task.module].names.clone();

        for (name, (def, _)) in
            self.modules[PROGRAM].names.iter_mut().filter(|(_, (def, _))| matches!(def, Def::FromTask))
        {
            let name_in_task = if task.imported_rows.as_ref() == Some(name) { &task.rows.name.text } else { name };
            if let Some((item @ (Def::Data(_) | Def::Reward(_) | Def::Poison), _)) = items.get(name_in_task) {
                *def = item.clone();
            }
        }
    }

    /// Adds a label on the chosen task to the errors from index `first` on: the program may be correct with its default task.
    pub(crate) fn blame_chosen_task(&mut self, first: usize) {
        let Some(task) = self.task.as_ref().filter(|task| task.is_chosen && !self.is_between_tasks()) else { return };
        let span = task.rows.name.span;
        let errors = self.diagnostics.iter_mut().skip(first).filter(|diagnostic| diagnostic.level == Level::Error);
        for error in errors.filter(|error| error.labels.iter().all(|label| label.span.file != span.file)) {
            error.labels.push(Label { span, text: "the task of this run".into() });
        }
    }

    /// The name by which this run's command line refers to an item. That is the item's own name, with one exception: if
    /// the program imports the task's training data under another name, and an override uses that name, it is returned
    /// instead.
    pub(crate) fn override_name<'s>(&'s self, name: &'s str) -> &'s str {
        let task = self.task.as_ref().filter(|task| task.rows.name.text == name);
        let is_given = |alias: &&str| self.overrides.iter().any(|given| given.item() == *alias);
        task.and_then(|task| task.imported_rows.as_deref()).filter(is_given).unwrap_or(name)
    }

    /// Whether an evaluation of the program is over held-out rows that its task does not have, or that each task of a mixture has
    /// for itself.
    pub(crate) fn lacks_held_rows(&self, over: &Name) -> bool {
        (over.text == HELD || self.is_between_tasks())
            && matches!(self.modules.item(&over.text, self.modules.module_of(over.span)), Some(Def::FromTask))
    }

    /// Where the task defines a function, a reward or a column.
    pub(crate) fn task_definition(&self, name: &str) -> Option<Span> {
        let task = self.task.as_ref()?;
        let module = &self.modules[task.module];
        let items = module.file.items.iter().filter_map(replaceable).map(|(name, _)| name);
        let columns = module.file.items.iter().flat_map(|item| match &item.kind {
            ItemKind::Data(data) => &data.columns[..],
            _ => &[],
        });

        let mut declared = items.chain(columns.map(|column| &column.name));
        let function = module.names.get(name).map(|(_, span)| *span);
        function.or_else(|| Some(declared.find(|declared| declared.text == name)?.span))
    }

    /// The definition that editors show for an import from the task; the task's dataset if it does not define the name.
    pub(crate) fn imported_definition(&self, name: &str) -> Option<Span> {
        self.task_definition(name).or(self.task.as_ref().map(|task| task.rows.name.span))
    }

    /// E042, with the place that needs a name and the task that lacks it.
    pub(super) fn missing_from_task<T>(&mut self, name: &Name) -> Option<T> {
        let task = self.task.as_ref()?;
        let wanted = &name.text;
        let help = match wanted.as_str() {
            "score" => {
                "give one, as in `score=reward.py:score`, or add `fn score(roll: rollout) = …` to the task".into()
            }
            _ => format!(
                "a task gives it as a column or as `fn {wanted}`; `rlhf new mine.rlhf --task NAME` copies a task to edit"
            ),
        };
        let message =
            format!("`{}` needs `{wanted}`, which `{}` lacks", self.graph.name, self.modules[task.module].name);
        let columns = Vec::from_iter(task.rows.columns.iter().map(|column| column.name.text.as_str()));
        let diagnostic = Diagnostic::error(Code::TaskMismatch, name.span, message)
            .here("needed here")
            .label(task.rows.name.span, format!("the task's rows have `{}`", columns.join("`, `")));

        let is_first = self.modules.reported_names.insert((task.module, wanted.clone()));
        if is_first { self.fail(diagnostic.help(help)) } else { None }
    }

    /// Decides which task the run uses, loads it, and sets `self.task`. `task=` comes first. Otherwise `prompts=FILE`
    /// replaces a shipped default task by the generic task `prompts`. Otherwise the default task is used.
    fn link_task(&mut self, import: &Use) -> Option<()> {
        let (default_task, span) = match &import.path {
            UsePath::Dotted(path) => (path[1].text.clone(), path[0].span.to(path[1].span)),
            UsePath::File(path, span) => (path.clone(), *span),
        };
        if self.task.is_some() {
            return self.fail(
                Diagnostic::error(Code::DuplicateName, span, "a program has one task").help("merge the two imports"),
            );
        }
        let imported_rows = import.names.iter().find(|name| self.is_stepped_over(name)).map(|name| name.text.clone());

        // If the program declares a param named `task`, then `task=` sets that param and chooses no task.
        let has_task_param = self.modules.declaration(PROGRAM, "task").is_some();
        let given = if has_task_param { None } else { self.override_value("task").map(String::from) };
        let replaces_prompts = imported_rows.as_deref() == Some("prompts") && self.override_value("prompts").is_some();
        let name = match &given {
            Some(given) => given,
            None if replaces_prompts && !is_file(&default_task) => "prompts",
            None => &default_task,
        };
        self.warn_of_own_task_param();
        let span = self.override_of("task").filter(|_| given.is_some()).map_or(span, |given| given.value_span());
        if given.is_some() {
            self.record_override(&Name { text: "task".into(), span }, "task", "The task.".into());
        }

        if let entries @ [_, _, ..] = &given.as_deref().map(listed_tasks).unwrap_or_default()[..] {
            return self.link_mixture(entries, imported_rows, span);
        }

        let module = self.load_task(name, span)?;
        self.task =
            Some(Task { is_chosen: name != default_task, imported_rows, ..self.task_of(module, span, self.purpose)? });
        self.check_task_items(module);
        Some(())
    }

    /// L016 if a value that looks like a task goes to the program's own param `task`.
    fn warn_of_own_task_param(&mut self) -> Option<()> {
        let (param, _) = self.modules.declaration(PROGRAM, "task")?;
        let is_task = |given: &&str| given.ends_with(".rlhf") || rlhf_stdlib::tasks().any(|task| task == *given);
        let given = self.override_value("task").filter(is_task)?;
        let message = format!("`task={given}` sets the param `task` of `{}`, and chooses no task", self.graph.name);
        let help = format!("name a general algorithm, as in `grpo task={given}`");
        self.refuse_override("task", Diagnostic::warning(Code::MisplacedArgument, param.name.span, message).help(help))
    }

    /// Loads a task's file or a shipped task, and returns the module's index.
    pub(super) fn load_task(&mut self, name: &str, span: Span) -> Option<usize> {
        if is_file(name) {
            return self.load_file(name, span);
        }
        if let Some(module) = self.load_declarations(&format!("task.{name}")) {
            return Some(module);
        }
        let tasks = Vec::from_iter(rlhf_stdlib::tasks());
        let help = match nearest(name, tasks.iter().copied()) {
            Some(similar) => format!("a similar one: `{similar}`"),
            None if name.contains(' ') => {
                "a task is a name or a `.rlhf` file; `system=` gives the model an instruction".into()
            }
            None => format!("a task is a `.rlhf` file, or one of {}", tasks.join(", ")),
        };
        self.fail(Diagnostic::error(Code::Import, span, format!("no task `{name}`")).help(help))
    }

    /// Builds the task of a module, and adds a `held` dataset to it if the run asks for one.
    pub(super) fn task_of(&mut self, module: usize, imported_at: Span, purpose: Purpose) -> Option<Task> {
        // The step is lowered for any purpose, and takes the types of its columns from the training rows.
        let only_held = self.declared_data(module).next().filter(|_| self.first_data(module).is_none()).cloned();
        if let Some(held) = only_held.as_ref().filter(|_| purpose == Purpose::Evaluation) {
            self.add_dataset_like(module, held, STAND_IN_ROWS);
        }

        let Some(rows) = self.first_data(module).cloned() else {
            let name = &self.modules[module].name;
            let (message, help) = match only_held {
                Some(_) => (
                    format!("`{name}` has only held-out rows, so it cannot be trained on"),
                    "declare training rows too; or only evaluate it, with `--iterations 0` or a share of 0 in `mix=`",
                ),
                None => (
                    format!("`{name}` is not a task: it has no rows"),
                    "declare them, as in `data prompts = csv(\"mine.csv\") { prompt: chat }`",
                ),
            };
            return if self.failed() {
                None
            } else {
                self.fail(Diagnostic::error(Code::TaskMismatch, imported_at, message).help(help))
            };
        };

        // Any task takes `held=`, with the columns of its training rows.
        if !self.declares_held(module) && self.override_value(HELD).is_some() {
            self.add_dataset_like(module, &rows, HELD);
        }

        let defaults = self.load_declarations("std.task")?;
        Some(Task {
            module,
            defaults,
            is_chosen: false,
            rows,
            imported_rows: None,
            added_columns: vec![],
            scoring: Default::default(),
            is_measured: false,
            divergence_evaluation: None,
            has_plain_prompt: false,
        })
    }

    /// Makes the declared rows of a watched task its held-out rows, if it has no others and no evaluation of its own.
    pub(super) fn evaluate_training_rows(&mut self, module: usize) -> Option<()> {
        let rows = self.first_data(module)?.clone();
        let has_evaluation = self.modules[module].file.items.iter().any(|item| matches!(item.kind, ItemKind::Eval(_)));
        let is_replaced = self.overrides.iter().any(|given| given.item() == rows.name.text);
        if !self.declares_held(module) && !has_evaluation && !is_replaced {
            self.add_dataset_like(module, &rows, HELD);
        }
        Some(())
    }

    /// Whether a task or the program has an item named `held`.
    fn declares_held(&self, module: usize) -> bool {
        let mut items = self.modules[module].file.items.iter().chain(&self.modules[PROGRAM].file.items);
        items.any(|item| replaceable(item).is_some_and(|(name, _)| name.text == HELD))
    }

    /// Adds a copy of a dataset's declaration to a module, under another name.
    fn add_dataset_like(&mut self, module: usize, original: &ast::Data, name: &str) {
        let copy = ast::Data { name: Name { text: name.into(), ..original.name }, ..original.clone() };
        let item = Item { span: original.name.span, doc: None, kind: ItemKind::Data(copy) };
        Rc::make_mut(&mut self.modules[module].file).items.push(item);
    }

    /// Whether an evaluation of the program reads an imported name that the current task lacks, which only a watched task may.
    pub(crate) fn reads_missing_name(&self, eval: &ast::Eval) -> bool {
        let is_of_program = self.modules.module_of(eval.over.span) == PROGRAM;
        let imported = self.modules[PROGRAM].names.iter().filter(|(_, (def, _))| matches!(def, Def::FromTask));
        let mut missing = imported.map(|(name, _)| name.as_str()).filter(|name| {
            !OPTIONAL_NAMES.contains(name) && *name != DATA_SOURCE && self.task_definition(name).is_none()
        });
        is_of_program && self.is_task_watched() && missing.any(|name| reads(eval, name))
    }

    pub(super) fn check_task_items(&mut self, module: usize) {
        let program = self.modules[PROGRAM].file.clone();
        for item in &self.modules[module].file.clone().items {
            if matches!(item.kind, ItemKind::Model(_) | ItemKind::State(_) | ItemKind::Place(_)) {
                let help = "move it to the algorithm; for a reward model, write `fn default_score() = \"DIRECTORY\"`";
                self.report(
                    Diagnostic::error(Code::Misplaced, item.span, "this item cannot appear in a task").help(help),
                );
            }

            // The command line could not tell two sources of one name apart.
            let Some((name, _)) = replaceable(item) else { continue };
            if let Some((duplicate, _)) =
                program.items.iter().filter_map(replaceable).find(|(other, _)| other.text == name.text)
            {
                self.report_duplicate(duplicate, name.span);
            }
        }
    }

    /// The definition of a name that the program imports from its task. Reports a name that the task must have and
    /// lacks.
    fn task_export(&mut self, name: &Name) -> Option<Def> {
        let task = self.task.as_ref()?;
        if self.modules.declaration(task.module, &name.text).is_some() {
            return Some(Def::Setting);
        }
        // An agent needs no prompt, a run may give the score, and held-out rows are optional. The source of a row is its task,
        // unless that declares the column or has the user's rows.
        let has_user_rows = self.override_of(self.override_name(&task.rows.name.text)).is_some();
        let is_named_by_task = name.text == DATA_SOURCE && (self.mixing.is_some() || !has_user_rows);
        let is_optional = OPTIONAL_NAMES.contains(&&*name.text) || is_named_by_task;
        if is_optional || task.imported_rows.as_ref() == Some(&name.text) || self.task_definition(&name.text).is_some()
        {
            return Some(Def::FromTask);
        }
        if self.modules.has_unparsed_items(task.module) {
            return None;
        }

        if has_user_rows && !self.is_called(name) { self.add_column(name) } else { self.missing_from_task(name) }
    }

    /// Whether the program calls an imported name, other than as the built-in of that name.
    fn is_called(&self, name: &Name) -> bool {
        let text = &self.sources.get(name.span.file).text;
        let names = Names::of(&self.modules[PROGRAM].file, text);
        let mut mentions = names.item(&name.text).into_iter().flat_map(|def| names.mentions_of(def));
        Builtin::named(&name.text).is_none()
            && mentions.any(|mention| text[mention.span.hi as usize..].starts_with('('))
    }

    /// Declares an imported name as a column of the user's rows. Held-out rows need it only for the program's own `eval`.
    fn add_column(&mut self, name: &Name) -> Option<Def> {
        let has_evaluation = self.modules[PROGRAM].file.items.iter().any(|item| matches!(item.kind, ItemKind::Eval(_)));
        let task = self.task.as_mut()?;
        task.added_columns.push(name.text.clone());

        for item in &mut Rc::make_mut(&mut self.modules[task.module].file).items {
            if let ItemKind::Data(data) = &mut item.kind
                && (data.name.text == task.rows.name.text || has_evaluation)
            {
                let span = data.name.span;
                // Under `trl:`, a column of chats takes texts too.
                let has_forms =
                    matches!(&data.source.kind, ExprKind::Call { args, .. } if labelled(args, "trl").is_some());
                let elem = if has_forms && name.text.ends_with("_prompt") { "chat" } else { "text" };
                let ty = ast::Type { span, kind: ast::TypeKind::Name(elem.into()), axes: None };
                data.columns.push(ast::Column { name: Name { text: name.text.clone(), span }, ty, from: None });
            }
        }
        Some(Def::FromTask)
    }

    fn first_data(&self, module: usize) -> Option<&ast::Data> {
        self.declared_data(module).find(|data| data.name.text != HELD)
    }

    fn declared_data(&self, module: usize) -> impl Iterator<Item = &ast::Data> {
        self.modules[module].file.items.iter().filter_map(|item| match &item.kind {
            ItemKind::Data(data) => Some(data),
            _ => None,
        })
    }

    /// Whether the program's `step` reads a dataset of this name.
    fn is_stepped_over(&self, name: &Name) -> bool {
        match self.written_step() {
            Some(step) => step.batches.iter().any(|batch| batch.over.text == name.text),
            // The step is not written yet, or does not parse.
            None => name.text == "prompts",
        }
    }
}

fn is_file(task: &str) -> bool {
    task.ends_with(".rlhf") || task.contains('/')
}
