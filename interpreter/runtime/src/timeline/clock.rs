//! A monotonic clock that all ranks share, set by Cristian's algorithm along a tree from rank 0.

use std::time::{Instant, SystemTime};

use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::ranks::{Messages, Topic};

/// Number of ranks that ask one rank for the time.
const FAN_OUT: usize = 8;
/// Round trips per rank.
const ROUNDS: usize = 4;

/// This rank's estimate of the clock of rank 0, in microseconds.
pub(super) struct SharedClock {
    origin: Instant,
    /// The Unix time of `origin` by the clock of rank 0.
    origin_time: i64,
    /// The Unix time of the origin of rank 0.
    launch: i64,
}

impl SharedClock {
    /// A clock that trusts this machine's time.
    pub fn start() -> SharedClock {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as i64;
        SharedClock { origin: Instant::now(), origin_time: now, launch: now }
    }

    pub fn launch(&self) -> u64 {
        self.launch as u64
    }

    /// The time since the launch.
    pub fn now(&self) -> u64 {
        (self.unix_time() - self.launch).max(0) as u64
    }

    /// Sets the clock by that of this rank's parent, then serves its children. All ranks take part.
    pub fn align(&mut self, messages: &mut Messages, world_size: usize) -> Result<()> {
        let rank = messages.group_rank();
        if rank > 0 {
            let parent = (rank - 1) / FAN_OUT;
            let mut trips = vec![];
            for _ in 0..ROUNDS {
                let asked = self.unix_time();
                messages.send(Topic::Clock, &vec![], parent)?;
                let answer = messages.receive(Topic::Clock, parent)?.pop();
                let answer = answer.ok_or_else(|| Fault::internal("clock synchronization: a rank has sent no time"))?;

                trips.push(ClockReading { asked, parent_time: answer.int64_value(&[0]), answered: self.unix_time() });
                self.launch = answer.int64_value(&[1]);
            }
            self.origin_time += correction(&trips);
        }

        for child in (rank * FAN_OUT + 1..world_size).take(FAN_OUT) {
            for _ in 0..ROUNDS {
                messages.receive(Topic::Clock, child)?;
                messages.send(Topic::Clock, &vec![Tensor::from_slice(&[self.unix_time(), self.launch])], child)?;
            }
        }
        Ok(())
    }

    fn unix_time(&self) -> i64 {
        self.origin_time + self.origin.elapsed().as_micros() as i64
    }
}

/// A reading of the parent's clock, between two of this rank's.
struct ClockReading {
    asked: i64,
    parent_time: i64,
    answered: i64,
}

/// The time to add to this rank's clock. The parent read its clock between `asked` and `answered`, so each round trip
/// bounds the offset from both sides. The result is the middle of the tightest bounds, or 0 if they allow that: ranks
/// on one machine have the same clock already.
fn correction(trips: &[ClockReading]) -> i64 {
    let lower_bound = trips.iter().map(|trip| trip.parent_time - trip.answered).max().unwrap_or(0);
    let upper_bound = trips.iter().map(|trip| trip.parent_time - trip.asked).min().unwrap_or(0);
    if (lower_bound..=upper_bound).contains(&0) { 0 } else { lower_bound.midpoint(upper_bound) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_correction_follows_the_fastest_messages() {
        for skew in [0, 3_600_000_000, -5_000] {
            let trip = |asked, there, back| ClockReading {
                asked,
                parent_time: asked + there + skew,
                answered: asked + there + back,
            };
            assert_eq!(correction(&[trip(0, 90_000, 40), trip(100_000, 40, 7_000)]), skew);
        }
    }
}
