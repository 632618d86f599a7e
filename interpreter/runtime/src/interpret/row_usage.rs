//! The status lines that say how many rows a run uses of those given, and which of their columns.
//!
//! The number of rows follows from the run's length, and is printed at the start. If `where`, `by`, `weight` or
//! `rounds:` choose rows at run time, it is an upper bound, and the exact count is printed at the end.
//!
//! That last line also gives the most times that any row was used, if that is more than once. It does not count what a
//! run had used before it was resumed.

use std::collections::BTreeSet;

use rlhf_data::DataUse;
use rlhf_graph::display::number::{count, percent};
use rlhf_graph::{Const, DataId, NodeKind, Scope};
use rlhf_plan::job::Event;

use super::schedule::{Load, Schedule};
use crate::data::{LeftOut, Screening};
use crate::events;
use crate::fault::Fault;

/// A task with a smaller share of a mixture's rows is hardly trained on, unless `mix=` gives it more.
const MIN_UNWEIGHTED_SHARE: f64 = 0.05;

/// The use of a row since the ranks started. A later variant overrides an earlier one, and uses add up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowUsage {
    Unread,
    Filtered,
    /// The number of batches that have had the row.
    Used(u16),
}

impl RowUsage {
    fn uses(self) -> u16 {
        if let RowUsage::Used(times) = self { times } else { 0 }
    }
}

