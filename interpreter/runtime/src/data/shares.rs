//! The order of a mixture's rows under `mix=`.
//!
//! The rows form one endless sequence, whose positions go to the tasks as seats go to parties by Sainte-Laguë's method: the task with
//! the share s has its turns at the times 0.5 / s, 1.5 / s and so on. So every stretch of the sequence has nearly the given shares. Each
//! task goes through its own rows again and again, in a new order each time.
//!
//! If the shares or the rows change, a new sequence starts at the cursor, and each task first finishes its current pass.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Order, permutation};

/// The sequence of a mixture's rows. Resume states store it since format 10.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TaskShares {
    /// The position at which the sequence starts.
    start: usize,
    tasks: Vec<TaskShare>,
}

/// One task. Its rows are given by their indices in the joined table.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct TaskShare {
    share: f64,
    rows: Range<usize>,
    /// The rows that the step's filter leaves out.
    skipped: BTreeSet<usize>,
    /// The other rows that its first pass had used before the start.
    used: BTreeSet<usize>,
}

impl TaskShare {
    fn kept(&self) -> impl Iterator<Item = usize> {
        self.rows.clone().filter(|row| !self.skipped.contains(row))
    }

    fn kept_count(&self) -> usize {
        self.rows.len().saturating_sub(self.skipped.len())
    }

    /// The pass of one of its turns, and the position in that pass.
    fn locate(&self, turn: usize) -> (usize, usize) {
        let taken = self.used.len() + turn;
        let rows = self.kept_count().max(1);
        (taken / rows, taken % rows)
    }
}

impl TaskShares {
    /// Makes the sequence of a new run from the share and the rows of each task, of which the step `keeps` some.
    pub fn new(tasks: impl Iterator<Item = (f64, Range<usize>)>, keeps: impl Fn(usize) -> bool) -> TaskShares {
        let task = |(share, rows): (f64, Range<usize>)| TaskShare {
            share,
            skipped: rows.clone().filter(|row| !keeps(*row)).collect(),
            rows,
            used: BTreeSet::new(),
        };
        TaskShares { start: 0, tasks: tasks.map(task).collect() }
    }

    /// The index of the first task that is left without rows. Such a sequence cannot be read.
    pub fn empty_task(&self) -> Option<usize> {
        self.tasks.iter().position(|task| task.kept_count() == 0)
    }

    /// Whether both sequences have the same shares of the same rows, wherever they start.
    pub fn has_same_tasks(&self, other: &TaskShares) -> bool {
        let is_same =
            |(a, b): (&TaskShare, &TaskShare)| a.share == b.share && a.rows == b.rows && a.skipped == b.skipped;
        self.tasks.len() == other.tasks.len() && self.tasks.iter().zip(&other.tasks).all(is_same)
    }

    /// Whether the sequence continues another one.
    pub fn is_restarted(&self) -> bool {
        self.start > 0
    }

    /// Starts the sequence at a position. `is_unused` tells for each row whether the current pass of its task has yet to take it.
    pub fn restart(&mut self, position: usize, is_unused: &[bool]) {
        self.start = position;
        for task in &mut self.tasks {
            task.used = task.kept().filter(|row| !is_unused[*row]).collect();
        }
    }

    /// The rows that the current pass of each task has taken before a position.
    pub fn used_rows(&self, position: usize, order: Order) -> BTreeSet<usize> {
        let used = |(index, turns): (usize, usize)| {
            let (pass, taken) = self.tasks[index].locate(turns);
            self.rows_of_pass(index, pass, order).into_iter().take(taken)
        };
        self.turns_before(position).into_iter().enumerate().flat_map(used).collect()
    }

