//! Measuring the same thing several times, on all ranks at once.

use std::sync::Arc;
use std::time::Instant;

use rlhf_comm::{Combine, Group, World};
use tch::{Device, Tensor};

use crate::device;
use crate::fault::Result;

/// Turns that are taken at least: the first pays for fresh memory and cold caches.
const LEAST: usize = 2;
/// Seconds after which no further turn is taken.
const LONG: f64 = 0.3;
/// Turns that are taken at most.
const MOST: usize = 25;

/// The ranks that take turns together.
pub struct Turns {
    /// All of them.
    pub ranks: Arc<dyn Group>,
    /// What this one measures with.
    pub clock: Clock,
}

impl Turns {
    pub fn new(world: &dyn World, device: Device) -> Result<Turns> {
        let all: Vec<usize> = (0..world.size()).collect();
        Ok(Turns {
            ranks: world.group(&all)?,
            clock: Clock::start(device),
        })
    }

    /// The least seconds of each of `N` parts that `turn` measures, where a part takes as long as on the slowest rank.
    /// Whatever else the machine does only ever adds to them.
    pub fn least<const N: usize>(
        &self,
        mut turn: impl FnMut() -> Result<[f64; N]>,
    ) -> Result<[f64; N]> {
        let mut least = [f64::INFINITY; N];
        let mut all = 0.0;
        for taken in 1..=MOST {
            let parts = self.slowest(turn()?)?;
            for (least, part) in least.iter_mut().zip(parts) {
                *least = least.min(part);
            }
            // All ranks know the same numbers, so they stop together.
            all += parts.iter().sum::<f64>();
            if taken >= LEAST && all > LONG {
                break;
            }
        }
        Ok(least)
    }

    /// The largest of each of all ranks' numbers, for which they wait for each other.
    fn slowest<const N: usize>(&self, own: [f64; N]) -> Result<[f64; N]> {
        let numbers = Tensor::from_slice(&own);
        self.ranks.all_reduce(&numbers, Combine::Max)?;
        Ok(std::array::from_fn(|i| numbers.double_value(&[i as i64])))
    }
}

/// Seconds as everyone counts them. What other processes take of the cores is in them: measurements are repeated, and
/// the least counts.
///
/// A GPU is waited for, as it goes on when its work is queued.
pub struct Clock {
    since: Instant,
    device: Device,
}

impl Clock {
    /// Begins now, for work on a device.
    pub fn start(device: Device) -> Clock {
        Clock {
            since: Instant::now(),
            device,
        }
    }

    /// Seconds since it began.
    pub fn now(&self) -> f64 {
        self.since.elapsed().as_secs_f64()
    }

    /// What something gives, and the seconds that it takes.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> (T, f64) {
        let start = self.now();
        let result = work();
        // A GPU that fails says so when its results are read.
        let _ = device::settle(self.device);
        (result, self.now() - start)
    }
}
