//! Which rows of the data an iteration reads, and how many iterations there are.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_lang::graph::{AxisId, DataId, ExprRef, Graph, RowOrder, Schedule, Scope};

use super::context::Context;
use super::pass::Batches;
use crate::data::{self, Order};
use crate::expr;
use crate::fault::{Fault, Result};

/// Rows that the step has gone through in all epochs, taken or passed over, by the name of their data set.
pub type Cursors = BTreeMap<String, usize>;

/// Rows that are held against a condition at a time.
const BLOCK: usize = 1024;

/// The first data set of the step and its batch: (data index, rows per iteration).
pub fn step_load(graph: &Graph) -> Option<(usize, usize)> {
    let (data, axis, _) = graph.loads(Scope::Step).next()?;
    Some((data.0 as usize, graph.most(axis)?))
}

/// Iterations of a whole run over `rows` rows in batches of `batch`; an epoch's incomplete last batch
/// is left out.
pub fn iterations(schedule: Schedule, rows: usize, batch: usize) -> usize {
    match schedule {
        Schedule::Iterations(n) => n,
        Schedule::Epochs(epochs) => epochs * data::batches(rows, batch),
    }
}

impl Context<'_> {
    /// D314 unless each data set of the step fills a batch.
    pub fn check_batches(&self) -> Result<()> {
        self.job
            .graph
            .loads(Scope::Step)
            .try_for_each(|(data, axis, _)| self.batch_at(data, axis, 0).map(drop))
    }

    /// The next batch of each of the step's axes that is `wanted`.
    pub fn step_rows(
        &mut self,
        iteration: usize,
        cursors: &mut Cursors,
        wanted: impl Fn(AxisId) -> bool,
    ) -> Result<Batches> {
        let (graph, mut batches) = (&self.job.graph, Batches::new());
        for (data, axis, filter) in graph
            .loads(Scope::Step)
            .filter(|(_, axis, _)| wanted(*axis))
        {
            let cursor = cursors
                .entry(graph.data[data.0 as usize].name.clone())
                .or_default();
            let (rows, read) = match filter {
                Some(filter) => self.filtered((data, axis, filter), iteration, *cursor)?,
                None => (
                    self.batch_at(data, axis, *cursor)?,
                    graph.most(axis).unwrap_or(1),
                ),
            };
            *cursor += read;
            batches.insert(axis, rows);
        }
        Ok(batches)
    }

    /// The rows of an evaluation: all of its data set, or the first `n` of `[B: n]`.
    pub fn eval_rows(&self, eval: usize) -> Batches {
        let graph = &self.job.graph;
        let rows = |data: DataId, axis| {
            (0..self.tables[data.0 as usize].rows())
                .take(graph.most(axis).unwrap_or(usize::MAX))
                .collect()
        };
        graph
            .loads(Scope::Eval(eval as u32))
            .map(|(data, axis, _)| (axis, rows(data, axis)))
            .collect()
    }

    fn batch_at(&self, data: DataId, axis: AxisId, cursor: usize) -> Result<Vec<usize>> {
        let graph = &self.job.graph;
        let (rows, batch) = (
            self.tables[data.0 as usize].rows(),
            graph.most(axis).unwrap_or(1),
        );
        let (read, batches) = (cursor / batch, data::batches(rows, batch).max(1));
        data::batch_rows(
            self.order(data),
            (read / batches) as u64,
            rows,
            batch,
            read % batches,
        )
        .map_err(|f| f.at(graph.data[data.0 as usize].path_span))
    }

    /// A batch of the next rows that meet a condition, and how many were read for it.
    fn filtered(
        &mut self,
        (data, axis, filter): (DataId, AxisId, ExprRef),
        iteration: usize,
        cursor: usize,
    ) -> Result<(Vec<usize>, usize)> {
        let graph = &self.job.graph;
        let (all, batch) = (
            self.tables[data.0 as usize].rows(),
            graph.most(axis).unwrap_or(1),
        );
        let (mut taken, mut read) = (vec![], 0);
        // The rest of this epoch and the next one show every row.
        for (epoch, first) in [(cursor / all, cursor % all), (cursor / all + 1, 0)] {
            for block in data::batch_rows(self.order(data), epoch as u64, all, all, 0)?[first..]
                .chunks(BLOCK)
            {
                let pass = self.begin_over(iteration, axis, block.to_vec())?;
                let known: BTreeSet<usize> = taken.iter().copied().collect();
                for (row, holds) in block
                    .iter()
                    .zip(expr::eval(graph, filter, &pass.env)?.numbers()?)
                {
                    read += 1;
                    taken.extend((holds != 0.0 && !known.contains(row)).then_some(*row));
                    if taken.len() == batch {
                        return Ok((taken, read));
                    }
                }
            }
        }
        let message = format!(
            "iteration {iteration}: {} of {all} rows meet this condition; a batch has {batch}",
            taken.len()
        );
        let fault = Fault::code("D314", message).at(graph.expr(filter).span);
        if taken.is_empty() {
            return Err(fault.help("resuming would end here too; a new run with a wider condition can begin with the saved model"));
        }
        self.warn_once(fault.help("they are repeated to fill it"));
        Ok((taken.into_iter().cycle().take(batch).collect(), read))
    }

    /// Each data set of the step has an order of its own.
    fn order(&self, data: DataId) -> Order {
        let earlier = self
            .job
            .graph
            .loads(Scope::Step)
            .take_while(|(own, ..)| *own != data)
            .count();
        match self.job.graph.order {
            RowOrder::Shuffled => Order::Seeded(self.job.seed ^ (earlier as u64) << 48),
            RowOrder::Data => Order::Data,
        }
    }
}
