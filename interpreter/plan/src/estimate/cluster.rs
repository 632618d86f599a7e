//! The devices that a plan is for.

use std::fmt;
use std::ops::Range;

use rlhf_graph::Dtype;
use serde::{Deserialize, Serialize};

use crate::estimate::profile::Profile;
use crate::flops::PeakFlops;
use crate::layout::MAX_DEVICES;

/// Identical machines, each with the same number of devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    /// Machines.
    pub nodes: usize,
    /// Devices per machine.
    pub devices: usize,
    /// The kind of device.
    pub device: DeviceSpec,
}

/// The specification of a device and its interconnects.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeviceSpec {
    /// `h100-80g`
    pub name: String,
    /// Peak FLOP/s of dense matmuls in bf16.
    pub flops: f64,
    /// Peak in f32 as a fraction of `flops`. A GPU's tensor cores take no f32.
    #[serde(default = "half")]
    pub f32_share: f64,
    /// Fraction of the peak that the large matmuls of a layer reach.
    pub efficiency: f64,
    /// Efficiency of the experts' grouped GEMMs, relative to dense matmuls.
    pub grouped_efficiency: f64,
    /// Efficiency of attention outside decoding, relative to dense matmuls.
    #[serde(default = "former_attention_efficiency")]
    pub attention_efficiency: f64,
    /// Bytes of memory.
    pub memory: u64,
    /// Memory bandwidth, bytes per second.
    pub bandwidth: f64,
    /// Fraction of that bandwidth that kernels reach when they stream weights or the KV cache.
    pub bandwidth_efficiency: f64,
    /// Efficiency of norms, activations and RoPE, relative to streaming.
    #[serde(default = "one")]
    pub elementwise_efficiency: f64,
    /// Fixed device time per kernel in seconds, in addition to its FLOPs and memory traffic.
    pub kernel: f64,
    /// Seconds that the host takes to launch a kernel outside a CUDA graph.
    pub launch: f64,
    /// Intra-node link.
    pub inside: Link,
    /// Devices that NVLink connects, where that is more than a machine's: those of a rack.
    pub rack: usize,
    /// Inter-node link.
    pub between: Link,
    /// Host-device bandwidth, bytes per second.
    pub host: f64,
    /// Bytes of host memory per device.
    pub host_memory: u64,
    /// Bytes per second that a machine reads from or writes to its storage.
    pub disk: f64,
    /// Bytes of memory that a rank takes before it holds a model.
    #[serde(default)]
    pub process: u64,
    /// Measurements on such a device, which take precedence over the specification.
    #[serde(default)]
    pub profile: Option<Profile>,
    /// Present if this describes GPUs that a driver has reported. `name` is then only the closest known device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported: Option<ReportedGpus>,
}

/// The origin of the figures in a [`DeviceSpec`] of real GPUs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedGpus {
    /// The products with their numbers, if they are not all the known device: `2 × NVIDIA GeForce RTX 3090`.
    pub products: Option<String>,
    /// The speeds and the link that a forecast assumes, each with its source.
    pub assumptions: String,
    /// Whether the peak is that of every card, and no guess.
    pub is_peak_known: bool,
}

fn half() -> f64 {
    0.5
}

fn one() -> f64 {
    1.0
}

/// The value for all devices in runs that do not store one.
fn former_attention_efficiency() -> f64 {
    0.6
}

/// An interconnect between devices.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// Bytes per second that one device sends, while the others send, too.
    pub bandwidth: f64,
    /// Latency of a small message, in seconds.
    pub latency: f64,
}

impl Link {
    /// The latencies that a small all-gather among `size` ranks takes. NCCL uses trees for small messages.
    pub fn steps(size: usize) -> f64 {
        (size as f64).log2().ceil()
    }
}

const GB: f64 = 1e9;
const MIB: f64 = (1 << 20) as f64;
const GIGABIT: f64 = GB / 8.0;

