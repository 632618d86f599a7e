//! The data schedule and the carried state: the rows and the values of `state`s that each iteration begins with.
//!
//! The *cursor* of a dataset counts the rows that have been read from it, over all epochs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_data::Table;
use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, Const, DataId, ExprRef, Graph, Node, NodeKind, Priority, Scope, State, StateId};
use rlhf_plan::job::Event;
use tch::Tensor;

use super::row_filter::counts_tokens;
use super::row_screen::RowScreen;
use super::row_usage::RowUsage;
use crate::data::{FoundRows, RowFilter, Screening};
use crate::expr::{Env, RandomKey, TokenCounts};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame, QueuedBatch};
use crate::save::{DataProgress, LeftOutRows, Position};
use crate::setup::Setup;
use crate::value::{Data, Shapes, Value};
use crate::{events, expr};

/// Rows on which a `where` condition is evaluated at a time.
const BLOCK: usize = 1024;
/// Iterations for which an image in memory outlasts its rollout. Sampling may be two iterations ahead of a save.
const IMAGE_ITERATIONS: usize = 3;

/// A dataset of the step, the axis of its rows, and its `where`.
pub(super) type Load = (DataId, AxisId, Option<ExprRef>);

/// The run's position between iterations, from which the frame of the next one is made.
pub struct Schedule<'a> {
    pub(super) setup: &'a Setup<'a>,
    position: Position,
    /// The ranks that hold the values of a frame with this one.
    section: Arc<dyn Group>,
    token_counts: Rc<TokenCounts>,
    /// All rows of the columns that `by`, `weight` and states per key read, by dataset and column.
    pub(super) whole_columns: RefCell<HashMap<(DataId, usize), Value>>,
    /// The usage of each row, on rank 0.
    pub(super) row_usage: RefCell<HashMap<DataId, Vec<RowUsage>>>,
}

impl<'a> Schedule<'a> {
    /// The position before the first iteration. D314 unless each dataset of the step fills a batch, or the run has `epochs:`.
    pub fn new(setup: &'a Setup, section: Arc<dyn Group>) -> Result<Self> {
        let position = Position {
            progress: DataProgress::default(),
            queues: Default::default(),
            pools: Default::default(),
            states: first_states(setup.graph, &setup.tables),
            worst_scores: Default::default(),
        };
        let token_counts = Rc::new(TokenCounts::new(setup.tokenizers.clone()));
        let schedule = Schedule {
            setup,
            position,
            section,
            token_counts,
            whole_columns: RefCell::default(),
            row_usage: RefCell::default(),
        };

        // Fail early if a dataset is too small.
        for (data, axis, _) in setup.graph.loads(Scope::Step).filter(|(data, ..)| setup.graph.pool(*data).is_none()) {
            schedule.check_size(data, axis)?;
        }
        Ok(schedule)
    }

    /// The position after the last iteration that this rank has finished.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Moves to a stored position, after the rows of some datasets have `changed`. A state that it lacks keeps its initial value.
    pub fn resume(&mut self, mut position: Position, changed: &[DataId]) -> Result<()> {
        self.move_row_states(&mut position)?;
        position.states = self.position.states.drain().chain(position.states).collect();
        for data in changed {
            position.progress.left_out.remove(&self.setup.graph.data[data.0 as usize].name);
        }
        self.position = position.clone();
        for load @ (data, ..) in self.setup.graph.loads(Scope::Step).filter(|(data, ..)| changed.contains(data)) {
            if !self.setup.has_same_rows(data) || self.has_queued_unusable_row(load)? {
                self.redraw_queue(load, &mut position)?;
            }
        }
        self.position = position;
        Ok(())
    }

    /// Ends the run after an iteration, if that has read the last of its epochs. `position` is the one after it.
    pub fn end_if_exhausted(&self, iteration: usize, position: &Position) {
        let setup = self.setup;
        let Some((data, count)) = setup.limiting_epochs() else { return };
        let name = &setup.graph.data[data.0 as usize].name;
        let cursor = position.progress.cursors.get(name).copied().unwrap_or(0);
        let cursor = position.queues.get(name).map_or(cursor, |queue| QueuedBatch::rewind(queue, cursor));

        if iteration < setup.end.get() && setup.epochs[&data].finished(cursor) >= count {
            setup.end.set(iteration);
            if setup.rank == 0 {
                events::emit(Event::Shortened { iterations: iteration });
            }
        }
    }

