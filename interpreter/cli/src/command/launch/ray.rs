//! `rlhf launch ray`: a process on each machine of a Ray cluster. Ray speaks Python, so a small driver does.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::json;

use super::environment::Environment;
use super::{Directory, NOTICE, Order, checked, executable};
use crate::args::Ray;
use rlhf_driver::{Error, Result};
use rlhf_workers::python;

const DRIVER: &str = include_str!("ray.py");

/// Becomes the driver, which waits for the processes.
pub fn launch(args: &Ray, order: &Order) -> Result<u8> {
    if !checked(&args.run)? {
        return Ok(1);
    }
    let mut words = [&[executable()?], &order.words[..]].concat();
    let random = RandomState::new().hash_one(std::process::id());
    let job = format!("ray-{:08x}", random >> 32);
    // The first start refuses a directory that another submission has filled.
    let (out, again) = match &order.directory {
        Directory::Unsaved => (None, None),
        Directory::Resumed(dir) => (Some(dir.display().to_string()), None),
        Directory::New(dir) => (Some(dir.display().to_string()), Some("--continue")),
        Directory::PerJob => {
            let out = format!("runs/{}-job-{job}", order.name);
            words.extend(["--out".into(), out.clone()]);
            (Some(out), Some("--continue"))
        }
    };
    let Environment { settings, secrets } = Environment::of(&args.run);
    let told = json!({
        "command": words,
        "again": Vec::from_iter(again),
        "job": job,
        "out": out,
        "restarts": order.restarts,
        "notice": args.machines.notice.unwrap_or(NOTICE),
        "environment": settings,
        "secrets": secrets,
        "machines": args.machines.nodes,
        "cpus": order.each,
        "gpus": args.machines.gpus,
    });
    let python = python::with_package("ray");
    let error = Command::new(&python)
        .args(["-u", "-c", DRIVER, &told.to_string()])
        .exec();
    Err(Error::failed(
        format!("`{python}` cannot be started: {error}"),
        "set RLHF_PYTHON to a Python that has Ray",
    ))
}
