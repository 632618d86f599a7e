//! GPU memory and utilization of an iteration, for its report.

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

/// The polling interval. NVML's utilization is a mean over about as long.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls a GPU until it is dropped. A thread queries NVML, so the run never waits for it.
#[derive(Debug)]
pub struct GpuUsage {
    ordinal: usize,
    readings: Arc<Mutex<Utilization>>,
}

/// Readings of the GPU's utilization, 0 to 1.
#[derive(Debug, Default)]
struct Utilization {
    sum: f64,
    count: u32,
    last: Option<f64>,
}

impl GpuUsage {
    /// Starts polling a GPU of this process.
    pub fn new(ordinal: usize) -> GpuUsage {
        let readings = Arc::default();
        let watched = Arc::downgrade(&readings);
        // Without the thread there are no readings, as without the library.
        let _ = thread::Builder::new().name("gpu_usage".into()).spawn(move || watch(ordinal, &watched));
        GpuUsage { ordinal, readings }
    }

    /// Starts the mean of a new iteration.
    pub fn begin(&self) {
        let mut readings = self.readings.lock().unwrap_or_else(PoisonError::into_inner);
        readings.begin();
    }

    /// Adds memory and utilization to the report of an iteration.
    pub fn read(&self, report: &mut Report) {
        let readings = self.readings.lock().unwrap_or_else(PoisonError::into_inner);
        report.gpu_memory = device::memory(self.ordinal).map(|(taken, _)| taken);
        report.gpu_utilisation = readings.mean();
    }
}

impl Utilization {
    fn begin(&mut self) {
        self.sum = 0.0;
        self.count = 0;
    }

    fn add(&mut self, busy: f64) {
        self.sum += busy;
        self.count += 1;
        self.last = Some(busy);
    }

    /// The mean of this iteration; the last reading, if it was shorter than the polling interval.
    fn mean(&self) -> Option<f64> {
        match self.count {
            0 => self.last,
            count => Some(self.sum / f64::from(count)),
        }
    }
}

/// Polls until the readings are dropped; none if NVML is missing or fails.
fn watch(ordinal: usize, readings: &Weak<Mutex<Utilization>>) -> Option<()> {
    let nvml = Nvml::builder().lib_path(OsStr::new(NVML)).init().ok()?;
    // Look the GPU up by UUID: NVML numbers all GPUs of the machine, CUDA only the visible ones.
    let uuid = gpu(ordinal).and_then(|gpu| gpu.uuid()).ok()?;
    let device = nvml.device_by_uuid(uuid).ok()?;

    while let Some(readings) = readings.upgrade() {
        let percent = device.utilization_rates().ok()?.gpu;
        let mut readings = readings.lock().unwrap_or_else(PoisonError::into_inner);
        readings.add(f64::from(percent) / 100.0);
        drop(readings);
        thread::sleep(POLL_INTERVAL);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utilization_is_the_iteration_mean_or_the_last_reading() {
        let mut readings = Utilization::default();
        assert_eq!(readings.mean(), None);
        readings.add(0.25);
        readings.begin();
        assert_eq!(readings.mean(), Some(0.25));
        readings.add(0.5);
        readings.add(1.0);
        assert_eq!(readings.mean(), Some(0.75));
    }
}
