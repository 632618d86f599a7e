//! The devices that a job's libtorch must support, and the build to download for them.

use std::collections::BTreeSet;

use rlhf_plan::job::DeviceType;

use super::releases::{Build, Releases};
use crate::hardware::gpus::{self, Gpu};
use crate::{Error, Result};

const USE_THE_CPU: &str = "`--device cpu` runs the same program on the CPU";

/// The devices that a libtorch must support.
#[derive(Clone, Debug)]
pub enum Target {
    /// CPUs, for which any build will do.
    Cpu,
    /// Some GPUs of this machine.
    Gpus(Vec<Gpu>),
    /// The GPUs of other machines, whose driver cannot be asked.
    RemoteGpus,
}

impl Target {
    /// The devices that `ranks` ranks use on this machine.
    pub fn local(device: DeviceType, ranks: usize) -> Target {
        match device {
            DeviceType::Cpu => Target::Cpu,
            DeviceType::Cuda => Target::Gpus(gpus::all().into_iter().take(ranks).collect()),
        }
    }

    /// Chooses the build to download among those of `releases`.
    pub fn best_build(&self, releases: &Releases) -> Result<Build> {
        let gpus = match self {
            Target::Cpu => return Ok(releases.small_build()),
            // If a login node has a GPU, its driver is the best guess for that of the others.
            Target::RemoteGpus => {
                return Target::local(DeviceType::Cuda, 1).best_build(releases).or(Ok(releases.default_build()));
            }
            Target::Gpus(gpus) => gpus,
        };

        let unusable = |reason: String| Error::failed(format!("no GPU can be used: {reason}"), USE_THE_CPU);
        let first = gpus.first().ok_or_else(|| unusable(gpus::why_none()))?;
        let mut common = first.builds.clone();
        common.retain(|build| gpus.iter().all(|gpu| gpu.builds.contains(build)));
        if common.is_empty() {
            let obstacles = BTreeSet::from_iter(gpus.iter().flat_map(|gpu| &gpu.obstacles));
            let reasons = Vec::from_iter(obstacles.iter().map(|(build, reason)| format!("{build} {reason}")));
            return Err(unusable(format!("no build of libtorch fits: {}", reasons.join("; "))));
        }
        choose_build(releases, &common)
    }
}

/// Chooses the build for other machines, from their driver's CUDA version and their compute capability.
pub fn build_for(releases: &Releases, cuda: &str, capability: &str) -> Result<Build> {
    choose_build(releases, &gpus::builds_for(cuda, capability)?)
}

/// Chooses among the builds that the GPUs and their driver can use. If `releases` have none, the error names one that has.
fn choose_build(releases: &Releases, usable: &[String]) -> Result<Build> {
    releases.best_build(usable).ok_or_else(|| {
        let message = format!(
            "rlhf was built against libtorch {releases}, but the GPU and its driver need a build that this release lacks: {}",
            usable.join(" or ")
        );
        let rebuild = Releases::all().best_build(usable).map(|build| {
            format!("set RLHF_LIBTORCH_RELEASE={}, and install rlhf again or run `./rlhf` in a clone\n", build.release.name())
        });
        Error::failed(message, format!("{}{USE_THE_CPU}", rebuild.unwrap_or_default()))
    })
}
