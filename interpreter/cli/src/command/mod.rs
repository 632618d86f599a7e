//! One module per subcommand.

pub mod benchmark;
pub mod chat;
pub mod check;
pub mod doc;
pub mod doctor;
pub mod eval;
pub mod explain;
pub mod export;
pub mod fmt;
pub mod graph;
pub mod launch;
pub mod lsp;
pub mod new;
pub mod plan;
pub mod profile;
pub mod push;
pub mod report;
pub mod run;
pub mod setup;
pub mod sweep;

use rlhf_driver::hardware::gpus;
use rlhf_driver::run::required_device;
use rlhf_driver::{DeviceType, Level, Program, Result};
use rlhf_lang::compile::Compiled;

use crate::args::DeviceArg;
use crate::report::Format;

/// Compiles a program, prints its errors, and drops its other diagnostics.
fn compile(program: &Program) -> Compiled {
    let mut compiled = program.compile();
    compiled.diagnostics.retain(|d| d.level == Level::Error);
    crate::report::print(Format::Human, &compiled.sources, &compiled.diagnostics);
    compiled
}

/// Returns the device of a command that takes the CPU unless it is told otherwise, or is part of a cluster's job.
fn device_or_cpu(flag: Option<DeviceArg>) -> Result<DeviceType> {
    Ok(required_device(flag.map(Into::into))?.unwrap_or_else(|| {
        mention_gpu("using the CPU; `--device cuda` uses");
        DeviceType::Cpu
    }))
}

/// Prints a sentence that ends with the name of this machine's GPU, if it has one.
fn mention_gpu(beginning: &str) {
    if let Some(gpu) = gpus::all().first() {
        crate::output::err(&format!("{beginning} this machine's {}\n", gpu.name));
    }
}
