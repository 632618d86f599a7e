//! Chooses the rows that the evaluations read. A row whose prompt the run trains on is left out, and so is one that is
//! blank or too long.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_comm::Group;
use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, DataId, Scope};

use super::row_screen::RowScreen;
use crate::data::LeftOut;
use crate::fault::{Fault, Result};
use crate::frame::BatchRows;
use crate::save::JoinedBatches;
use crate::setup::Setup;
use crate::sizes::SIZES;

impl Setup<'_> {
    /// Fixes the rows of the evaluations, given the held-out rows that have `leaked` into the training data. Collective over
    /// `ranks`.
    pub(super) fn choose_evaluated_rows(
        &mut self,
        leaked: Vec<(DataId, usize)>,
        ranks: Option<&dyn Group>,
    ) -> Result<()> {
        for (data, row) in leaked.into_iter().filter(|(data, _)| !self.job.may_evaluate_trained.contains(data)) {
            self.leaked_rows.entry(data).or_default().insert(row);
        }

        for (data, table) in (0..).map(DataId).zip(&self.tables) {
            if self.leaked_rows.get(&data).is_none_or(|rows| rows.len() < table.rows()) {
                continue;
            }
            self.leaked_rows.remove(&data);

            let task = rlhf_data::task_of_dataset(self.graph.mixed_tasks(), data.0 as usize);
            let data = &self.graph.data[data.0 as usize];
            let message =
                format!("all held-out rows (`{}`) have a prompt that is also in the training data", data.path);
            let message = rlhf_data::in_tasks(task.as_slice(), &message);
            let fault = Fault::code(Code::TrainTestOverlap, message).at(data.path_span);
            // A stored run must resume, and its command cannot name other rows. Its summary repeats the warning.
            if !self.continues_run() {
                return Err(fault.help(rlhf_data::no_rows_left_help(data)));
            }
            self.warn(fault.help("the results on them show what the model has memorised"));
        }

        let graph = self.graph;
        for eval in 0..graph.evals.len() {
            for (data, axis, _) in graph.loads(Scope::Eval(eval as u32)) {
                self.replace_unusable_rows(eval, data, axis, ranks)?;
            }
        }

        self.held_out_digest =
            (0..self.graph.evals.len()).map(|eval| self.evaluated_digest(eval)).fold(0, u64::wrapping_add);
        Ok(())
    }

    /// Screens the rows that an evaluation would read, and then those that take the places of the unusable ones.
    fn replace_unusable_rows(
        &mut self,
        eval: usize,
        data: DataId,
        axis: AxisId,
        ranks: Option<&dyn Group>,
    ) -> Result<()> {
        let mut screened = BTreeSet::new();
        loop {
            let Some(screen) = RowScreen::of(self, Scope::Eval(eval as u32), data, axis) else { return Ok(()) };
            let mut rows = self.eval_rows(eval).remove(&axis).unwrap_or_default();
            rows.retain(|row| screened.insert(*row));
            if rows.is_empty() {
                return screen.refuse_most_at_start(
                    &self.left_out_of_eval(eval, data),
                    screened.len(),
                    "held-out rows",
                );
            }

            let verdicts = rows.iter().zip(screen.verdicts_before_run(&rows, ranks)?);
            let unusable = BTreeMap::from_iter(verdicts.filter_map(|(row, verdict)| Some((*row, verdict?))));
            self.unusable_rows.entry((eval, data)).or_default().extend(unusable);
        }
    }

    /// The unusable rows that an evaluation has left out of a dataset.
    pub(super) fn left_out_of_eval(&self, eval: usize, data: DataId) -> LeftOut {
        let mut left_out = LeftOut::default();
        self.unusable_rows.get(&(eval, data)).into_iter().flatten().for_each(|(row, why)| left_out.add(*row, *why));
        left_out
    }

    /// The rows of an evaluation: all of its dataset, the first `n` of `[B: n]`, or a sample; each once per `eval_samples`.
    pub fn eval_rows(&self, index: usize) -> BatchRows {
        let graph = self.graph;
        let eval = &graph.evals[index];
        let rows = |data: DataId, axis| {
            let table = &self.tables[data.0 as usize];
            let leaked = self.leaked_rows.get(&data);
            let unusable = self.unusable_rows.get(&(index, data));
            let candidates = (0..table.rows())
                .filter(|row| leaked.is_none_or(|leaked| !leaked.contains(row)))
                .filter(|row| unusable.is_none_or(|unusable| !unusable.contains_key(row)));

            let count = graph.most(axis).map_or(table.rows(), |size| size / eval.copies());
            let chosen = if eval.draws_rows && !graph.data[data.0 as usize].options.predates_identities {
                table.sources.sample(candidates, &table.digests, count)
            } else {
                candidates.take(count).collect()
            };
            chosen.into_iter().flat_map(|row| std::iter::repeat_n(row, eval.copies())).collect()
        };
        graph.loads(Scope::Eval(index as u32)).map(|(data, axis, _)| (axis, rows(data, axis))).collect()
    }

    /// The number of an evaluation's `rows` that run together. The copies of a row stay in one batch.
    pub fn rows_per_batch(&self, eval: usize, rows: usize) -> usize {
        let graph = self.graph;
        let scope = Scope::Eval(eval as u32);
        let copies = graph.evals[eval].copies();
        let groups =
            graph.order(scope).into_iter().filter_map(|id| graph.rollout(graph.dag.node(id).kind.rollout()?).group);
        let group = groups.filter_map(|axis| graph.most(axis)).max().unwrap_or(1);
        let batch = copies * (SIZES.evaluation_batch / (copies * group).max(1)).max(1);
        if !graph.only_evaluates() || rows <= batch {
            return rows.max(1);
        }

        if graph.loads(scope).all(|(_, axis, _)| JoinedBatches::new(graph, eval, axis).is_some()) {
            return batch;
        }
        let message =
            "this evaluation holds all its rows in memory at once, since it does not treat each row by itself";
        let help = "it runs in batches if no call reads other rows or `uniform`, and its metrics only add or average tokens across rows";
        self.warn_once(Fault::new(message).help(help).at(graph.evals[eval].span));
        rows
    }

    /// The sum of the identities of an evaluation's rows.
    fn evaluated_digest(&self, eval: usize) -> u64 {
        let rows = self.eval_rows(eval);
        let identities = self.graph.loads(Scope::Eval(eval as u32)).flat_map(|(data, axis, _)| {
            rows[&axis].iter().map(move |row| self.tables[data.0 as usize].identities[*row])
        });
        identities.fold(0, u64::wrapping_add)
    }
}