    /// Moves past an iteration that has read the data up to `position`. This applies the iteration's new states and
    /// pool rows, records which rows it used, and frees the images that are no longer needed.
    pub fn advance(&mut self, position: Position, frame: &mut Frame) {
        self.position = position;
        self.position.states.extend(frame.next.drain());
        self.position.worst_scores.record(self.setup.graph, frame);
        for (data, rows) in frame.appended.drain(..) {
            if let Some(pool) = self.setup.graph.pool(data) {
                self.position.pools.entry(data).or_default().extend(rows, pool);
            }
        }

        let graph = self.setup.graph;
        for (data, axis, _) in graph.loads(Scope::Step) {
            frame.rows[&axis].iter().for_each(|row| self.record_usage(data, *row, RowUsage::Used(1)));
        }

        let staleness = graph.dag.order().map(|id| graph.staleness(graph.dag.node(id)).oldest).max().unwrap_or(0);
        let pooled = self.position.pools.values().flat_map(|pool| pool.0.values());
        rlhf_image::store::expire(staleness + IMAGE_ITERATIONS, || pooled.flat_map(|row| row.images()).collect());
    }

    /// A frame over some rows, with nothing computed yet.
    pub fn frame(&self, iteration: usize, rows: BatchRows) -> Result<Frame> {
        let mut env = Env {
            shapes: Shapes::fixed(self.setup.graph).among(Some(self.section.clone())),
            iteration: iteration.max(1) as f64,
            iterations: self.setup.scheduled as f64,
            states: self.states_at(&rows)?,
            random: RandomKey { seed: self.setup.job.seed, round: 0 },
            token_counts: self.token_counts.clone(),
            ..Env::default()
        };
        for (axis, rows) in &rows {
            env.shapes.set(*axis, rows.len());
        }

        let graph = self.setup.graph;
        let pools = graph.loads(Scope::Step).filter(|(data, ..)| graph.pool(*data).is_some());
        let pool_rows = pools.filter_map(|(data, axis, _)| {
            Some((axis, rows.get(&axis)?.iter().map(|row| self.position.pools[&data].0[row].clone()).collect()))
        });
        let earlier_worst = self.position.worst_scores.clone();
        Ok(Frame { pool_rows: pool_rows.collect(), iteration, rows, env, earlier_worst, ..Frame::default() })
    }

    /// A frame over rows of one dataset, its columns loaded.
    pub fn frame_over(&self, iteration: usize, row_axis: AxisId, rows: Vec<usize>) -> Result<Frame> {
        let graph = self.setup.graph;
        let mut frame = self.frame(iteration, [(row_axis, rows)].into())?;
        for id in graph.dag.order() {
            if let NodeKind::Load { data, axis, columns, .. } = &graph.dag.node(id).kind
                && *axis == row_axis
            {
                frame.load((graph, &self.setup.tables[data.0 as usize]), row_axis, columns)?;
            }
        }
        Ok(frame)
    }

    /// The values of all states, with per-row states restricted to `rows`.
    fn states_at(&self, rows: &BatchRows) -> Result<HashMap<StateId, Value>> {
        let graph = self.setup.graph;
        let mut states = self.position.states.clone();
        for node in graph.dag.order() {
            if let NodeKind::Load { data, axis, .. } = graph.dag.node(node).kind
                && let Some(rows) = rows.get(&axis)
            {
                let rows = Tensor::f_from_slice(&rows.iter().map(|row| *row as i64).collect::<Vec<_>>())?;
                let is_per_row = |id: &StateId| graph.states[id.0 as usize].per == Some(data);
                for (id, state) in self.position.states.iter().filter(|(id, _)| is_per_row(id)) {
                    states.insert(*id, Value::new(vec![axis], state.data.take(&rows)?));
                }
            }
        }
        Ok(states)
    }

