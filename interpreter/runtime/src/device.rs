//! The device that a rank computes on.

use std::env;

use rlhf_kernels::cuda;
use rlhf_plan::job;
use rlhf_workers::process::gpu::VISIBLE_DEVICES;
use tch::Device;

use crate::fault::{Fault, Result};

/// The CPU, or GPU 0: the device of a single rank.
pub fn first(kind: job::DeviceType) -> Result<Device> {
    if kind == job::DeviceType::Cpu {
        return Ok(Device::Cpu);
    }
    let reason = match cuda::libtorch() {
        Ok(1..) => return Ok(Device::Cuda(0)),
        Ok(0) => cuda::why_no_gpu(),
        Err(error) => error.message,
    };
    Err(Fault::device(format!("no GPU can be used: {reason}")).help("`--device cpu` runs the same program on the CPU"))
}

/// Sets the number of CPU threads, for libtorch and for the kernels.
pub fn set_threads(threads: usize) -> Result<()> {
    tch::set_num_threads(threads.max(1) as i32);
    rlhf_kernels::parallel::set_threads(threads.max(1)).map_err(Fault::from)
}

/// Help text for too few GPUs.
const TOO_FEW_GPUS: &str = "each rank needs its own GPU: list one per rank of this machine in `CUDA_VISIBLE_DEVICES`, or \
    lower `--ranks` to the number of visible GPUs; `--device cpu` runs the same program on the CPU";

/// Variable that lets ranks share a GPU if it is `1`, so that one card can test NCCL. Each rank then needs its own
/// `NCCL_HOSTID`, since NCCL refuses two ranks on one GPU of a machine.
const TEST_SHARED_GPU: &str = "RLHF_TEST_SHARED_GPU";

/// Fails if two ranks have the same GPU. It compares UUIDs, since ranks that each see one GPU all call it GPU 0.
pub fn distinct(uuids: &[String]) -> Result<()> {
    match first_duplicate(uuids) {
        None => Ok(()),
        Some(_) if env::var(TEST_SHARED_GPU).as_deref() == Ok("1") => Ok(()),
        Some((first, second)) => {
            let visible = describe_visible(tch::Cuda::device_count().max(0) as usize);
            let message = format!("ranks {first} and {second} have the same GPU: {visible}");
            Err(Fault::device(message).help(TOO_FEW_GPUS))
        }
    }
}

/// Indices of the first two equal elements.
fn first_duplicate<T: PartialEq>(items: &[T]) -> Option<(usize, usize)> {
    let first = |(second, item)| Some((items[..second].iter().position(|other| other == item)?, second));
    items.iter().enumerate().find_map(first)
}

/// Used and total bytes of a GPU. libtorch's caching allocator frees memory only for a CUDA graph capture, so the first is the
/// peak since the last one.
pub fn memory(ordinal: usize) -> Option<(u64, u64)> {
    let gpu = cuda::gpu(ordinal).ok()?;
    let (free, total) = gpu.memory().ok()?;
    let total = total as u64;

    // The driver of an integrated GPU counts the page cache as used. The probe before a run corrects that in the same way.
    let shared = gpu.is_integrated().then(rlhf_base::memory::available_on_machine).flatten();
    Some((total.saturating_sub(shared.unwrap_or(free as u64)), total))
}

/// Synchronizes with a device, and reports its asynchronous errors.
pub fn settle(device: Device) -> Result<()> {
    match device {
        Device::Cuda(ordinal) => cuda::gpu(ordinal).and_then(|gpu| gpu.synchronize()).map_err(Fault::from),
        _ => Ok(()),
    }
}

/// The CUDA ordinal of a rank, given its index among the ranks that see the same `gpus`.
pub fn ordinal(local_rank: usize, gpus: usize) -> Result<usize> {
    // A scheduler may show each rank a single GPU. If it gave several ranks the same one, `distinct` names them.
    let has_assigned_gpu = gpus == 1 && env::var_os(VISIBLE_DEVICES).is_some();
    if has_assigned_gpu {
        return Ok(0);
    }
    if local_rank < gpus {
        return Ok(local_rank);
    }

    let visible = describe_visible(gpus);
    let message = format!("rank {local_rank} of this machine has no GPU: {visible}");
    Err(Fault::device(message).help(TOO_FEW_GPUS))
}

/// Describes the number of visible GPUs, and the variable that limits it.
fn describe_visible(gpus: usize) -> String {
    let cause = env::var(VISIBLE_DEVICES).map(|devices| format!(" by `{VISIBLE_DEVICES}={devices}`"));
    let cause = cause.unwrap_or_default();
    match gpus {
        1 => format!("1 is visible{cause}"),
        _ => format!("{gpus} are visible{cause}"),
    }
}

/// Peak resident memory of this process in bytes; 0 where the system does not report it.
pub fn peak_memory() -> u64 {
    rlhf_base::memory::peak_resident().unwrap_or(0)
}

/// Resident memory of this process in bytes; 0 where the system does not report it.
pub fn resident_memory() -> u64 {
    rlhf_base::memory::resident().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_assignment_requires_one_gpu_per_rank() {
        assert_eq!(ordinal(3, 4).ok(), Some(3));
        assert!(ordinal(4, 4).is_err());
    }

    #[test]
    fn first_duplicate_finds_the_earliest_repeat() {
        assert_eq!(first_duplicate(&[7, 5, 9]), None);
        assert_eq!(first_duplicate(&[7, 5, 9, 5, 7]), Some((1, 3)));
    }
}