/// Known devices: bytes of memory, bf16 and f32 TFLOP/s, memory bandwidth in GB/s, the bandwidths of NVLink (one direction, as
/// all-reduces reach it), of the network and of the host link in GB/s, host memory per device in GB, and the number of
/// multiprocessors.
///
/// Memory is the total that `nvidia-smi` reports; the "GB" of a product's name are nearer to GiB, less what ECC takes.
/// Peaks are the vendor's for dense matmuls; the network is one 200 Gb/s (Ampere) or 400 Gb/s adapter per device. The first six
/// have PCIe in place of NVLink; their links and hosts are assumptions.
#[rustfmt::skip]
const KINDS: [(&str, [f64; 9], Efficiency); 16] = [
    ("t4", [15360.0 * MIB, 8.1, 8.1, 320.0, 6.0, 3.125, 10.0, 16.0, 40.0], LOW_POWER),
    ("l4", [23034.0 * MIB, 121.0, 30.3, 300.0, 12.0, 3.125, 20.0, 48.0, 58.0], LOW_POWER),
    ("a10", [23028.0 * MIB, 125.0, 31.2, 600.0, 12.0, 3.125, 20.0, 48.0, 72.0], LOW_POWER),
    ("l40s", [46068.0 * MIB, 362.0, 91.6, 864.0, 12.0, 3.125, 20.0, 96.0, 142.0], LOW_POWER),
    ("rtx4090", [24564.0 * MIB, 165.2, 82.6, 1008.0, 12.0, 3.125, 20.0, 48.0, 128.0], AMPERE),
    ("rtx5090", [32607.0 * MIB, 209.5, 104.8, 1792.0, 24.0, 3.125, 45.0, 64.0, 170.0], AMPERE),
    ("a100-40g", [40960.0 * MIB, 312.0, 19.5, 1555.0, 230.0, 25.0, 20.0, 125.0, 108.0], AMPERE),
    ("a100-80g", [81920.0 * MIB, 312.0, 19.5, 2039.0, 230.0, 25.0, 20.0, 125.0, 108.0], AMPERE),
    ("a800", [81920.0 * MIB, 312.0, 19.5, 2039.0, 160.0, 25.0, 20.0, 125.0, 108.0], AMPERE),
    ("h20", [97871.0 * MIB, 148.0, 44.0, 4000.0, 360.0, 50.0, 45.0, 250.0, 78.0], H20),
    ("h100-80g", [81559.0 * MIB, 989.0, 67.0, 3350.0, 360.0, 50.0, 45.0, 250.0, 132.0], HOPPER),
    ("h800", [81559.0 * MIB, 989.0, 67.0, 3350.0, 160.0, 50.0, 45.0, 250.0, 132.0], HOPPER),
    ("h200", [143771.0 * MIB, 989.0, 67.0, 4800.0, 360.0, 50.0, 45.0, 250.0, 132.0], HOPPER),
    ("b200", [183359.0 * MIB, 2250.0, 75.0, 8000.0, 720.0, 50.0, 45.0, 250.0, 148.0], BLACKWELL),
    ("gb200", [189471.0 * MIB, 2500.0, 80.0, 8000.0, 720.0, 50.0, 150.0, 240.0, 148.0], BLACKWELL),
    // A core with AVX-512: bf16 through AMX or vector instructions, and a share of the memory.
    ("cpu", [8.0 * GB, 0.2, 0.1, 10.0, 2.0, 1.0, 10.0, 8.0, 0.0], CPU),
];

/// The speed of a generation's tensor cores in real layers.
#[derive(Clone, Copy)]
struct Efficiency {
    /// [`DeviceSpec::efficiency`].
    matmul: f64,
    /// [`DeviceSpec::attention_efficiency`].
    attention: f64,
}

// The constants of GPUs come from the kernel times of the fitted jobs in `tests/it/measured.rs`, which ran on one H200. Other
// generations are scaled by their best matmuls, which reach 87 % of the peak on an A100, 80 % on an H100 and 73 % on a GB200
// (Bekman, Machine Learning Engineering).