    /// Computes the next value of a state. Until the iteration ends, everything reads the old one.
    pub fn next_state(&self, node: &Node, state: StateId, value: ExprRef, frame: &mut Frame) -> Result<()> {
        let graph = self.setup.graph;
        let may_be_unscored = frame.env.has_unscored && expr::reads_score(graph, value);
        let mut value = tch::no_grad(|| expr::eval(graph, value, &frame.env))?;
        let numbers = value.numbers()?;

        // A state keeps its value where no response was scored.
        let is_unscored = |number: &f64| may_be_unscored && number.is_nan();
        if let Some(number) = numbers.iter().find(|number| !number.is_finite() && !is_unscored(number)) {
            let message = format!("`{}` became {number} at iteration {}", node.name, frame.iteration);
            return Err(Fault::code(Code::NotFinite, message)
                .help("every later iteration would read it; `if` or `clamp` keeps it finite"));
        }

        // A per-row state changes only at the rows of this batch.
        let per = graph.states[state.0 as usize].per;
        if let Some((data, batch, _)) = graph.loads(Scope::Step).find(|(data, ..)| Some(*data) == per) {
            let rows = frame.data_rows(graph, *value.axes.first().unwrap_or(&batch))?;
            let written =
                rows.into_iter().zip(numbers.iter().copied().cycle()).filter(|(_, number)| !is_unscored(number));
            value = self.state_with_rows(state, data, batch, written)?;
        } else if numbers.iter().any(is_unscored) {
            value = frame.env.states[&state].clone();
        }

        frame.next.insert(state, value);
        Ok(())
    }

    /// A per-row state with new numbers at some rows of its dataset, and at all rows that share their keys.
    pub(super) fn state_with_rows(
        &self,
        state: StateId,
        data: DataId,
        axis: AxisId,
        written: impl Iterator<Item = (usize, f64)>,
    ) -> Result<Value> {
        let current = &self.position.states[&state];
        let mut per_row = current.numbers()?;
        match self.setup.graph.states[state.0 as usize].key {
            Some(column) => set_by_key(&mut per_row, written, &self.row_keys(data, axis, column)?),
            None => written.for_each(|(row, number)| per_row[row] = number),
        }

        let per_row = Tensor::f_from_slice(&per_row)?;
        Ok(match current.data {
            Data::Bool(_) => Value::bool(vec![], &per_row),
            _ => Value::num(vec![], &per_row),
        })
    }

    /// The frame of an iteration, with the next batch of each dataset. `previous` is the previous round of `rounds:`, if
    /// any; then only the refilled dataset advances.
    pub fn step_frame(&self, iteration: usize, position: &mut Position, previous: Option<&Frame>) -> Result<Frame> {
        let graph = self.setup.graph;
        let mut rows = previous.map_or(BatchRows::new(), |previous| previous.rows.clone());
        let mut read_ahead = previous.map_or(HashMap::new(), |previous| previous.read_ahead.clone());
        let mut lookahead = BTreeMap::new();
        let round = previous.map_or(0, |previous| previous.round + 1);
        let mut earlier_rows = BTreeSet::new();
        if let (Some(previous), Some(refill)) = (previous, graph.refill) {
            earlier_rows.extend(previous.earlier_rows.iter().chain(&previous.rows[&refill.rows]).copied());
        }

        for load @ (data, axis, _) in graph.loads(Scope::Step) {
            if previous.is_some() && graph.refill.is_none_or(|refill| refill.rows != axis) {
                continue;
            }
            if graph.pool(data).is_some() {
                rows.insert(axis, self.pool_batch(load, iteration, &rows)?);
            } else if let Some(queue) = self.advance_queue(load, (iteration, round), &earlier_rows, position)? {
                let (oldest, prompt_frame) = &queue[0];
                rows.insert(axis, oldest.rows.clone());
                read_ahead.extend(prompt_frame.read_ahead.clone());
                lookahead.insert(axis, queue.into());
            } else {
                rows.insert(axis, self.next_batch(load, iteration, &earlier_rows, &mut position.progress)?);
            }
        }

        let mut frame = Frame { round, earlier_rows, lookahead, read_ahead, ..self.frame(iteration, rows)? };
        frame.env.random.round = frame.round;
        Ok(frame)
    }

