//! The devices that a plan is for.

use std::fmt;
use std::ops::Range;

use rlhf_graph::Dtype;
use serde::{Deserialize, Serialize};

use crate::estimate::profile::Profile;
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
    /// Bytes of memory.
    pub memory: u64,
    /// Memory bandwidth, bytes per second.
    pub bandwidth: f64,
    /// Fraction of that bandwidth that kernels reach.
    pub bandwidth_efficiency: f64,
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
}

fn half() -> f64 {
    0.5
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
/// all-reduces reach it), of the network and of the host link in GB/s, host memory per device in GB, and the efficiency of matmuls.
///
/// Memory is the total that `nvidia-smi` reports; the "GB" of a product's name are nearer to GiB, less what ECC takes.
/// Peaks are the vendor's for dense matmuls; the network is one 200 Gb/s (Ampere) or 400 Gb/s adapter per device. The first six
/// have PCIe in place of NVLink; their links, hosts and efficiency are assumptions, since no published step has calibrated them.
#[rustfmt::skip]
const KINDS: [(&str, [f64; 9]); 16] = [
    ("t4", [15360.0 * MIB, 8.1, 8.1, 320.0, 6.0, 3.125, 10.0, 16.0, AMPERE]),
    ("l4", [23034.0 * MIB, 121.0, 30.3, 300.0, 12.0, 3.125, 20.0, 48.0, AMPERE]),
    ("a10", [23028.0 * MIB, 125.0, 31.2, 600.0, 12.0, 3.125, 20.0, 48.0, AMPERE]),
    ("l40s", [46068.0 * MIB, 362.0, 91.6, 864.0, 12.0, 3.125, 20.0, 96.0, AMPERE]),
    ("rtx4090", [24564.0 * MIB, 165.2, 82.6, 1008.0, 12.0, 3.125, 20.0, 48.0, AMPERE]),
    ("rtx5090", [32607.0 * MIB, 209.5, 104.8, 1792.0, 24.0, 3.125, 45.0, 64.0, AMPERE]),
    ("a100-40g", [40960.0 * MIB, 312.0, 19.5, 1555.0, 230.0, 25.0, 20.0, 125.0, AMPERE]),
    ("a100-80g", [81920.0 * MIB, 312.0, 19.5, 2039.0, 230.0, 25.0, 20.0, 125.0, AMPERE]),
    ("a800", [81920.0 * MIB, 312.0, 19.5, 2039.0, 160.0, 25.0, 20.0, 125.0, AMPERE]),
    ("h20", [97871.0 * MIB, 148.0, 44.0, 4000.0, 360.0, 50.0, 45.0, 250.0, H20]),
    ("h100-80g", [81559.0 * MIB, 989.0, 67.0, 3350.0, 360.0, 50.0, 45.0, 250.0, HOPPER]),
    ("h800", [81559.0 * MIB, 989.0, 67.0, 3350.0, 160.0, 50.0, 45.0, 250.0, HOPPER]),
    ("h200", [143771.0 * MIB, 989.0, 67.0, 4800.0, 360.0, 50.0, 45.0, 250.0, HOPPER]),
    ("b200", [183359.0 * MIB, 2250.0, 75.0, 8000.0, 720.0, 50.0, 45.0, 250.0, BLACKWELL]),
    ("gb200", [189471.0 * MIB, 2500.0, 80.0, 8000.0, 720.0, 50.0, 150.0, 240.0, BLACKWELL]),
    // A core with AVX-512: bf16 through AMX or vector instructions, and a share of the memory.
    ("cpu", [8.0 * GB, 0.2, 0.1, 10.0, 2.0, 1.0, 10.0, 8.0, 0.55]),
];

// The constants of GPUs, calibrated on the published steps that `bench/yardstick` lists as its calibration set. Those are
// steps of other systems, so the constants include their overheads.

/// [`DeviceSpec::efficiency`], by generation. The H20 has few tensor cores for its memory, and keeps them busy.
const AMPERE: f64 = 0.45;
const HOPPER: f64 = 0.42;
const H20: f64 = 0.7;
/// No step on Blackwell is in the calibration set. The best matmuls reach 73 % of the peak on a GB200 and 80 % on an H100
/// (Bekman, Machine Learning Engineering).
const BLACKWELL: f64 = HOPPER * 0.73 / 0.80;
/// [`DeviceSpec::grouped_efficiency`].
const GROUPED_EFFICIENCY: f64 = 0.2;
/// [`DeviceSpec::bandwidth_efficiency`].
const BANDWIDTH_EFFICIENCY: f64 = 0.6;
/// [`DeviceSpec::kernel`].
const KERNEL: f64 = 14e-6;

/// [`DeviceSpec::launch`]: calling one of libtorch's operators takes 2 to 7 µs on a CPU, and the driver as much again.
const LAUNCH: f64 = 15e-6;

impl DeviceSpec {
    /// Looks up a known device by name.
    pub fn named(name: &str) -> Option<DeviceSpec> {
        let (name, [memory, flops, f32_flops, bandwidth, inside, between, host, host_memory, efficiency]) =
            KINDS.into_iter().find(|(known, _)| *known == name)?;
        let link = |bandwidth: f64, latency: f64| Link { bandwidth: bandwidth * GB, latency };

        let gpu = DeviceSpec {
            name: name.into(),
            flops: flops * 1e12,
            f32_share: f32_flops / flops,
            efficiency,
            grouped_efficiency: GROUPED_EFFICIENCY,
            memory: memory as u64,
            bandwidth: bandwidth * GB,
            bandwidth_efficiency: BANDWIDTH_EFFICIENCY,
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
        };
        if !gpu.is_host() {
            return Some(gpu);
        }

        Some(DeviceSpec {
            grouped_efficiency: 1.0,
            bandwidth_efficiency: 1.0,
            kernel: 0.0,
            launch: 2e-6,
            disk: 0.5 * GB,
            // The free memory already accounts for the process.
            process: 0,
            ..gpu
        })
    }

    /// Looks up a known device by its product name, such as `NVIDIA H100 80GB HBM3`.
    pub fn like(product: &str) -> Option<DeviceSpec> {
        let product = product.to_lowercase();
        let has_word = |word: &str| product.split([' ', '-']).any(|part| part == word);
        let (name, _) = KINDS.iter().rev().find(|(name, _)| {
            let model = name.split('-').next().unwrap_or(name);
            *name != DeviceSpec::HOST && has_word(model.trim_start_matches("rtx"))
        })?;
        DeviceSpec::named(name)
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
        KINDS.map(|(name, _)| name).join(", ")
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
            assert_eq!(DeviceSpec::like(product).map(|device| device.name).as_deref(), kind);
        }
    }
}
