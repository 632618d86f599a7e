//! The job and the findings of `rlhf doctor`, which compares each optimised kernel with its fallback on this machine.
//!
//! A faulty kernel may crash or hang its process. So before each part of a check, the process reports a *provisional*
//! finding, which stands if nothing follows it.
//!
//! `rlhf doctor --json` prints one object. It has the version as `rlhf`, the `device`, the [`System`] as `system`, the
//! GPU's [`Peaks`] as `peaks` if they are known, a list of [`Finding`]s as `checks`, and the `fallbacks`.

use std::collections::BTreeMap;

use rlhf_graph::Dtype;
use serde::{Deserialize, Serialize};

use crate::device::DeviceType;

/// Seconds after which a check counts as hung. The first launch of a kernel includes its compilation.
pub const HANG_SECONDS: u64 = 60;

/// A request to check the kernels at some models' shapes, or the collectives.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DoctorJob {
    /// Directories with a `config.json`, each with the dtype to check in. No weights are read.
    pub models: Vec<(String, Dtype)>,
    /// The kind of device.
    pub device: DeviceType,
    /// CUDA ordinal of the GPU whose kernels are checked.
    pub gpu: usize,
    /// Threads of libtorch and of the kernels.
    pub threads: usize,
    /// Whether this is the short form before a run, which times only kernels that may be slower than their fallback.
    pub is_short: bool,
    /// The findings of the first checks, from processes that have died since.
    pub done: Vec<Finding>,
}

/// The software and the GPUs of a machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct System {
    /// Version of torch.
    pub torch: Option<String>,
    /// The newest CUDA version that the driver supports.
    pub driver: Option<String>,
    /// Version of NVRTC.
    pub nvrtc: Option<String>,
    /// Name and compute capability of each GPU that libtorch can use.
    pub gpus: Vec<String>,
    /// Missing requirements of a run on GPUs, one sentence each.
    pub missing: Vec<String>,
}

/// The highest speeds of a GPU, from its data sheet or derived from its chip.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Peaks {
    /// Memory bandwidth, in bytes per second.
    pub bandwidth: f64,
    /// FLOP/s of dense matrix products in bf16.
    pub bf16: f64,
    /// FLOP/s in f32, without tensor cores.
    pub f32: f64,
}

/// The floating-point operations of a kernel's matrix products. A multiply-add counts as two.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Flops {
    /// Their number.
    pub count: u64,
    /// The dtype of the factors.
    pub dtype: Dtype,
}

/// The result of one check on one model.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Finding {
    /// Name of the check.
    pub check: String,
    /// Name of the fast path that it judges; none for a collective that has no fallback.
    pub fast_path: Option<String>,
    /// The model's type and dtype, or the number of GPUs of a collective.
    pub subject: String,
    /// The outcome.
    pub verdict: Verdict,
    /// The largest difference, relative to the largest expected magnitude; none if it is not finite.
    pub error: Option<f64>,
    /// Time of the kernel, if it was timed. `rlhf doctor` times a GPU's kernels with CUDA events and a cold L2 cache.
    pub seconds: Option<f64>,
    /// Time of the fallback.
    pub fallback_seconds: Option<f64>,
    /// Bytes that the kernel has to move, if that bounds its speed.
    pub bytes: Option<u64>,
    /// Operations that the kernel has to compute, if that bounds its speed.
    pub flops: Option<Flops>,
    /// The result of [`Finding::share_of`] for the GPU that was checked; none for a collective.
    pub share_of_peak: Option<f64>,
    /// The CUDA kernels that the fast path launches and its fallback does not.
    pub kernels: Vec<String>,
    /// The reason why the check has no result.
    pub detail: Option<String>,
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The model does not use the kernel on this device.
    Unused,
    /// No comparison was possible: the fallback failed, or memory ran out.
    #[default]
    Unchecked,
    /// The results are equal within rounding.
    Agrees,
    /// The results agree, but the fallback is faster.
    Slower,
    /// The results differ.
    Disagrees,
    /// The kernel raised an error or ended its process.
    Failed,
    /// The check did not end within [`HANG_SECONDS`].
    Hung,
}

/// The reason why a run takes a fallback, in rising precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The fallback is faster.
    Slower,
    /// The user asked for it.
    Forced,
    /// The kernel disagreed, failed or hung.
    Faulty,
}

/// The fast paths that are switched off, by name.
pub type Fallbacks = BTreeMap<String, Reason>;

impl Verdict {
    /// Whether the kernel must not be used.
    pub fn is_faulty(self) -> bool {
        matches!(self, Verdict::Disagrees | Verdict::Failed | Verdict::Hung)
    }
}

impl Finding {
    /// The kernel's speed as a fraction of the peak that bounds it: that of its FLOPs if it has any, or else the bandwidth.
    pub fn share_of(&self, peaks: &Peaks) -> Option<f64> {
        let least_seconds = match self.flops {
            Some(Flops { count, dtype: Dtype::Bf16 }) => count as f64 / peaks.bf16,
            Some(Flops { count, dtype: Dtype::F32 }) => count as f64 / peaks.f32,
            None => self.bytes? as f64 / peaks.bandwidth,
        };
        Some(least_seconds / self.seconds?)
    }

    /// Completes a provisional finding whose check did not end in time.
    pub fn hung(self) -> Finding {
        Finding {
            verdict: match self.verdict {
                Verdict::Failed => Verdict::Hung,
                other => other,
            },
            ..self.because(format!("no result within {HANG_SECONDS} s"))
        }
    }

    /// Completes a provisional finding with the reason why its check has no result.
    pub fn because(self, detail: String) -> Finding {
        Finding { detail: Some(detail), ..self }
    }
}

/// The fast paths to switch off: those that are faulty for any model, or slower for some and faster for none.
pub fn fallbacks(findings: &[Finding]) -> Fallbacks {
    let reason = |name: &String| {
        let of_path = findings.iter().filter(|f| f.fast_path.as_ref() == Some(name));
        let verdicts: Vec<Verdict> = of_path.map(|finding| finding.verdict).collect();
        let is_slower = verdicts.contains(&Verdict::Slower) && !verdicts.contains(&Verdict::Agrees);
        if verdicts.iter().any(|verdict| verdict.is_faulty()) {
            Some((name.clone(), Reason::Faulty))
        } else if is_slower {
            Some((name.clone(), Reason::Slower))
        } else {
            None
        }
    };

    let names = findings.iter().filter_map(|f| f.fast_path.as_ref());
    names.filter_map(reason).collect()
}
