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

        releases.best_build(&common).ok_or_else(|| {
            let own = releases.default_build().name;
            let obstacle = gpus.iter().find_map(|gpu| gpu.obstacles.get(own)).map_or("does not fit", String::as_str);
            let rebuild = Releases::all().best_build(&common).map_or(String::new(), |build| {
                let release = build.release.name();
                format!("set RLHF_LIBTORCH_RELEASE={release}, and install rlhf again or run `./rlhf` in a clone\n")
            });
            let message = format!("rlhf was built against libtorch {releases}, whose build {own} {obstacle}");
            Error::failed(message, format!("{rebuild}{USE_THE_CPU}"))
        })
    }
}
