//! The devices that a plan is for.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::estimate::profile::Profile;
use crate::layout::MAX_DEVICES;

/// Machines that are alike, each with as many devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    /// Machines.
    pub nodes: usize,
    /// Devices of each.
    pub devices: usize,
    /// What a device is.
    pub device: DeviceSpec,
}

/// A device, and how it reaches others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeviceSpec {
    /// `h100-80g`
    pub name: String,
    /// Floating-point operations a second of dense matrix products in bf16.
    pub flops: f64,
    /// The speed in f32 as a part of that. A GPU's tensor cores take no f32.
    #[serde(default = "half")]
    pub f32_share: f64,
    /// The part of them that the large products of a layer reach.
    pub efficiency: f64,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes per second from and to it.
    pub bandwidth: f64,
    /// Seconds that the host needs to start the operations of one layer, which the device cannot undercut.
    pub launch: f64,
    /// The same for an operation in which several devices take part.
    pub meet: f64,
    /// To devices of the same machine.
    pub inside: Link,
    /// To devices of other machines.
    pub between: Link,
    /// Bytes per second from and to the memory of the host.
    pub host: f64,
    /// Bytes of memory that a rank takes before it holds a model.
    #[serde(default)]
    pub process: u64,
    /// What was measured on such a device, which then counts more than the numbers above.
    #[serde(default)]
    pub profile: Option<Profile>,
}

fn half() -> f64 {
    0.5
}

/// A way between devices.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// Bytes per second that one device sends, while the others send, too.
    pub bandwidth: f64,
    /// Seconds until a small message is there.
    pub latency: f64,
}

const GB: f64 = 1e9;

/// The kinds that are known by name: memory in GB, bf16 and f32 TFLOP/s, memory bandwidth in GB/s, and the bandwidths of
/// NVLink (one direction, as all-reduces reach it), of the network and of the host link in GB/s.
///
/// Peaks are the vendor's for dense products; the network is one 200 Gb/s (A100) or 400 Gb/s adapter a device.
const KINDS: [(&str, [f64; 7]); 5] = [
    ("a100-80g", [80.0, 312.0, 19.5, 2039.0, 230.0, 25.0, 20.0]),
    ("h100-80g", [80.0, 989.0, 67.0, 3350.0, 360.0, 50.0, 45.0]),
    ("h200", [141.0, 989.0, 67.0, 4800.0, 360.0, 50.0, 45.0]),
    ("b200", [180.0, 2250.0, 75.0, 8000.0, 720.0, 50.0, 45.0]),
    // A core with AVX-512: bf16 through AMX or vector instructions, and a share of the memory.
    ("cpu", [8.0, 0.2, 0.1, 10.0, 2.0, 1.0, 10.0]),
];

impl DeviceSpec {
    /// A kind that is known by name.
    pub fn named(name: &str) -> Option<DeviceSpec> {
        let (name, [memory, flops, f32_flops, bandwidth, inside, between, host]) =
            KINDS.into_iter().find(|(known, _)| *known == name)?;
        let link = |bandwidth: f64, latency: f64| Link {
            bandwidth: bandwidth * GB,
            latency,
        };
        Some(DeviceSpec {
            name: name.into(),
            flops: flops * 1e12,
            f32_share: f32_flops / flops,
            efficiency: 0.55,
            memory: (memory * GB) as u64,
            bandwidth: bandwidth * GB,
            // Decoding replays a captured graph, and long passes hide what is left.
            launch: 40e-6,
            meet: 5e-6,
            inside: link(inside, 8e-6),
            between: link(between, 20e-6),
            host: host * GB,
            // CUDA's context and the workspaces of its libraries; a processor's is in what the system has left.
            process: if name == DeviceSpec::HOST {
                0
            } else {
                700 << 20
            },
            profile: None,
        })
    }

    /// The known kind of a product as its maker names it, such as `NVIDIA H100 80GB HBM3`.
    pub fn like(product: &str) -> Option<DeviceSpec> {
        let product = product.to_lowercase();
        let (name, _) = KINDS.iter().find(|(name, _)| {
            let model = name.split('-').next().unwrap_or(name);
            *name != "cpu" && product.contains(model)
        })?;
        DeviceSpec::named(name)
    }

    /// The kind whose devices are a machine's own cores.
    pub const HOST: &str = "cpu";

    /// So many cores of a processor as one device.
    pub fn cores(count: f64) -> DeviceSpec {
        // It is in the table.
        let mut device = DeviceSpec::named(DeviceSpec::HOST).expect("a kind");
        device.flops *= count;
        device.bandwidth *= count;
        device
    }

    /// Whether its memory is the host's: nothing can leave it, and checkpoints are put together there.
    pub fn is_host(&self) -> bool {
        self.name == DeviceSpec::HOST
    }

    /// All names.
    pub fn names() -> String {
        KINDS.map(|(name, _)| name).join(", ")
    }
}

impl Cluster {
    /// Reads `2x8:h100-80g`, `8:a100-80g` or `h200`: machines, devices of each, and their kind. The error says
    /// what would do.
    pub fn read(text: &str) -> Result<Cluster, String> {
        let is_size =
            |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit() || c == 'x');
        let (sizes, kind) = match text.split_once(':') {
            Some(parts) => parts,
            None if is_size(text) => {
                return Err(format!("a kind of device is missing, as in `{text}:h200`"));
            }
            None => ("1", text),
        };
        let device = DeviceSpec::named(kind)
            .ok_or_else(|| format!("no device `{kind}`; there are {}", DeviceSpec::names()))?;
        let (nodes, devices) = sizes.split_once('x').unwrap_or(("1", sizes));
        let number = |text: &str| match text.parse::<usize>() {
            Ok(0) => Err(format!("`{sizes}` has no devices")),
            Ok(number) => Ok(number),
            Err(_) => Err(format!("`{sizes}` is not `NODES x DEVICES`, such as 2x8")),
        };
        let (nodes, devices) = (number(nodes)?, number(devices)?);
        if nodes.saturating_mul(devices) > MAX_DEVICES {
            return Err(format!("`{sizes}` is more than {MAX_DEVICES} devices"));
        }
        Ok(Cluster {
            nodes,
            devices,
            device,
        })
    }

    /// All devices.
    pub fn ranks(&self) -> usize {
        self.nodes * self.devices
    }

    /// The slowest link among neighbouring devices.
    pub fn link(&self, devices: &Range<usize>) -> Link {
        if self.is_one_machine(devices) {
            self.device.inside
        } else {
            self.device.between
        }
    }

    /// Whether neighbouring devices are in one machine.
    pub fn is_one_machine(&self, devices: &Range<usize>) -> bool {
        devices.start / self.devices == devices.end.saturating_sub(1) / self.devices
    }
}

/// As [`Cluster::read`] takes it.
impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}x{}:{}", self.nodes, self.devices, self.device.name)
    }
}

/// Where times come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Basis {
    /// From the device's description.
    Estimated,
    /// From a profile of such a device.
    Measured,
}
