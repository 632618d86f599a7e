//! The pace of iterations that overlap: how long one takes when many have gone before.
//!
//! A start is the latest of some ends, and an end is a start and a constant. Such a system comes to repeat itself: from
//! some iteration on, a few of them later everything happens as before, by as many periods later (Baccelli et al.,
//! Synchronization and Linearity, 1992). Where that takes two or more iterations, they differ; shifted to one and each
//! start taken as late as it comes, they give a course that keeps the same period and in which nobody starts too early.

use std::ops::Range;

use rlhf_lang::graph::ModelId;

/// A call or a move on its devices.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// The call; for a move the one that needs it.
    pub call: usize,
    /// Whose weights move.
    pub moves: Option<ModelId>,
    /// Its devices; of a move the target's.
    pub devices: Range<usize>,
    /// The devices that a move takes weights from.
    pub from: Range<usize>,
    /// Seconds since the iteration began.
    pub start: f64,
    /// Seconds since the iteration began.
    pub end: f64,
}

/// Iterations that are simulated at most, and after how many of them they are expected to repeat.
const MOST: usize = 32;
const ROUND: usize = 4;

/// Seconds that are the same, as parts of a whole.
const SAME: f64 = 1e-9;

/// What happens in each period, from the start of an iteration's first task on. `next` gives the tasks of an iteration
/// after those of all before; there are the same ones in each.
///
/// A task that is under way when the period ends is there twice: its end comes first.
pub(crate) fn steady(next: impl Fn(&[Vec<Task>]) -> Vec<Task>) -> Vec<Task> {
    let mut all: Vec<Vec<Task>> = vec![];
    let (round, period) = loop {
        all.push(next(&all));
        let found = (1..=ROUND).find_map(|round| Some((round, repeats(&all, round)?)));
        match found {
            Some(found) => break found,
            None if all.len() == MOST => break (MOST / 2, later(&all, MOST / 2, 0).1),
            None => {}
        }
    };
    let Some(last) = all.last().filter(|_| period > 0.0) else {
        return vec![];
    };
    let start = |task: usize| {
        let starts = all.iter().rev().take(round).enumerate();
        let shifted = starts.map(|(back, tasks)| tasks[task].start + back as f64 * period);
        shifted.fold(f64::NEG_INFINITY, f64::max)
    };
    let begin = (0..last.len()).map(start).fold(f64::INFINITY, f64::min);
    let tasks = last.iter().enumerate();
    tasks
        .flat_map(|(i, task)| within(task, start(i) - begin, period))
        .collect()
}

/// The period, if the last two iterations are what they were so many before: nothing older has a say in the next.
fn repeats(all: &[Vec<Task>], round: usize) -> Option<f64> {
    if all.len() < round + 2 {
        return None;
    }
    let (least, most) = [0, 1]
        .map(|back| later(all, round, back))
        .into_iter()
        .fold((f64::INFINITY, 0.0), |(least, most), (a, b)| {
            (a.min(least), b.max(most))
        });
    (most - least <= SAME * most).then_some(most)
}

/// By how much less and more the tasks of an iteration, counted from the last, start later than those of one so many
/// before, for each in between.
fn later(all: &[Vec<Task>], round: usize, back: usize) -> (f64, f64) {
    let at = all.len() - 1 - back;
    let pairs = all[at].iter().zip(&all[at - round]);
    let periods = pairs.map(|(now, before)| (now.start - before.start) / round as f64);
    periods.fold((f64::INFINITY, 0.0), |(least, most), p| {
        (p.min(least), p.max(most))
    })
}

/// A task in a period that begins at 0.
fn within(task: &Task, start: f64, period: f64) -> Vec<Task> {
    let start = (start - (start / period + SAME).floor() * period).max(0.0);
    let end = start + task.end - task.start;
    let piece = |start, end| Task {
        start,
        end,
        ..task.clone()
    };
    match end > period * (1.0 + SAME) {
        true => vec![piece(start, period), piece(0.0, end - period)],
        false if end > period * (1.0 - SAME) => vec![piece(start, period)],
        false => vec![piece(start, end)],
    }
}
