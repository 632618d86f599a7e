//! The median iteration of a run, and its timeline if the ranks have recorded none.
//!
//! The metrics have the duration of every call, not its start. Starts are derived from the forecast: a call's devices, and the
//! calls before it.

use rlhf_graph::display::number::{count, duration, percent};
use rlhf_plan::estimate::forecast::{Activity, Basis, Forecast};
use rlhf_plan::job::Report;

use crate::document::{self, section};
use crate::iteration::{Block, Iteration};
use crate::run::Run;

/// Fraction of an iteration below which, without a forecast, a call is listed rather than drawn.
const VISIBLE: f64 = 1e-3;

/// Relative error of an estimate above which the page suggests `rlhf profile`.
const LARGE_ERROR: f64 = 0.5;

/// The iteration of median duration, which represents a run.
pub struct MedianIteration {
    /// Iteration, from 1.
    pub number: usize,
    /// Number of iterations that it is the median of.
    pub of: usize,
    /// Seconds that it took.
    pub seconds: f64,
    /// The measured timeline.
    pub iteration: Iteration,
    /// The forecast timeline; none without a forecast, or with that of another program.
    pub expected: Option<Iteration>,
    /// Calls that are not drawn, with their seconds: absent from the forecast, or too short.
    pub left_out: Vec<(String, f64)>,
}

/// The iteration that took the median time, of those under the last plan; none where no iteration has ended.
pub fn median_iteration(run: &Run) -> Option<MedianIteration> {
    let steps = run.steps.iter().filter(|r| r.total_seconds.is_finite());
    let mut steps: Vec<&Report> = steps.collect();
    let is_under_last_plan = |r: &&Report| r.iteration > run.since;
    if steps.iter().any(is_under_last_plan) {
        steps.retain(is_under_last_plan);
    }
    steps.sort_by(|a, b| a.total_seconds.total_cmp(&b.total_seconds));
    let median = *steps.get(steps.len().checked_sub(1)? / 2)?;

    let expected = run.forecast.as_ref().map(Iteration::from);
    let placed = expected.map(|expected| (schedule_like_forecast(&expected, median), expected));
    let (blocks, expected) = match placed.filter(|(blocks, _)| !blocks.is_empty()) {
        Some((blocks, expected)) => (blocks, Some(expected)),
        None => (schedule_in_sequence(run, median), None),
    };

    let is_drawn =
        |name: &String| blocks.iter().any(|b| b.name == *name || expected.is_some() && b.name == call_of(name));
    let left_out = median.seconds.iter().filter(|(name, _)| !is_drawn(name));
    Some(MedianIteration {
        number: median.iteration,
        of: steps.len(),
        seconds: median.total_seconds,
        left_out: left_out.map(|(name, seconds)| (name.clone(), *seconds)).collect(),
        iteration: Iteration::new(expected.as_ref().map_or(1, |e| e.devices), median.total_seconds, blocks),
        expected,
    })
}

/// Renders the section "Time": the duration of the median iteration, its forecast, and the utilisation of the devices.
/// The utilisation is a fraction with its label, such as `(0.83, "busy")`.
pub fn speed(forecast: Option<&Forecast>, median: &MedianIteration, (share, state): (f64, &str)) -> String {
    let mut figures = vec![(duration(median.seconds), "per iteration")];
    let mut note = format!("Measured in iteration {}, the median of {}.", median.number, count(median.of, "iteration"));
    if let Some(forecast) = forecast {
        let expected = duration(forecast.seconds);
        let error = median.seconds / forecast.seconds - 1.0;
        let word = if error < 0.0 { "less" } else { "more" };
        note += &format!(" That is {} {word} than the forecast of {expected}.", percent(error.abs()));
        if matches!(forecast.basis, Basis::Estimated) && error.abs() > LARGE_ERROR {
            note += " For a better forecast, run `rlhf profile` with the same program.";
        }
        figures.push((expected, "forecast"));
    }

    figures.push((percent(share), state));
    let content = document::key_figures(&figures) + &format!("<p>{}</p>\n", document::prose(&note));
    section("Time", "", &content)
}

