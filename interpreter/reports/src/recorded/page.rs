//! The sections of a report on recorded times: the timeline of the ranks beside the forecast, and the slow hosts.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{count, duration, percent, range};
use rlhf_plan::estimate::timeline::{IterationRecord, SLOTS};

use super::slow_ranks::MIN_ITERATIONS;
use super::{RecordedTimeline, quantile, seconds};
use crate::bars::{Bars, Piece, Row};
use crate::document::{self, section};
use crate::iteration::{Iteration, distinct};
use crate::measured::{MedianIteration, speed};
use crate::run::Run;
use crate::{calls, timeline};

/// Up to this many ranks, every rank is drawn. It also limits the slow ranks and hosts that are shown.
const MAX_SHOWN: usize = 8;

/// The sentences that name slow hosts, if there are any.
pub fn warning(recorded: &RecordedTimeline) -> Option<String> {
    let slow_ranks = &recorded.speeds.slow;
    let host_of = |rank: usize| recorded.drawn().ranks[rank].host.as_str();
    let hosts = distinct(slow_ranks.iter().map(|slow| host_of(slow.rank)));

    let sentence = |host: &&str| {
        let on_host = slow_ranks.iter().filter(|slow| host_of(slow.rank) == *host);
        let slowdown = on_host.clone().map(|slow| slow.slowdown).fold(f64::INFINITY, f64::min);
        let ranks = rank_list(on_host.map(|slow| slow.rank));
        format!("Slow host `{host}`: {ranks} took {slowdown:.1} times as long as other ranks for the same work.")
    };
    let mut sentences = Vec::from_iter(hosts.iter().take(MAX_SHOWN).map(sentence));
    if hosts.len() > MAX_SHOWN {
        sentences.push(format!("Also slow: {}.", hosts[MAX_SHOWN..].join(", ")));
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// The sections "Time", "Timeline" and "Calls", and "Ranks" if there are several.
pub fn sections(run: &Run, recorded: &RecordedTimeline) -> String {
    let record = recorded.drawn();
    let has_resumed_since = record.iteration <= run.since;
    let (forecast, basis) = match (&recorded.forecast, &run.forecast) {
        _ if has_resumed_since => (None, "The run has resumed since, so its forecast may be for another plan."),
        (Some(forecast), _) => (Some(forecast), "The forecast is for the real lengths of this iteration."),
        (None, Some(forecast)) => (Some(forecast), "The forecast assumes that all responses reach their limit."),
        (None, None) => (None, ""),
    };
    let median = MedianIteration {
        number: record.iteration,
        of: recorded.candidates,
        seconds: recorded.window.seconds(),
        iteration: recorded.iteration(),
        expected: forecast.map(Iteration::from),
        left_out: vec![],
    };

    let working: f64 = (0..record.ranks.len()).map(|rank| recorded.working_share(rank)).sum();
    let table = calls::table(&median.iteration, median.expected.as_ref());
    [
        speed(forecast, &median, (working / record.ranks.len() as f64, "working")),
        section("Timeline", &timeline_note(run, record, basis), &charts(recorded, &median)),
        section("Calls", &calls_note(&median), &table),
        if record.ranks.len() > 1 { section("Ranks", &verdict(recorded), &rank_table(record)) } else { String::new() },
    ]
    .concat()
}

fn timeline_note(run: &Run, record: &IterationRecord, basis: &str) -> String {
    let mut note = format!("Iteration {} as it was recorded. ", record.iteration);
    if run.steps.len() > SLOTS {
        note += "Only the latest iterations keep their records. ";
    }
    if record.overlaps {
        note += "Iterations overlap, so the chart ends where the next begins, and has calls of its neighbours. ";
    }
    if record.ranks.len() > 1 {
        note += "The waits within a call are drawn together, at its end. ";
    }
    if record.ranks.len() > MAX_SHOWN {
        note += "Of ranks with the same calls, the first and the slow ones are shown. ";
    }
    if let Some(dropped @ 1..) = record.ranks.iter().map(|rank| rank.dropped as usize).max() {
        note += &format!("The record is full, and lacks the last {} of a rank. ", count(dropped, "span"));
    }
    note + &format!("{basis} For Perfetto, run `rlhf report {} --trace trace.json`.", run.name)
}

fn calls_note(median: &MedianIteration) -> String {
    let measured = &median.iteration;
    let listed = median.expected.as_ref().unwrap_or(measured).names();
    let unlisted = measured.names().into_iter().filter(|name| !listed.contains(name));
    let unlisted = Vec::from_iter(unlisted.map(|name| format!("{name} {}", duration(measured.seconds_of(name)))));

    let mut sentences = vec![];
    if measured.devices > 1 {
        sentences.push("A call is measured from when all its ranks have reached it.".to_string());
    }
    if !unlisted.is_empty() {
        sentences.push(format!("Not in the forecast: {}.", unlisted.join(", ")));
    }
    sentences.join(" ")
}

/// The measured chart above the forecast one, on one axis.
fn charts(recorded: &RecordedTimeline, median: &MedianIteration) -> String {
    let measured = &median.iteration;
    let expected = median.expected.as_ref();
    let axis_seconds = expected.map_or(0.0, |expected| expected.seconds).max(measured.seconds);
    let names = expected.unwrap_or(measured).names();

    let rows = shown_ranks(recorded, measured).into_iter().map(|rank| rank_row(recorded, rank, &names, axis_seconds));
    let mut charts = vec![("Measured", Bars { ticks: timeline::ticks(axis_seconds), rows: rows.collect() })];
    charts.extend(expected.map(|expected| ("Forecast", timeline::bars(expected, &names, axis_seconds))));

    let pieces = charts.iter().flat_map(|(_, bars)| &bars.rows).flat_map(|row| &row.pieces);
    let legend = document::legend_of_classes(&Vec::from_iter(pieces.map(|piece| piece.class)));
    let drawings = charts.iter().map(|(title, bars)| format!("<h3>{title}</h3>\n{}", document::drawing(bars, title)));
    drawings.chain([legend]).collect()
}

/// Chooses the ranks to draw. A small run shows all. A large one shows its slowest ranks, and one healthy rank from
/// each group of ranks that run the same calls.
fn shown_ranks(recorded: &RecordedTimeline, measured: &Iteration) -> BTreeSet<usize> {
    if measured.devices <= MAX_SHOWN {
        return (0..measured.devices).collect();
    }

    let slow = Vec::from_iter(recorded.speeds.slow.iter().map(|slow| slow.rank));
    let groups = measured.groups().into_iter();
    let healthy = groups.filter_map(|group| (group.first..group.first + group.count).find(|rank| !slow.contains(rank)));
    healthy.chain(slow.iter().copied().take(MAX_SHOWN)).collect()
}

/// Draws one rank's bar. Each span becomes a piece for its work, followed by a piece for the total of its waits.
fn rank_row(recorded: &RecordedTimeline, rank: usize, names: &[&str], axis_seconds: f64) -> Row {
    let window = recorded.window;
    let mut pieces = vec![];
    for record in &recorded.records {
        for span in &record.ranks[rank].spans {
            let piece = |(start, end): (f64, f64)| Piece {
                from: start / axis_seconds,
                to: end / axis_seconds,
                class: timeline::class(span.kind),
                name: span.name.clone(),
                short: timeline::number_of(&span.name, names),
                title: format!(
                    "{} {} iteration {}: {} of work, {} of waiting",
                    span.name,
                    if span.between { "before" } else { "in" },
                    record.iteration,
                    duration(span.working_seconds()),
                    duration(seconds(span.waited))
                ),
            };

            let work_end = span.end - span.waited;
            pieces.extend(window.clip(span.start, work_end).map(piece));
            if let Some(wait) = window.clip(work_end, span.end) {
                pieces.push(Piece { class: "waiting", name: String::new(), short: String::new(), ..piece(wait) });
            }
        }
    }

    let is_slow = recorded.speeds.slow.iter().any(|slow| slow.rank == rank);
    Row {
        name: format!("rank {rank}"),
        detail: format!(" on {}", recorded.drawn().ranks[rank].host),
        note: format!("{}{} working", if is_slow { "slow, " } else { "" }, percent(recorded.working_share(rank))),
        track: window.seconds() / axis_seconds,
        pieces,
    }
}

/// Sentences that name the slow hosts, if any, and the ranks whose speed could not be compared.
fn verdict(recorded: &RecordedTimeline) -> String {
    let speeds = &recorded.speeds;
    if speeds.iterations < MIN_ITERATIONS {
        return format!("Comparing the speed of ranks takes {MIN_ITERATIONS} iterations of one launch.");
    }

    let mut sentences = vec![];
    if speeds.unknown.len() < recorded.drawn().ranks.len() {
        sentences.push(warning(recorded).unwrap_or("No rank is consistently slower than its peers.".into()));
        sentences.push(format!("The last {} recorded iterations were compared.", speeds.iterations));
    }
    if !speeds.unknown.is_empty() {
        let ranks = rank_list(speeds.unknown.iter().copied());
        sentences.push(format!("The speed of {ranks} is unknown: no other rank does comparable work."));
    }
    sentences.join(" ")
}

/// A row per call of an iteration, with the rank that worked longest.
fn rank_table(record: &IterationRecord) -> String {
    let mut spans = Vec::from_iter(record.spans().filter(|(_, span)| span.kind.is_some()));
    spans.sort_by_key(|(_, span)| span.end);

    let row = |name: &str| {
        let mut work = BTreeMap::<usize, f64>::new();
        let mut waits = BTreeMap::<usize, f64>::new();
        for (rank, span) in spans.iter().filter(|(_, span)| span.name == name) {
            *work.entry(*rank).or_default() += span.working_seconds();
            *waits.entry(*rank).or_default() += seconds(span.waited);
        }

        let (rank, longest) = work.iter().max_by(|a, b| a.1.total_cmp(b.1))?;
        Some(vec![
            escaped(name),
            duration(waits.values().sum::<f64>() / waits.len() as f64),
            duration(quantile(work.values().copied(), 0.5)?),
            duration(*longest),
            escaped(&format!("rank {rank} on {}", record.ranks[*rank].host)),
        ])
    };
    let names = distinct(spans.iter().map(|(_, span)| span.name.as_str()));
    let columns = [("Call", ""), ("Mean wait", "n wide"), ("Median work", "n"), ("Longest work", "n"), ("By", "")];
    document::table(&columns, &Vec::from_iter(names.into_iter().filter_map(row)))
}

/// `rank 3`, `ranks 0–3, 7`.
fn rank_list(ranks: impl Iterator<Item = usize>) -> String {
    let ranks = Vec::from_iter(BTreeSet::from_iter(ranks));
    let ranges = Vec::from_iter(ranks.chunk_by(|a, b| a + 1 == *b).map(|run| range(run[0], run.len())));
    format!("{} {}", if ranks.len() == 1 { "rank" } else { "ranks" }, ranges.join(", "))
}
