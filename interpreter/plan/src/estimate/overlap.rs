//! The steady-state period of overlapping iterations.
//!
//! A start is the maximum of some ends, and an end is a start plus a constant: a max-plus linear system, which becomes periodic
//! after a transient (Baccelli et al., Synchronization and Linearity, 1992). If its cycle spans several iterations, they are
//! shifted onto one and each start is taken at its latest; that schedule has the same period, and no task starts too early.

use std::ops::Range;

use rlhf_graph::ModelId;

/// A call or a weight transfer on its devices.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// Index of the call; for a transfer, of the call that needs it.
    pub call: usize,
    /// The model whose weights are transferred.
    pub moves: Option<ModelId>,
    /// The task's devices; for a transfer, the target's.
    pub devices: Range<usize>,
    /// The source devices of a transfer.
    pub from: Range<usize>,
    /// Seconds since the iteration began.
    pub start: f64,
    /// Seconds since the iteration began.
    pub end: f64,
}

/// Maximum of simulated iterations, and the longest cycle that is looked for.
const MOST: usize = 32;
const ROUND: usize = 4;

/// Relative tolerance of times.
const SAME: f64 = 1e-9;

/// The tasks of one period, from the start of an iteration's first task. `next` gives the tasks of an iteration, given all
/// earlier ones; every iteration has the same tasks.
///
/// A task that crosses the end of the period appears twice, its tail at the start.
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
    tasks.flat_map(|(i, task)| within(task, start(i) - begin, period)).collect()
}

/// The period, if the last two iterations repeat those `round` earlier; older ones cannot affect the next.
fn repeats(all: &[Vec<Task>], round: usize) -> Option<f64> {
    if all.len() < round + 2 {
        return None;
    }
    let (least, most) = [0, 1]
        .map(|back| later(all, round, back))
        .into_iter()
        .fold((f64::INFINITY, 0.0), |(least, most), (a, b)| (a.min(least), b.max(most)));
    (most - least <= SAME * most).then_some(most)
}

/// The minimum and maximum shift per iteration between the tasks `back` iterations before the last and those `round` earlier.
fn later(all: &[Vec<Task>], round: usize, back: usize) -> (f64, f64) {
    let at = all.len() - 1 - back;
    let pairs = all[at].iter().zip(&all[at - round]);
    let periods = pairs.map(|(now, before)| (now.start - before.start) / round as f64);
    periods.fold((f64::INFINITY, 0.0), |(least, most), p| (p.min(least), p.max(most)))
}

/// Wraps a task into a period that begins at 0.
fn within(task: &Task, start: f64, period: f64) -> Vec<Task> {
    let start = (start - (start / period + SAME).floor() * period).max(0.0);
    let end = start + task.end - task.start;
    let piece = |start, end| Task { start, end, ..task.clone() };
    match end > period * (1.0 + SAME) {
        true => vec![piece(start, period), piece(0.0, end - period)],
        false if end > period * (1.0 - SAME) => vec![piece(start, period)],
        false => vec![piece(start, end)],
    }
}
