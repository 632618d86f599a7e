//! The device of a new run. Without `--device` it tries the GPUs, and falls back to the CPU if it cannot start on them.

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::display::number;
use rlhf_plan::job::DeviceType;

use super::Request;
use crate::hardware::gpus;
use crate::{Error, Result};

/// Variable with the default of `--device` for new runs.
const DEVICE: &str = "RLHF_DEVICE";

/// A run's device, and how it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The user or the stored run names it, or there is no other.
    Fixed(DeviceType),
    /// The GPUs, unless the run cannot start on them.
    TryGpus,
    /// The CPU of a machine with GPUs, and the notice that says why.
    Fallback(String),
}

impl DeviceChoice {
    pub(super) fn of_new_run(request: &Request) -> Result<DeviceChoice> {
        if let Some(device) = requested_device(request.options.device)? {
            return Ok(DeviceChoice::Fixed(device));
        }
        // The processes of a launcher cannot confer before their ranks start, so all take the CPU. The first says so.
        if !request.is_first() {
            return Ok(DeviceChoice::Fixed(DeviceType::Cpu));
        }

        let probe = gpus::probe();
        let is_one_of_several = request.launched.as_ref().is_some_and(|launched| launched.tasks > 1);
        Ok(match probe.failure {
            Some(failure) => DeviceChoice::Fallback(format!("using the CPU: {failure}")),
            None if probe.gpus.is_empty() => DeviceChoice::Fixed(DeviceType::Cpu),
            None if is_one_of_several => DeviceChoice::Fallback(
                "using the CPU: a run of several processes takes the GPUs only with `--device cuda`".into(),
            ),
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

    /// Returns the notice of a fallback, or of GPUs whose properties are unknown.
    pub fn notice(&self) -> Option<String> {
        match self {
            DeviceChoice::Fallback(notice) => Some(notice.clone()),
            DeviceChoice::Fixed(DeviceType::Cuda) => {
                gpus::probe().failure.map(|failure| format!("{failure}; the run is sized for an A100 of 80 GB"))
            }
            _ => None,
        }
    }
}

/// Returns the device that the user asks a new run to take: that of the flag, or else of `RLHF_DEVICE`.
pub fn requested_device(flag: Option<DeviceType>) -> Result<Option<DeviceType>> {
    match &*std::env::var_os(DEVICE).unwrap_or_default().to_string_lossy() {
        _ if flag.is_some() => Ok(flag),
        "" => Ok(None),
        "cpu" => Ok(Some(DeviceType::Cpu)),
        "cuda" => Ok(Some(DeviceType::Cuda)),
        other => {
            Err(Error::usage(format!("{DEVICE}={other} names no device"), "set it to `cpu` or `cuda`, or unset it"))
        }
    }
}

/// Refuses more ranks than GPUs. Returns the status line of a run that has taken the GPUs by itself.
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
        ));
    }

    let share = if ranks < visible { format!(" of {visible}") } else { String::new() };
    let more = if ranks == 1 && visible > 1 { format!("`--ranks {visible}` uses all, ") } else { String::new() };
    Ok(format!("gpu   {ranks}{share} × {}; {more}`--device cpu` uses the CPU", gpus[0].name))
}

/// Whether an error of starting ranks may be due to the GPUs. Errors of the data, rewards, environments and engines are not.
pub fn may_be_due_to_gpus(error: &Diagnostic) -> bool {
    let is_elsewhere = error.code.starts_with(['D', 'E']) || matches!(&*error.code, "R403" | "R406" | "R408");
    error.level == Level::Error && !is_elsewhere
}

/// Formats the notice of a run that takes the CPU after this error.
pub fn fallback_notice(error: &Diagnostic) -> String {
    let help = error.help.iter().flat_map(|help| help.lines()).map(|line| format!("\n  {line}"));
    format!("using the CPU, since the run cannot start on the GPU: {}{}", error.message, String::from_iter(help))
}
