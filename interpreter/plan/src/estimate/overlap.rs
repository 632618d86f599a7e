//! The steady-state period of overlapping iterations.
//!
//! When iterations overlap, the time per iteration is the *period* after which the schedule repeats. It is found by
//! simulating iterations until they do repeat. That must happen, because every task starts at the latest of some ends
//! and takes a constant time: a max-plus linear system (Baccelli et al., Synchronization and Linearity, 1992).
//!
//! The repeating pattern, or *cycle*, may span several iterations. They are then laid over each other, and each task
//! takes the latest of its starts. The resulting schedule has the same period, and no task starts too early.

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
const MAX_ITERATIONS: usize = 32;
const MAX_CYCLE: usize = 4;

/// Relative tolerance of times.
const TOLERANCE: f64 = 1e-9;

/// The tasks of one period, from the start of an iteration's first task. `next` gives the tasks of an iteration, given all
/// earlier ones; every iteration has the same tasks.
///
/// A task that crosses the end of the period appears twice, its tail at the start.
pub(crate) fn steady(next: impl Fn(&[Vec<Task>]) -> Vec<Task>) -> Vec<Task> {
    let mut iterations: Vec<Vec<Task>> = vec![];
    let (cycle, period) = loop {
        iterations.push(next(&iterations));
        let repetition = (1..=MAX_CYCLE).find_map(|cycle| Some((cycle, period_if_repeating(&iterations, cycle)?)));
        match repetition {
            Some(repetition) => break repetition,
            None if iterations.len() == MAX_ITERATIONS => {
                // Nothing has repeated, so treat the second half of the iterations as one cycle.
                let cycle = MAX_ITERATIONS / 2;
                let (_, longest_period) = shift_range(&iterations, cycle, 0);
                break (cycle, longest_period);
            }
            None => {}
        }
    };

    let last = match iterations.last() {
        Some(last) if period > 0.0 => last,
        _ => return vec![],
    };
    let start = |task: usize| {
        let starts = iterations.iter().rev().take(cycle).enumerate();
        let shifted = starts.map(|(back, tasks)| tasks[task].start + back as f64 * period);
        shifted.fold(f64::NEG_INFINITY, f64::max)
    };

    let begin = (0..last.len()).map(start).fold(f64::INFINITY, f64::min);
    let tasks = last.iter().enumerate();
    tasks.flat_map(|(i, task)| wrap_into_period(task, start(i) - begin, period)).collect()
}

/// The period, if the last two iterations repeat those `cycle` earlier; older ones cannot affect the next.
fn period_if_repeating(iterations: &[Vec<Task>], cycle: usize) -> Option<f64> {
    if iterations.len() < cycle + 2 {
        return None;
    }
    let (shortest, longest) = [0, 1]
        .map(|back| shift_range(iterations, cycle, back))
        .into_iter()
        .fold((f64::INFINITY, 0.0), |(shortest, longest), (a, b)| (a.min(shortest), b.max(longest)));
    (longest - shortest <= TOLERANCE * longest).then_some(longest)
}

/// Compares an iteration with the one `cycle` earlier, and returns the least and the greatest time by which a task's
/// start has advanced per iteration. `back` selects the iteration: 0 is the last, 1 the one before it.
fn shift_range(iterations: &[Vec<Task>], cycle: usize, back: usize) -> (f64, f64) {
    let index = iterations.len() - 1 - back;
    let pairs = iterations[index].iter().zip(&iterations[index - cycle]);
    let periods = pairs.map(|(now, before)| (now.start - before.start) / cycle as f64);
    periods.fold((f64::INFINITY, 0.0), |(shortest, longest), p| (p.min(shortest), p.max(longest)))
}

/// Wraps a task into a period that begins at 0.
fn wrap_into_period(task: &Task, start: f64, period: f64) -> Vec<Task> {
    let start = (start - (start / period + TOLERANCE).floor() * period).max(0.0);
    let end = start + task.end - task.start;
    let piece = |start, end| Task { start, end, ..task.clone() };
    if end > period * (1.0 + TOLERANCE) {
        vec![piece(start, period), piece(0.0, end - period)]
    } else if end > period * (1.0 - TOLERANCE) {
        vec![piece(start, period)]
    } else {
        vec![piece(start, end)]
    }
}
