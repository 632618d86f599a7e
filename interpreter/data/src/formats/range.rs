//! Numbered rows without a file.

use rlhf_graph::Data;

use crate::{Row, Sink};

/// Feeds rows to `sink` until it is full. Returns whether the range is exhausted.
pub(crate) fn read(data: &Data, sink: &mut dyn Sink) -> bool {
    let (start, stop) = data.path.split_once("..").unwrap_or_default();
    let bound = |text: &str| text.parse::<u64>().unwrap_or(0);
    for (index, number) in (bound(start)..bound(stop)).enumerate() {
        if sink.full() {
            return false;
        }
        let cells = data.columns.iter().map(|c| (c.source.clone(), number.into()));
        sink.take(Row::new(index + 1, None, cells.collect()), None);
    }
    true
}
