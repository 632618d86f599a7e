//! The thread of rank 0 that writes the timeline, so that training waits neither for JSON nor for the disk.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use rlhf_base::{disk, untrusted};
use rlhf_plan::estimate::timeline::{self, IterationRecord, SLOTS};

use crate::fault::Result;
use crate::ranks::{Parcel, unpack_json};

/// A record with the spans of rank 0, and the packed records of the other ranks.
pub(super) struct GatheredRecord {
    pub record: IterationRecord,
    pub others: Vec<Parcel>,
}

pub(super) struct TimelineWriter {
    queue: SyncSender<GatheredRecord>,
    thread: JoinHandle<()>,
}

impl TimelineWriter {
    /// Starts the thread for a launch whose first iteration is `first`.
    pub fn start(out: PathBuf, first: usize) -> TimelineWriter {
        let (queue, records) = sync_channel(SLOTS);
        let thread = thread::spawn(move || {
            for (count, gathered) in (first..).zip(records) {
                // A run does not need its timeline, and the logs already warn of a full disk.
                let _ = write(&out, count % SLOTS, gathered);
            }
        });
        TimelineWriter { queue, thread }
    }

    /// Queues a record, or skips it if the disk has fallen far behind.
    pub fn queue(&self, gathered: GatheredRecord) {
        let _ = self.queue.try_send(gathered);
    }

    /// Waits until the queued records are written.
    pub fn join(self) {
        drop(self.queue);
        let _ = self.thread.join();
    }
}

fn write(out: &Path, slot: usize, GatheredRecord { mut record, others }: GatheredRecord) -> Result<()> {
    for words in others.iter().flatten() {
        record.ranks.extend(unpack_json(words)?);
    }
    let json = record.to_json().map_err(std::io::Error::from)?;

    // Creating the folder must not bring back a run directory that someone has removed.
    out.metadata()?;
    untrusted::folder(&out.join(timeline::FOLDER))?;
    Ok(disk::put(&out.join(timeline::file(slot)), &json)?)
}
