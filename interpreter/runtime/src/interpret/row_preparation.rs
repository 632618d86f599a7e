//! Prepares the rows of a run: reads, validates and splits them, applies the step's filter, and only then counts them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use rlhf_comm::Group;
use rlhf_data::{Overlaps, Row, RowReview, SeenRows, Table};
use rlhf_graph::diag::Code;
use rlhf_graph::{DataId, Graph, RowOrder, Schedule, Scope};
use rlhf_plan::inheritance::{RowReading, task_shares};
use rlhf_plan::job::{Event, Job};

use super::row_filter::{FixedConditions, is_fixed};
use super::row_screen::RowScreen;
use crate::data::{Epochs, Order, RowFilter, Screening, TaskShares};
use crate::events;
use crate::fault::{Fault, Result};
use crate::save::{ResumeState, StoredRows};
use crate::setup::Setup;

/// Rows between two looks at the clock.
const CLOCK_ROWS: usize = 256;
/// A held-out share that is off by fewer rows is rounding.
const MIN_SHARE_ERROR: f64 = 5.0;

/// The status lines of a long preparation, after 5 seconds and then at growing intervals.
pub(super) struct ProgressLines {
    start: Instant,
    next: Duration,
}

impl ProgressLines {
    pub fn new() -> ProgressLines {
        ProgressLines { start: Instant::now(), next: Duration::from_secs(5) }
    }

    pub fn update(&mut self, text: impl FnOnce() -> String) {
        let elapsed = self.start.elapsed();
        if elapsed >= self.next {
            self.next = elapsed + elapsed.min(Duration::from_secs(60));
            events::emit(Event::Note { text: format!("rows  {}", text()) });
        }
    }
}

/// The identities of rows as the resumed state would have computed them, for the datasets whose rewards read other columns now.
pub(super) type FormerIdentities = BTreeMap<DataId, Vec<u64>>;

/// The rules that see all rows of a run: those about each task, and the comparison of held-out and training rows.
pub(super) struct RunReview<'a> {
    tasks: Vec<RowReview<'a>>,
    overlaps: Overlaps<'a>,
}

impl<'a> RunReview<'a> {
    pub fn new(whole: &'a Graph, tasks: &'a [Cow<Graph>]) -> RunReview<'a> {
        RunReview {
            tasks: tasks.iter().map(|task| RowReview::new(task)).collect(),
            overlaps: Overlaps::new(whole, tasks),
        }
    }
}

/// Reads all datasets, and shows their rows to the `review` if this rank has one.
pub(super) fn read_tables(
    job: &Job,
    resumed: &ResumeState,
    review: &mut Option<RunReview>,
) -> Result<(Vec<Table>, FormerIdentities)> {
    // With the held-out rows first, the review needs no memory for a training row.
    let mut datasets = Vec::from_iter(job.graph.data.iter().enumerate());
    let trained = job.graph.loads(Scope::Step).map(|(data, ..)| data);
    let trained = Vec::from_iter(trained.chain(job.graph.mixed_tasks().iter().map(|task| task.rows)));
    datasets.sort_by_key(|(index, _)| trained.contains(&DataId(*index as u32)));

    let mut progress = ProgressLines::new();
    let mut tables = BTreeMap::new();
    let mut former_identities = FormerIdentities::new();
    for (index, data) in datasets {
        let columns = job.reward_columns.get(index).cloned().unwrap_or_default();
        let former_columns = resumed.reward_columns.get(&data.name);
        let has_other_columns = job.resume.is_some() && former_columns != Some(&columns);

        let mut rows: usize = 0;
        let mut observe = |row: &Row| {
            if has_other_columns {
                former_identities.entry(DataId(index as u32)).or_default().push(row.identity(data, former_columns));
            }
            let Some(review) = review.as_mut() else { return };
            review.tasks.iter_mut().for_each(|task| task.observe(index, row));
            review.overlaps.observe(index, row);
            rows += 1;
            if rows.is_multiple_of(CLOCK_ROWS) {
                progress.update(|| format!("reading `{}`: {rows} so far", data.name));
            }
        };
        let table = rlhf_data::load_observed(
            data,
            Path::new(&job.base),
            Path::new(&job.out),
            if job.graph.mixture.is_some() { resumed.task_splits.get(&data.name) } else { resumed.split.as_ref() },
            &columns,
            &mut observe,
        );
        tables.insert(index, table.map_err(Fault::from));
    }

    let mut tables = tables.into_values().collect::<Result<Vec<_>>>()?;
    if let Some(mixture) = &job.graph.mixture {
        tables[mixture.data.0 as usize] = Table::joined(&job.graph, mixture, &tables);
        if mixture.tasks.iter().any(|task| former_identities.contains_key(&task.rows)) {
            let of_tasks = job.graph.trained_tasks().map(|task| {
                let identities = former_identities.get(&task.rows).unwrap_or(&tables[task.rows.0 as usize].identities);
                (task.name.as_str(), &identities[..])
            });
            former_identities.insert(mixture.data, rlhf_data::joined_identities(of_tasks));
        }
    }
    Ok((tables, former_identities))
}

