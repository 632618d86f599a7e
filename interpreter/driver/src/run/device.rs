//! The device of a new run. Without `--device` it tries the GPUs, and falls back to the CPU if it cannot start on them.
//! A job of a cluster does not fall back.

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;
use rlhf_plan::job::{DeviceType, PlanOrigin};

use super::Request;
use super::placing::Placed;
use crate::error::as_warning;
use crate::hardware::gpus;
use crate::launch::LauncherEnv;
use crate::{Error, Result};

/// Variable with the default of `--device` for new runs.
const DEVICE: &str = "RLHF_DEVICE";
/// Variable from which ranks on GPUs read the all-reduce of decoding.
const ALL_REDUCE: &str = "RLHF_ALL_REDUCE";

/// A run's device, and how it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The user, the stored run or a cluster's job decides it, or there is no other.
    Fixed(DeviceType),
    /// The GPUs, unless the run cannot start on them.
    TryGpus,
    /// The CPU of a machine with GPUs, and the reason.
    Fallback(String),
}

impl DeviceChoice {
    pub(super) fn of_new_run(request: &Request) -> Result<DeviceChoice> {
        if let Some(device) = required_device(request.options.device)? {
            return Ok(DeviceChoice::Fixed(device));
        }

        let probe = gpus::probe();
        Ok(match probe.failure {
            Some(failure) => DeviceChoice::Fallback(failure),
            None if probe.gpus.is_empty() => DeviceChoice::Fixed(DeviceType::Cpu),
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

/// Returns the [`requested_device`], or else the GPUs if this process is part of a cluster's job and its machine has any,
/// even faulty ones. On the CPU it would waste the allocation, and the job's other processes could not follow it there.
pub fn required_device(flag: Option<DeviceType>) -> Result<Option<DeviceType>> {
    let of_cluster_job = || {
        let probe = LauncherEnv::is_cluster_job().then(gpus::probe)?;
        (probe.failure.is_some() || !probe.gpus.is_empty()).then_some(DeviceType::Cuda)
    };
    Ok(requested_device(flag)?.or_else(of_cluster_job))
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

/// Refuses more ranks than GPUs.
pub fn check_gpu_count(ranks: usize) -> Result<()> {
    let visible = gpus::all().len();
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
    Ok(())
}

/// Returns the status line of a run that has chosen its device, or some of several GPUs.
pub(super) fn gpu_line(choice: &DeviceChoice, placed: &Placed) -> Option<String> {
    let name = &placed.gpus.first()?.name;
    let all = gpus::all();
    let taken = placed.gpus.len();
    let has_chosen_device = *choice == DeviceChoice::TryGpus;
    let has_chosen_count = placed.origin == Some(PlanOrigin::Automatic) && all.len() > 1;
    let skips_gpus = gpus::visible_devices(&placed.gpus).is_some();
    if !(has_chosen_device || has_chosen_count || skips_gpus) {
        return None;
    }

    let mut line = if taken == all.len() {
        format!("gpu   {}", gpus::products(&placed.gpus))
    } else if all.iter().all(|gpu| gpu.name == *name) {
        format!("gpu   {taken} of {} × {name}", all.len())
    } else {
        format!("gpu   {}, of {} GPUs", gpus::products(&placed.gpus), all.len())
    };
    if skips_gpus {
        line += &format!(" (GPU {})", Vec::from_iter(placed.gpus.iter().map(|gpu| gpus::id(gpu.ordinal))).join(", "));
    }

    let busy = all.iter().filter(|gpu| !gpu.is_idle()).count();
    let remarks = [
        (busy > 0).then(|| format!("other processes use {}", number::count(busy, "GPU"))),
        (has_chosen_count && placed.placement.ranks < all.len() && gpus::have_common_build(&all))
            .then(|| format!("`--ranks {}` uses all", all.len())),
        has_chosen_device.then(|| "`--device cpu` uses the CPU".into()),
    ];
    let remarks = Vec::from_iter(remarks.into_iter().flatten()).join(", ");
    Some(if remarks.is_empty() { line } else { format!("{line}; {remarks}") })
}

/// The reason why a run that has tried the GPUs takes the CPU.
#[derive(Clone)]
pub enum CpuFallback {
    /// No rank was launched.
    Refused(Diagnostic),
    /// The ranks have failed while they started.
    Failed(Diagnostic),
}

impl CpuFallback {
    /// The planner's error, if the run does not fit on the GPUs.
    pub fn lack_of_memory(&self) -> Option<&Diagnostic> {
        let CpuFallback::Refused(fault) = self else { return None };
        matches!(fault.known_code()?, Code::OutOfMemory | Code::KvTooSmall | Code::OffloadOnPath).then_some(fault)
    }

    /// Makes the warning. A run that is too large for the GPUs is slow on the CPU, so its forecast `seconds` come first.
    pub fn warning(&self, seconds: Option<f64>) -> Diagnostic {
        let (fault, logs) = match self {
            CpuFallback::Refused(fault) => (fault, ""),
            CpuFallback::Failed(fault) => (fault, ", and keeps the ranks' logs, which this run overwrites"),
        };
        let seconds = self.lack_of_memory().and(seconds);
        let time = seconds
            .map_or(String::new(), |seconds| format!(" at an estimated {} per iteration", number::duration(seconds)));
        let code = if fault.code.is_empty() { String::new() } else { format!(" ({})", fault.code) };
        let message = format!("using the CPU{time}, since the run cannot start on the GPU{code}: {}", fault.message);

        let advice = fault.help.as_deref().unwrap_or_default();
        warning(message).help(format!("{advice}\n`--device cuda` makes this an error{logs}").trim_start())
    }
}

/// Makes the warning of a run that takes one GPU, after `fault` has kept it from starting on `ranks` of them.
pub fn one_gpu_warning(mut fault: Diagnostic, ranks: usize) -> Diagnostic {
    fault.message = format!("using one GPU, since the run cannot start on {ranks}: {}", fault.message);
    let advice = fault.help.take().unwrap_or_default();
    as_warning(fault).help(format!("{advice}\n`--ranks {ranks} --device cuda` makes this an error").trim_start())
}

fn warning(message: String) -> Diagnostic {
    as_warning(Diagnostic::bare(Code::CpuFallback, message))
}
