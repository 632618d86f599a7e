//! The tasks of a run: the metrics that belong to each, and their table, with which a summary and a report begin.
//!
//! A task is given by its name in the mixture. `None` stands for a run's only task, and in a mixture for what belongs to no task.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::percent;
use rlhf_graph::{MetricFacts, name_in_mixture, name_in_task};
use rlhf_plan::job::{TASK_REWARD, TRAINED_SHARE};

use crate::document;
use crate::held_out::{Gain, TaskResult};
use crate::metrics::Phase;
use crate::run::Run;
use crate::summary::{Summary, mean};

/// The tasks that get a line of their own for one kind of remark.
const MAX_REMARKS: usize = 2;

/// The columns of the table, each with its CSS class.
const COLUMNS: [(&str, &str); 9] = [
    ("task", "source"),
    ("mix", "n wide"),
    ("trained", "n"),
    ("training reward", "n wide"),
    ("metric", "wide"),
    ("held out", "n wide"),
    ("change ± error", "n"),
    ("prompts", "n wide"),
    ("warnings", ""),
];

/// The tasks of a mixture, and then `None`.
pub(crate) fn all(facts: &MetricFacts) -> impl Iterator<Item = Option<&str>> {
    facts.tasks.iter().map(|task| Some(task.as_str())).chain([None])
}

/// [`all`] without the watched tasks.
pub(crate) fn trained(facts: &MetricFacts) -> impl Iterator<Item = Option<&str>> {
    all(facts).filter(|task| facts.watched_tasks.iter().all(|watched| Some(watched.as_str()) != *task))
}

/// The task of a metric, a call or a dataset, and its name within that task.
pub(crate) fn split<'f, 'n>(facts: &'f MetricFacts, name: &'n str) -> (Option<&'f str>, &'n str) {
    let own = facts.tasks.iter().find_map(|task| Some((Some(task.as_str()), name_in_task(task, name)?)));
    own.unwrap_or((None, name))
}

pub(crate) fn owns(facts: &MetricFacts, task: Option<&str>, name: &str) -> bool {
    split(facts, name).0 == task
}

/// The name under which a task's metric is logged.
pub(crate) fn logged_name(task: Option<&str>, name: &str) -> String {
    task.map_or(name.into(), |task| name_in_mixture(task, name))
}

/// The sentences of one kind of remark about several tasks. Beyond the first ones, a single sentence lists the tasks.
pub(crate) fn abridged(mut remarks: Vec<(Option<&str>, String)>) -> Vec<String> {
    remarks.sort_by_key(|(task, _)| task.is_some());
    let further = remarks.split_off(if remarks.len() > MAX_REMARKS + 1 { MAX_REMARKS } else { remarks.len() });
    let names = Vec::from_iter(further.into_iter().filter_map(|(task, _)| task));
    let rest = (!names.is_empty()).then(|| format!("likewise in `{}`", names.join("`, `")));
    remarks.into_iter().map(|(_, sentence)| sentence).chain(rest).collect()
}

impl Run {
    /// Whether a metric is that of one task of a mixture.
    pub fn is_task_metric(&self, name: &str) -> bool {
        !owns(&self.facts, None, name)
    }

    /// Whether the table of tasks shows a metric.
    pub fn is_in_task_table(&self, name: &str) -> bool {
        let (task, written) = split(&self.facts, name);
        let is_main = self.held_out.of(task).and_then(TaskResult::shown_metric) == Some(name);
        task.is_some() && (is_main || written == TASK_REWARD)
    }

