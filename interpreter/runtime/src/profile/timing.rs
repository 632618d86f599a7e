//! Repeated measurements, on all ranks at once.

use std::sync::Arc;
use std::time::Instant;

use rlhf_comm::{Combine, Group, World};
use tch::{Device, Tensor};

use crate::device;
use crate::fault::Result;

/// Seconds for which work is repeated without a pause. A single short run would escape a CPU quota or a power limit.
const WINDOW: f64 = 0.2;
/// Maximum number of repetitions in a window.
const MAX_REPETITIONS: usize = 16;
/// Windows of a measurement. Their median counts, so that a burst of other load does not.
const WINDOWS: usize = 3;
/// Seconds above which work is timed only once after its warm-up.
const LONG: f64 = 1.0;

/// Repeats a measurement in lockstep on all ranks.
pub struct Stopwatch {
    ranks: Arc<dyn Group>,
    /// This rank's device.
    pub device: Device,
}

impl Stopwatch {
    pub fn new(world: &dyn World, device: Device) -> Result<Stopwatch> {
        let members: Vec<usize> = (0..world.size()).collect();
        Ok(Stopwatch { ranks: world.group(&members)?, device })
    }

    /// The seconds of each of `N` parts that `measure` times, under sustained load and on the slowest rank.
    pub fn sustained<const N: usize>(&self, mut measure: impl FnMut() -> Result<[f64; N]>) -> Result<[f64; N]> {
        // The warm-up pays for fresh memory and cold caches.
        let (_, mut seconds) = self.window(1, &mut measure)?;

        // All ranks have the same times, so they repeat equally often.
        let mut windows = vec![];
        for _ in 0..WINDOWS {
            let repetitions = ((WINDOW / seconds).ceil() as usize).clamp(1, MAX_REPETITIONS);
            let is_long = seconds > LONG;
            let parts;
            (parts, seconds) = self.window(repetitions, &mut measure)?;
            windows.push(parts);
            if is_long && seconds > LONG {
                break;
            }
        }

        Ok(std::array::from_fn(|part| {
            windows.sort_by(|a, b| a[part].total_cmp(&b[part]));
            windows[(windows.len() - 1) / 2][part]
        }))
    }

    /// The mean seconds of each part, and of a whole repetition.
    fn window<const N: usize>(
        &self,
        repetitions: usize,
        measure: &mut impl FnMut() -> Result<[f64; N]>,
    ) -> Result<([f64; N], f64)> {
        let start = Instant::now();
        let mut means = [0.0; N];
        for _ in 0..repetitions {
            for (mean, part) in means.iter_mut().zip(measure()?) {
                *mean += part / repetitions as f64;
            }
        }

        let [whole] = self.maximum([start.elapsed().as_secs_f64() / repetitions as f64])?;
        Ok((self.maximum(means)?, whole))
    }

    /// The elementwise maximum over all ranks. Also a barrier.
    pub fn maximum<const N: usize>(&self, local: [f64; N]) -> Result<[f64; N]> {
        let numbers = Tensor::from_slice(&local);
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

    /// The [`Stopwatch::sustained`] seconds of work that has one part.
    pub fn sustained_of<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<f64> {
        let [seconds] = self.sustained(|| {
            let (outcome, seconds) = self.time(&mut work);
            outcome.map(|_| [seconds])
        })?;
        Ok(seconds)
    }
}
