//! Heartbeats between ranks, which find a machine that is gone without having closed its connections.
//!
//! Each rank counts up in the store, on a thread that does nothing else, so a slow call never looks like a loss. Rank 0 reads all
//! counters and publishes the first loss. To the other ranks, the store's answers are the heartbeat of rank 0.
//!
//! Silence is a sum of pauses and not a difference of clocks, so the time for which the whole job is suspended does not count.
//!
//! The *store* is the key-value store of the rendezvous, which rank 0 hosts.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rlhf_base::Hosts;
use rlhf_comm::Control;
use rlhf_graph::diag::Code;
use serde::{Deserialize, Serialize};

use super::lock;
use crate::fault::{Fault, Result};

/// The pause between two heartbeats.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout once a stop is requested: a scheduler's notice must not be spent on a peer that is gone.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(10);
/// The key of the [`LostRank`].
const LOST: &str = "lost";
/// The last addition to the counter of a rank, which makes it negative.
const LEFT: i64 = i64::MIN / 2;

/// One rank's heartbeat, and its view of the others'.
#[derive(Debug)]
pub struct Heartbeat {
    control: Arc<dyn Control>,
    rank: usize,
    timeout: Duration,
    /// On rank 0, the last counter and the silence of every rank.
    peers: Mutex<Vec<(i64, Silence)>>,
    /// On the other ranks, the silence of the store, until this rank leaves.
    store: Mutex<Option<Silence>>,
    lost: OnceLock<LostRank>,
}

/// The timeout that applies at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    Normal,
    Stopping,
}

/// The first rank whose heartbeat has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRank {
    pub rank: usize,
    silent_seconds: u64,
}

/// The time since a rank's last heartbeat.
#[derive(Clone, Copy, Debug, Default)]
struct Silence {
    total: Duration,
    while_stopping: Duration,
}

impl Heartbeat {
    pub fn new(control: Arc<dyn Control>, rank: usize, ranks: usize, timeout: Duration) -> Heartbeat {
        Heartbeat {
            control,
            rank,
            timeout,
            peers: Mutex::new(if rank == 0 { vec![Default::default(); ranks] } else { vec![] }),
            store: Mutex::new((rank > 0).then(Silence::default)),
            lost: OnceLock::new(),
        }
    }

    /// Sends one heartbeat, or on rank 0 reads all. It is due every [`INTERVAL`], and blocks while the store is silent.
    pub fn beat(&self, urgency: Urgency) -> Result<()> {
        if self.rank == 0 {
            return self.read_peers(urgency);
        }

        self.control.add(&counter_key(self.rank), 1)?;
        *lock(&self.store) = Some(Silence::default());
        if let Ok(lost) = serde_json::from_str(&self.control.get(LOST)?) {
            self.lost.get_or_init(|| lost);
        }
        Ok(())
    }

    /// Ends this rank's heartbeat, so that its silence is no loss.
    pub fn leave(&self) {
        // The store ends with rank 0.
        let _ = self.control.add(&counter_key(self.rank), LEFT);
        *lock(&self.store) = None;
    }

    /// Adds `elapsed` to the store's silence, and returns the lost rank if there is one. It never blocks.
    pub fn check(&self, elapsed: Duration, urgency: Urgency) -> Option<LostRank> {
        if let Some(silence) = lock(&self.store).as_mut() {
            self.extend(0, silence, elapsed, urgency);
        }
        self.lost.get().copied()
    }

    fn read_peers(&self, urgency: Urgency) -> Result<()> {
        for (rank, (previous, silence)) in lock(&self.peers).iter_mut().enumerate().skip(1) {
            let count = self.control.add(&counter_key(rank), 0)?;
            let has_advanced = count != *previous;
            *previous = count;

            // The counter is 0 before the first heartbeat, while a rank may still be opening its GPU, and negative after it has left.
            let is_watched = count > 0;
            if has_advanced || !is_watched {
                *silence = Silence::default();
            } else {
                self.extend(rank, silence, INTERVAL, urgency);
            }
        }

        if let Some(lost) = self.lost.get() {
            self.control.set(LOST, &serde_json::json!(lost).to_string())?;
        }
        Ok(())
    }

