//! M118: train/test contamination, rows that are both trained on and evaluated on.

use std::collections::BTreeSet;

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Data, DataId, Elem, Graph, NodeKind, Op, Scope};

use super::{Place, SeenRows, columns_read, prompt_columns};
use crate::Row;

/// One dataset as the step or an evaluation reads it.
struct LoadedData<'a> {
    data: DataId,
    scope: Scope,
    /// The columns in use, by their names in the file.
    columns: BTreeSet<&'a str>,
}

/// An evaluation's dataset and one of the step, with the digests of the columns that both use.
#[derive(Default)]
pub(super) struct Overlap<'a> {
    test: usize,
    train: usize,
    columns: Vec<&'a str>,
    /// The digest is `None` if the row lacks a column.
    held_out: Vec<(Option<u64>, Place)>,
    held_out_digests: BTreeSet<u64>,
    /// The position and the digest of each training row; only of the leaked ones if the held-out rows came first.
    trained: Vec<(usize, u64)>,
    trained_count: usize,
}

impl<'a> Overlap<'a> {
    /// Pairs each evaluation's dataset with those of the step. If both read one file, the compiler reports it instead.
    pub fn all(graph: &'a Graph) -> Vec<Overlap<'a>> {
        let uses = graph.dag.order().map(|id| graph.dag.node(id)).filter_map(|node| {
            let NodeKind::Load { data, columns, .. } = &node.kind else { return None };
            let declared = columns.iter().map(|(column, _)| &graph.data[data.0 as usize].columns[*column]);
            Some(LoadedData { data: *data, scope: node.scope, columns: declared.map(|c| c.source.as_str()).collect() })
        });
        let (trained, held_out): (Vec<_>, Vec<_>) = uses.partition(|read| read.scope == Scope::Step);

        let mut pairs: Vec<Overlap> = vec![];
        for (test, train) in held_out.iter().flat_map(|test| trained.iter().map(move |train| (test, train))) {
            let Some(columns) = identifying_columns(graph, test, train) else { continue };
            let [test, train] = [test, train].map(|read| read.data.0 as usize);
            if !same_file(graph, test, train) && pairs.iter().all(|pair| (pair.test, pair.train) != (test, train)) {
                pairs.push(Overlap { test, train, columns, ..Overlap::default() });
            }
        }
        pairs
    }

    pub fn observe(&mut self, data: usize, row: &Row) {
        let digest =
            || row.content_digest(self.columns.iter().copied().chain(row.implicit_images().map(|(name, _)| name)));
        if data == self.train {
            let digest = digest();
            if self.held_out.is_empty() || self.held_out_digests.contains(&digest) {
                self.trained.push((self.trained_count, digest));
            }
            self.trained_count += 1;
        } else if data == self.test {
            let is_whole =
                row.reading.error.is_none() && self.columns.iter().all(|name| row.object.contains_key(*name));
            let digest = is_whole.then(digest);
            self.held_out_digests.extend(digest);
            self.held_out.push((digest, Place::of(row)));
        }
    }

    pub fn warning(&self, datasets: &[Data], seen: &[SeenRows]) -> Option<Diagnostic> {
        let mut untrained = self.held_out_digests.clone();
        for (_, digest) in self.trained.iter().filter(|(row, _)| seen[self.train].keeps(*row)) {
            untrained.remove(digest);
        }
        let is_trained = |digest: u64| !untrained.contains(&digest);
        let leaked = Vec::from_iter(self.held_out.iter().filter(|(digest, _)| digest.is_some_and(is_trained)));
        let (_, first) = leaked.first()?;

        let test = &datasets[self.test];
        let train = &datasets[self.train];
        let bound = if seen[self.train].is_complete { "" } else { "at least " };
        let qualifier = if seen[self.test].is_complete { "" } else { "the first " };
        let message = format!(
            "{bound}{} of {qualifier}{} rows of `{}` are in `{}` too, which the step trains on",
            leaked.len(),
            self.held_out.len(),
            test.path,
            train.path
        );
        Some(
            Diagnostic::warning(Code::TrainTestOverlap, test.path_span, message)
                .label(train.path_span, "trained on")
                .help(format!("the first is {}; leave them out of one of the files", first.describe(&test.path))),
        )
    }
}

/// The columns by which rows are compared: those that both `test` and `train` use. `None` if they do not identify a
/// row.
///
/// Different questions may share an answer, so the shared columns must include all columns of the prompts. If the
/// prompts are unknown, the datasets must use the same two or more columns, including a text.
fn identifying_columns<'a>(graph: &Graph, test: &LoadedData<'a>, train: &LoadedData<'a>) -> Option<Vec<&'a str>> {
    let both: Vec<&str> = test.columns.intersection(&train.columns).copied().collect();
    let prompts = &question_columns(graph, test) | &question_columns(graph, train);
    let identifies_row = if !prompts.is_empty() {
        prompts.iter().all(|column| both.contains(column))
    } else {
        let columns = graph.data[test.data.0 as usize].columns.iter();
        let mut texts = columns.filter(|c| matches!(c.elem, Elem::Text | Elem::Chat));
        test.columns == train.columns && both.len() > 1 && texts.any(|c| both.contains(&c.source.as_str()))
    };
    (identifies_row && !both.is_empty()).then_some(both)
}

/// The columns that the prompts read; those of the responses after constant prompts, if no prompt reads any.
fn question_columns<'g>(graph: &'g Graph, read: &LoadedData) -> BTreeSet<&'g str> {
    let prompts = prompt_columns(graph, read.scope, read.data);
    if !prompts.is_empty() {
        return prompts;
    }

    let is_constant = |root| graph.unfolded(root).iter().all(|part| !matches!(graph.expr(*part).op, Op::Value(_)));
    columns_read(graph, read.scope, read.data, &|kind| match kind {
        NodeKind::Answer { prompt, text, .. } if is_constant(*prompt) => Some(*text),
        _ => None,
    })
}

fn same_file(graph: &Graph, a: usize, b: usize) -> bool {
    let a = &graph.data[a];
    let b = &graph.data[b];
    (&a.path, &a.split, &a.config) == (&b.path, &b.split, &b.config)
}
