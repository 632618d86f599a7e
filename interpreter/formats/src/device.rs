//! The kind of device, as jobs and manifests name it.

use serde::{Deserialize, Serialize};

/// The kind of device that ranks compute on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceType {
    /// The CPU.
    #[default]
    Cpu,
    /// NVIDIA GPUs, one per rank.
    Cuda,
}
