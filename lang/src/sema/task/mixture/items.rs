//! The items of a mixture: its list of tasks, their shares, the dataset that joins their rows, and their evaluations.

use crate::ast::{ItemKind, Name};
use crate::compile::Purpose;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Column, Data, DataFormat, DataId, Elem, MixedTask, Mixture, NO_DATA, name_in_mixture};
use crate::sema::task::{HELD, Task, measure::MEASURE};
use crate::sema::{Def, PROGRAM, Sema};
use crate::source::Span;

use super::{Member, Mixing, overrides_of_task};

/// The override that gives the shares of the tasks.
const MIX: &str = "mix";

/// The name of the joined dataset's column of tasks.
pub(super) const TASK: &str = "task";

/// A row's task is stored as its source, in one byte.
const MAX_TASKS: usize = 255;

/// Splits the value of `task=` at its commas, or at `+`, which a sweep leaves alone. A path may contain both, so beside a
/// path they separate only after a `.rlhf` file or a shipped task.
pub fn listed_tasks(list: &str) -> Vec<&str> {
    let has_paths = list.contains('/') || list.contains(".rlhf");
    let mut tasks = vec![];
    let mut start = 0;
    for (separator, _) in list.match_indices([',', '+']) {
        let task = list[start..separator].trim();
        if !has_paths || task.ends_with(".rlhf") || rlhf_stdlib::tasks().any(|shipped| shipped == task) {
            tasks.push(task);
            start = separator + 1;
        }
    }

    tasks.push(if tasks.is_empty() { list } else { list[start..].trim() });
    tasks
}

/// The name of a task in a mixture: `word_games` for `tasks/word-games.rlhf`.
pub fn task_name(entry: &str) -> String {
    let stem = entry.rsplit('/').next().unwrap_or(entry).trim_end_matches(".rlhf");
    stem.replace(|c: char| !c.is_alphanumeric(), "_")
}

/// The numbers of `2,1` or `2:1`, if there is one for each task and not all are 0.
fn parse_weights(list: &str, tasks: usize) -> Option<Vec<f64>> {
    let is_valid = |weight: &f64| *weight == 0.0 || (1e-9..=1e9).contains(weight);
    let weights = list.split([',', ':']).map(|weight| weight.trim().parse().ok().filter(is_valid));
    weights.collect::<Option<Vec<f64>>>().filter(|all| all.len() == tasks && all.iter().any(|weight| *weight > 0.0))
}

