//! The timeline that a run's ranks have recorded, and the iteration that stands for it.
//!
//! A launch is one start of the ranks, so a resumed run has several. A record holds one iteration of all ranks, as
//! spans: a span is the time that one rank spent in one call. The report draws the iteration of median duration, and
//! its window is the interval of time that the chart covers.

mod page;
mod slow_ranks;
mod trace;

use std::collections::{BTreeMap, HashMap};

use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::timeline::{IterationRecord, TimedSpan};

use crate::iteration::{Block, Iteration};
pub(crate) use page::{sections, warning};
use slow_ranks::RankSpeeds;
pub use trace::{chrome_trace, is_chrome_trace};

/// The recorded iterations of a run's last launch.
#[derive(Clone, Debug)]
pub struct RecordedTimeline {
    /// Records in order, all with the same ranks.
    records: Vec<IterationRecord>,
    /// The index of the drawn record, and the number of records that it is the median of.
    drawn: usize,
    candidates: usize,
    window: Window,
    speeds: RankSpeeds,
    /// The forecast for the lengths of the drawn iteration, if it could be made.
    pub forecast: Option<Forecast>,
}

/// A stretch of a launch, in microseconds.
#[derive(Clone, Copy, Debug)]
struct Window {
    start: u64,
    end: u64,
}

impl RecordedTimeline {
    /// Chooses the iteration to draw, and compares the speeds of the ranks. Only the records of the last launch count,
    /// since an earlier launch may have had other machines and another plan. None if no iteration can be drawn.
    pub fn new(mut records: Vec<IterationRecord>) -> Option<RecordedTimeline> {
        let launch = records.iter().map(|record| (record.launch, record.ranks.len())).max()?;
        records.retain(|record| (record.launch, record.ranks.len()) == launch);
        records.sort_by_key(|record| record.iteration);

        let find = |iteration| records.iter().find(|record| record.iteration == iteration);
        let window = |index: usize| Some((index, Window::of(&records[index], find(records[index].iteration + 1))?));
        let mut candidates = Vec::from_iter((0..records.len()).filter_map(window));

        // If iterations overlap, a window also contains calls of the previous and the next iteration. So iterations are
        // preferred whose two neighbours are recorded too.
        let is_complete = |(index, _): &(usize, Window)| {
            let IterationRecord { iteration, overlaps, .. } = records[*index];
            !overlaps || find(iteration - 1).and(find(iteration + 1)).is_some()
        };
        if candidates.iter().any(is_complete) {
            candidates.retain(is_complete);
        }

        candidates.sort_by_key(|(_, window)| window.end - window.start);
        let (drawn, window) = candidates[candidates.len().checked_sub(1)? / 2];
        let speeds = RankSpeeds::compare(&records, window.seconds());
        Some(RecordedTimeline { records, drawn, candidates: candidates.len(), window, speeds, forecast: None })
    }

    /// The iteration of median duration, which the report draws.
    pub fn drawn(&self) -> &IterationRecord {
        &self.records[self.drawn]
    }

    /// The share of the drawn window in which a rank did not wait.
    fn working_share(&self, rank: usize) -> f64 {
        let spans = self.records.iter().flat_map(|record| &record.ranks[rank].spans);
        let work = spans.filter_map(|span| self.window.clip(span.start, span.end - span.waited));
        work.fold(0.0, |sum, (start, end)| sum + end - start) / self.window.seconds()
    }

    /// Converts the drawn window to the form of a forecast, with one block per call instead of one span per rank. A
    /// block begins when the last rank enters the call, and ends when the last rank leaves it.
    fn iteration(&self) -> Iteration {
        let block = |spans: Vec<(usize, &TimedSpan)>| {
            let (first, span) = *spans.first()?;
            let start = spans.iter().map(|(_, span)| span.start).max()?;
            let end = spans.iter().map(|(_, span)| span.end).max()?;
            let (start, end) = self.window.clip(start, end)?;
            let count = spans.last()?.0 + 1 - first;
            Some(Block { name: span.name.clone(), kind: span.kind, first, count, layout: String::new(), start, end })
        };
        let blocks = self.records.iter().flat_map(calls).filter_map(block);
        Iteration::new(self.drawn().ranks.len(), self.window.seconds(), blocks.collect())
    }
}

impl Window {
    /// The time of an iteration. If iterations overlap, that is the period from its first call to that of the `next`.
    fn of(record: &IterationRecord, next: Option<&IterationRecord>) -> Option<Window> {
        let in_step = record.spans().map(|(_, span)| span).filter(|span| !span.between);
        let end = in_step.clone().map(|span| span.end).max()?;

        // A rank without work enters its next iteration early, so only calls that all their ranks have reached count.
        let first_call =
            |record| calls(record).filter_map(|spans| spans.iter().map(|(_, span)| span.start).max()).min();
        let window = if record.overlaps {
            Window { start: first_call(record)?, end: next.and_then(first_call).map_or(end, |next| next.min(end)) }
        } else {
            Window { start: in_step.map(|span| span.start).min()?, end }
        };
        (window.start < window.end).then_some(window)
    }

    fn seconds(self) -> f64 {
        seconds(self.end - self.start)
    }

    /// The part of an interval within the window, in seconds since the window's start.
    fn clip(self, start: u64, end: u64) -> Option<(f64, f64)> {
        let start = start.max(self.start);
        let end = end.min(self.end);
        (start < end).then(|| (seconds(start - self.start), seconds(end - self.start)))
    }
}

/// Groups the spans of an iteration by call. Each item is one execution of a model call, a reward or a weight transfer,
/// as `(rank, span)` in the order of the ranks. If a call runs several times, the n-th spans of all ranks belong
/// together.
fn calls(record: &IterationRecord) -> impl Iterator<Item = Vec<(usize, &TimedSpan)>> {
    let mut occurrences = HashMap::new();
    let mut calls: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (rank, span) in record.spans().filter(|(_, span)| span.kind.is_some()) {
        let occurrence = occurrences.entry((rank, &span.name, span.copy)).or_insert(0);
        calls.entry((&span.name, span.copy, *occurrence)).or_default().push((rank, span));
        *occurrence += 1;
    }
    calls.into_values()
}

fn seconds(microseconds: u64) -> f64 {
    microseconds as f64 / 1e6
}

/// Returns a quantile without interpolation: between two values, it takes the lower. None without values.
fn quantile(values: impl Iterator<Item = f64>, fraction: f64) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    Some(values[(values.len().checked_sub(1)? as f64 * fraction) as usize])
}