    /// Reads the next batch of a dataset. The `pending` rows were read already, and their results have not reached the states.
    pub(super) fn next_batch(
        &self,
        (data, axis, filter): Load,
        iteration: usize,
        pending: &BTreeSet<usize>,
        DataProgress { cursors, left_out }: &mut DataProgress,
    ) -> Result<Vec<usize>> {
        let graph = self.setup.graph;
        let epochs = &self.setup.epochs[&data];
        let batch = graph.most(axis).unwrap_or(1);
        let cursor = cursors.entry(graph.data[data.0 as usize].name.clone()).or_default();
        let mut usable = |rows, cursor| self.usable_rows((data, axis), rows, cursor, left_out);

        let (rows, rows_read) = match (graph.priority(axis), filter) {
            (Some(_), _) => {
                let candidates = (0..self.setup.tables[data.0 as usize].rows()).collect();
                let mut ranked =
                    self.rank_rows((data, axis, filter), candidates, pending, iteration, *cursor)?.into_iter();
                let mut taken = vec![];
                while taken.len() < batch && !ranked.as_slice().is_empty() {
                    let drawn: Vec<usize> = ranked.by_ref().take(batch - taken.len()).collect();
                    taken.extend(usable(drawn, *cursor)?);
                }
                (taken, batch)
            }
            (None, Some(filter)) if matches!(epochs.filter, RowFilter::AtRunTime(_)) => {
                self.filtered_batch((data, axis, filter), iteration, *cursor, usable)?
            }
            (None, _) => epochs.batch_at(*cursor, usable)?,
        };

        let rows = match filter.or(graph.priority(axis).map(Priority::expr)) {
            Some(condition) => self.fill_batch((data, axis, condition), iteration, rows)?,
            None if rows.is_empty() => return Err(Fault::code(Code::TooFewRows, "no row of the data can be used")),
            // A dataset that is smaller than a batch is repeated.
            None => rows.into_iter().cycle().take(batch).collect(),
        };
        *cursor += rows_read;
        Ok(rows)
    }

    /// The `rows` whose answers can be used. Counts the others, and fails once they are most of the dataset.
    /// Collective over the section.
    fn usable_rows(
        &self,
        (data, axis): (DataId, AxisId),
        mut rows: Vec<usize>,
        cursor: usize,
        left_out: &mut LeftOutRows,
    ) -> Result<Vec<usize>> {
        let setup = self.setup;
        let epochs = &setup.epochs[&data];
        let Screening::AsRead = epochs.screening else { return Ok(rows) };

        let name = &setup.graph.data[data.0 as usize].name;
        if let Some(found) = left_out.get(name) {
            rows.retain(|row| !found.drawn.contains(row));
        }
        if rows.is_empty() {
            return Ok(rows);
        }

        let Some(screen) = RowScreen::of(setup, Scope::Step, data, axis) else { return Ok(rows) };
        let is_drawn = setup.graph.priority(axis).is_some();
        // Fake peers would do none of the work.
        let ranks = setup.job.only_rank.is_none().then_some(&*self.section);

        let mut usable = vec![];
        for (row, verdict) in rows.iter().zip(screen.verdicts(&rows, ranks)?) {
            match verdict {
                None => usable.push(*row),
                Some(reason) if is_drawn || epochs.is_first_pass(cursor) => {
                    let FoundRows { counts, drawn } = left_out.entry(name.clone()).or_default();
                    drawn.extend(is_drawn.then_some(*row));
                    counts.add(*row, reason);
                    if counts.total() == 1 {
                        self.announce_left_out(data, counts, "; the summary counts later ones");
                    }
                    screen.refuse_most(counts, epochs.kept_rows(), "rows")?;
                }
                Some(_) => {}
            }
        }
        Ok(usable)
    }

    /// D314 if a dataset is smaller than a batch. With `epochs:` its rows are repeated, and the check has warned of that.
    fn check_size(&self, data: DataId, axis: AxisId) -> Result<()> {
        let graph = self.setup.graph;
        let rows = self.setup.tables[data.0 as usize].rows();
        let batch = graph.most(axis).unwrap_or(1);
        if rows >= batch || matches!(graph.schedule, rlhf_graph::Schedule::Epochs(_)) {
            return Ok(());
        }

        let fault =
            Fault::code(Code::TooFewRows, format!("{} cannot fill one batch of {batch}", rlhf_data::count(rows)));
        Err(fault.help(format!("a batch of at most {rows}, or more rows")).at(graph.data[data.0 as usize].path_span))
    }

