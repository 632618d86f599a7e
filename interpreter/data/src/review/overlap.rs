//! M118: train/test contamination, held-out rows whose prompt is trained on. In a mixture, any task may be the one that trains on it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Column, Data, DataFormat, DataId, Elem, ExprRef, Graph, MixedTask, NodeKind, Op, Scope};
use twox_hash::XxHash64;

use super::{Place, SeenRows, columns_read, in_tasks};
use crate::{Row, prompt_key};

/// An opening that more held-out conversations share is a greeting, and not their question.
const MAX_CONVERSATIONS_PER_OPENING: usize = 2;

/// One dataset as the step or an evaluation reads it.
pub(super) struct LoadedData<'a> {
    pub index: usize,
    data: &'a Data,
    /// The columns of the prompts, and all columns in use, by name.
    questions: Vec<&'a Column>,
    used: Vec<&'a Column>,
}

/// The digests by which a row is compared.
#[derive(Clone, Copy)]
struct RowKey {
    opening: u64,
    /// The digest that tells rows with one opening apart: of their later questions, or else of all cells in use.
    rest: u64,
    has_later_questions: bool,
}

/// The held-out rows with one opening.
#[derive(Default)]
struct Opening {
    rests: BTreeSet<u64>,
    has_later_questions: bool,
}

/// The comparison of all held-out rows of a run with all its training rows. It must see the held-out rows first.
pub struct Overlaps<'a> {
    tasks: &'a [MixedTask],
    trained: Vec<LoadedData<'a>>,
    /// The number of rows seen so far of each of `trained`.
    trained_counts: Vec<usize>,
    held_out: Vec<HeldOutRows<'a>>,
}

/// The rows of an evaluation's dataset, and the training rows that have their prompts.
pub(super) struct HeldOutRows<'a> {
    test: LoadedData<'a>,
    /// The key is `None` if the row has no prompt.
    rows: Vec<(Option<RowKey>, Place)>,
    openings: BTreeMap<u64, Opening>,
    /// The position and the key of each such training row, by the index of each dataset that is compared.
    matches: BTreeMap<usize, Vec<(usize, RowKey)>>,
}

impl<'a> LoadedData<'a> {
    /// `None` if no prompt of the scope reads the dataset, so that nothing says which of its columns identify a row.
    pub fn new(graph: &'a Graph, scope: Scope, id: DataId) -> Option<LoadedData<'a>> {
        let data = &graph.data[id.0 as usize];
        let read_by = |operands: &dyn Fn(&NodeKind) -> Vec<ExprRef>| {
            let sources = columns_read(graph, scope, id, operands).into_iter();
            Vec::from_iter(sources.filter_map(|source| data.columns.iter().find(|column| column.source == source)))
        };

        let mut questions = read_by(&|kind| match kind {
            // The arguments of an environment pose the problem as much as the prompt does.
            NodeKind::Generate { prompt, with, .. } => {
                with.iter().flat_map(|with| &with.args).chain([prompt]).copied().collect()
            }
            NodeKind::Answer { prompt, .. } => vec![*prompt],
            _ => vec![],
        });
        if questions.is_empty() {
            let is_constant =
                |root| graph.unfolded(root).iter().all(|part| !matches!(graph.expr(*part).op, Op::Value(_)));
            questions = read_by(&|kind| match kind {
                NodeKind::Answer { prompt, text, .. } if is_constant(*prompt) => vec![*text],
                _ => vec![],
            });
        }
        let used = read_by(&NodeKind::exprs);
        (!questions.is_empty()).then_some(LoadedData { index: id.0 as usize, data, questions, used })
    }

    /// Whether its prompts are made of numbers alone, such as seeds or operands, which mean something else in another task.
    fn has_only_numbers(&self) -> bool {
        let is_number = |column: &&Column| {
            matches!(column.elem, Elem::Int | Elem::Float | Elem::Bool | Elem::IntList | Elem::FloatList)
        };
        self.data.format == DataFormat::Range || self.questions.iter().all(is_number)
    }

    pub fn opening(&self, row: &Row) -> Option<u64> {
        let has_prompt = prompt_key::cells(row, self.questions.iter().copied()).count() == self.questions.len();
        let content = prompt_key::opening(self.data, row, self.questions.iter().copied(), Some("system"))
            .filter(|_| has_prompt)?;
        Some(XxHash64::oneshot(0, &content))
    }

    fn key(&self, row: &Row, opening: u64) -> RowKey {
        let later_questions = prompt_key::later_questions(self.data, row);
        let has_later_questions = later_questions.is_some();
        let rest = later_questions.unwrap_or_else(|| prompt_key::whole_cells(row, self.used.iter().copied()));
        RowKey { opening, rest: XxHash64::oneshot(opening, &rest), has_later_questions }
    }
}

impl<'a> Overlaps<'a> {
    /// `tasks` are the graphs of [`Graph::by_task`].
    pub fn new(whole: &'a Graph, tasks: &'a [Cow<Graph>]) -> Overlaps<'a> {
        let mut trained = BTreeMap::new();
        let mut tests = BTreeMap::new();
        let trains = whole.kinds().any(|kind| kind.changes().is_some());
        for graph in tasks.iter().filter(|_| trains) {
            for scope in (0..graph.evals.len() as u32).map(Scope::Eval).chain([Scope::Step]) {
                let side = if scope == Scope::Step { &mut trained } else { &mut tests };
                for loaded in graph.loads(scope).filter_map(|(data, ..)| LoadedData::new(graph, scope, data)) {
                    side.entry(loaded.index).or_insert(loaded);
                }
            }
        }

