//! The queue of batches that partial rollouts read ahead. Every rank keeps it, as it keeps the data cursor.
//!
//! With partial rollouts, a `generate` call begins the responses of a batch some iterations before the step uses them.
//! So the rows and prompts of that batch must be fixed early. The front of the queue is the batch that the step uses
//! now, and up to `depth` later batches follow it.

use std::collections::BTreeSet;

use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, ExprRef, Op, Scope, StateId};
use tch::Tensor;

use super::row_filter::FixedConditions;
use super::row_screen::RowScreen;
use super::schedule::{Load, Schedule};
use crate::expr;
use crate::fault::Result;
use crate::frame::{Frame, QueuedBatch};
use crate::save::Position;
use crate::value::{Data, Value};

impl Schedule<'_> {
    /// Fills the queue of a dataset, and takes its oldest batch out. Returns that batch and the queued ones, each with the frame
    /// of its prompts; none if no call reads this dataset ahead.
    pub(super) fn advance_queue(
        &self,
        load @ (data, axis, _): Load,
        (iteration, round): (usize, usize),
        earlier_rows: &BTreeSet<usize>,
        position: &mut Position,
    ) -> Result<Option<Vec<(QueuedBatch, Frame)>>> {
        let graph = self.setup.graph;
        let calls = || graph.lookahead_calls().filter(|(_, rows)| *rows == axis).map(|(node, _)| node);
        let Some(depth) = calls().map(|node| graph.staleness(node).lookahead()).max() else {
            return Ok(None);
        };

        let prompts = BTreeSet::from_iter(calls().flat_map(|node| node.kind.exprs()).flat_map(|e| graph.unfolded(e)));
        let rounds = graph.refill.filter(|refill| refill.rows == axis).map_or(1, |refill| refill.rounds);
        let priority_reads_state = graph.priority(axis).is_some_and(|priority| {
            graph.unfolded(priority.expr()).iter().any(|e| matches!(graph.expr(*e).op, Op::State(_)))
        });

        // Fill the queue, but not beyond the end of the run.
        let remaining_batches = (self.setup.scheduled + 1 - iteration).saturating_mul(rounds);
        let name = &graph.data[data.0 as usize].name;
        let queue = position.queues.entry(name.clone()).or_default();
        while queue.len() < remaining_batches.min(depth + 1) {
            let number = queue.back().map_or((iteration - 1) * rounds + round + 1, |last| last.number + 1);
            // With `rounds:` the iteration that will use a batch is not known.
            let prompt_iteration = if rounds == 1 { number } else { iteration };

            // `by` ranks the pending rows last, to avoid drawing them again.
            let mut pending = earlier_rows.clone();
            if rounds > 1 || priority_reads_state {
                pending.extend(queue.iter().flat_map(|batch| &batch.rows));
            }
            let cursor = Some(position.progress.cursors.get(name).copied().unwrap_or(0));
            let rows = match self.next_batch(load, prompt_iteration, &pending, &mut position.progress) {
                // No row may meet the `where` condition yet. Use the queued batches first, and try again later.
                Err(fault) if fault.diagnostic.code == Code::TooFewRows && !queue.is_empty() => break,
                rows => rows?,
            };

            let mut batch = QueuedBatch {
                number,
                rows,
                cursor,
                iteration: prompt_iteration,
                reached: vec![iteration; depth + 1],
                ..QueuedBatch::default()
            };

            // Snapshot the states that the prompts read, so that the prompts stay fixed while the batch is queued.
            for (id, value) in self.frame(prompt_iteration, [(axis, batch.rows.clone())].into())?.env.states {
                if prompts.iter().any(|e| graph.expr(*e).op == Op::State(id)) {
                    batch.states.insert(id.0, value.numbers()?.into_iter().map(f64::to_bits).collect());
                }
            }
            queue.push_back(batch);
        }

        let mut batches = vec![];
        for (index, batch) in queue.iter_mut().enumerate() {
            batch.reached[index] = iteration;
            batches.push((batch.clone(), self.prompt_frame(batch, axis, &prompts)?));
        }
        queue.pop_front();
        Ok(Some(batches))
    }

    /// Whether a queued row would now be left out. A replaced image file can cause that without a change of its row.
    pub(super) fn has_queued_unusable_row(&self, (data, axis, filter): Load) -> Result<bool> {
        let setup = self.setup;
        if !setup.tables[data.0 as usize].has_images() {
            return Ok(false);
        }
        let queue = self.position().queues.get(&setup.graph.data[data.0 as usize].name);
        let rows = Vec::from_iter(queue.into_iter().flatten().flat_map(|batch| batch.rows.iter().copied()));

        if let Some(filter) = filter
            && FixedConditions::of(setup, data, axis, filter).rows_meeting_all(rows.clone())? != rows
        {
            return Ok(true);
        }
        let Some(screen) = RowScreen::of(setup, Scope::Step, data, axis) else { return Ok(false) };
        Ok(screen.verdicts(&rows, None)?.iter().any(Option::is_some))
    }

    /// Redraws the queued batches of a dataset that has changed, since their row numbers are no longer valid.
    pub(super) fn redraw_queue(&self, load @ (data, ..): Load, position: &mut Position) -> Result<()> {
        let name = &self.setup.graph.data[data.0 as usize].name;
        let Some((queue, cursor)) = position.queues.get_mut(name).zip(position.progress.cursors.get_mut(name)) else {
            return Ok(());
        };

        *cursor = QueuedBatch::rewind(queue, *cursor);
        let mut pending = BTreeSet::new();
        for mut batch in std::mem::take(queue) {
            batch.cursor = position.progress.cursors.get(name).copied();
            batch.rows = match self.next_batch(load, batch.iteration, &pending, &mut position.progress) {
                // The step reads such a batch again when it needs it.
                Err(fault) if fault.diagnostic.code == Code::TooFewRows => break,
                rows => rows?,
            };
            // The snapshots of per-row states belong to the old rows.
            batch.states.retain(|state, _| self.setup.graph.states[*state as usize].per.is_none());
            pending.extend(&batch.rows);
            queue.push_back(batch);
        }
        Ok(())
    }

    /// A frame over a queued batch, with the values that the expressions of its `prompts` read.
    fn prompt_frame(&self, batch: &QueuedBatch, axis: AxisId, prompts: &BTreeSet<ExprRef>) -> Result<Frame> {
        let graph = self.setup.graph;
        let mut frame = self.frame_over(batch.iteration, axis, batch.rows.clone())?;

        // Restore the states from the time when the batch was queued.
        for (StateId(id), value) in &mut frame.env.states {
            let Some(bits) = batch.states.get(id) else {
                continue;
            };
            let numbers = Vec::from_iter(bits.iter().copied().map(f64::from_bits));
            let numbers = Tensor::f_from_slice(&numbers)?.f_reshape(value.tensor()?.size())?;
            *value = match value.data {
                Data::Bool(_) => Value::bool(value.axes.clone(), &numbers),
                _ => Value::num(value.axes.clone(), &numbers),
            };
        }

        for name in prompts {
            if let (Op::Value(id), Some(definition)) = (&graph.expr(*name).op, graph.definition(*name)) {
                let value = expr::eval(graph, definition, &frame.env)?;
                frame.read_ahead.insert(*id, value.clone());
                frame.env.values.insert(*id, value);
            }
        }
        Ok(frame)
    }
}
