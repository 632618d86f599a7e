//! The GPUs of this machine, from one probe of NVIDIA's driver in a child process.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use rlhf_workers::process::environment::LIBRARY_PATH;
use rlhf_workers::process::gpu::VISIBLE_DEVICES;
use serde::Deserialize;

use super::{claims, gpu_spec};
use crate::launch::{Libtorch, library_path};
use crate::{Error, Result, script};

const SCRIPT: &str = include_str!("probe_gpus.py");

/// Time after which the probe is abandoned. The script ends itself a little later, unless it is stuck in the kernel.
const TIMEOUT: Duration = Duration::from_secs(55);

/// Bytes of an idle GPU that its driver may reserve.
const RESERVED_BYTES: u64 = 3 << 29;

static LAST_PROBE: Mutex<Option<Snapshot>> = Mutex::new(None);

/// The driver's answer and the claims of other runs, which stay the same while a run makes its decisions.
struct Snapshot {
    probe: Probe,
    /// Claimed bytes, by the UUID of the GPU.
    claims: BTreeMap<String, u64>,
    /// Whether the run has found that it fits on the GPUs with bf16, which then come before older ones with more room.
    prefers_bf16: bool,
}

/// A GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Gpu {
    /// Product name: `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// Compute capability, major and minor.
    pub capability: (u32, u32),
    /// Total memory in bytes.
    pub memory: u64,
    /// Free memory in bytes, without what other runs have claimed and not taken yet.
    pub free: u64,
    /// Builds of libtorch that can use it with this driver, the best first, such as `cu130`.
    pub builds: Vec<String>,
    /// The builds that cannot use this GPU, each with the reason.
    pub obstacles: BTreeMap<String, String>,
    /// Index among the GPUs that this process sees.
    pub ordinal: usize,
    /// Whether its memory is the host's, as on a GB10.
    pub shares_host_memory: bool,
    /// Its UUID in hexadecimal digits.
    pub uuid: String,
    pub chip: Chip,
    pub links: Links,
    /// Whether another run has claimed it.
    #[serde(skip)]
    pub is_claimed: bool,
}

/// The figures that a GPU's speed follows from. Each is 0 if the driver does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Chip {
    pub multiprocessors: u32,
    pub clock_khz: u32,
    pub memory_clock_khz: u32,
    /// Width of the memory bus.
    pub bus_bits: u32,
}

/// A GPU's connections. Each number is 0 if NVML does not report it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Links {
    /// The number of active NVLinks.
    pub nvlinks: u32,
    /// UUIDs of the visible GPUs that it reaches through them.
    pub nvlink_peers: Vec<String>,
    pub pcie_generation: u32,
    pub pcie_lanes: u32,
}

impl Gpu {
    /// Whether it is an A100 or newer. A T4 or a V100 computes no faster in bf16 than in f32.
    pub fn has_bf16(&self) -> bool {
        self.capability >= (8, 0)
    }

    /// Whether some build of libtorch can use it, and `LIBTORCH` names none that is known to fail.
    pub fn is_usable(&self) -> bool {
        !self.builds.is_empty() && !Libtorch::named_build().is_some_and(|build| self.obstacles.contains_key(&build))
    }

    /// Whether NVLink connects it with all other GPUs of a set.
    pub fn reaches_by_nvlink(&self, set: &[Gpu]) -> bool {
        let is_reached = |other: &Gpu| other.ordinal == self.ordinal || self.links.nvlink_peers.contains(&other.uuid);
        self.links.nvlinks > 0 && set.iter().all(is_reached)
    }

    /// Bytes that other processes and the driver hold.
    pub fn held(&self) -> u64 {
        self.memory.saturating_sub(self.free)
    }

    /// Whether no run has claimed it, and other processes hold next to none of its memory.
    pub fn is_idle(&self) -> bool {
        !self.is_claimed && self.held() <= RESERVED_BYTES.min(self.memory / 2)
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
    let mut last = LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner);
    let snapshot =
        last.get_or_insert_with(|| Snapshot { probe: ask_driver(), claims: claims::by_gpu(), prefers_bf16: false });

