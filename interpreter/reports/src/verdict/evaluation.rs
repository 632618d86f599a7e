//! The last evaluation of a run, reduced to what a verdict needs.
//!
//! It is the last and never the best one, since choosing on the held-out rows would favour the variant that varies most.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_formats::eval_row::{EvalRow, by_prompt};
use rlhf_graph::Direction;
use rlhf_graph::diag::{Code, Level};

use crate::metrics;
use crate::run::{DTYPE, Run, SEED};
use crate::tasks;

/// The results by which a run can be compared with another.
#[derive(Clone, Debug, Default)]
pub struct LastEvaluation {
    /// The metrics that have a value for each row. Within a task, the main one comes first.
    pub(super) metrics: Vec<MetricRows>,
    /// Whether the run has started from a checkpoint that another run kept for its best evaluation.
    pub starts_from_best: bool,
}

/// The definition of a metric, apart from the model that it evaluates. The digests are comparable within one process.
#[derive(Clone, Debug, Default)]
pub struct Measure {
    /// The digest of the formula, in which the scorers are placeholders.
    pub formula: [u8; 32],
    /// The rewards, environments and fixed models that the formula reads, in the order in which it does so.
    pub scorers: Vec<Scorer>,
    /// The token limits and the sampling options of the responses; empty if the data gives the responses.
    pub sampling: Vec<String>,
    /// The checksums of the files that have the rows.
    pub data: BTreeSet<String>,
}

/// A reward, an environment or a fixed model.
#[derive(Clone, Debug)]
pub struct Scorer {
    /// The source, such as `reward.py:score`.
    pub name: String,
    /// The digest of its declaration and of its code or weights.
    pub digest: [u8; 32],
}

/// One metric in the last evaluation that has logged it.
#[derive(Clone, Debug)]
pub(super) struct MetricRows {
    pub task: Option<String>,
    /// The metric's name within its task.
    pub name: String,
    pub direction: Option<Direction>,
    pub seed: Option<String>,
    pub dtype: Option<String>,
    pub iteration: usize,
    /// Whether the run has neither failed nor been stopped, and is no longer in progress.
    pub is_complete: bool,
    /// None if the stored program does not compile.
    pub measure: Option<Measure>,
    pub rows: Vec<ScoredRow>,
    /// Whether the evaluation had further rows, which were not stored.
    pub has_omitted_rows: bool,
    /// Whether the run has warned that its model may have been trained on held-out rows.
    pub may_have_leaked: bool,
    /// Whether the run could not look for such rows.
    pub has_changed_training_file: bool,
}

/// The fields of an [`EvalRow`] that identify it, and its value of one metric.
#[derive(Clone, Debug)]
pub(super) struct ScoredRow {
    pub row: usize,
    pub prompt_id: u32,
    pub row_id: Option<u32>,
    pub cells_id: Option<u32>,
    /// The index of its prompt among the distinct ones of the evaluation.
    pub prompt: usize,
    pub value: Option<f64>,
    pub weight: f64,
    pub has_failed: bool,
}

impl LastEvaluation {
    /// `read` returns the stored rows of an iteration as text, and `measure` the definition of a logged metric.
    pub fn read(
        run: &Run,
        read: impl Fn(usize) -> String,
        measure: impl Fn(&str) -> Option<Measure>,
    ) -> LastEvaluation {
        let parse = |iteration: usize| {
            let without_texts = |row: EvalRow| EvalRow { responses: vec![], ..row };
            Vec::from_iter(read(iteration).lines().flat_map(serde_json::from_str).map(without_texts))
        };
        let setting =
            |wanted: &str| run.settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone());
        let has_warned =
            |code: Code| run.diagnostics.iter().any(|found| found.level == Level::Warning && found.code == code);

        let mut files = BTreeMap::new();
        let mut found = vec![];
        for task in tasks::all(&run.facts) {
            let names = metrics::task_evaluations(run, task);
            let is_relative = |name: &String| run.facts.relative_to_start.contains(name);
            let first_absolute = names.iter().position(|name| !is_relative(name));
            for (position, name) in names.iter().enumerate() {
                let direction = run.facts.direction(name);
                let is_compared = position == 0 || Some(position) == first_absolute || direction.is_some();
                let last = run.evals.iter().rfind(|report| report.metrics.contains_key(name));
                // Before training, a metric that compares a model with its own start is the same for every model.
                let Some(last) = last.filter(|last| is_compared && (last.iteration > 0 || !is_relative(name))) else {
                    continue;
                };

                let stored = files.entry(last.iteration).or_insert_with(|| parse(last.iteration));
                if let Some(first) = stored.iter().find(|row| row.metrics.contains_key(name)) {
                    found.push(MetricRows {
                        task: task.map(String::from),
                        name: tasks::split(&run.facts, name).1.into(),
                        direction,
                        seed: setting(SEED),
                        dtype: setting(DTYPE),
                        iteration: last.iteration,
                        is_complete: run.end.is_none(),
                        may_have_leaked: has_warned(Code::TrainTestOverlap),
                        has_changed_training_file: has_warned(Code::TrainingFileChanged),
                        measure: measure(name),
                        rows: scored_rows(stored, name),
                        has_omitted_rows: stored.iter().any(|row| row.eval == first.eval && row.omitted_rows.is_some()),
                    });
                }
            }
        }
        LastEvaluation { metrics: found, starts_from_best: false }
    }
}

impl MetricRows {
    /// The name under which the metric is logged.
    pub fn logged_name(&self) -> String {
        tasks::logged_name(self.task.as_deref(), &self.name)
    }
}

fn scored_rows(rows: &[EvalRow], metric: &str) -> Vec<ScoredRow> {
    let rows = Vec::from_iter(rows.iter().filter(|row| row.metrics.contains_key(metric)));
    let mut scored = vec![];
    for (prompt, positions) in by_prompt(&rows).into_iter().enumerate() {
        scored.extend(positions.into_iter().map(|position| rows[position]).map(|row| ScoredRow {
            row: row.row,
            prompt_id: row.prompt_id,
            row_id: row.row_id,
            cells_id: row.cells_id,
            prompt,
            value: row.value(metric),
            weight: row.weight(metric),
            has_failed: row.has_failed(metric),
        }));
    }
    scored
}
