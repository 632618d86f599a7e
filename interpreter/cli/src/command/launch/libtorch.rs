//! The libtorch of a job whose nodes share this machine's files. It is fetched and tested before the job waits in a queue.
//!
//! The job is not tied to it: each node takes the first libtorch that suits its own driver.

use rlhf_driver::launch::{Libtorch, Target, supported_releases};
use rlhf_driver::{DeviceType, Result};

use super::ClusterJob;
use crate::args::ClusterRun;
use crate::output;

/// Finds or downloads the libtorch of a job that is about to be submitted.
pub fn prepare(cluster: &ClusterRun, job: &ClusterJob) -> Result<()> {
    let target = target(job);
    let torch = Libtorch::find(&target, &supported_releases())?;

    if matches!(target, Target::RemoteGpus) && !cluster.run.output.quiet {
        let version = torch.version.map_or(String::new(), |version| format!(" {version}"));
        output::err(&format!(
            "libtorch{version} is ready; if the nodes' driver needs another build, `rlhf setup --cuda VERSION` adds it\n"
        ));
    }
    Ok(())
}

/// Warns if the GPUs of a printed job would lack a libtorch. The script may be meant for another machine, so nothing is downloaded.
pub fn warn_if_missing(job: &ClusterJob) {
    if matches!(target(job), Target::Cpu) {
        return;
    }

    match Libtorch::installed(&Target::RemoteGpus, &supported_releases()) {
        Ok(Some(_)) => {}
        Ok(None) => output::err("warning: the nodes will download libtorch; `rlhf setup --cuda VERSION` does it now\n"),
        Err(error) => output::err(&format!("warning: {error}\n")),
    }
}

fn target(job: &ClusterJob) -> Target {
    match job.allocation.device {
        DeviceType::Cuda => Target::RemoteGpus,
        DeviceType::Cpu => Target::Cpu,
    }
}