    /// The table of a mixture's tasks as text: a header, then the tasks with the worst change first. A column without any value
    /// is left out, and the table of any other run is empty.
    pub fn task_table(&self) -> Vec<Vec<String>> {
        let improvement = |index: &usize| {
            let result = self.held_out.of(Some(&self.facts.tasks[*index]));
            result.and_then(|result| result.improvement).unwrap_or(f64::INFINITY)
        };
        let mut order = Vec::from_iter(0..self.facts.tasks.len());
        order.sort_by(|a, b| improvement(a).total_cmp(&improvement(b)));

        let warnings = self.standing_warnings();
        let row = |index: usize| {
            let own = warnings.iter().filter(|warning| warning.task.as_ref() == Some(&self.facts.tasks[index]));
            let mut cells = self.task_figures(index);
            cells.push(Vec::from_iter(own.map(|warning| warning.code.as_str())).join(" "));
            cells
        };
        let mut rows = Vec::from_iter(order.into_iter().map(row));
        if rows.is_empty() {
            return rows;
        }

        let filled =
            Vec::from_iter((0..COLUMNS.len()).filter(|column| rows.iter().any(|row| !row[*column].is_empty())));
        rows.insert(0, COLUMNS.iter().map(|(name, _)| name.to_string()).collect());
        rows.iter().map(|row| filled.iter().map(|column| row[*column].clone()).collect()).collect()
    }

    /// The sentence below that table.
    pub fn task_table_note(&self) -> String {
        let gains =
            self.held_out.tasks.iter().filter(|result| result.task.is_some()).filter_map(TaskResult::leading_gain);
        let mut notes = vec![];
        if self.facts.tasks.iter().any(|task| self.trained_share(task).is_some()) {
            notes.push("trained: the share of the rows in the updates");
        }
        if gains.clone().next().is_some() {
            notes.push("error: the paired standard error");
        }
        if gains.clone().any(|gain| gain.has_too_few_prompts) {
            notes.push("*: too few prompts to tell whether the change is real");
        }
        notes.join("; ")
    }

    /// The cells of the task at an index, up to its warnings.
    fn task_figures(&self, index: usize) -> Vec<String> {
        let task = &self.facts.tasks[index];
        let result = self.held_out.of(Some(task));
        let metric = result.and_then(TaskResult::shown_metric);
        let gain = result.and_then(TaskResult::leading_gain);

        let text = |summary: Summary| (summary.count > 0).then(|| summary.to_string());
        let prompts = |gain: &Gain| {
            let mark = if gain.has_too_few_prompts { "*" } else { "" };
            let failures = if gain.failed > 0 { format!(", scoring failed on {}", gain.failed) } else { String::new() };
            format!("{}{mark}{failures}", gain.prompts)
        };
        let cells = [
            Some(task.clone()),
            self.mix.as_ref().and_then(|shares| shares.get(index).copied()).map(percent),
            self.trained_share(task).map(percent),
            text(Summary::of(&name_in_mixture(task, TASK_REWARD), self.comparable(Phase::Training), &[])),
            metric.map(|metric| split(&self.facts, metric).1.to_owned()),
            metric.and_then(|metric| text(Summary::of(metric, &[], self.comparable(Phase::Evaluation)))),
            gain.map(Gain::to_string),
            gain.map(prompts),
        ];
        cells.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// The mean of a task's share over the iterations that have had an update.
    fn trained_share(&self, task: &str) -> Option<f64> {
        let name = name_in_mixture(task, TRAINED_SHARE);
        let steps = self.comparable(Phase::Training).iter();
        let shares = Vec::from_iter(steps.filter_map(|report| *report.metrics.get(&name)?));
        (!shares.is_empty()).then(|| mean(&shares))
    }
}

/// The table of tasks on a run's page; nothing for a run with one task.
pub(crate) fn table(run: &Run) -> String {
    let table = run.task_table();
    let Some((header, rows)) = table.split_first() else { return String::new() };

    let columns = Vec::from_iter(COLUMNS.into_iter().filter(|(name, _)| header.iter().any(|shown| shown == name)));
    let markup = |row: &Vec<String>| Vec::from_iter(row.iter().map(|cell| escaped(cell)));
    let table = document::table(&columns, &Vec::from_iter(rows.iter().map(markup)));
    format!("<div class=\"tasks\">\n{table}<p>{}</p>\n</div>\n", escaped(&run.task_table_note()))
}