impl Sema<'_> {
    /// Loads the tasks of `task=a,b`, which is written at `span`.
    pub(in crate::sema::task) fn link_mixture(
        &mut self,
        entries: &[&str],
        imported_rows: Option<String>,
        span: Span,
    ) -> Option<()> {
        let names = Vec::from_iter(entries.iter().map(|entry| task_name(entry)));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        self.check_task_names(&names, span)?;
        self.check_shared_rows(imported_rows.as_deref(), names[0])?;

        let modules = entries.iter().map(|entry| self.load_task(entry, span)).collect::<Option<Vec<_>>>()?;
        // `shares` reports a list that is wrong.
        let weights = self.given_mix(&modules).and_then(|list| parse_weights(list, modules.len()));

        let mut members = vec![];
        for (index, module) in modules.into_iter().enumerate() {
            let is_watched = weights.as_ref().is_some_and(|weights| weights[index] == 0.0);
            let purpose = if is_watched { Purpose::Evaluation } else { self.purpose };
            let visible = overrides_of_task(&self.overrides, &names, index);
            let all = std::mem::replace(&mut self.overrides, visible);
            if is_watched {
                self.evaluate_training_rows(module);
            }
            let task = self.task_of(module, span, purpose);
            self.overrides = all;

            self.check_task_items(module);
            let task = Task { is_chosen: true, imported_rows: imported_rows.clone(), ..task? };
            members.push(Member { name: names[index].into(), module, is_watched, task });
        }

        self.task = Some(members.iter().find(|member| !member.is_watched)?.task.clone());
        self.mixing = Some(Mixing { members, current: None, overrides: vec![] });
        Some(())
    }

    /// Declares the items of each task, and the dataset that joins their training rows.
    pub(crate) fn declare_mixture(&mut self) -> Option<()> {
        let declared = self.each_mixed_task(|sema| {
            let first = sema.graph.data.len();
            let task = sema.task.as_ref()?;
            let file = sema.modules[task.module].file.clone();
            let rows = (task.rows.name.text.clone(), task.module);
            sema.declare(&file);
            sema.hold_out_shares(first);

            let Def::Data(rows) = sema.modules.item(&rows.0, rows.1)? else {
                return sema
                    .check_not_left_out(&Name { text: rows.0, span: sema.task.as_ref()?.rows.name.span })
                    .and(None);
            };
            let name = sema.current_task()?.into();
            Some(MixedTask { name, share: None, rows, data: first..sema.graph.data.len(), columns: 0..0, evals: 0..0 })
        });
        let mut tasks = declared.into_iter().collect::<Option<Vec<_>>>().filter(|tasks| !tasks.is_empty())?;

        let span = self.override_of(TASK)?.value_span();
        let mut columns =
            vec![Column { name: TASK.into(), source: TASK.into(), elem: Elem::Text, span, is_added: false }];
        let shares = self.shares(tasks.len(), span);
        for (index, task) in tasks.iter_mut().enumerate() {
            let own = &self.graph.data[task.rows.0 as usize].columns;
            let named = |column: &Column| Column { name: name_in_mixture(&task.name, &column.name), ..column.clone() };
            let joined = Vec::from_iter(own.iter().map(named));
            task.columns = columns.len()..columns.len() + joined.len();
            task.share = shares.as_ref().map(|shares| shares[index]);
            columns.extend(joined);
        }

        let data = DataId(self.graph.data.len() as u32);
        self.graph.data.push(Data {
            name: self.task.as_ref()?.imported_rows.clone().unwrap_or("rows".into()),
            format: DataFormat::Mixture,
            path: Vec::from_iter(tasks.iter().map(|task| task.name.as_str())).join(" + "),
            split: None,
            config: None,
            columns,
            pool: None,
            has_python_reward: false,
            options: Default::default(),
            span,
            path_span: span,
        });
        self.graph.mixture = Some(Mixture { data, tasks });
        Some(())
    }

    /// Points the program's name for its training rows at the joined dataset. All else that it imports differs by task.
    pub(in crate::sema::task) fn export_mixture(&mut self) -> Option<()> {
        let rows = self.task.as_ref()?.imported_rows.as_ref()?;
        let (def, _) = self.modules[PROGRAM].names.get_mut(rows).filter(|(def, _)| matches!(def, Def::FromTask))?;
        *def = self.graph.mixture.as_ref().map_or(Def::Poison, |mixture| Def::Data(mixture.data));
        Some(())
    }

    /// Lowers the evaluations of each task: the program's over the task's held-out rows, the task's own, and the measure.
    pub(crate) fn evaluate_mixed_tasks(&mut self) {
        let evaluations = self.each_mixed_task(|sema| {
            let first = sema.graph.evals.len();
            sema.evaluate_imported_rows();
            sema.task_evaluations();
            sema.evaluate_measure();
            if sema.is_task_watched() && sema.graph.evals.len() == first && !sema.failed() {
                sema.refuse_unevaluated_task();
            }
            first..sema.graph.evals.len()
        });
        let tasks = self.graph.mixture.iter_mut().flat_map(|mixture| &mut mixture.tasks);
        tasks.zip(evaluations).for_each(|(task, evals)| task.evals = evals);
    }

    /// E042 for a watched task without an evaluation.
    fn refuse_unevaluated_task(&mut self) -> Option<()> {
        let task = self.current_task()?;
        let message = format!("the task `{task}` has a share of 0 and no evaluation, so it would have no effect");
        let help = format!(
            "give it rows and a reward, as in `{task}.held=FILE {task}.score=reward.py:score`, or leave it out"
        );
        self.refuse_override(MIX, Diagnostic::bare(Code::TaskMismatch, message).help(help))
    }

    /// Lowers the program's evaluations of the datasets that it imports, with those of the current task.
    fn evaluate_imported_rows(&mut self) -> Option<()> {
        let program_names = self.modules[PROGRAM].names.clone();
        let mut imported = vec![];
        for (name, (_, span)) in program_names.iter().filter(|(_, (def, _))| matches!(def, Def::FromTask)) {
            if let Some(rows @ (Def::Data(_) | Def::Poison)) = self.modules.item(name, self.task.as_ref()?.module) {
                self.modules[PROGRAM].names.insert(name.clone(), (rows, *span));
                imported.push(name);
            }
        }

        self.evaluations(PROGRAM, |eval| imported.contains(&&eval.over.text));
        self.modules[PROGRAM].names = program_names;
        Some(())
    }

    /// The value of `mix=`, unless a param of the program or of the tasks' `modules` has that name.
    fn given_mix(&self, modules: &[usize]) -> Option<&str> {
        let is_param = modules.iter().chain(&[PROGRAM]).any(|module| self.modules.declaration(*module, MIX).is_some());
        self.override_value(MIX).filter(|_| !is_param)
    }

    /// The shares of `mix=`, which add up to 1.
    fn shares(&mut self, tasks: usize, span: Span) -> Option<Vec<f64>> {
        let list = self.given_mix(&self.task_modules())?.to_string();
        self.record_override(&Name { text: MIX.into(), span }, "option", "The shares of the tasks.".into());

        let Some(weights) = parse_weights(&list, tasks) else {
            let message = format!("`{MIX}={list}` is not one share for each of the {tasks} tasks");
            let rest = vec!["1"; tasks - 1];
            let help = format!(
                "as in `{MIX}=2,{}`, or `{MIX}=2:{}` in a sweep; a task with 0 is only evaluated, and at least one share is above 0",
                rest.join(","),
                rest.join(":")
            );
            return self.refuse_override(MIX, Diagnostic::bare(Code::BadValue, message).help(help));
        };
        let total: f64 = weights.iter().sum();
        Some(weights.iter().map(|weight| weight / total).collect())
    }

    /// Refuses names by which overrides and metrics could not tell a task from another, or from an item of the program.
    fn check_task_names(&mut self, names: &[&str], span: Span) -> Option<()> {
        let items = self.modules[PROGRAM].file.items.iter().filter_map(|item| match &item.kind {
            ItemKind::Model(model) => Some(model.name.text.as_str()),
            _ => None,
        });
        let reserved = Vec::from_iter(items.chain([HELD, MEASURE, "score"]));
        let is_taken = |(index, name): &(usize, &&str)| reserved.contains(name) || names[..*index].contains(name);

        let (message, help) = match names.iter().enumerate().find(is_taken) {
            _ if names.contains(&"") => ("this list of tasks has an empty entry".into(), "as in `task=sums,guess`"),
            _ if names.len() > MAX_TASKS => {
                (format!("a mixture has at most {MAX_TASKS} tasks"), "one task can read several files")
            }
            Some((_, name)) => (
                format!("the name `{name}` is taken, so it cannot name another task of this mixture"),
                "a task is named after its file, so rename that; `mix=` gives a task more weight",
            ),
            None => return Some(()),
        };
        self.fail(Diagnostic::error(Code::TaskMismatch, span, message).help(help))
    }

    /// Refuses one file as the rows of all tasks. A share or `none` as their held-out rows applies to each.
    fn check_shared_rows(&mut self, imported_rows: Option<&str>, first_task: &str) -> Option<()> {
        let names_files = |value: &str| value != NO_DATA && value.trim_end_matches('%').parse::<f64>().is_err();
        let is_given = |name: &&str| self.override_value(name).is_some_and(names_files);
        let Some(name) = imported_rows.into_iter().chain([HELD]).find(is_given) else { return Some(()) };

        let error = Diagnostic::bare(Code::TaskMismatch, format!("`{name}=` does not say which task has these rows"));
        self.refuse_override(name, error.help(format!("name the task, as in `{first_task}.{name}=FILE`")))
    }
}
