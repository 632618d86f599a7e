//! [`Control`] over gloo: a connection of its own to the store, and the groups that can be aborted.
//!
//! gloo can neither report a dead peer nor abort a group. Both are done here by posting a receive with a tag that no
//! rank sends: it fails when the peer's connection closes, and letting it time out closes the group's connections.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tch::Tensor;

use super::group::UNUSED_TAGS;
use super::key_prefix;
use super::native::{ProcessGroup, Store};
use crate::{Control, Result, Traffic, lock};

/// Longer than any run, and within the nanoseconds that a C++ clock can add.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// One rank's [`Control`].
#[derive(Debug)]
pub(super) struct GlooControl {
    store: Store,
    /// Network interfaces. A group has separate connections on each, and a message's tag selects one.
    interfaces: i32,
    groups: Mutex<Vec<Abortable>>,
    /// Threads that wait for another rank, except those that save.
    pub(super) waiting: Arc<AtomicUsize>,
    lost: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Abortable {
    traffic: Traffic,
    process_group: Weak<Mutex<ProcessGroup>>,
    /// Group ranks of the other members.
    others: Vec<usize>,
}

impl GlooControl {
    pub(super) fn new(store: Store, interfaces: usize) -> Self {
        GlooControl {
            store,
            interfaces: interfaces as i32,
            groups: Mutex::default(),
            waiting: Arc::default(),
            lost: Arc::default(),
        }
    }

    /// Registers a group so that it can be aborted. This rank is member `group_rank` of `size`.
    ///
    /// For the checkpoint group, which has all ranks, it also starts a thread that watches for the next rank's death.
    pub(super) fn register(
        &self,
        traffic: Traffic,
        process_group: &Arc<Mutex<ProcessGroup>>,
        (group_rank, size): (usize, usize),
    ) {
        if traffic == Traffic::Checkpoints {
            // NCCL does not notice a death, and a rank may be in no collective for minutes. So post a receive that the next
            // rank never answers: it fails when that rank's connection closes.
            let message = lock(process_group).receive(
                &Tensor::from(0i64),
                (group_rank + 1) % size,
                UNUSED_TAGS + self.interfaces,
            );
            let lost = self.lost.clone();
            std::thread::spawn(move || {
                let is_received = message.as_ref().is_ok_and(|message| message.wait(FOREVER).is_ok());
                lost.store(!is_received, Ordering::SeqCst);
                // The message holds the group, which must not be torn down by this thread while the process exits.
                std::mem::forget(message);
            });
        }

        lock(&self.groups).push(Abortable {
            traffic,
            process_group: Arc::downgrade(process_group),
            others: (0..size).filter(|other| *other != group_rank).collect(),
        });
    }
}

impl Control for GlooControl {
    fn get(&self, key: &str) -> Result<String> {
        Ok(self.store.get(&scoped(key))?.unwrap_or_default())
    }

    fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String> {
        self.store.exchange(&scoped(key), expected, desired)
    }

    fn set(&self, key: &str, value: &str) -> Result<()> {
        self.store.set(&scoped(key), value)
    }

    fn add(&self, key: &str, amount: i64) -> Result<i64> {
        self.store.add(&scoped(key), amount)
    }

    fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    fn has_lost_a_rank(&self) -> bool {
        self.lost.load(Ordering::SeqCst)
    }

    fn abort(&self, up_to: Traffic) {
        let aborted: Vec<_> = lock(&self.groups).extract_if(.., |group| group.traffic <= up_to).collect();
        for group in aborted {
            let Some(process_group) = group.process_group.upgrade() else { continue };
            for interface in 0..self.interfaces {
                group.close(&process_group, UNUSED_TAGS + interface);
            }
            // Closing a connection fails only the messages whose transfer has not begun.
            lock(&process_group).abort_waits();
        }
    }
}

impl Abortable {
    /// Closes the group's connections by letting a receive time out, since gloo has no call to abort a group.
    fn close(&self, process_group: &Mutex<ProcessGroup>, tag: i32) {
        let never_sent = Tensor::from(0i64);
        for other in &self.others {
            let message = lock(process_group).receive(&never_sent, *other, tag);
            let outcome = message.and_then(|message| message.wait(Duration::from_millis(1)));
            // One timeout is enough. A connection that is closed already fails without one, so try the next member.
            if outcome.is_err_and(|error| error.timed_out) {
                return;
            }
        }
    }
}

fn scoped(key: &str) -> String {
    format!("{}/control/{key}", key_prefix())
}
