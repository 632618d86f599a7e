//! Recorded timelines: slow hosts, overlapping iterations, and launches.

use rlhf_plan::estimate::forecast::Activity;
use rlhf_plan::estimate::timeline::{IterationRecord, RankLoad, RankRecord, TimedSpan};
use rlhf_reports::{RecordedTimeline, Run, chrome_trace, report_page};
use serde_json::Value;

const SECOND: u64 = 1_000_000;
const LOAD: RankLoad = RankLoad { shard: 0, passes: 2, tokens: 100, response_tokens: 50, pairs: 1000, images: 0 };
const HEALTHY: &str = "No rank is consistently slower";

fn span(name: &str, start: u64, end: u64) -> TimedSpan {
    let kind = Some(Activity::Train);
    TimedSpan { name: name.into(), kind, start: start * SECOND, end: end * SECOND, ..TimedSpan::default() }
}

/// Five iterations of one call of ten seconds, on hosts with two ranks. `work` gives a rank's seconds and load in an iteration.
fn records(ranks: usize, work: impl Fn(usize, u64) -> (u64, RankLoad)) -> Vec<IterationRecord> {
    let record = |iteration: u64| {
        let of_rank = |rank| {
            let (seconds, load) = work(rank, iteration);
            let call = span("train policy", 10 * iteration, 10 * iteration + 10);
            let spans = vec![TimedSpan { waited: (10 - seconds) * SECOND, load: Some(load), ..call }];
            RankRecord { host: format!("node{}", rank / 2), spans, dropped: 0 }
        };
        IterationRecord {
            iteration: iteration as usize,
            ranks: (0..ranks).map(of_rank).collect(),
            ..Default::default()
        }
    };
    (1..=5).map(record).collect()
}

fn page(records: Vec<IterationRecord>) -> String {
    report_page(&Run { timeline: RecordedTimeline::new(records), ..Run::default() })
}

#[test]
fn timeline_names_one_slow_rank_of_a_thousand_on_a_small_page() {
    let page = page(records(1000, |rank, _| (if rank == 777 { 9 } else { 6 }, LOAD)));
    assert!(page.contains("Slow host <code>node388</code>: rank 777 took 1.5 times"), "{page}");
    assert_eq!(page.matches("% working<").count(), 2);
    assert!(page.len() < 30_000);
}

#[test]
fn timeline_names_a_slow_host_that_has_half_of_the_ranks() {
    let page = page(records(4, |rank, _| (if rank < 2 { 10 } else { 5 }, LOAD)));
    assert!(page.contains("<code>node0</code>: ranks 0–1 took 2.0 times") && !page.contains("<code>node1"), "{page}");
}

#[test]
fn timeline_blames_no_rank_for_more_work_or_a_pause() {
    let loads = [
        RankLoad { passes: 4, ..LOAD },
        RankLoad { tokens: 200, ..LOAD },
        RankLoad { response_tokens: 100, ..LOAD },
        RankLoad { pairs: 2000, ..LOAD },
    ];
    for load in loads {
        assert!(
            page(records(4, |rank, _| if rank == 3 { (10, load) } else { (5, LOAD) })).contains(HEALTHY),
            "{load:?}"
        );
    }

    let paused = records(4, |rank, iteration| (if rank == 3 && iteration < 3 { 10 } else { 1 }, LOAD));
    assert!(page(paused).contains(HEALTHY));
}

#[test]
fn timeline_names_ranks_without_peers_as_unknown() {
    for load in [RankLoad { shard: 3, ..LOAD }, RankLoad { images: 1, ..LOAD }] {
        let page = page(records(4, |rank, _| if rank == 3 { (10, load) } else { (5, LOAD) }));
        assert!(page.contains(HEALTHY) && page.contains("The speed of rank 3 is unknown"), "{page}");
    }
}

#[test]
fn timeline_of_overlapping_iterations_shows_one_period() {
    let record = |iteration: u64| {
        let start = 4 * iteration;
        let spans = [span("roll", start, start + 3), span("train critic", start + 3, start + 7)];
        let ranks = spans.map(|span| RankRecord { spans: vec![span], ..RankRecord::default() });
        IterationRecord { iteration: iteration as usize, overlaps: true, ranks: ranks.into(), ..Default::default() }
    };

    let page = page((1..=3).map(record).collect());
    for text in ["Iteration 2 as it", "train critic in iteration 1", "75 % working", "100 % working"] {
        assert!(page.contains(text), "{text}: {page}");
    }
}

#[test]
fn timeline_draws_the_last_launch_and_traces_all() {
    let mut all = records(4, |rank, _| (if rank == 3 { 10 } else { 5 }, LOAD));
    for mut record in records(2, |_, _| (5, LOAD)) {
        record.launch = 100 * SECOND;
        record.ranks[1].host = "<spare>".into();
        all.push(record);
    }

    let trace: Value = serde_json::from_str(&chrome_trace(&all)).expect("JSON");
    let events = trace["traceEvents"].as_array().expect("events");
    let count = |name: &str| events.iter().filter(|event| event["name"] == name).count();
    assert_eq!(["train policy", "process_name", "thread_name"].map(count), [30, 3, 5]);
    assert_eq!(events.iter().filter_map(|event| event["ts"].as_u64()).max(), Some(150 * SECOND));

    let page = page(all);
    assert!(page.contains(HEALTHY) && page.contains("&lt;spare&gt;") && !page.contains("<spare>"), "{page}");
}