    /// The rows at some positions. Positions before the start have been read already, and all get row 0.
    pub fn rows_at(&self, positions: Range<usize>, order: Order) -> Vec<usize> {
        let mut turns = self.turns_before(positions.start);
        let mut passes: Vec<Option<(usize, Vec<usize>)>> = vec![None; self.tasks.len()];
        let next_row = |position: usize| {
            if position < self.start {
                return 0;
            }
            let index = self.next_task(&turns);
            let (pass, place) = self.tasks[index].locate(turns[index]);
            turns[index] += 1;

            passes[index].take_if(|(known, _)| *known != pass);
            passes[index].get_or_insert_with(|| (pass, self.rows_of_pass(index, pass, order))).1[place]
        };
        positions.map(next_row).collect()
    }

    /// The number of distinct rows of each task before a position.
    pub fn distinct_rows(&self, position: usize) -> impl Iterator<Item = usize> {
        self.turns_before(position).into_iter().zip(&self.tasks).map(|(turns, task)| turns.min(task.kept_count()))
    }

    /// The rows of the task at an index, in the order of one of its passes.
    fn rows_of_pass(&self, index: usize, pass: usize, order: Order) -> Vec<usize> {
        let task = &self.tasks[index];
        let mut rows = Vec::from_iter(task.kept());
        if let Order::Seeded(seed) = order {
            // No task has had more passes than there were positions, so a restart repeats no earlier order.
            let shuffled = permutation(&[seed, (self.start + pass) as u64, index as u64], rows.len());
            rows = shuffled.into_iter().map(|place| rows[place]).collect();
        }
        if pass == 0 {
            rows.sort_by_key(|row| !task.used.contains(row));
        }
        rows
    }

    /// The number of turns that each task has had between the start and a position.
    fn turns_before(&self, position: usize) -> Vec<usize> {
        let total = position.saturating_sub(self.start);
        // Each task is at most half a turn ahead of its share, so at this time the position has not been reached yet.
        let time = total.saturating_sub(self.tasks.len()) as f64;
        let mut turns = Vec::from_iter(self.tasks.iter().map(|task| (time * task.share + 0.5) as usize));
        for _ in turns.iter().sum::<usize>()..total {
            let task = self.next_task(&turns);
            turns[task] += 1;
        }
        turns
    }

    fn next_task(&self, turns: &[usize]) -> usize {
        let time = |task: &usize| (turns[*task] as f64 + 0.5) / self.tasks[*task].share;
        (0..turns.len()).min_by(|a, b| time(a).total_cmp(&time(b))).expect("a mixture has tasks")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARES: [f64; 3] = [0.7, 0.2, 0.1];
    const ROWS: [Range<usize>; 3] = [0..5, 5..45, 45..52];

    fn shares() -> TaskShares {
        TaskShares::new(SHARES.into_iter().zip(ROWS), |_| true)
    }

    #[test]
    fn shares_hold_in_every_stretch() {
        let rows = shares().rows_at(0..1000, Order::Seeded(1));
        for stretch in rows.windows(16) {
            for (share, own) in SHARES.iter().zip(ROWS) {
                let count = stretch.iter().filter(|row| own.contains(row)).count();
                assert!((count as f64 - 16.0 * share).abs() < 1.5, "{count} of {own:?} in {stretch:?}");
            }
        }
    }

    #[test]
    fn shares_give_the_same_rows_wherever_a_stretch_begins() {
        let rows = shares().rows_at(0..600, Order::Seeded(1));
        for start in 0..590 {
            assert_eq!(shares().rows_at(start..start + 10, Order::Seeded(1)), rows[start..start + 10]);
        }
    }

    #[test]
    fn shares_use_each_row_of_a_task_before_they_repeat_one() {
        let rows = shares().rows_at(0..1000, Order::Seeded(1));
        for own in ROWS {
            let mut drawn = Vec::from_iter(rows.iter().copied().filter(|row| own.contains(row)));
            assert_ne!(drawn[..own.len()], drawn[own.len()..2 * own.len()]);
            for pass in drawn.chunks_exact_mut(own.len()) {
                pass.sort_unstable();
                assert!(pass.iter().copied().eq(own.clone()));
            }
        }
    }
}