impl Setup<'_> {
    /// Arranges the step's rows in epochs, and sets the length of the run. Collective over `ranks`, if there are several.
    pub(super) fn prepare_rows(
        &mut self,
        resumed: &ResumeState,
        former_identities: FormerIdentities,
        ranks: Option<&dyn Group>,
    ) -> Result<()> {
        let graph = self.graph;
        let loads = graph.loads(Scope::Step).enumerate().filter(|(_, (data, ..))| graph.pool(*data).is_none());
        for (position, (data, axis, condition)) in loads {
            // Filtering all rows may take long, so it is done only where it sets the length.
            let sets_length = position == 0
                && matches!(graph.schedule, Schedule::Epochs(_))
                && !graph.data[data.0 as usize].options.predates_identities;
            let conditions = condition.map(|condition| FixedConditions::of(self, data, axis, condition));
            let mut filter = match &conditions {
                None => RowFilter::None,
                Some(conditions) if sets_length => conditions.filter(ranks)?,
                Some(_) => RowFilter::AtRunTime(vec![]),
            };
            let screen = RowScreen::of(self, Scope::Step, data, axis);
            let screening = screen.map(|screen| screen.prepare(&mut filter, conditions.as_ref(), ranks)).transpose()?;

            let order = seeded(graph.order, self.job.seed, position);
            let rows = self.tables[data.0 as usize].rows();
            let mut epochs = Epochs::new(order, rows, graph.most(axis).unwrap_or(1), filter);
            epochs.screening = screening.unwrap_or(epochs.screening);
            epochs.shares = self.shares(data, &epochs.filter)?;
            self.epochs.insert(data, epochs);
        }
        self.follow_edits(resumed, &former_identities)?;

        self.scheduled = self.scheduled_iterations();
        self.end.set(self.scheduled);
        Ok(())
    }

    /// The dataset whose cursor ends the run, and the epochs after which it does. That is so where an iteration may read more
    /// than a batch: with `rounds:`, and where unusable rows are found as they are read.
    pub(super) fn limiting_epochs(&self) -> Option<(DataId, usize)> {
        let graph = self.graph;
        let Schedule::Epochs(count) = graph.schedule else { return None };
        let (data, axis, condition) = graph.loads(Scope::Step).next()?;

        let is_refilled = graph.refill.is_some_and(|refill| refill.rows == axis && refill.rounds > 1);
        // Under a `where` that changes during the run, an epoch is a number of iterations and not a pass over the rows.
        let has_passes = condition.is_none_or(|condition| is_fixed(graph, condition))
            && !graph.data[data.0 as usize].options.predates_identities;
        let finds_unusable_rows =
            matches!(self.epochs.get(&data)?.screening, Screening::AsRead) && graph.priority(axis).is_none();
        (is_refilled || (has_passes && finds_unusable_rows)).then_some((data, count))
    }

    /// The shares of the tasks, if a dataset is that of a mixture with `mix=`.
    fn shares(&self, data: DataId, filter: &RowFilter) -> Result<Option<TaskShares>> {
        let shares = task_shares(self.graph, data);
        let sequence = sequence_of(self.graph, &shares, &self.tables[data.0 as usize], filter);
        let Some(task) = sequence.as_ref().and_then(TaskShares::empty_task) else { return Ok(sequence) };

        let message = format!("the task `{}` cannot have its share, since all its rows are skipped", shares[task].0);
        Err(Fault::code(Code::TooFewRows, message)
            .help("relax the step's `where` or `prompt_limit=`, or leave the task out"))
    }

    /// Whether the rows of each iteration follow from a dataset's epochs alone.
    pub fn reads_in_order(&self, data: DataId) -> bool {
        let graph = self.graph;
        let is_filtered_later =
            self.epochs.get(&data).is_none_or(|epochs| matches!(epochs.filter, RowFilter::AtRunTime(_)));
        let is_refilled = |axis| graph.refill.is_some_and(|refill| refill.rows == axis && refill.rounds > 1);
        let mut axes = graph.loads(Scope::Step).filter(|(loaded, ..)| *loaded == data).map(|(_, axis, _)| axis);
        !is_filtered_later && axes.all(|axis| graph.priority(axis).is_none() && !is_refilled(axis))
    }

    fn scheduled_iterations(&self) -> usize {
        let Some((data, ..)) = self.graph.loads(Scope::Step).next() else { return 0 };
        match (self.graph.schedule, self.epochs.get(&data)) {
            (Schedule::Epochs(count), Some(epochs)) if self.reads_in_order(data) => epochs.iterations(count),
            // Here the cursor may be epochs ahead, so an edit never shortens the run below its epochs.
            (Schedule::Epochs(count), Some(epochs)) => epochs.iterations(count).max(epochs.batches(count)),
            (Schedule::Iterations(count) | Schedule::Epochs(count), _) => count,
        }
    }

    /// Finds the rows of the resumed state in the datasets as they are now.
    fn follow_edits(&mut self, resumed: &ResumeState, former_identities: &FormerIdentities) -> Result<()> {
        let stored = StoredRows::open(self.job)?;
        for (data, axis, _) in self.graph.loads(Scope::Step) {
            let (Some(epochs), Some(reading)) = (self.epochs.get_mut(&data), RowReading::of(self.graph, data)) else {
                continue;
            };
            let name = &self.graph.data[data.0 as usize].name;
            let table = &self.tables[data.0 as usize];
            let current = former_identities.get(&data).unwrap_or(&table.identities);

            let mut former_digests = None;
            let mut stored_shares = None;
            if self.anew.contains(name) {
                former_digests = Some(vec![]);
            } else if let Some(stored) = &stored {
                epochs.edited = stored.edited_epoch(name)?;
                stored_shares = stored.task_shares(name)?;
                let is_edited =
                    resumed.data.get(data.0 as usize).is_some_and(|checksum| !table.has_checksum(*checksum));
                if is_edited || !table.has_complete_checksum() {
                    former_digests = stored.digests(name)?.filter(|digests| is_edited || digests != current);
                }
            }
            let former_reading = resumed.former_reading(name);
            let former_epochs = |rows| {
                let RowReading { position, batch, is_filtered, order } = former_reading.unwrap_or(reading);
                let filter = if is_filtered { RowFilter::AtRunTime(vec![]) } else { RowFilter::None };
                let former = Epochs::new(seeded(order, self.job.seed, position), rows, batch, filter);
                if resumed.drops_tails() { former.without_tails() } else { former }
            };
            let has_epochs = self.graph.priority(axis).is_none();

            let digests = former_digests.as_ref().unwrap_or(current);
            let moved = (former_digests.is_some() || former_reading.is_some())
                .then(|| rlhf_data::matching_rows(digests, current));
            let unmoved = || Vec::from_iter((0..table.rows() as u32).map(Some));

            // Before format 10, the shares and the cursor give the position of each task, provided that its rows are today's.
            let is_stored = stored_shares.is_some();
            let former_shares = stored_shares.or_else(|| {
                let of_parent = resumed.inheritance.as_ref().and_then(|parent| parent.former_shares.clone());
                let shares = of_parent.unwrap_or_else(|| task_shares(self.graph, data));
                sequence_of(self.graph, &shares, table, &epochs.filter)
            });
            let followed = moved.as_ref().filter(|_| is_stored || former_shares.is_none());
            let has_other_rows = followed.is_some() && digests != current;

            let has_changed = match (&former_shares, &epochs.shares) {
                (None, None) => has_other_rows || former_reading.is_some(),
                (Some(former), Some(shares)) => {
                    let key = |reading: RowReading| (reading.position, reading.order);
                    has_other_rows
                        || !former.has_same_tasks(shares)
                        || key(former_reading.unwrap_or(reading)) != key(reading)
                }
                _ => true,
            };
            let is_counted_otherwise =
                resumed.drops_tails() && !matches!(epochs.filter, RowFilter::AtRunTime(_)) && !epochs.fills_batches();

            if has_epochs && has_changed {
                let followed = followed.cloned().unwrap_or_else(unmoved);
                let mut former = former_epochs(followed.len());
                former.shares = former_shares;
                epochs.follow_edit(former, &followed, resumed.iteration, resumed.cursor_before_queue(name));
            } else if epochs.shares.is_some() {
                epochs.shares = former_shares;
                epochs.edited = None;
            } else if has_epochs && is_counted_otherwise {
                // The rest of the current epoch gets its tail back. Batches that were read ahead stay as they are.
                let cursor = resumed.cursors.get(name).copied().unwrap_or(0);
                epochs.follow_edit(former_epochs(table.rows()), &unmoved(), resumed.batches_read(name), cursor);
            }
            self.moved_rows.extend(moved.map(|moved| (data, moved)));
        }
        Ok(())
    }

    /// Reports the findings about all rows, on rank 0. Returns the held-out rows whose prompts are trained on.
    pub(super) fn review_rows(&self, review: &RunReview) -> Result<Vec<(DataId, usize)>> {
        let findings = |seen: &[SeenRows]| {
            rlhf_data::join_findings(self.graph, &Vec::from_iter(review.tasks.iter().map(|task| task.findings(seen))))
        };
        let mask = |data| self.epochs.get(&DataId(data)).map_or(vec![], |epochs| epochs.filter.mask().to_vec());
        let mut masks = Vec::from_iter((0..self.tables.len() as u32).map(mask));

        // A filter that is not prepared may leave out just the rows in question.
        let unfiltered = self.seen_rows(&masks);
        if !findings(&unfiltered).is_empty() || !review.overlaps.leaked_rows(&unfiltered).is_empty() {
            for (data, axis, condition) in self.graph.loads(Scope::Step) {
                let mask = &mut masks[data.0 as usize];
                if let Some(condition) = condition.filter(|_| mask.is_empty()) {
                    *mask = FixedConditions::of(self, data, axis, condition).without_lengths().evaluate(None)?;
                }
            }
        }

        let seen = self.seen_rows(&masks);
        for finding in findings(&seen) {
            if let Some(warning) = self.refuse_or_warn(Box::new(finding).into())? {
                self.warn(warning);
            }
        }
        self.warn_of_distorted_share();
        Ok(review.overlaps.leaked_rows(&seen))
    }

    /// The rows that the step may take, by dataset. The tasks of a mixture get their parts of its mask.
    fn seen_rows<'m>(&self, masks: &'m [Vec<bool>]) -> Vec<SeenRows<'m>> {
        let mut seen = Vec::from_iter(masks.iter().map(|kept| SeenRows { is_complete: true, kept }));
        if let Some(mixture) = &self.graph.mixture {
            let joined = mixture.data.0 as usize;
            for (task, rows) in mixture.tasks.iter().zip(self.tables[joined].task_rows()) {
                seen[task.rows.0 as usize].kept = masks[joined].get(rows).unwrap_or_default();
            }
        }
        seen
    }

    /// D314 if rows with equal prompts make the held-out share less than half or over twice the requested one.
    fn warn_of_distorted_share(&self) {
        for (data, table) in self.graph.data.iter().zip(&self.tables) {
            let Some(part) = data.options.part.filter(|part| part.is_held_out()) else { continue };
            let total = table.rows() + table.rows_on_other_side();
            let expected = part.share() * total as f64;
            let held_out = table.rows() as f64;

            if (held_out - expected).abs() > held_out.min(expected).max(MIN_SHARE_ERROR) {
                let message = format!("`{}={}` holds out {held_out} of {total} rows", data.name, part.share());
                let help = "rows with the same prompt stay together; put the held-out rows into a file to choose them";
                self.warn(Fault::code(Code::TooFewRows, message).help(help));
            }
        }
    }
}

/// The sequence in which tasks with these names and `shares` would read a joined table from its start; `None` without shares.
fn sequence_of(graph: &Graph, shares: &[(String, f64)], table: &Table, filter: &RowFilter) -> Option<TaskShares> {
    let rows = table.task_rows();
    let task = |(name, share): &(String, f64)| {
        let index = graph.mixed_tasks().iter().position(|task| task.name == *name);
        (*share, index.and_then(|index| rows.get(index).cloned()).unwrap_or_default())
    };
    (!shares.is_empty() && !rows.is_empty()).then(|| TaskShares::new(shares.iter().map(task), |row| filter.keeps(row)))
}

/// The order of the step's dataset at a `position`.
fn seeded(order: RowOrder, seed: u64, position: usize) -> Order {
    match order {
        RowOrder::Shuffled => Order::Seeded(seed ^ (position as u64) << 48),
        RowOrder::Data => Order::Data,
    }
}
