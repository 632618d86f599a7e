//! `rlhf launch ray`: a process on each machine of a Ray cluster. Ray speaks Python, so a small driver does.

use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::json;

use super::environment::Environment;
use super::{Order, checked, executable};
use crate::args::Ray;
use crate::outcome::{Outcome, Stop};
use crate::python;

const DRIVER: &str = include_str!("ray.py");

/// Becomes the driver, which waits for the processes.
pub fn launch(args: &Ray, order: &Order) -> Outcome<u8> {
    if !checked(&args.run)? {
        return Ok(1);
    }
    let words = std::iter::once(executable()?).chain(order.words.iter().cloned());
    let Environment { settings, secrets } = Environment::of(&args.run);
    let told = json!({
        "command": words.collect::<Vec<_>>(),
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
    Err(Stop::failed(
        format!("`{python}` cannot be started: {error}"),
        "set RLHF_PYTHON to a Python that has Ray",
    ))
}