/// FlashAttention 2 does not use the matrix instructions that Hopper introduced.
const HOPPER: Efficiency = Efficiency { matmul: 0.72, attention: 0.43 };
/// FlashAttention 2 reaches 50 to 73 % of an A100's peak (Dao, 2023). GeForce cards are assumed to be alike.
const AMPERE: Efficiency = Efficiency { matmul: HOPPER.matmul * 0.87 / 0.80, attention: 0.8 };
/// Attention is assumed to be as fast per multiprocessor as on Hopper.
const BLACKWELL: Efficiency = Efficiency { matmul: HOPPER.matmul * 0.73 / 0.80, attention: 0.23 };
/// An assumption: the H20 has few tensor cores for its memory, and keeps them busy.
const H20: Efficiency = Efficiency { matmul: 0.85, ..AMPERE };
/// An assumption: the power limit of a server's PCIe card lowers its clock under load.
const LOW_POWER: Efficiency = Efficiency { matmul: 0.6, ..AMPERE };
const CPU: Efficiency = Efficiency { matmul: 0.55, attention: 0.6 };

/// [`DeviceSpec::grouped_efficiency`]: the mean over the forward pass and both gradients.
const GROUPED_EFFICIENCY: f64 = 0.65;
/// [`DeviceSpec::bandwidth_efficiency`]: that of a large copy.
const BANDWIDTH_EFFICIENCY: f64 = 0.87;
/// [`DeviceSpec::elementwise_efficiency`]. It includes the copies around attention.
const ELEMENTWISE_EFFICIENCY: f64 = 0.35;
/// [`DeviceSpec::kernel`]: the mean over a decode step's kernels, with the gaps between them.
const KERNEL: f64 = 4.2e-6;

/// [`DeviceSpec::launch`]: calling one of libtorch's operators takes 2 to 7 µs on a CPU, and the driver as much again.
const LAUNCH: f64 = 15e-6;

impl DeviceSpec {
    /// Looks up a known device by name.
    pub fn named(name: &str) -> Option<DeviceSpec> {
        let (name, [memory, flops, f32_flops, bandwidth, inside, between, host, host_memory, _], efficiency) =
            KINDS.into_iter().find(|(known, ..)| *known == name)?;
        let link = |bandwidth: f64, latency: f64| Link { bandwidth: bandwidth * GB, latency };

        let gpu = DeviceSpec {
            name: name.into(),
            flops: flops * 1e12,
            f32_share: f32_flops / flops,
            efficiency: efficiency.matmul,
            grouped_efficiency: GROUPED_EFFICIENCY,
            attention_efficiency: efficiency.attention,
            memory: memory as u64,
            bandwidth: bandwidth * GB,
            bandwidth_efficiency: BANDWIDTH_EFFICIENCY,
            elementwise_efficiency: ELEMENTWISE_EFFICIENCY,
            kernel: KERNEL,
            launch: LAUNCH,
            inside: link(inside, 4e-6),
            rack: if name == "gb200" { 72 } else { 1 },
            between: link(between, 10e-6),
            host: host * GB,
            host_memory: (host_memory * GB) as u64,
            disk: 2.0 * GB,
            // The CUDA context and library workspaces.
            process: 700 << 20,
            profile: None,
            reported: None,
        };
        if !gpu.is_host() {
            return Some(gpu);
        }

        Some(DeviceSpec {
            grouped_efficiency: 1.0,
            bandwidth_efficiency: 1.0,
            elementwise_efficiency: 1.0,
            kernel: 0.0,
            launch: 2e-6,
            disk: 0.5 * GB,
            // The free memory already accounts for the process.
            process: 0,
            ..gpu
        })
    }

