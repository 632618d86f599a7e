//! `rlhf doctor`: checks this machine's software, kernels and collectives.

mod collectives;
mod table;

use std::path::Path;

use indicatif::ProgressBar;
use rlhf_driver::hardware::{gpu_spec, gpus, machine};
use rlhf_driver::launch::{SingleRank, Target};
use rlhf_driver::plan::dtypes;
use rlhf_driver::{Error, Result};
use rlhf_formats::doctor::{self, DoctorJob, Finding, Peaks, System, Verdict};
use rlhf_lang::graph::Dtype;
use rlhf_plan::job::{DeviceType, Event};
use serde_json::json;

use super::profile::subjects;
use crate::args::{DeviceArg, Doctor};
use crate::{output, signals};

/// Configurations that are checked if no program is named: Qwen3-8B, Qwen3.5-35B-A3B, Pythia-410M and GLM-4.7-Flash use every
/// kernel.
const MODELS: [&str; 4] = [
    include_str!("qwen3.json"),
    include_str!("qwen3_5_moe.json"),
    include_str!("gpt_neox.json"),
    include_str!("glm4_moe_lite.json"),
];

/// Runs the checks and prints their findings. The exit code is 1 if any check found a fault or had no result.
pub fn doctor(args: &Doctor) -> Result<u8> {
    let system = system(args.device)?;
    let device = match args.device {
        Some(device) => device.into(),
        None if system.gpus.is_empty() => DeviceType::Cpu,
        None => DeviceType::Cuda,
    };

    let folder = tempfile::tempdir().map_err(Error::no_temp_dir)?;
    let dtype = args.dtype.map(Into::into);
    let job = DoctorJob {
        models: match &args.words[..] {
            [] => write_built_in_configs(folder.path(), dtype.unwrap_or_else(|| dtypes::on(device)))
                .map_err(Error::no_temp_dir)?,
            words => subjects::models(words, &args.params, folder.path(), dtype, device)?,
        },
        device,
        gpu: 0,
        threads: machine::threads(1, 1),
        is_short: false,
        done: vec![],
    };

    let peaks = peaks(device);

    // The system is printed first, so that a bug report has it even if the checks cannot start.
    if !args.json {
        output::out(&table::system(&system, device, peaks));
    }

    let Some(mut findings) = check_kernels(&job)? else {
        return Ok(signals::INTERRUPTED);
    };
    for finding in &mut findings {
        finding.share_of_peak = peaks.and_then(|peaks| finding.share_of(&peaks));
    }
    if device == DeviceType::Cuda && system.gpus.len() > 1 {
        match collectives::check(&job, system.gpus.len(), folder.path())? {
            Some(more) => findings.extend(more),
            None => return Ok(signals::INTERRUPTED),
        }
    }
    findings.retain(|finding| finding.verdict != Verdict::Unused);
    let fallbacks = match device {
        DeviceType::Cuda => doctor::fallbacks(&findings),
        DeviceType::Cpu => doctor::Fallbacks::new(),
    };

    if args.json {
        output::object(&json!({
            "rlhf": env!("CARGO_PKG_VERSION"),
            "device": device,
            "system": system,
            "peaks": peaks,
            "checks": findings,
            "fallbacks": fallbacks,
        }));
    } else {
        output::out(&table::findings(&findings, &fallbacks));
    }
    Ok(u8::from(!findings.iter().all(table::has_passed)))
}

fn write_built_in_configs(scratch: &Path, dtype: Dtype) -> std::io::Result<Vec<(String, Dtype)>> {
    let write = |(index, config): (usize, &&str)| {
        let directory = scratch.join(index.to_string());
        std::fs::create_dir(&directory)?;
        std::fs::write(directory.join("config.json"), config)?;
        Ok((directory.display().to_string(), dtype))
    };
    MODELS.iter().enumerate().map(write).collect()
}

/// Describes this machine with the libtorch that a run would take. If there is none for its GPUs, the description says why.
fn system(device: Option<DeviceArg>) -> Result<System> {
    if device == Some(DeviceArg::Cpu) {
        return system_for(&Target::Cpu);
    }

    let probe = gpus::probe();
    let reason = if probe.gpus.is_empty() {
        probe.failure
    } else {
        match system_for(&Target::local(DeviceType::Cuda, 1)) {
            Ok(system) => return Ok(system),
            Err(error) => Some(error.to_string()),
        }
    };

    let system = system_for(&Target::Cpu)?;
    Ok(match reason {
        Some(reason) => System { gpus: vec![], missing: vec![reason], ..system },
        None => system,
    })
}

fn system_for(target: &Target) -> Result<System> {
    let mut rank = SingleRank::start("system", &(), 1, target)?;
    loop {
        if let Some(Event::System(system)) = rank.next_event()? {
            return Ok(system);
        }
    }
}

/// The peaks of the GPU whose kernels are checked; none for a CPU, and for a GPU whose speed is only guessed.
fn peaks(device: DeviceType) -> Option<Peaks> {
    let Target::Gpus(checked) = Target::local(device, 1) else {
        return None;
    };
    let spec = gpu_spec::describe(&checked, 1)?;
    let flops = spec.peak_flops()?;
    Some(Peaks { bandwidth: spec.bandwidth, bf16: flops.bf16, f32: flops.f32 })
}

/// The findings of all kernels; `None` if the user interrupts.
fn check_kernels(job: &DoctorJob) -> Result<Option<Vec<Finding>>> {
    let mut rank = SingleRank::start("doctor", job, job.threads, &Target::local(job.device, 1))?;
    let mut findings = vec![];
    let handle = rank.stop_handle();
    signals::on_interrupt(move || handle.interrupt())?;
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(std::time::Duration::from_millis(200));

    loop {
        match rank.next_event()? {
            Some(Event::Checked(finding)) => {
                bar.set_message(format!("checked {}", finding.check));
                findings.push(finding);
            }
            Some(Event::Diagnostic(diagnostic)) => return Err(diagnostic.into()),
            Some(Event::AllChecked) => break,
            Some(_) => {}
            None => return Ok(None),
        }
    }
    bar.finish_and_clear();
    Ok(Some(findings))
}