    /// Extends a rank's silence, and records its loss at the timeout.
    fn extend(&self, rank: usize, silence: &mut Silence, elapsed: Duration, urgency: Urgency) {
        silence.total += elapsed;
        if urgency == Urgency::Stopping {
            silence.while_stopping += elapsed;
        }
        if silence.total >= self.timeout || silence.while_stopping >= STOPPING_TIMEOUT {
            self.lost.get_or_init(|| LostRank { rank, silent_seconds: silence.total.as_secs() });
        }
    }
}

impl LostRank {
    /// R402 for this loss.
    pub fn fault(self, hosts: &Hosts) -> Fault {
        let message = format!("no heartbeat for {} s from {}", self.silent_seconds, hosts.describe(self.rank));
        Fault::code(Code::RankLost, message).help(
            "its machine is down or unreachable, or its process is frozen. `--restarts N` resumes the run, and \
             RLHF_HEARTBEAT_TIMEOUT=SECONDS sets the time to wait",
        )
    }
}

fn counter_key(rank: usize) -> String {
    format!("heartbeat/{rank}")
}

#[cfg(test)]
mod tests {
    use rlhf_comm::World;
    use rlhf_comm::alone::Alone;

    use super::*;

    /// Three ranks around one store, with a timeout of 90 s.
    fn ranks() -> [Heartbeat; 3] {
        let control = Alone::default().control();
        [0, 1, 2].map(|rank| Heartbeat::new(control.clone(), rank, 3, 90 * INTERVAL))
    }

    /// Lets these ranks beat for some seconds, and returns the rank that the last of them has lost.
    fn lost_after(seconds: usize, living: &[Heartbeat], urgency: Urgency) -> Option<usize> {
        let beat = |heartbeat: &Heartbeat| {
            heartbeat.beat(urgency).expect("the store is local");
            heartbeat.check(INTERVAL, urgency)
        };
        let seen = Vec::from_iter((0..seconds).flat_map(|_| living).map(beat));
        seen.last()?.map(|lost| lost.rank)
    }

    #[test]
    fn heartbeat_forgives_short_silences_and_tells_all_ranks_of_a_long_one() {
        let ranks = ranks();
        for _ in 0..2 {
            assert_eq!(lost_after(200, &ranks, Urgency::Normal), None);
            assert_eq!(lost_after(89, &ranks[..2], Urgency::Normal), None);
        }
        assert_eq!(lost_after(2, &ranks[..2], Urgency::Normal), Some(2));
    }

    #[test]
    fn heartbeat_times_out_ten_seconds_after_a_stop() {
        let ranks = ranks();
        assert_eq!(lost_after(30, &ranks, Urgency::Stopping), None);
        assert_eq!(lost_after(30, &ranks[..2], Urgency::Normal), None);
        assert_eq!(lost_after(9, &ranks[..2], Urgency::Stopping), None);
        assert_eq!(lost_after(1, &ranks[..2], Urgency::Stopping), Some(2));
    }

    #[test]
    fn heartbeat_ignores_ranks_that_have_not_begun_or_have_left() {
        let ranks = ranks();
        assert_eq!(lost_after(200, &ranks[..2], Urgency::Normal), None);
        ranks[1].leave();
        assert_eq!(lost_after(200, &ranks[..1], Urgency::Normal), None);
        assert_eq!(ranks[1].check(200 * INTERVAL, Urgency::Normal), None);
    }

    #[test]
    fn heartbeat_blames_the_host_of_rank_0_for_a_silent_store() {
        let lost = ranks()[2].check(90 * INTERVAL, Urgency::Normal).expect("the store has not answered");
        assert_eq!(lost.fault(&Hosts::new(["a", "a", "b"])).to_string(), "no heartbeat for 90 s from rank 0 on a");
    }
}