        let with_compared = |test: LoadedData<'a>| {
            let compared = trained.values().filter(|train| is_compared(whole, &test, train));
            let compared = Vec::from_iter(compared.map(|train| train.index));
            (!compared.is_empty()).then(|| HeldOutRows::new(test, &compared))
        };
        let held_out = Vec::from_iter(tests.into_values().filter_map(with_compared));
        trained.retain(|index, _| held_out.iter().any(|rows| rows.matches.contains_key(index)));
        Overlaps {
            tasks: whole.mixed_tasks(),
            trained_counts: vec![0; trained.len()],
            trained: trained.into_values().collect(),
            held_out,
        }
    }

    /// The indices of the datasets that are compared, in the order in which to observe them.
    pub fn datasets(&self) -> Vec<usize> {
        let trained = Vec::from_iter(self.trained.iter().map(|train| train.index));
        let held_out = self.held_out.iter().map(|rows| rows.test.index).filter(|index| !trained.contains(index));
        held_out.chain(trained.iter().copied()).collect()
    }

    /// Adds the next row of the dataset at an index.
    pub fn observe(&mut self, data: usize, row: &Row) {
        self.held_out.iter_mut().filter(|rows| rows.test.index == data).for_each(|rows| rows.observe(row));

        let Some(side) = self.trained.iter().position(|train| train.index == data) else { return };
        let train = &self.trained[side];
        if let Some(opening) = train.opening(row) {
            let position = self.trained_counts[side];
            self.held_out.iter_mut().for_each(|rows| rows.compare(train, position, row, opening));
        }
        self.trained_counts[side] += 1;
    }

    /// The held-out rows whose prompts are trained on, each as its dataset and its position there.
    pub fn leaked_rows(&self, seen: &[SeenRows]) -> Vec<(DataId, usize)> {
        let of_dataset = |rows: &HeldOutRows| {
            let data = DataId(rows.test.index as u32);
            rows.leaked(|train, row| seen[train].keeps(row)).into_iter().map(move |row| (data, row))
        };
        self.held_out.iter().flat_map(of_dataset).collect()
    }

    /// For each held-out dataset, a hint that a run leaves some rows out, or an error if that would be all of them.
    pub fn findings(&self, seen: &[SeenRows]) -> Vec<Diagnostic> {
        self.held_out.iter().filter_map(|rows| self.finding(rows, seen)).collect()
    }

    fn finding(&self, rows: &HeldOutRows, seen: &[SeenRows]) -> Option<Diagnostic> {
        let leaked = rows.leaked(|train, row| seen[train].keeps(row));
        let first = rows.describe(*leaked.first()?);
        let has_leaked = |source: &&LoadedData| {
            !rows.leaked(|train, row| train == source.index && seen[train].keeps(row)).is_empty()
        };
        let sources = Vec::from_iter(self.trained.iter().filter(has_leaked));

        let test = rows.test.data;
        let is_complete = seen[rows.test.index].is_complete;
        let bound = if rows.matches.keys().all(|train| seen[*train].is_complete) { "" } else { "at least " };
        let qualifier = if is_complete { "" } else { "the first " };
        let file = |data: &Data| match &data.split {
            Some(split) => format!("`{}:{split}`", data.path),
            None => format!("`{}`", data.path),
        };
        let with_task = |source: &&LoadedData| match task_of_dataset(self.tasks, source.index) {
            Some(task) => format!("{} of the task `{task}`", file(source.data)),
            None => file(source.data),
        };
        let message = format!(
            "{bound}{} of {qualifier}{} held-out rows ({}) have a prompt that is also in the training data ({})",
            leaked.len(),
            rows.count(),
            file(test),
            Vec::from_iter(sources.iter().map(with_task)).join(", ")
        );
        let message = in_tasks(task_of_dataset(self.tasks, rows.test.index).as_slice(), &message);

        let finding = if is_complete && leaked.len() == rows.count() {
            Diagnostic::error(Code::TrainTestOverlap, test.path_span, message).help(no_rows_left_help(test))
        } else {
            let help = format!("a run leaves them out of its evaluations; the first is {first}");
            Diagnostic::hint(Code::TrainTestOverlap, test.path_span, message).help(help)
        };
        Some(sources.iter().fold(finding, |finding, source| finding.label(source.data.path_span, "trained on")))
    }
}

