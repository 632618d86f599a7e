//! The rules that need all rows of a program's datasets. `check` shows them the first rows, and a run every row.

mod compared_texts;
mod earlier_training;
mod empty_prompts;
mod label_balance;
mod overlap;
mod repeated_prompts;

use std::collections::BTreeSet;
use std::sync::Arc;

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Data, DataId, ExprRef, Graph, NodeKind, Op, Scope};

use crate::{DataFile, Row};
use compared_texts::ComparedText;
pub use earlier_training::{Leak, ScopeRows};
use empty_prompts::EmptyPrompts;
use label_balance::LabelBalance;
pub use overlap::{Overlaps, no_rows_left_help, task_of_dataset};
use repeated_prompts::RepeatedPrompts;

/// Collects what the rules about one task need of each row; [`Overlaps`] compares the rows of all tasks. The step's
/// `where` is applied afterwards, since it may need a tokenizer.
pub struct RowReview<'a> {
    data: &'a [Data],
    empty_prompts: Vec<EmptyPrompts<'a>>,
    repeated_prompts: Vec<RepeatedPrompts<'a>>,
    label_balance: Option<LabelBalance<'a>>,
    compared_texts: Vec<ComparedText<'a>>,
}

/// The rows of a dataset that a review has seen.
pub struct SeenRows<'k> {
    /// Whether they are all rows.
    pub is_complete: bool,
    /// For each, whether the step may take it. A row beyond the end counts as kept.
    pub kept: &'k [bool],
}

impl SeenRows<'_> {
    fn keeps(&self, row: usize) -> bool {
        self.kept.get(row) != Some(&false)
    }
}

impl<'a> RowReview<'a> {
    /// The codes of the findings that a program can allow.
    pub const CODES: [Code; 4] =
        [Code::TrainTestOverlap, Code::EmptyPrompt, Code::UnbalancedLabels, Code::UnmatchedText];

    /// The values of the params and the compared texts, on which the warnings depend.
    pub fn params(graph: &Graph) -> (Option<[f64; 2]>, Vec<String>) {
        let weights = LabelBalance::new(graph).map(|balance| balance.weights);
        (weights, ComparedText::all(graph).iter().map(ComparedText::key).collect())
    }

    /// A review that has seen no row.
    pub fn new(graph: &'a Graph) -> RowReview<'a> {
        let empty_prompts = (0..graph.data.len() as u32).map(|data| EmptyPrompts::new(graph, DataId(data))).collect();
        RowReview {
            data: &graph.data,
            empty_prompts,
            repeated_prompts: graph.data.iter().map(RepeatedPrompts::new).collect(),
            label_balance: LabelBalance::new(graph),
            compared_texts: ComparedText::all(graph),
        }
    }

    /// Adds the next row of the dataset at an index. Datasets come one after another.
    pub fn observe(&mut self, data: usize, row: &Row) {
        // The datasets of the other tasks have no source in this graph.
        if !self.data[data].has_source() {
            return;
        }
        self.empty_prompts[data].observe(row);
        self.repeated_prompts[data].observe(row);
        self.label_balance.iter_mut().for_each(|balance| balance.observe(data, row));
        self.compared_texts.iter_mut().for_each(|compared| compared.observe(data, row));
    }

    /// The findings, given what was `seen` of each dataset.
    pub fn findings(&self, seen: &[SeenRows]) -> Vec<Diagnostic> {
        let empty_prompts = self.empty_prompts.iter().zip(seen).filter_map(|(prompts, seen)| prompts.finding(seen));
        empty_prompts
            .chain(self.repeated_prompts.iter().filter_map(RepeatedPrompts::error))
            .chain(self.label_balance.as_ref().and_then(|balance| balance.warning(seen)))
            .chain(self.compared_texts.iter().filter_map(|compared| compared.warning(seen)))
            .collect()
    }
}

/// Joins the findings of each graph of [`Graph::by_task`]. A finding names its tasks, unless all tasks have it.
pub fn join_findings(whole: &Graph, by_task: &[Vec<Diagnostic>]) -> Vec<Diagnostic> {
    let mut joined = vec![];
    for (index, findings) in by_task.iter().enumerate() {
        for finding in findings.iter().filter(|finding| by_task[..index].iter().all(|other| !other.contains(finding))) {
            let tasks = whole.mixed_tasks().iter().zip(by_task).filter(|(_, other)| other.contains(finding));
            let mut names = Vec::from_iter(tasks.map(|(task, _)| task.name.as_str()));
            if names.len() == by_task.len() {
                names.clear();
            }
            joined.push(Diagnostic { message: in_tasks(&names, &finding.message), ..finding.clone() });
        }
    }
    joined
}

/// A message that begins with the tasks of a mixture that it is about, if there are any.
pub fn in_tasks(tasks: &[&str], message: &str) -> String {
    match tasks {
        [] => message.into(),
        [task] => format!("task `{task}`: {message}"),
        _ => format!("tasks `{}`: {message}", tasks.join("`, `")),
    }
}

/// The columns of a dataset that the prompts of a scope read, by their names in the file.
pub fn prompt_columns(graph: &Graph, scope: Scope, data: DataId) -> BTreeSet<&str> {
    columns_read(graph, scope, data, &|kind| match kind {
        NodeKind::Generate { prompt, .. } | NodeKind::Answer { prompt, .. } => vec![*prompt],
        _ => vec![],
    })
}

/// The columns of a dataset that the `operands` of the nodes of a scope read.
fn columns_read<'g>(
    graph: &'g Graph,
    scope: Scope,
    data: DataId,
    operands: &dyn Fn(&NodeKind) -> Vec<ExprRef>,
) -> BTreeSet<&'g str> {
    let kinds = Vec::from_iter(graph.order(scope).into_iter().map(|id| &graph.dag.node(id).kind));
    let parts = Vec::from_iter(kinds.iter().copied().flat_map(operands).flat_map(|root| graph.unfolded(root)));

    let loaded = kinds.iter().flat_map(|kind| match kind {
        NodeKind::Load { data: loaded, columns, .. } if *loaded == data => &columns[..],
        _ => &[],
    });
    let read = loaded.filter(|(_, value)| parts.iter().any(|part| graph.expr(*part).op == Op::Value(*value)));
    read.map(|(column, _)| graph.data[data.0 as usize].columns[*column].source.as_str()).collect()
}

/// The position of a row in its file.
struct Place {
    number: usize,
    line: Option<usize>,
    file: Option<Arc<DataFile>>,
}

impl Place {
    fn of(row: &Row) -> Place {
        Place { number: row.number, line: row.line, file: row.part.clone() }
    }

    /// `row 2`, with its file unless that is the dataset's `path`.
    fn describe(&self, path: &str) -> String {
        let file = self.file.as_ref().map(|file| &file.data.path).filter(|file| *file != path);
        crate::place(self.number, self.line) + &file.map_or(String::new(), |file| format!(" of `{file}`"))
    }
}
