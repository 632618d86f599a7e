//! M118: train/test contamination, held-out rows whose prompt is trained on.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Column, Data, DataId, ExprRef, Graph, NodeKind, Op, Scope};
use twox_hash::XxHash64;

use super::{Place, SeenRows, columns_read};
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

/// An evaluation's dataset and one that is trained on.
pub(super) struct Overlap<'a> {
    pub test: LoadedData<'a>,
    pub train: LoadedData<'a>,
    /// The key is `None` if the row has no prompt.
    held_out: Vec<(Option<RowKey>, Place)>,
    openings: BTreeMap<u64, Opening>,
    /// The position and the key of each training row; only of the leaked ones if the held-out rows came first.
    trained: Vec<(usize, RowKey)>,
    trained_count: usize,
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

    fn opening(&self, row: &Row) -> Option<u64> {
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

impl<'a> Overlap<'a> {
    /// Pairs each evaluation's dataset with those of the step. If both read one file, the compiler reports it instead.
    pub fn all(graph: &'a Graph) -> Vec<Overlap<'a>> {
        let mut pairs: Vec<Overlap> = vec![];
        if graph.kinds().all(|kind| kind.changes().is_none()) {
            return pairs;
        }
        for scope in (0..graph.evals.len() as u32).map(Scope::Eval) {
            for (test, ..) in graph.loads(scope) {
                for (train, ..) in graph.loads(Scope::Step) {
                    let sides = LoadedData::new(graph, scope, test).zip(LoadedData::new(graph, Scope::Step, train));
                    let Some((test, train)) = sides else { continue };
                    let is_known =
                        pairs.iter().any(|pair| pair.test.index == test.index && pair.train.index == train.index);
                    if !is_known && !is_same_file(test.data, train.data) {
                        pairs.push(Overlap::new(test, train));
                    }
                }
            }
        }
        pairs
    }

    pub fn new(test: LoadedData<'a>, train: LoadedData<'a>) -> Overlap<'a> {
        Overlap { test, train, held_out: vec![], openings: BTreeMap::new(), trained: vec![], trained_count: 0 }
    }

    pub fn observe_held_out(&mut self, row: &Row) {
        let key = self.test.opening(row).map(|opening| self.test.key(row, opening));
        if let Some(key) = key {
            let opening = self.openings.entry(key.opening).or_default();
            opening.rests.insert(key.rest);
            opening.has_later_questions |= key.has_later_questions;
        }
        self.held_out.push((key, Place::of(row)));
    }

    pub fn observe_trained(&mut self, row: &Row) {
        let are_held_out_unknown = self.held_out.is_empty();
        if let Some(opening) = self.train.opening(row)
            && (are_held_out_unknown || self.openings.contains_key(&opening))
        {
            let key = self.train.key(row, opening);
            if are_held_out_unknown || !self.is_shared(opening) || self.openings[&opening].rests.contains(&key.rest) {
                self.trained.push((self.trained_count, key));
            }
        }
        self.trained_count += 1;
    }

    pub fn held_out_rows(&self) -> usize {
        self.held_out.len()
    }

    /// The positions of the held-out rows whose prompt is that of a training row which is kept.
    pub fn leaked(&self, training: &SeenRows) -> Vec<usize> {
        let compared = |key: &RowKey| if self.is_shared(key.opening) { key.rest } else { key.opening };
        let kept = self.trained.iter().filter(|(row, _)| training.keeps(*row));
        let trained = BTreeSet::from_iter(kept.map(|(_, key)| compared(key)));
        let is_leaked = |row: &usize| self.held_out[*row].0.is_some_and(|key| trained.contains(&compared(&key)));
        (0..self.held_out.len()).filter(is_leaked).collect()
    }

    /// The place of a held-out row in its file, for messages.
    pub fn describe(&self, row: usize) -> String {
        self.held_out[row].1.describe(&self.test.data.path)
    }

    /// A hint that a run leaves some held-out rows out, or an error if that would be all of them.
    pub fn finding(&self, seen: &[SeenRows]) -> Option<Diagnostic> {
        let leaked = self.leaked(&seen[self.train.index]);
        let first = self.describe(*leaked.first()?);

        let test = self.test.data;
        let train = self.train.data;
        let bound = if seen[self.train.index].is_complete { "" } else { "at least " };
        let qualifier = if seen[self.test.index].is_complete { "" } else { "the first " };
        let with_split = |data: &Data| match &data.split {
            Some(split) => format!("{}:{split}", data.path),
            None => data.path.clone(),
        };
        let message = format!(
            "{bound}{} of {qualifier}{} held-out rows (`{}`) have a prompt that is also in the training data (`{}`)",
            leaked.len(),
            self.held_out.len(),
            with_split(test),
            with_split(train)
        );

        let finding = if seen[self.test.index].is_complete && leaked.len() == self.held_out.len() {
            Diagnostic::error(Code::TrainTestOverlap, test.path_span, message).help(no_rows_left_help(test))
        } else {
            let help = format!("a run leaves them out of its evaluations; the first is {first}");
            Diagnostic::hint(Code::TrainTestOverlap, test.path_span, message).help(help)
        };
        Some(finding.label(train.path_span, "trained on"))
    }

    /// Whether an opening does not identify a problem: it is a greeting, or the prompt of all held-out rows.
    fn is_shared(&self, opening: u64) -> bool {
        self.openings.get(&opening).is_some_and(|Opening { rests, has_later_questions }| {
            (*has_later_questions && rests.len() > MAX_CONVERSATIONS_PER_OPENING)
                || (self.openings.len() == 1 && rests.len() > 1)
        })
    }
}

fn is_same_file(a: &Data, b: &Data) -> bool {
    (&a.path, &a.split, &a.config) == (&b.path, &b.split, &b.config)
}

/// The ways out if the run trains on all prompts of a held-out dataset.
pub fn no_rows_left_help(held_out: &Data) -> String {
    format!(
        "give other rows, hold out a share of the training rows with `{0}=0.1`, or go without: `{0}=none`",
        held_out.name
    )
}
