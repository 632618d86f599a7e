//! The device of a new run. Without `--device` it tries the GPUs, and falls back to the CPU if it cannot start on them.

use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_lang::display::number;
use rlhf_plan::job::DeviceType;

use super::Request;
use crate::hardware::gpus;
use crate::{Error, Result};

/// Variable with the default of `--device` for new runs.
const DEVICE: &str = "RLHF_DEVICE";
/// Variable from which ranks on GPUs read the all-reduce of decoding.
const ALL_REDUCE: &str = "RLHF_ALL_REDUCE";

/// A run's device, and how it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The user or the stored run names it, or there is no other.
    Fixed(DeviceType),
    /// The GPUs, unless the run cannot start on them.
    TryGpus,
    /// The CPU of a machine with GPUs, and the reason.
    Fallback(String),
}

impl DeviceChoice {
    pub(super) fn of_new_run(request: &Request) -> Result<DeviceChoice> {
        if let Some(device) = requested_device(request.options.device)? {
            return Ok(DeviceChoice::Fixed(device));
        }
        // The processes of a launcher cannot agree on a device before their ranks start, so all take the CPU. The first
        // one goes on below, to warn if it has GPUs.
        if !request.is_first() {
            return Ok(DeviceChoice::Fixed(DeviceType::Cpu));
        }

        let probe = gpus::probe();
        let is_one_of_several = request.launched.as_ref().is_some_and(|launched| launched.tasks > 1);
        Ok(match probe.failure {
            Some(failure) => DeviceChoice::Fallback(failure),
            None if probe.gpus.is_empty() => DeviceChoice::Fixed(DeviceType::Cpu),
            None if is_one_of_several => {
                DeviceChoice::Fallback("a run of several processes takes the GPUs only with `--device cuda`".into())
            }
            None => DeviceChoice::TryGpus,
        })
    }

    pub fn device(&self) -> DeviceType {
        match self {
            DeviceChoice::Fixed(device) => *device,
            DeviceChoice::TryGpus => DeviceType::Cuda,
            DeviceChoice::Fallback(_) => DeviceType::Cpu,
        }
    }

    /// Returns the warning of a run that has not tried this machine's GPUs.
    pub fn warning(&self) -> Option<Diagnostic> {
        let DeviceChoice::Fallback(reason) = self else { return None };
        Some(warning(format!("using the CPU: {reason}")).help("`--device cpu` takes the CPU without this warning"))
    }

    /// Returns the notice of GPUs whose properties are unknown.
    pub fn notice(&self) -> Option<String> {
        match self {
            DeviceChoice::Fixed(DeviceType::Cuda) => {
                gpus::probe().failure.map(|failure| format!("{failure}; the run is sized for an A100 of 80 GB"))
            }
            _ => None,
        }
    }
}

/// Returns the device that the user asks a new run to take: that of the flag, or else of `RLHF_DEVICE`.
pub fn requested_device(flag: Option<DeviceType>) -> Result<Option<DeviceType>> {
    if flag.is_some() {
        return Ok(flag);
    }

    match &*std::env::var_os(DEVICE).unwrap_or_default().to_string_lossy() {
        "" => Ok(None),
        "cpu" => Ok(Some(DeviceType::Cpu)),
        "cuda" => Ok(Some(DeviceType::Cuda)),
        other => {
            Err(Error::usage(format!("{DEVICE}={other} names no device"), "set it to `cpu` or `cuda`, or unset it"))
        }
    }
}

/// Refuses an unknown `RLHF_ALL_REDUCE`, which ranks would find only after the downloads or a cluster's queue.
pub fn check_all_reduce() -> Result<()> {
    match &*std::env::var_os(ALL_REDUCE).unwrap_or_default().to_string_lossy() {
        "" | "nccl" | "symmetric" => Ok(()),
        other => Err(Error::failed(
            format!("{ALL_REDUCE} is `{other}`, which is no all-reduce"),
            "it takes `nccl`, the default, or `symmetric`",
        )),
    }
}

/// Refuses more ranks than GPUs. Returns the status line of a run that has chosen the GPUs automatically.
pub fn claim_gpus(ranks: usize) -> Result<String> {
    let gpus = gpus::all();
    let visible = gpus.len();
    if visible < ranks {
        return Err(Error::failed(
            format!(
                "the plan has {}, and this machine has {}",
                number::count(ranks, "rank"),
                number::count(visible, "GPU")
            ),
            "each rank needs its own GPU; `--ranks`, `--layout` or `--plan` sets their number",
        )
        .blame_device());
    }

    let of_visible = if ranks < visible { format!(" of {visible}") } else { String::new() };
    let ranks_hint = if ranks == 1 && visible > 1 { format!("`--ranks {visible}` uses all, ") } else { String::new() };
    Ok(format!("gpu   {ranks}{of_visible} × {}; {ranks_hint}`--device cpu` uses the CPU", gpus[0].name))
}

/// Makes the warning of a run that falls back to the CPU after `fault`. If it `has_launched` ranks on the GPUs, the
/// help adds that their logs will be overwritten.
pub fn fallback_warning(fault: &Diagnostic, has_launched: bool) -> Diagnostic {
    let code = if fault.code.is_empty() { String::new() } else { format!(" ({})", fault.code) };
    let message = format!("using the CPU, since the run cannot start on the GPU{code}: {}", fault.message);

    let advice = fault.help.as_deref().unwrap_or_default();
    let help = if has_launched {
        format!("{advice}\n`--device cuda` makes this an error, and keeps the ranks' logs, which this run overwrites")
    } else {
        format!("{advice}\n`--device cuda` makes this an error")
    };
    warning(message).help(help.trim_start())
}

fn warning(message: String) -> Diagnostic {
    Diagnostic { level: Level::Warning, ..Diagnostic::bare(Code::CpuFallback, message) }
}
