//! Streams a dataset in batches, with only a few of them in memory.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use rlhf_graph::Data;
use serde_json::Value as Json;

use crate::missing_columns::SeenColumns;
use crate::{DataFile, Extent, ReadError, Row, Sink, feed_parts};

/// Maximum rows of a batch.
const MAX_BATCH_ROWS: usize = 2048;
/// Bytes after which a batch is sent early.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Batches whose images stay in memory, among all streams of the process.
const IMAGE_BATCHES: usize = 16;

/// Passes the rows of all files to `consume` in batches, while a thread reads ahead. With several files each row names its file; an
/// error always does. Returns whether all rows were passed.
pub fn stream(
    parts: &[DataFile],
    extent: Extent,
    consume: &mut dyn FnMut(&[Row]) -> ControlFlow<()>,
) -> Result<bool, Box<(Data, ReadError)>> {
    let Some(DataFile { data, .. }) = parts.first() else {
        return Ok(true);
    };

    let (sender, batches) = sync_channel(1);
    std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut sink = Batches {
                data,
                seen: SeenColumns::none(data),
                rows: vec![],
                bytes: 0,
                rows_left: extent.rows(),
                file: None,
                sender: Some(sender),
            };
            let complete = feed_parts(parts, extent, &mut sink, |sink| &mut sink.file)?;
            sink.send();
            Ok(complete && sink.sender.is_some())
        });

        for batch in batches {
            // The images of earlier batches are no longer needed.
            rlhf_image::store::expire(IMAGE_BATCHES, Default::default);
            // The reader stops once the receiver is dropped.
            if consume(&batch).is_break() {
                break;
            }
        }

        match reader.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// A sink that sends batches of rows to the consumer.
struct Batches<'a> {
    data: &'a Data,
    seen: SeenColumns,
    rows: Vec<Row>,
    bytes: usize,
    rows_left: usize,
    file: Option<Arc<str>>,
    /// `None` once the consumer has stopped.
    sender: Option<SyncSender<Vec<Row>>>,
}

impl Batches<'_> {
    fn send(&mut self) {
        self.bytes = 0;
        let mut rows = std::mem::take(&mut self.rows);
        rows.iter_mut().for_each(|row| self.seen.fill(self.data, row));

        if let Some(sender) = &self.sender
            && !rows.is_empty()
            && sender.send(rows).is_err()
        {
            self.sender = None;
        }
    }
}

impl Sink for Batches<'_> {
    fn full(&self) -> bool {
        self.rows_left == 0 || self.sender.is_none()
    }

    fn skip(&mut self, row: &Row) {
        self.seen.record(self.data, row);
    }

    fn take(&mut self, mut row: Row, line: Option<(u64, &str)>) {
        self.rows_left -= 1;
        self.bytes += match line {
            Some((_, line)) => line.len(),
            None => row.object.values().map(size).sum(),
        };

        row.file = self.file.clone();
        self.seen.record(self.data, &row);
        self.rows.push(row);
        if self.rows.len() == MAX_BATCH_ROWS || self.bytes >= MAX_BATCH_BYTES {
            self.send();
        }
    }
}

/// Approximate size of a cell in bytes.
pub(crate) fn size(cell: &Json) -> usize {
    let content = match cell {
        Json::String(text) => text.len(),
        Json::Array(items) => items.iter().map(size).sum(),
        Json::Object(object) => object.values().map(size).sum(),
        _ => 0,
    };
    content + size_of::<Json>()
}
