//! `rlhf launch ray`: one process on each node of a Ray cluster, started by a small Python driver.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rlhf_base::owner::LOCK;
use rlhf_base::secrets::key_variable;
use rlhf_driver::{Error, Result};
use rlhf_plan::job::{RANKS, RESUME, STATE};
use rlhf_workers::python::{self, Script};
use serde_json::json;

use super::environment::Environment;
use super::{ClusterJob, Directory, NOTICE, executable, libtorch};
use crate::args::ClusterRun;

const DRIVER: Script = Script(include_str!("ray.py"));

/// Replaces this process with the driver, which waits for the nodes.
pub fn launch(args: &ClusterRun, cluster_job: &ClusterJob) -> Result<u8> {
    libtorch::prepare(args, cluster_job)?;

    let mut words = [&[executable()?], &cluster_job.words[..]].concat();
    let random = RandomState::new().hash_one(std::process::id());
    let job = format!("ray-{:08x}", random >> 32);
    // Only a restart gets `--continue`, so that the first start refuses a directory that another submission has filled.
    let (out, restart_flag) = match &cluster_job.directory {
        Directory::Unsaved => (None, None),
        Directory::Resumed(dir) => (Some(dir.display().to_string()), None),
        Directory::New(dir) => (Some(dir.display().to_string()), Some("--continue")),
        Directory::PerJob => {
            let out = format!("runs/{}-job-{job}", cluster_job.name);
            words.extend(["--out".into(), out.clone()]);
            (Some(out), Some("--continue"))
        }
    };

    let Environment { settings, mut secrets } = Environment::of(&args.run);
    secrets.extend(key_variable().map(|(name, _)| name.into()));
    let request = json!({
        "command": words,
        "again": Vec::from_iter(restart_flag),
        "job": job,
        "out": out,
        "files": { "lock": LOCK, "state": format!("{RESUME}/{STATE}"), "failures": format!("{RANKS}/failures-{job}") },
        "restarts": cluster_job.restarts,
        "notice": args.notice.unwrap_or(NOTICE),
        "environment": settings,
        "secrets": secrets,
        "machines": cluster_job.allocation.nodes,
        "cpus": cluster_job.ranks_per_node,
        "gpus": cluster_job.gpus,
    });

    let source = driver_file().map_err(|error| {
        Error::failed(format!("no temporary file can be written: {error}"), "set TMPDIR to a writable folder")
    })?;
    let python = python::with_package("ray");
    let mut driver = Command::new(&python);
    driver.arg("-u").args(DRIVER.arguments()).arg(request.to_string());
    let error = driver.envs(key_variable()).stdin(source).exec();
    Err(Error::failed(format!("`{python}` cannot be started: {error}"), "set RLHF_PYTHON to a Python that has Ray"))
}

/// The driver's source in a file without a name. After `exec`, no thread would be left to fill a pipe.
fn driver_file() -> std::io::Result<File> {
    let file = tempfile::tempfile()?;
    file.write_all_at(DRIVER.0.as_bytes(), 0)?;
    Ok(file)
}
