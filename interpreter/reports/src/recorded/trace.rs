//! Recorded iterations in Chrome's Trace Event Format, which Perfetto opens: a process per host, and a thread per rank.

use std::collections::BTreeMap;

use rlhf_plan::estimate::timeline::{IterationRecord, TimedSpan};
use serde_json::{Value, json};

use crate::timeline::class;

const OPENING: &str = r#"{"otherData":{"producer":"rlhf"},"traceEvents":["#;

/// The id of the first host. Perfetto takes a thread with the id of a process for its main thread, so no rank has this one.
const FIRST_PID: usize = 1_000_000;

/// Renders the records of all launches on one axis, which begins at the first of them.
pub fn chrome_trace(records: &[IterationRecord]) -> String {
    let origin = records.iter().map(|record| record.launch).min().unwrap_or(0);
    let mut pids = BTreeMap::new();
    let mut tids = BTreeMap::new();
    let mut events = vec![];
    for record in records {
        for (rank, span) in record.spans() {
            // After a restart a rank may be on another host.
            let next_pid = FIRST_PID + pids.len();
            let pid = *pids.entry(&record.ranks[rank].host).or_insert(next_pid);
            let next_tid = 1 + tids.len();
            let tid = *tids.entry((pid, rank)).or_insert(next_tid);

            let event = json!({
                "ph": "X",
                "name": span.name,
                "cat": class(span.kind),
                "pid": pid,
                "tid": tid,
                "ts": record.launch - origin + span.start,
                "dur": span.end - span.start,
                "args": arguments(record.iteration, span),
            });
            events.push(event.to_string());
        }
    }

    let hosts =
        pids.iter().map(|(host, pid)| json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": host}}));
    let ranks = tids.iter().map(|((pid, rank), tid)| {
        json!({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": format!("rank {rank}")}})
    });
    events.extend(hosts.chain(ranks).map(|event| event.to_string()));
    format!("{OPENING}\n{}\n]}}\n", events.join(",\n"))
}

/// Whether a text is an output of [`chrome_trace`].
pub fn is_chrome_trace(text: &str) -> bool {
    text.starts_with(OPENING)
}

fn arguments(iteration: usize, span: &TimedSpan) -> Value {
    let mut arguments = json!({"waited_ms": span.waited as f64 / 1e3});
    arguments[if span.between { "before_iteration" } else { "iteration" }] = iteration.into();
    if let Some(load) = span.load {
        arguments["tokens"] = load.tokens.into();
    }
    arguments
}