    let mut probe = snapshot.probe.clone();
    for gpu in &mut probe.gpus {
        if let Some(claimed) = snapshot.claims.get(&gpu.uuid) {
            gpu.is_claimed = true;
            gpu.free = gpu.free.min(gpu.memory.saturating_sub(*claimed));
        }
    }
    probe
}

/// Replaces the claims of the last probe with those that there are now.
pub(super) fn read_claims_again() {
    if let Some(snapshot) = LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).as_mut() {
        snapshot.claims = claims::by_gpu();
    }
}

/// Puts the GPUs with bf16 first in [`by_preference`], until the next [`forget`].
pub fn prefer_bf16() {
    if let Some(snapshot) = LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).as_mut() {
        snapshot.prefers_bf16 = true;
    }
}

/// Discards the last probe, whose free memory is out of date.
pub fn forget() {
    LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).take();
}

/// Lists the GPUs visible to this process.
pub fn all() -> Vec<Gpu> {
    probe().gpus
}

/// Lists the GPUs in the order in which a run takes them. Those with the most room come first, and of those the fastest.
pub fn by_preference() -> Vec<Gpu> {
    let mut gpus = all();
    let prefers_bf16 =
        LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner).as_ref().is_some_and(|last| last.prefers_bf16);
    gpus.sort_by_cached_key(|gpu| {
        // A card without bf16 holds half as many weights. Cards of one nominal size differ by some megabytes.
        let bytes = if gpu.is_idle() { gpu.memory } else { gpu.free };
        let room_in_gib = (bytes / if gpu.has_bf16() { 1 } else { 2 } + (1 << 29)) >> 30;
        let free_if_busy = if gpu.is_idle() { u64::MAX } else { gpu.free };
        let kind = (gpu.is_usable(), prefers_bf16 && gpu.has_bf16());
        (Reverse((kind, room_in_gib, free_if_busy, gpu_spec::flops(gpu) as u64)), gpu.name.clone())
    });
    gpus
}

/// Whether this machine has GPUs with bf16 and GPUs without, so that the default dtype depends on the choice among them.
pub fn differ_in_dtype() -> bool {
    let gpus = all();
    gpus.iter().any(Gpu::has_bf16) && !gpus.iter().all(Gpu::has_bf16)
}

/// Whether one build of libtorch can use all of these GPUs.
pub fn have_common_build(gpus: &[Gpu]) -> bool {
    let mut builds = gpus.iter().take(1).flat_map(|first| &first.builds);
    gpus.iter().all(Gpu::is_usable) && builds.any(|build| gpus.iter().all(|gpu| gpu.builds.contains(build)))
}

/// Counts GPUs by product: `2 × NVIDIA GeForce RTX 4090 and 1 × NVIDIA GeForce RTX 3090`.
pub fn products(gpus: &[Gpu]) -> String {
    let is_first_of_name = |(index, gpu): &(usize, &Gpu)| gpus[..*index].iter().all(|other| other.name != gpu.name);
    let counted = gpus
        .iter()
        .enumerate()
        .filter(is_first_of_name)
        .map(|(_, gpu)| format!("{} × {}", gpus.iter().filter(|other| other.name == gpu.name).count(), gpu.name));
    Vec::from_iter(counted).join(" and ")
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

/// Explains why [`all`] is empty.
pub fn why_none() -> String {
    probe().failure.unwrap_or_else(|| "NVIDIA's driver is missing, or lists no GPU on this machine".into())
}

/// A GPU of other machines, of which only the builds that it can use are known. They follow from its driver's CUDA version
/// and its compute capability.
pub fn described(cuda: &str, capability: &str) -> Result<Gpu> {
    let output = script::run(SCRIPT, |command| command.args([cuda, capability]));
    let answer = script::answer(output).and_then(|json| serde_json::from_str(&json).map_err(|e| e.to_string()));
    let (builds, obstacles) = answer.map_err(|reason| {
        Error::usage(format!("no libtorch was found for CUDA {cuda} and compute capability {capability}"), reason)
    })?;
    Ok(Gpu { builds, obstacles, ..Gpu::default() })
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