impl Schedule<'_> {
    /// Says which rows the run will use, and warns of a length that has no effect. `done` iterations precede this start.
    pub fn announce_length(&self, done: usize) {
        let scheduled = self.setup.scheduled;
        let length = count(scheduled, "iteration");
        if let Some(asked) = self.setup.job.iterations.filter(|asked| *asked > scheduled) {
            let has_steps = self.setup.graph.params.iter().any(|param| param.name == "steps");
            let setting =
                if has_steps { format!("`steps={asked}`") } else { format!("`iterations: {asked}` on `step`") };
            let message = format!("`--iterations {asked}` has no effect: the program ends after {length}");
            self.setup
                .warn(Fault::new(message).help(format!("the flag only stops a run early; {setting} sets its length")));
        }
        if done > scheduled {
            let message = format!("the epochs of this run amount to {length}, and it has done {done}");
            self.setup.warn(Fault::new(message).help("give it more epochs to train further"));
        }

        if self.setup.last() > done || !self.setup.moved_rows.is_empty() {
            for load in self.reported_loads() {
                events::emit(Event::Note { text: self.planned_rows(load, done) + &self.data_use(load.0).clauses() });
                self.announce_tasks(load);
            }
        }
        if self.setup.rank == 0 {
            self.announce_held_out();
            (0..self.setup.graph.evals.len()).for_each(|eval| self.announce_evaluated_rows(eval));
        }
        self.left_out().iter().for_each(|(data, left_out)| self.announce_left_out(*data, left_out, ""));
    }

    /// Says which unusable rows of a dataset are left out.
    pub(super) fn announce_left_out(&self, data: DataId, left_out: &LeftOut, remark: &str) {
        if self.setup.rank == 0 {
            events::emit(Event::Note { text: format!("rows  left out {}{remark}", self.describe(data, left_out)) });
        }
    }

    /// Reports the unusable rows of the whole run, for its summary.
    pub fn report_left_out(&self) {
        for (data, left_out) in self.left_out() {
            events::emit(Event::LeftOut { text: self.describe(data, &left_out) });
        }
    }

    /// The datasets in which unusable rows have been found, on rank 0.
    fn left_out(&self) -> Vec<(DataId, LeftOut)> {
        let setup = self.setup;
        let of_step = setup.epochs.iter().map(|(data, epochs)| match epochs.screening {
            Screening::Done(left_out) => (*data, left_out),
            Screening::AsRead => {
                let name = &setup.graph.data[data.0 as usize].name;
                (*data, self.position().progress.left_out.get(name).map(|found| found.counts).unwrap_or_default())
            }
        });
        let of_evals = setup.unusable_rows.keys().map(|(eval, data)| (*data, setup.left_out_of_eval(*eval, *data)));
        of_step.chain(of_evals).filter(|(_, left_out)| setup.rank == 0 && left_out.total() > 0).collect()
    }

    fn describe(&self, data: DataId, left_out: &LeftOut) -> String {
        let index = data.0 as usize;
        format!("of `{}`: {}", self.setup.graph.data[index].name, left_out.describe(&self.setup.tables[index]))
    }

    /// Says how much of the run each task of a mixture gets.
    fn announce_tasks(&self, (data, axis, _): Load) {
        let graph = self.setup.graph;
        let Some(mixture) = graph.mixture.as_ref().filter(|mixture| mixture.data == data) else { return };
        let epochs = &self.setup.epochs[&data];
        let prompts = self.setup.last() * graph.most(axis).unwrap_or(1);

        for (task, rows) in mixture.tasks.iter().zip(self.setup.tables[data.0 as usize].task_rows()) {
            if task.is_watched() {
                events::emit(Event::Note { text: format!("task  {}: evaluated, and not trained on", task.name) });
                continue;
            }
            let kept = rows.filter(|row| epochs.filter.keeps(*row)).count();
            let share = task.share.unwrap_or(kept as f64 / epochs.kept_rows() as f64);
            let drawn = share * prompts as f64;
            let mut text =
                format!("task  {}: {} of the prompts, from {}", task.name, percent(share), count(kept, "row"));
            if drawn >= 1.5 * kept as f64 && kept > 0 {
                text += &format!(", each about {:.0} times", drawn / kept as f64);
            }
            events::emit(Event::Note { text });

            if task.share.is_none() && share < MIN_UNWEIGHTED_SHARE {
                let message =
                    format!("without `mix=`, the task `{}` has only {} of the prompts", task.name, percent(share));
                let help = format!("`mix={}` gives all tasks the same share", vec!["1"; mixture.tasks.len()].join(","));
                self.setup.warn(Fault::new(message).help(help));
            }
        }
    }

    /// Says which rows an evaluation reads, if they are drawn, repeated or of several sources, or if some are left out.
    fn announce_evaluated_rows(&self, index: usize) {
        let graph = self.setup.graph;
        let eval = &graph.evals[index];
        for (data, axis, _) in graph.loads(Scope::Eval(index as u32)) {
            let table = &self.setup.tables[data.0 as usize];
            let leaked = self.setup.leaked_rows.get(&data);
            if !eval.draws_rows && eval.copies() == 1 && table.sources.count() < 2 && leaked.is_none() {
                continue;
            }

            let rows = &self.setup.eval_rows(index)[&axis];
            let name = &graph.data[data.0 as usize].name;
            let mut text =
                format!("held  {} of {} of `{name}`", rows.len() / eval.copies(), count(table.rows(), "row"));
            let sources = BTreeSet::from_iter(rows.iter().filter_map(|row| table.sources.of(*row)));
            if !sources.is_empty() {
                text += &format!(", from {} of {} sources", sources.len(), table.sources.count());
            }
            if let Some(leaked) = leaked {
                text += &format!("; left out: {} whose prompt is in the training data", count(leaked.len(), "row"));
            }
            if let Some(samples) = eval.samples {
                text += &format!("; {samples} samples of each, so means are avg@{samples}");
            }
            events::emit(Event::Note { text });
        }
    }

    /// Reports the ignored columns of held-out datasets, unless the line about the training data already names them.
    fn announce_held_out(&self) {
        let loads = if self.setup.last() > 0 { self.reported_loads() } else { vec![] };
        // The empty summary is included so that a dataset with nothing to report never gets a line.
        let training =
            Vec::from_iter(loads.into_iter().map(|(data, ..)| self.data_use(data)).chain([DataUse::default()]));

        for (data, table) in (0..).map(DataId).zip(&self.setup.tables) {
            let usage = self.data_use(data);
            if training.iter().all(|known| usage.adds_to(known)) {
                let name = &self.setup.graph.data[data.0 as usize].name;
                let text = format!("data  {} of `{name}`{}", count(table.rows(), "row"), usage.clauses());
                events::emit(Event::Note { text });
            }
        }
    }

    /// A summary of what is read from a dataset, under the chat template of the first call that tokenizes.
    fn data_use(&self, data: DataId) -> DataUse {
        let graph = self.setup.graph;
        let tokenizer = graph.kinds().find_map(|kind| match kind {
            NodeKind::Generate { model, .. } | NodeKind::Answer { model, .. } => Some(&**self.setup.tokenizer(*model)),
            _ => None,
        });
        let mut usage = self.setup.tables[data.0 as usize].account.summary(&graph.data[data.0 as usize], tokenizer);
        usage.note_taken(&self.setup.reward_parameters);
        usage
    }

    /// Says how many rows were used after the first `done` iterations, where that was not known at the start.
    pub fn report_rows(&self, done: usize) {
        for (data, ..) in self.reported_loads().into_iter().filter(|(data, ..)| !self.setup.reads_in_order(*data)) {
            let usage = self.row_usage.borrow();
            let Some(rows) = usage.get(&data) else { continue };
            let number_of = |wanted: RowUsage| rows.iter().filter(|row| **row == wanted).count();

            let uses = || rows.iter().map(|row| usize::from(row.uses())).filter(|times| *times > 0);

            let mut text = format!("data  used {}", self.share_of_rows(data, uses().count()));
            if done > 0 {
                text += &format!(" after iteration {done}");
            }
            if let Some(most) = uses().max().filter(|most| *most > 1) {
                text += &format!(", each up to {most} times ({} in all)", uses().sum::<usize>());
            }
            for (reason, rows) in [
                ("held out", self.setup.tables[data.0 as usize].rows_on_other_side()),
                (
                    self.filter_reason().as_str(),
                    number_of(RowUsage::Filtered) - self.setup.epochs[&data].left_out().total(),
                ),
                ("not drawn", number_of(RowUsage::Unread)),
            ] {
                if rows > 0 {
                    text += &format!("; {rows} {reason}");
                }
            }
            events::emit(Event::Note { text });
        }
    }

    /// Why rows are filtered out. The settings of length join the step's `where`, which a user may never have written.
    fn filter_reason(&self) -> String {
        let given = self.setup.graph.params.iter().filter(|param| param.overridden);
        let settings = Vec::from_iter(given.filter_map(|param| match (param.name.as_str(), &param.value) {
            ("skip_long", Const::Bool(true)) => Some("`skip_long=true`".to_owned()),
            ("prompt_limit", Const::Int(limit @ 1..)) => Some(format!("`prompt_limit={limit}`")),
            _ => None,
        }));
        if settings.is_empty() {
            "skipped by `where`".into()
        } else {
            format!("skipped under {}", settings.join(" and "))
        }
    }

    pub(super) fn record_usage(&self, data: DataId, row: usize, usage: RowUsage) {
        if self.setup.rank == 0 && self.setup.graph.pool(data).is_none() {
            let initial =
                |row| if self.setup.epochs[&data].filter.keeps(row) { RowUsage::Unread } else { RowUsage::Filtered };
            let unread = || (0..self.setup.tables[data.0 as usize].rows()).map(initial).collect();
            let mut datasets = self.row_usage.borrow_mut();
            let rows = datasets.entry(data).or_insert_with(unread);
            rows[row] = match usage {
                RowUsage::Used(times) => RowUsage::Used(rows[row].uses().saturating_add(times)),
                _ => rows[row].max(usage),
            };
        }
    }

    /// The datasets of the step without its pools, on rank 0.
    fn reported_loads(&self) -> Vec<Load> {
        let graph = self.setup.graph;
        graph.loads(Scope::Step).filter(|(data, ..)| self.setup.rank == 0 && graph.pool(*data).is_none()).collect()
    }

    /// The status line about a dataset at the start, such as "data  80 of 100 rows of `train`, in 10 iterations of 8 rows".
    fn planned_rows(&self, load @ (data, axis, _): Load, done: usize) -> String {
        let table = &self.setup.tables[data.0 as usize];
        let epochs = &self.setup.epochs[&data];
        let rows = epochs.kept_rows();
        let batch = self.setup.graph.most(axis).unwrap_or(1);

        let is_upper_bound = !self.setup.reads_in_order(data) || epochs.is_edited();
        // Earlier iterations may have had other rows, or another batch.
        let uncounted = if is_upper_bound { done } else { 0 };
        let iterations = self.setup.last().saturating_sub(uncounted);
        let used = if is_upper_bound {
            rows.min(iterations.saturating_mul(batch).saturating_mul(self.rounds(load)))
        } else {
            epochs.distinct_rows(iterations)
        };
        let bound = if is_upper_bound { "at most " } else { "" };
        let share = self.share_of_rows(data, used);
        let is_refilled = self.rounds(load) > 1 && self.setup.limiting_epochs().is_some();
        let length = format!("{}{}", if is_refilled { "at most " } else { "" }, count(iterations, "iteration"));
        let mut text = format!("data  {bound}{share}, in {length} of {}", count(batch, "row"));
        if uncounted > 0 {
            text += &format!(" after iteration {done}");
        }

        if table.rows_on_other_side() > 0 {
            text += &format!("; {} held out", table.rows_on_other_side());
        }
        let skipped = table.rows() - rows - epochs.left_out().total();
        if skipped > 0 {
            text += &format!("; {skipped} {}", self.filter_reason());
        }
        if table.sources.count() > 1 && table.task_rows().is_empty() {
            text += &format!("; {} sources", table.sources.count());
        }
        let epoch = epochs.batches_per_epoch();
        let filling = epoch * batch - rows;
        if let Some(unused) = epochs.unused_rows() {
            text += &format!("; {} of the current epoch remained", count(unused, "row"));
        } else if self.setup.last() < epoch {
            text += &format!("; a full epoch would take {}", count(epoch, "iteration"));
        } else if epoch > 1 && filling > 0 && epochs.shares.is_none() && !is_upper_bound {
            text += &format!("; an epoch repeats {} to fill its last batch", count(filling, "row"));
        }
        text
    }

    fn share_of_rows(&self, data: DataId, used: usize) -> String {
        let table = &self.setup.tables[data.0 as usize];
        let given = count(table.rows() + table.rows_on_other_side(), "row");
        format!("{used} of {given} of `{}`", self.setup.graph.data[data.0 as usize].name)
    }

    fn rounds(&self, (_, axis, _): Load) -> usize {
        self.setup.graph.refill.filter(|refill| refill.rows == axis).map_or(1, |refill| refill.rounds)
    }
}
