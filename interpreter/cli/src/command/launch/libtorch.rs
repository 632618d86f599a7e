//! The libtorch of a job whose nodes share this machine's files. It is fetched and tested before the job waits in a queue.
//!
//! The job is not tied to it: each node takes the first libtorch that suits its own driver.

use rlhf_driver::launch::{LIBTORCH, Libtorch, Target};
use rlhf_driver::run::requested_device;
use rlhf_driver::run_dir::resume::StoredRun;
use rlhf_driver::{DeviceType, Result, RunDir};

use crate::args::ClusterRun;
use crate::output;

/// Finds or downloads the libtorch of a job that is about to be submitted.
pub fn prepare(cluster: &ClusterRun) -> Result<()> {
    let target = target(cluster)?;
    let torch = Libtorch::find(&target)?;

    if matches!(target, Target::RemoteGpus) && !cluster.run.output.quiet {
        let version = torch.version.as_deref().unwrap_or(LIBTORCH);
        output::err(&format!(
            "libtorch {version} is ready; if the nodes' driver needs another build, `rlhf setup --cuda VERSION` adds it\n"
        ));
    }
    Ok(())
}

/// Warns if the GPUs of a printed job would lack a libtorch. The script may be meant for another machine, so nothing is downloaded.
pub fn warn_if_missing(cluster: &ClusterRun) -> Result<()> {
    if matches!(target(cluster)?, Target::Cpu) {
        return Ok(());
    }

    match Libtorch::installed(&Target::RemoteGpus) {
        Ok(Some(_)) => {}
        Ok(None) => output::err("warning: the nodes will download libtorch; `rlhf setup --cuda VERSION` does it now\n"),
        Err(error) => output::err(&format!("warning: {error}\n")),
    }
    Ok(())
}

fn target(cluster: &ClusterRun) -> Result<Target> {
    let run = &cluster.run;
    let given = run.device.map(Into::into).or(cluster.gpus.map(|_| DeviceType::Cuda));
    let resumed = run.resume.as_ref().or(run.out.as_ref().filter(|_| run.continues));
    let stored = || Some(StoredRun::read(&RunDir::new(resumed?)).ok()?.job.device);

    Ok(match requested_device(given.or_else(stored))? {
        Some(DeviceType::Cuda) => Target::RemoteGpus,
        Some(DeviceType::Cpu) | None => Target::Cpu,
    })
}