    /// Looks up the known device that a GPU is, given its product name, such as `NVIDIA H100 80GB HBM3`, its bytes of memory,
    /// and its multiprocessors if those are known. A smaller variant, such as a laptop's GPU or a MIG instance, is none.
    pub fn like(product: &str, memory: u64, multiprocessors: Option<u32>) -> Option<DeviceSpec> {
        let product = product.to_lowercase();
        let has_word = |word: &str| product.split([' ', '-']).any(|part| part == word);
        let candidates = KINDS.iter().filter(|(name, [.., known_multiprocessors], _)| {
            let model = name.split('-').next().unwrap_or(name);
            let is_whole = multiprocessors.is_none_or(|count| f64::from(count) >= *known_multiprocessors);
            *name != DeviceSpec::HOST && has_word(model.trim_start_matches("rtx")) && is_whole
        });
        let (name, ..) = candidates.min_by_key(|(_, [known_memory, ..], _)| memory.abs_diff(*known_memory as u64))?;
        DeviceSpec::named(name)
    }

    /// The peak of a GPU, unless it is only assumed.
    pub fn peak_flops(&self) -> Option<PeakFlops> {
        let is_known = !self.is_host() && self.reported.as_ref().is_none_or(|reported| reported.is_peak_known);
        is_known.then_some(PeakFlops { bf16: self.flops, f32: self.flops * self.f32_share })
    }

    /// The kind whose devices are a machine's own cores.
    pub const HOST: &str = "cpu";

    /// `count` CPU cores as one device.
    pub fn cores(count: f64) -> DeviceSpec {
        // `KINDS` has a row for the host.
        let mut device = DeviceSpec::named(DeviceSpec::HOST).expect("a kind");
        device.flops *= count;
        device.bandwidth *= count;
        device
    }

    /// Whether the device's memory is host memory: nothing can be offloaded, and checkpoints are gathered there.
    pub fn is_host(&self) -> bool {
        self.name == DeviceSpec::HOST
    }

    /// Whether bf16 is no faster than f32, as on GPUs before the A100.
    pub fn lacks_bf16(&self) -> bool {
        self.f32_share >= 1.0
    }

    /// The dtype of models that declare none.
    pub fn default_dtype(&self) -> Dtype {
        if self.is_host() || self.lacks_bf16() { Dtype::F32 } else { Dtype::Bf16 }
    }

    /// The names of all known devices.
    pub fn names() -> String {
        KINDS.map(|(name, ..)| name).join(", ")
    }
}

impl Cluster {
    /// Parses `2x8:h100-80g`, `8:a100-80g` or `h200`: machines, devices per machine, and their kind. A suffix such as
    /// `@200gbps` sets [`Cluster::network_gbps`]. The error suggests a valid form.
    pub fn read(text: &str) -> Result<Cluster, String> {
        let Some((devices, network)) = text.split_once('@') else {
            return Cluster::read_devices(text);
        };

        let mut cluster = Cluster::read_devices(devices)?;
        let gbps = network.to_lowercase().strip_suffix("gbps").and_then(|number| number.parse::<f64>().ok());
        let gbps = gbps.filter(|gbps| gbps.is_normal() && *gbps > 0.0).ok_or_else(|| {
            format!("`@{network}` is not the bandwidth of all network cards of a machine, such as `@200gbps`")
        })?;
        cluster.device.between.bandwidth = gbps * GIGABIT / cluster.devices as f64;
        Ok(cluster)
    }

    fn read_devices(text: &str) -> Result<Cluster, String> {
        let is_size = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit() || c == 'x');
        let (sizes, kind) = match text.split_once(':') {
            Some(parts) => parts,
            None if is_size(text) => {
                return Err(format!("the device kind is missing, as in `{text}:h200`"));
            }
            None => ("1", text),
        };
        let device = DeviceSpec::named(kind)
            .ok_or_else(|| format!("unknown device `{kind}`; known devices: {}", DeviceSpec::names()))?;