/// Builds a timeline from the forecast's calls and their measured durations. A call starts once its devices are free,
/// and once all calls have ended that the forecast ends before its start. The data dependencies are not known here, but
/// those calls include every one that it depends on.
fn schedule_like_forecast(expected: &Iteration, measured: &Report) -> Vec<Block> {
    let mut placed: Vec<(&Block, Block)> = vec![];
    for call in &expected.blocks {
        let parts = measured.seconds.iter().filter(|(name, _)| call_of(name) == call.name);
        let Some(seconds) = parts.map(|(_, seconds)| *seconds).reduce(|a, b| a + b) else {
            continue;
        };

        // A call that runs several times has only its total measured. That is divided in the proportions of the
        // forecast.
        let share = match expected.seconds_of(&call.name) {
            total if total > 0.0 => (call.end - call.start) / total,
            _ => 1.0,
        };

        let is_before = |b: &Block| b.touches(call.first, call.count) || b.end <= call.start;
        let predecessors = placed.iter().filter(|(forecast, _)| is_before(forecast));
        let start = predecessors.map(|(_, actual)| actual.end).fold(0.0, f64::max);
        let block = Block { start, end: start + seconds * share, ..call.clone() };
        placed.push((call, block));
    }
    placed.into_iter().map(|(_, block)| block).collect()
}

/// The call that a measured time belongs to. A forecast counts the weight sync `roll/load` as part of `roll`.
fn call_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(call, _)| call)
}

/// All calls on one device, in their order, without those that are too short to be seen.
fn schedule_in_sequence(run: &Run, measured: &Report) -> Vec<Block> {
    let sampled = run.samples.calls();
    let kind = |name: &str| match name {
        _ if name.starts_with("train ") => Some(Activity::Train),
        _ if sampled.contains(&name) => Some(Activity::Generate),
        _ => None,
    };

    let mut start = 0.0;
    let is_long = |seconds: f64| seconds >= VISIBLE * measured.total_seconds;
    let calls = measured.seconds.iter().filter(|(_, seconds)| is_long(**seconds));
    let blocks = calls.map(|(name, seconds)| {
        let block = Block {
            name: name.clone(),
            kind: kind(name),
            first: 0,
            count: 1,
            layout: String::new(),
            start,
            end: start + seconds,
        };
        start = block.end;
        block
    });
    blocks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iteration::Group;

    fn block(name: &str, (first, count): (usize, usize), (start, end): (f64, f64)) -> Block {
        Block { name: name.into(), kind: Some(Activity::Score), first, count, layout: String::new(), start, end }
    }

    fn measured(total_seconds: f64, seconds: &[(&str, f64)]) -> Report {
        Report {
            iteration: 1,
            seconds: seconds.iter().map(|(name, s)| (name.to_string(), *s)).collect(),
            total_seconds,
            ..Report::default()
        }
    }

    #[test]
    fn scheduled_calls_wait_for_their_devices_and_predecessors() {
        let blocks = vec![
            block("roll", (0, 2), (0.0, 2.0)),
            block("ref", (0, 1), (2.0, 3.0)),
            block("old", (1, 1), (2.0, 4.0)),
            block("train", (0, 1), (4.0, 6.0)),
            block("roll", (0, 2), (6.0, 8.0)),
        ];
        let expected = Iteration::new(2, 8.0, blocks);
        let report = measured(9.0, &[("roll", 2.0), ("ref", 4.0), ("old", 1.0), ("train", 1.0)]);
        let places: Vec<(f64, f64)> =
            schedule_like_forecast(&expected, &report).iter().map(|b| (b.start, b.end)).collect();
        // The two rollouts share their two seconds; training waits for `ref`, which took longer than expected.
        assert_eq!(places, [(0.0, 1.0), (1.0, 5.0), (1.0, 2.0), (5.0, 6.0), (6.0, 7.0)]);
    }

    #[test]
    fn median_iteration_is_from_the_last_plan() {
        let mut steps = [9.0, 8.0, 2.0].map(|total| measured(total, &[("roll", total)]));
        for (step, iteration) in steps.iter_mut().zip(1..) {
            step.iteration = iteration;
        }
        let median_since = |since| {
            let run = Run { steps: steps.clone().into(), since, ..Run::default() };
            median_iteration(&run).map(|t| (t.number, t.of))
        };
        assert_eq!(median_since(0), Some((2, 3)));
        assert_eq!(median_since(2), Some((3, 1)));
        // The run has resumed, and no iteration has ended since.
        assert_eq!(median_since(3), Some((2, 3)));
    }

    #[test]
    fn median_iteration_without_a_forecast_has_calls_in_sequence() {
        let steps =
            [9.0, 4.0, 5.0].map(|total| measured(total, &[("roll", 3.0), ("next beta", 1e-5), ("train policy", 1.0)]));
        let run = Run { steps: steps.into(), ..Run::default() };
        let median = median_iteration(&run).expect("three iterations have ended");
        assert_eq!(median.seconds, 5.0);
        assert_eq!(median.left_out, [("next beta".to_string(), 1e-5)]);
        assert_eq!(median.iteration.names(), ["roll", "train policy"]);
        assert_eq!(median.iteration.busy(Group { first: 0, count: 1 }), 0.8);
    }
}
