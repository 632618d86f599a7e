//! M118: train/test contamination, rows that are both trained on and evaluated on.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};

use rlhf_data::Row;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Elem, Graph, NodeKind, Scope};
use rlhf_text::row::RowExpr;

use crate::view::View;

/// One dataset as the step or an evaluation reads it.
struct DataUse<'a> {
    data: usize,
    scope: Scope,
    /// The columns in use, by their names in the file.
    columns: BTreeSet<&'a str>,
}

/// The rows of each evaluation's dataset that the step reads too: equal in every column that both use.
/// If both read one file, the compiler reports it instead.
pub struct Overlap<'a> {
    graph: &'a Graph,
    pairs: Vec<SplitPair<'a>>,
    /// Whether all of a dataset was read; none if it was unreadable.
    complete: Vec<Option<bool>>,
    state: RandomState,
}

/// An evaluation's dataset and one of the step, with hashes of their rows: collisions are rare enough, and no text is kept.
struct SplitPair<'a> {
    test: usize,
    train: usize,
    columns: Vec<&'a str>,
    held_out: Vec<HeldOutRow>,
    trained: HashSet<u64>,
}

/// A held-out row.
struct HeldOutRow {
    /// None if the row lacks a column.
    digest: Option<u64>,
    number: u32,
    line: Option<u32>,
}

impl<'a> Overlap<'a> {
    /// Pairs each evaluation's dataset with those of the step.
    pub fn new(graph: &'a Graph, view: &'a View) -> Overlap<'a> {
        let mut trained = vec![];
        let mut held_out = vec![];
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            let NodeKind::Load { data, columns, .. } = &node.kind else {
                continue;
            };

            let data = data.0 as usize;
            let names = columns.iter().map(|(c, _)| &graph.data[data].columns[*c]);
            let read = DataUse { data, scope: node.scope, columns: names.map(|c| c.source.as_str()).collect() };
            match node.scope {
                Scope::Step => trained.push(read),
                Scope::Eval(_) => held_out.push(read),
            }
        }

        let mut pairs: Vec<SplitPair> = vec![];
        for test in &held_out {
            for train in &trained {
                let test_data = test.data;
                let train_data = train.data;
                let is_same_pair = |p: &SplitPair| (p.test, p.train) == (test_data, train_data);
                let Some(columns) = identifying_columns(graph, view, test, train) else {
                    continue;
                };
                if !same_file(graph, test_data, train_data) && !pairs.iter().any(is_same_pair) {
                    pairs.push(SplitPair {
                        test: test_data,
                        train: train_data,
                        columns,
                        held_out: vec![],
                        trained: HashSet::new(),
                    });
                }
            }
        }

        Overlap { graph, pairs, complete: vec![None; graph.data.len()], state: RandomState::new() }
    }

    /// Hashes the next rows of a dataset; `kept` are those that the step's `where` may keep.
    pub fn observe(&mut self, data: usize, rows: &[Row], kept: &[&Row]) {
        for pair in &mut self.pairs {
            let digest = |row: &Row| -> Option<u64> {
                let cells = pair.columns.iter().map(|c| row.object.get(*c));
                let cells: Option<Vec<_>> = cells.collect();
                let text = serde_json::to_string(&(cells?, row.implicit_images().map(|(_, cell)| cell))).ok()?;
                Some(self.state.hash_one(text))
            };

            if pair.train == data {
                pair.trained.extend(kept.iter().copied().filter_map(digest));
            }
            if pair.test == data {
                pair.held_out.extend(rows.iter().map(|row| HeldOutRow {
                    digest: digest(row),
                    number: row.number as u32,
                    line: row.line.map(|line| line as u32),
                }));
            }
        }
    }

    /// Records that a dataset was read, `complete` if to its end.
    pub fn read(&mut self, data: usize, complete: bool) {
        self.complete[data] = Some(complete);
    }

    /// One warning for each pair of datasets.
    pub fn findings(self) -> Vec<Diagnostic> {
        let pairs = self.pairs.iter();
        let warnings = pairs.filter_map(|pair| {
            // Both datasets must have been readable.
            let (Some(_), Some(is_test_complete)) = (self.complete[pair.train], self.complete[pair.test]) else {
                return None;
            };
            overlap_warning(self.graph, pair, is_test_complete)
        });
        warnings.collect()
    }
}

/// The columns by which rows are compared: those that both `test` and `train` use. `None` if they do not identify a
/// row.
///
/// Different questions may share an answer, so the shared columns must include all columns of the prompts. If the
/// prompts are unknown, the datasets must use the same two or more columns, including a text.
fn identifying_columns<'a>(
    graph: &Graph,
    view: &View,
    test: &DataUse<'a>,
    train: &DataUse<'a>,
) -> Option<Vec<&'a str>> {
    let both: Vec<&str> = test.columns.intersection(&train.columns).copied().collect();
    let prompts = [prompt_columns(view, test), prompt_columns(view, train)].concat();
    let identifies_row = if !prompts.is_empty() {
        prompts.iter().all(|column| both.contains(column))
    } else {
        let columns = graph.data[test.data].columns.iter();
        let mut texts = columns.filter(|c| matches!(c.elem, Elem::Text | Elem::Chat));
        test.columns == train.columns && both.len() > 1 && texts.any(|c| both.contains(&c.source.as_str()))
    };
    (identifies_row && !both.is_empty()).then_some(both)
}

/// The columns that the prompts read; those of the responses if no prompt reads any.
fn prompt_columns<'v>(view: &'v View, data_use: &DataUse) -> Vec<&'v str> {
    let calls = view.calls.iter().filter(|call| call.scope == data_use.scope && !call.is_reprompt);
    let columns_of = |expr: Option<&'v RowExpr>| {
        let expr = expr.filter(|r| r.data() == Some(data_use.data));
        expr.map_or(vec![], RowExpr::columns)
    };

    let prompts = calls.clone().flat_map(|call| columns_of(call.prompt.as_ref()));
    let prompts: Vec<&str> = prompts.collect();
    if !prompts.is_empty() {
        prompts
    } else {
        // Only calls with a constant prompt count here. A prompt that is not known before the run may read any column.
        let constant = calls.filter(|call| call.prompt.is_some());
        constant.flat_map(|call| columns_of(call.response.as_ref())).collect()
    }
}

fn same_file(graph: &Graph, a: usize, b: usize) -> bool {
    let a = &graph.data[a];
    let b = &graph.data[b];
    (&a.path, &a.split, &a.config) == (&b.path, &b.split, &b.config)
}

fn overlap_warning(graph: &Graph, pair: &SplitPair, complete: bool) -> Option<Diagnostic> {
    let is_trained_on = |row: &&HeldOutRow| row.digest.is_some_and(|d| pair.trained.contains(&d));
    let first = pair.held_out.iter().find(is_trained_on)?;
    let count = pair.held_out.iter().filter(is_trained_on).count();

    let test = &graph.data[pair.test];
    let train = &graph.data[pair.train];
    let total = pair.held_out.len();
    let qualifier = if complete { "" } else { "the first " };
    let message = format!(
        "{count} of {qualifier}{total} rows of `{}` are in `{}` too, which the step trains on",
        test.path, train.path
    );
    let place = rlhf_data::place(first.number as usize, first.line.map(|line| line as usize));
    Some(
        Diagnostic::warning(Code::TrainTestOverlap, test.path_span, message)
            .label(train.path_span, "trained on")
            .help(format!("the first is {place}; leave them out of one of the files")),
    )
}