        let (nodes, devices) = sizes.split_once('x').unwrap_or(("1", sizes));
        let number = |text: &str| match text.parse::<usize>() {
            Ok(0) => Err(format!("`{sizes}` has no devices")),
            Ok(number) => Ok(number),
            Err(_) => Err(format!("`{sizes}` is not `NODES x DEVICES`, such as 2x8")),
        };
        let nodes = number(nodes)?;
        let devices = number(devices)?;
        if nodes.saturating_mul(devices) > MAX_DEVICES {
            return Err(format!("`{sizes}` is more than {MAX_DEVICES} devices"));
        }
        Ok(Cluster { nodes, devices, device })
    }

    /// The cluster's name in messages. GPUs that are no known device go by their product names.
    pub fn title(&self) -> String {
        match self.device.reported.as_ref().and_then(|reported| reported.products.as_ref()) {
            Some(products) if self.nodes == 1 => products.clone(),
            Some(products) => format!("{} machines with {products}", self.nodes),
            None => self.to_string(),
        }
    }

    /// Whether forecasts have been compared with runs on such a cluster.
    pub fn is_confirmed(&self) -> bool {
        self.ranks() == 1 && self.device.name == "h200"
    }

    /// Total number of devices.
    pub fn ranks(&self) -> usize {
        self.nodes * self.devices
    }

    /// Gb/s that one machine can send to the others: over its network adapters, or over NVLink if all are in one rack.
    pub fn network_gbps(&self) -> f64 {
        self.link(&(0..self.ranks())).bandwidth * self.devices as f64 / GIGABIT
    }

    /// Bytes of one machine's host memory.
    pub fn host_memory(&self) -> u64 {
        self.device.host_memory.saturating_mul(self.devices as u64)
    }

    /// The slowest link within a range of devices.
    pub fn link(&self, devices: &Range<usize>) -> Link {
        if self.is_one_domain(devices) { self.device.inside } else { self.device.between }
    }

    /// Devices of an NVLink domain: a machine, or the whole machines of a rack.
    pub fn domain(&self) -> usize {
        (self.device.rack / self.devices).max(1) * self.devices
    }

    /// Whether a range of devices lies in one NVLink domain.
    pub fn is_one_domain(&self, devices: &Range<usize>) -> bool {
        devices.start / self.domain() == devices.end.saturating_sub(1) / self.domain()
    }
}

/// The form that [`Cluster::read`] parses.
impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}x{}:{}", self.nodes, self.devices, self.device.name)
    }
}

/// The source of a forecast's times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Basis {
    /// The device's specification.
    Estimated,
    /// A profile of such a device.
    Measured,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_spec_is_found_by_product_name() {
        for (product, kind) in [
            ("Tesla T4", Some("t4")),
            ("NVIDIA L4", Some("l4")),
            ("NVIDIA L40S", Some("l40s")),
            ("NVIDIA A10", Some("a10")),
            ("NVIDIA A100-SXM4-80GB", Some("a100-80g")),
            ("NVIDIA GeForce RTX 4090", Some("rtx4090")),
            ("NVIDIA GeForce RTX 3090", None),
        ] {
            assert_eq!(DeviceSpec::like(product, 80 << 30, None).map(|device| device.name).as_deref(), kind);
        }
    }

    #[test]
    fn device_spec_tells_the_variants_of_a_product_apart() {
        let kind = |product, gib: u64, count| DeviceSpec::like(product, gib << 30, Some(count)).map(|kind| kind.name);
        assert_eq!(kind("NVIDIA A100-PCIE-40GB", 40, 108).as_deref(), Some("a100-40g"));
        assert_eq!(kind("NVIDIA H100 PCIe", 80, 114), None);
        assert_eq!(kind("NVIDIA GeForce RTX 4090 Laptop GPU", 16, 76), None);
        assert_eq!(kind("NVIDIA A100-SXM4-80GB MIG 2g.20gb", 20, 28), None);
    }
}
