//! The time of a case: between CUDA events for the report of a GPU, and otherwise on the host's clock.

use std::time::Instant;

use rlhf_formats::doctor::DoctorJob;
use rlhf_kernels::cuda::{self, ColdTimer};
use tch::Device;

use super::subject::Case;
use crate::device;
use crate::fault::Result;

/// Maximum number of repetitions of a measurement.
const REPETITIONS: usize = 10;
/// Seconds after which no repetition begins.
const TIME_BUDGET: f64 = 0.05;

/// A way to time a case.
pub(super) enum CaseTimer {
    /// The host's clock, until the device has finished. It includes the launches, and the caches stay warm.
    Host(Device),
    /// CUDA events, with a cold L2 cache.
    Events(ColdTimer),
}

impl CaseTimer {
    /// The timer for a job. The check before a run only ranks two kernels, and takes no time to evict the cache.
    pub fn new(job: &DoctorJob, device: Device) -> Result<CaseTimer> {
        Ok(match device {
            Device::Cuda(ordinal) if !job.is_short => CaseTimer::Events(ColdTimer::new(&cuda::gpu(ordinal)?)?),
            _ => CaseTimer::Host(device),
        })
    }

    /// The shortest of some repetitions: other load only ever adds time.
    pub fn best_seconds(&self, case: &mut Case) -> Result<f64> {
        let start = Instant::now();
        let mut fastest = f64::INFINITY;
        for _ in 0..REPETITIONS {
            fastest = fastest.min(self.seconds(case)?);
            if start.elapsed().as_secs_f64() > TIME_BUDGET {
                break;
            }
        }
        Ok(fastest)
    }

    fn seconds(&self, case: &mut Case) -> Result<f64> {
        match self {
            CaseTimer::Events(timer) => timer.seconds(&mut case.run),
            CaseTimer::Host(device) => {
                let start = Instant::now();
                (case.run)()?;
                device::settle(*device)?;
                Ok(start.elapsed().as_secs_f64())
            }
        }
    }
}