impl<'a> HeldOutRows<'a> {
    /// `compared` has the indices of the training datasets to compare with.
    pub fn new(test: LoadedData<'a>, compared: &[usize]) -> HeldOutRows<'a> {
        let matches = compared.iter().map(|train| (*train, vec![])).collect();
        HeldOutRows { test, rows: vec![], openings: BTreeMap::new(), matches }
    }

    pub fn observe(&mut self, row: &Row) {
        let key = self.test.opening(row).map(|opening| self.test.key(row, opening));
        if let Some(key) = key {
            let opening = self.openings.entry(key.opening).or_default();
            opening.rests.insert(key.rest);
            opening.has_later_questions |= key.has_later_questions;
        }
        self.rows.push((key, Place::of(row)));
    }

    /// Keeps the training row at a `position` if it has the prompt of a held-out row.
    pub fn compare(&mut self, train: &LoadedData, position: usize, row: &Row, opening: u64) {
        let Some(held_out) = self.openings.get(&opening) else { return };
        let key = train.key(row, opening);
        if (!self.is_shared(opening) || held_out.rests.contains(&key.rest))
            && let Some(matches) = self.matches.get_mut(&train.index)
        {
            matches.push((position, key));
        }
    }

    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// The positions of the rows whose prompt is that of a training row which is kept. `keeps` takes its dataset and its position.
    pub fn leaked(&self, keeps: impl Fn(usize, usize) -> bool) -> Vec<usize> {
        let compared = |key: &RowKey| if self.is_shared(key.opening) { key.rest } else { key.opening };
        let mut trained = BTreeSet::new();
        for (train, matches) in &self.matches {
            trained.extend(matches.iter().filter(|(row, _)| keeps(*train, *row)).map(|(_, key)| compared(key)));
        }
        let is_leaked = |row: &usize| self.rows[*row].0.is_some_and(|key| trained.contains(&compared(&key)));
        (0..self.rows.len()).filter(is_leaked).collect()
    }

    /// The place of a row in its file, for messages.
    pub fn describe(&self, row: usize) -> String {
        self.rows[row].1.describe(&self.test.data.path)
    }

    /// Whether an opening does not identify a problem: it is a greeting, or the prompt of all held-out rows.
    fn is_shared(&self, opening: u64) -> bool {
        self.openings.get(&opening).is_some_and(|Opening { rests, has_later_questions }| {
            (*has_later_questions && rests.len() > MAX_CONVERSATIONS_PER_OPENING)
                || (self.openings.len() == 1 && rests.len() > 1)
        })
    }
}

/// Whether the rows of two datasets have to be compared.
fn is_compared(whole: &Graph, test: &LoadedData, train: &LoadedData) -> bool {
    if task_of_dataset(whole.mixed_tasks(), test.index) != task_of_dataset(whole.mixed_tasks(), train.index) {
        return !test.has_only_numbers() && !train.has_only_numbers();
    }

    // A held-out share of a file has none of its other prompts. If the whole file is on both sides, the compiler reports that,
    // but it does not see the files of a mixture.
    !test.data.has_same_source(train.data) || (test.data.has_same_rows(train.data) && whole.mixture.is_some())
}

/// The name of the task of a mixture that declares the dataset at an index.
pub fn task_of_dataset(tasks: &[MixedTask], data: usize) -> Option<&str> {
    tasks.iter().find(|task| task.data.contains(&data)).map(|task| task.name.as_str())
}

/// The ways out if the run trains on all prompts of a held-out dataset.
pub fn no_rows_left_help(held_out: &Data) -> String {
    format!(
        "give other rows, hold out a share of the training rows with `{0}=0.1`, or go without: `{0}=none`",
        held_out.name
    )
}
