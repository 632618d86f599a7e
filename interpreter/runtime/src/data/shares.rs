//! The order of a mixture's rows under `mix=`.
//!
//! The rows form one endless sequence, whose positions go to the tasks as seats go to parties by Sainte-Laguë's method: the task with
//! the share s has its turns at the times 0.5 / s, 1.5 / s and so on. So every stretch of the sequence has nearly the given shares. Each
//! task goes through its own rows again and again, in a new order each time.

use std::ops::Range;

use super::{Order, permutation};

/// The tasks of a mixture with their shares.
pub struct TaskShares(Vec<TaskShare>);

struct TaskShare {
    share: f64,
    /// The rows that it may take, by their indices in the joined table.
    rows: Vec<u32>,
}

impl TaskShares {
    /// Makes the shares of the tasks with these `rows`, of which the step `keeps` some. Fails with the index of a task that is
    /// left without any.
    pub fn new(shares: &[f64], rows: Vec<Range<usize>>, keeps: impl Fn(usize) -> bool) -> Result<TaskShares, usize> {
        let task = |(share, rows): (&f64, Range<usize>)| TaskShare {
            share: *share,
            rows: rows.filter(|row| keeps(*row)).map(|row| row as u32).collect(),
        };
        let tasks = Vec::from_iter(shares.iter().zip(rows).map(task));
        tasks.iter().position(|task| task.rows.is_empty()).map_or(Ok(TaskShares(tasks)), Err)
    }

    /// The rows at some positions of the sequence.
    pub fn rows_at(&self, positions: Range<usize>, order: Order) -> Vec<usize> {
        let mut turns = self.turns_before(positions.start);
        let mut passes: Vec<Option<(usize, Vec<usize>)>> = vec![None; self.0.len()];
        let next_row = |_| {
            let index = self.next_task(&turns);
            let rows = &self.0[index].rows;
            let pass = turns[index] / rows.len();
            let position = turns[index] % rows.len();
            turns[index] += 1;

            let Order::Seeded(seed) = order else { return rows[position] as usize };
            passes[index].take_if(|(known, _)| *known != pass);
            let shuffle = || (pass, permutation(&[seed, pass as u64, index as u64], rows.len()));
            rows[passes[index].get_or_insert_with(shuffle).1[position]] as usize
        };
        positions.map(next_row).collect()
    }

    /// The number of turns that each task has had before a position.
    pub fn turns_before(&self, position: usize) -> Vec<usize> {
        // Each task is at most half a turn ahead of its share, so at this time the position has not been reached yet.
        let time = position.saturating_sub(self.0.len()) as f64;
        let mut turns = Vec::from_iter(self.0.iter().map(|task| (time * task.share + 0.5) as usize));
        for _ in turns.iter().sum::<usize>()..position {
            let task = self.next_task(&turns);
            turns[task] += 1;
        }
        turns
    }

    /// The number of distinct rows of each task before a position.
    pub fn distinct_rows(&self, position: usize) -> impl Iterator<Item = usize> {
        self.turns_before(position).into_iter().zip(&self.0).map(|(turns, task)| turns.min(task.rows.len()))
    }

    fn next_task(&self, turns: &[usize]) -> usize {
        let time = |task: &usize| (turns[*task] as f64 + 0.5) / self.0[*task].share;
        (0..turns.len()).min_by(|a, b| time(a).total_cmp(&time(b))).expect("a mixture has tasks")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARES: [f64; 3] = [0.7, 0.2, 0.1];
    const ROWS: [Range<usize>; 3] = [0..5, 5..45, 45..52];

    fn shares() -> TaskShares {
        TaskShares::new(&SHARES, ROWS.into(), |_| true).expect("all tasks have rows")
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
