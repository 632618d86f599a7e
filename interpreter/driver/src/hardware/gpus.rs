//! The GPUs of this machine, from one probe of NVIDIA's driver in a child process.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use rlhf_workers::process::environment::LIBRARY_PATH;
use rlhf_workers::process::gpu::VISIBLE_DEVICES;
use serde::Deserialize;

use crate::launch::library_path;
use crate::{Error, Result, script};

const SCRIPT: &str = include_str!("probe_gpus.py");

/// Time after which the probe is abandoned. The script ends itself a little later, unless it is stuck in the kernel.
const TIMEOUT: Duration = Duration::from_secs(55);

/// Bytes of an idle GPU that its driver may reserve.
const RESERVED_BYTES: u64 = 3 << 29;

static LAST_PROBE: Mutex<Option<Probe>> = Mutex::new(None);

/// A GPU.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Gpu {
    /// Product name: `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// Compute capability, major and minor.
    pub capability: (u32, u32),
    /// Total memory in bytes.
    pub memory: u64,
    /// Free memory in bytes.
    pub free: u64,
    /// Builds of libtorch that can use it with this driver, the best first: `cu130`, `cu128` or `cu126`.
    pub builds: Vec<String>,
    /// The builds that cannot use this GPU, each with the reason.
    pub obstacles: BTreeMap<String, String>,
    /// Index among the GPUs that this process sees.
    pub ordinal: usize,
    /// Whether its memory is the host's, as on a GB10.
    pub shares_host_memory: bool,
}

impl Gpu {
    /// Bytes that other processes and the driver hold.
    pub fn held(&self) -> u64 {
        self.memory.saturating_sub(self.free)
    }

    /// Whether other processes hold next to none of its memory.
    pub fn is_idle(&self) -> bool {
        self.held() <= RESERVED_BYTES.min(self.memory / 2)
    }
}

/// The driver's answer. A machine without GPUs has neither GPUs nor a failure.
#[derive(Clone, Debug, Deserialize)]
pub struct Probe {
    /// The visible GPUs, by ordinal.
    pub gpus: Vec<Gpu>,
    /// The reason why the GPUs could not be listed.
    pub failure: Option<String>,
}

/// Asks the driver, unless it was asked since the last [`forget`].
pub fn probe() -> Probe {
    LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(ask_driver).clone()
}

/// Discards the last probe, whose free memory is out of date.
pub fn forget() {
    LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).take();
}

/// Lists the GPUs visible to this process.
pub fn all() -> Vec<Gpu> {
    probe().gpus
}

/// Lists the GPUs in the order in which a run takes them: by free memory, and idle ones of one size by ordinal.
pub fn by_preference() -> Vec<Gpu> {
    let mut gpus = all();
    gpus.sort_by_key(|gpu| (gpu.builds.is_empty(), Reverse(if gpu.is_idle() { gpu.memory } else { gpu.free })));
    gpus
}

/// Returns the `CUDA_VISIBLE_DEVICES` under which ranks take the `chosen` GPUs; `None` if they do so anyway. The other GPUs
/// stay visible for rewards, and keep their ordinals unless a chosen one takes their place.
pub fn visible_devices(chosen: &[Gpu]) -> Option<String> {
    if chosen.iter().all(|gpu| gpu.ordinal < chosen.len()) {
        return None;
    }
    let mut ordinals = Vec::from_iter(0..all().len());
    let is_chosen = |ordinal: &usize| chosen.iter().any(|gpu| gpu.ordinal == *ordinal);
    let passed_over = (0..chosen.len()).filter(|ordinal| !is_chosen(ordinal));
    for (front, back) in passed_over.zip((chosen.len()..ordinals.len()).filter(is_chosen)) {
        ordinals.swap(front, back);
    }
    Some(Vec::from_iter(ordinals.into_iter().map(id)).join(","))
}

/// Returns the name of a visible GPU in `CUDA_VISIBLE_DEVICES`: its number on the machine, or a UUID.
pub fn id(ordinal: usize) -> String {
    let listed = std::env::var(VISIBLE_DEVICES).ok();
    let entry = listed.as_deref().and_then(|list| list.split(',').nth(ordinal));
    entry.map_or(ordinal.to_string(), |entry| entry.trim().into())
}

/// Whether any GPU is older than the A100, such as a T4 or a V100.
pub fn lack_bf16() -> bool {
    all().iter().any(|gpu| gpu.capability < (8, 0))
}

/// Explains why [`all`] is empty.
pub fn why_none() -> String {
    probe().failure.unwrap_or_else(|| "NVIDIA's driver is missing, or lists no GPU on this machine".into())
}

/// Names the best build of libtorch for other machines, from their driver's CUDA version and their compute capability.
pub fn build_for(cuda: &str, capability: &str) -> Result<String> {
    let output = script::run(SCRIPT, |command| command.args(["--build", cuda, capability]));
    script::answer(output).map_err(|reason| {
        Error::usage(format!("no libtorch was found for CUDA {cuda} and compute capability {capability}"), reason)
    })
}

fn ask_driver() -> Probe {
    let failed = |failure| Probe { gpus: vec![], failure };
    let (send, outputs) = mpsc::channel();
    std::thread::spawn(move || send.send(script::run(SCRIPT, |command| command.env(LIBRARY_PATH, library_path(&[])))));
    let Ok(output) = outputs.recv_timeout(TIMEOUT) else {
        return failed(Some(format!("NVIDIA's driver has not answered for {} s", TIMEOUT.as_secs())));
    };

    let has_crashed = output.as_ref().is_some_and(|output| output.status.code().is_none());
    let probe = script::answer(output).and_then(|json| serde_json::from_str(&json).map_err(|e| e.to_string()));
    probe.unwrap_or_else(|reason| {
        // A missing or outdated Python is worth a message only where there is a driver to ask.
        let has_driver = has_crashed || ["/dev/nvidiactl", "/dev/dxg"].iter().any(|path| Path::new(path).exists());
        failed(has_driver.then(|| format!("NVIDIA's driver cannot be queried: {reason}")))
    })
}
