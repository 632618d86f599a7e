//! Chooses the rows that the evaluations read. A row whose prompt the run trains on is left out.

use rlhf_graph::diag::Code;
use rlhf_graph::{DataId, Scope};

use crate::fault::{Fault, Result};
use crate::frame::BatchRows;
use crate::setup::Setup;

impl Setup<'_> {
    /// Fixes the rows of the evaluations, given the held-out rows that have `leaked` into the training data.
    pub(super) fn choose_evaluated_rows(&mut self, leaked: Vec<(DataId, usize)>) -> Result<()> {
        for (data, row) in leaked.into_iter().filter(|(data, _)| !self.job.may_evaluate_trained.contains(data)) {
            self.leaked_rows.entry(data).or_default().insert(row);
        }

        for (data, table) in (0..).map(DataId).zip(&self.tables) {
            if self.leaked_rows.get(&data).is_none_or(|rows| rows.len() < table.rows()) {
                continue;
            }
            self.leaked_rows.remove(&data);

            let data = &self.graph.data[data.0 as usize];
            let message =
                format!("all held-out rows (`{}`) have a prompt that is also in the training data", data.path);
            let fault = Fault::code(Code::TrainTestOverlap, message).at(data.path_span);
            // A stored run must resume, and its command cannot name other rows. Its summary repeats the warning.
            if self.job.resume.is_none() || self.branched_after.is_some() {
                return Err(fault.help(rlhf_data::no_rows_left_help(data)));
            }
            self.warn(fault.help("the results on them show what the model has memorised"));
        }

        self.held_out_digest =
            (0..self.graph.evals.len()).map(|eval| self.evaluated_digest(eval)).fold(0, u64::wrapping_add);
        Ok(())
    }

    /// The rows of an evaluation: all of its dataset, the first `n` of `[B: n]`, or a sample; each once per `eval_samples`.
    pub fn eval_rows(&self, index: usize) -> BatchRows {
        let graph = self.graph;
        let eval = &graph.evals[index];
        let rows = |data: DataId, axis| {
            let table = &self.tables[data.0 as usize];
            let leaked = self.leaked_rows.get(&data);
            let candidates = (0..table.rows()).filter(|row| leaked.is_none_or(|leaked| !leaked.contains(row)));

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

    /// The sum of the identities of an evaluation's rows.
    fn evaluated_digest(&self, eval: usize) -> u64 {
        let rows = self.eval_rows(eval);
        let identities = self.graph.loads(Scope::Eval(eval as u32)).flat_map(|(data, axis, _)| {
            rows[&axis].iter().map(move |row| self.tables[data.0 as usize].identities[*row])
        });
        identities.fold(0, u64::wrapping_add)
    }
}