    /// At most a batch of the next rows that meet a condition and are `usable`, and how many were read for it. An epoch's tail
    /// begins the first batch of the next epoch.
    fn filtered_batch(
        &self,
        (data, axis, filter): (DataId, AxisId, ExprRef),
        iteration: usize,
        cursor: usize,
        mut usable: impl FnMut(Vec<usize>, usize) -> Result<Vec<usize>>,
    ) -> Result<(Vec<usize>, usize)> {
        let graph = self.setup.graph;
        let batch = graph.most(axis).unwrap_or(1);
        let mut taken = vec![];
        let mut read = 0;

        // Tokenizing and reading images are slow, so few rows beyond the batch are tried.
        let is_slow = counts_tokens(graph, filter) || self.setup.tables[data.0 as usize].has_images();
        let block_rows = if is_slow { batch } else { BLOCK };

        // The rest of this epoch and the whole next one cover every row.
        for _ in 0..2 {
            let epochs = &self.setup.epochs[&data];
            let (epoch_rows, first) = epochs.at(cursor + read);
            for block in epoch_rows[first..].chunks(block_rows) {
                let frame = self.frame_over(iteration, axis, block.to_vec())?;
                let already_taken: BTreeSet<usize> = taken.iter().copied().collect();
                let mut unread = block.iter().zip(expr::eval(graph, filter, &frame.env)?.numbers()?).peekable();

                while unread.peek().is_some() {
                    let position = cursor + read;
                    let candidates = unread.by_ref().filter(|(row, holds)| {
                        read += 1;
                        if *holds == 0.0 {
                            self.record_usage(data, **row, RowUsage::Filtered);
                        }
                        *holds != 0.0 && epochs.filter.keeps(**row) && !already_taken.contains(row)
                    });
                    let candidates = candidates.map(|(row, _)| *row).take(batch - taken.len()).collect();
                    taken.extend(usable(candidates, position)?);
                    if taken.len() == batch {
                        return Ok((taken, read));
                    }
                }
            }
        }
        Ok((taken, read))
    }

    /// Fills a batch by repeating the rows that meet a condition. Fails if there are none.
    fn fill_batch(
        &self,
        (data, axis, filter): (DataId, AxisId, ExprRef),
        iteration: usize,
        taken: Vec<usize>,
    ) -> Result<Vec<usize>> {
        let graph = self.setup.graph;
        let row_count = self.setup.tables[data.0 as usize].rows();
        let batch = graph.most(axis).unwrap_or(1);
        if taken.len() == batch {
            return Ok(taken);
        }

        let message = format!(
            "iteration {iteration}: {} of {row_count} rows meet this condition; a batch has {batch}",
            taken.len()
        );
        let fault = Fault::code(Code::TooFewRows, message).at(graph.expr(filter).span);
        if taken.is_empty() {
            return Err(
                fault.help("resuming would stop here too; `rlhf run --from RUN` continues with a looser condition")
            );
        }
        // The check warns of a dataset that is too small whatever the condition.
        if taken.len() < row_count {
            self.setup.warn_once(fault.help("they are repeated to fill it"));
        }
        Ok(taken.into_iter().cycle().take(batch).collect())
    }
}

/// The initial values of the states. A per-row state has an element for every row of its dataset.
fn first_states(graph: &Graph, tables: &[Table]) -> HashMap<StateId, Value> {
    let first = |state: &State| {
        let rows = Vec::from_iter(state.per.map(|data| tables[data.0 as usize].rows() as i64));
        match &state.init {
            Const::Bool(b) => Value::bool(vec![], &Tensor::from(*b).expand(rows, false)),
            init => Value::num(vec![], &Tensor::from(init.number().unwrap_or(f64::NAN)).expand(rows, false)),
        }
    };
    (0..).map(StateId).zip(graph.states.iter().map(first)).collect()
}

/// Averages the `written` (row, number) pairs by key, and sets every row with such a key to that mean.
fn set_by_key(per_row: &mut [f64], written: impl Iterator<Item = (usize, f64)>, keys: &[u64]) {
    let mut means: HashMap<u64, (f64, f64)> = HashMap::new();
    for (row, number) in written {
        let (count, mean) = means.entry(keys[row]).or_default();
        *count += 1.0;
        *mean += (number - *mean) / *count;
    }

    for (value, key) in per_row.iter_mut().zip(keys) {
        *value = means.get(key).map_or(*value, |(_, mean)| *mean);
    }
}
