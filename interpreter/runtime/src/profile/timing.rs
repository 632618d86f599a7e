//! Repeated measurements, on all ranks at once.

use std::sync::Arc;
use std::time::Instant;

use rlhf_comm::{Combine, Group, World};
use tch::{Device, Tensor};

use crate::device;
use crate::fault::Result;

/// Repetitions at least: the first pays for fresh memory and cold caches.
const LEAST: usize = 2;
/// Seconds after which no further repetition begins.
const LONG: f64 = 0.3;
/// Repetitions at most.
const MOST: usize = 25;

/// Repeats a measurement in lockstep on all ranks. Wall time includes what other processes take, so the minimum counts.
pub struct Stopwatch {
    /// The group of all ranks.
    pub ranks: Arc<dyn Group>,
    device: Device,
}

impl Stopwatch {
    pub fn new(world: &dyn World, device: Device) -> Result<Stopwatch> {
        let all: Vec<usize> = (0..world.size()).collect();
        Ok(Stopwatch { ranks: world.group(&all)?, device })
    }

    /// The minimum seconds of each of `N` parts that `measure` times, where a part takes as long as on the slowest rank. Other load
    /// on the machine only ever adds time.
    pub fn least<const N: usize>(&self, mut measure: impl FnMut() -> Result<[f64; N]>) -> Result<[f64; N]> {
        let mut least = [f64::INFINITY; N];
        let mut all = 0.0;
        for taken in 1..=MOST {
            let parts = self.slowest(measure()?)?;
            for (least, part) in least.iter_mut().zip(parts) {
                *least = least.min(part);
            }
            // All ranks have the same times, so they stop together.
            all += parts.iter().sum::<f64>();
            if taken >= LEAST && all > LONG {
                break;
            }
        }
        Ok(least)
    }

    /// The elementwise maximum over all ranks. Also a barrier.
    fn slowest<const N: usize>(&self, own: [f64; N]) -> Result<[f64; N]> {
        let numbers = Tensor::from_slice(&own);
        self.ranks.all_reduce(&numbers, Combine::Max)?;
        Ok(std::array::from_fn(|i| numbers.double_value(&[i as i64])))
    }

    /// The result of some work, and the seconds that it takes. Synchronizes with a GPU, whose work is asynchronous.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> (T, f64) {
        let start = Instant::now();
        let result = work();
        // A GPU that fails says so when its results are read.
        let _ = device::settle(self.device);
        (result, start.elapsed().as_secs_f64())
    }

    /// The [`Stopwatch::least`] seconds of work that has one part.
    pub fn least_of<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<f64> {
        let [seconds] = self.least(|| {
            let (done, seconds) = self.time(&mut work);
            done.map(|_| [seconds])
        })?;
        Ok(seconds)
    }
}
