//! What an iteration asks of a rank's GPU: memory, and the part of the time in which it computes.

use std::ffi::OsStr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use nvml_wrapper::Nvml;
use rlhf_kernels::cuda::gpu;
use rlhf_plan::job::Report;

use crate::device;

/// NVIDIA's management library, by the name that drivers install it under.
const NVML: &str = "libnvidia-ml.so.1";

/// Between two looks. What the library says is a mean over about as long.
const PAUSE: Duration = Duration::from_millis(250);

/// Looks at a GPU as long as it lives. The run waits for none of its questions: a thread asks them.
#[derive(Debug)]
pub struct GpuUsage {
    ordinal: usize,
    seen: Arc<Mutex<Seen>>,
}

/// How busy the GPU was, 0 to 1, whenever it was looked at.
#[derive(Debug, Default)]
struct Seen {
    sum: f64,
    looks: u32,
    last: Option<f64>,
}

impl GpuUsage {
    /// Begins to look at a GPU of this process.
    pub fn new(ordinal: usize) -> GpuUsage {
        let seen = Arc::default();
        let watched = Arc::downgrade(&seen);
        // Without the thread nothing is seen, as without the library.
        let _ = thread::Builder::new()
            .name("gpu_usage".into())
            .spawn(move || watch(ordinal, &watched));
        GpuUsage { ordinal, seen }
    }

    /// An iteration begins.
    pub fn begin(&self) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.begin();
    }

    /// Adds what there is to say at the end of an iteration.
    pub fn read(&self, report: &mut Report) {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        report.gpu_memory = device::memory(self.ordinal).map(|(taken, _)| taken);
        report.gpu_utilisation = seen.mean();
    }
}

impl Seen {
    fn begin(&mut self) {
        (self.sum, self.looks) = (0.0, 0);
    }

    fn add(&mut self, busy: f64) {
        self.sum += busy;
        self.looks += 1;
        self.last = Some(busy);
    }

    /// The mean since it began. In less time than passes between two looks it is what was seen last.
    fn mean(&self) -> Option<f64> {
        match self.looks {
            0 => self.last,
            looks => Some(self.sum / f64::from(looks)),
        }
    }
}

/// Looks until nobody wants to know any more; none where the library is missing or does not know.
fn watch(ordinal: usize, seen: &Weak<Mutex<Seen>>) -> Option<()> {
    let nvml = Nvml::builder().lib_path(OsStr::new(NVML)).init().ok()?;
    // The library counts all GPUs of the machine, CUDA those that this process may use.
    let uuid = gpu(ordinal).and_then(|gpu| gpu.uuid()).ok()?;
    let device = nvml.device_by_uuid(uuid).ok()?;
    while let Some(seen) = seen.upgrade() {
        let percent = device.utilization_rates().ok()?.gpu;
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.add(f64::from(percent) / 100.0);
        drop(seen);
        thread::sleep(PAUSE);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_iteration_has_the_mean_of_its_own_looks_or_the_last_one() {
        let mut seen = Seen::default();
        assert_eq!(seen.mean(), None);
        seen.add(0.25);
        seen.begin();
        assert_eq!(seen.mean(), Some(0.25));
        seen.add(0.5);
        seen.add(1.0);
        assert_eq!(seen.mean(), Some(0.75));
    }
}
