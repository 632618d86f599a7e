//! The default GPU of the user's code: that of the rank which starts it.

use std::env;
use std::process::Command;
use std::sync::OnceLock;

/// The GPUs that a process sees, in the order of their ordinals.
pub const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variables with a process's local rank. Accelerate, and code written for TRL, take the GPU with that ordinal.
const LOCAL_RANKS: [&str; 4] = ["LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID"];

/// The value of [`VISIBLE_DEVICES`] for child processes, if this rank has a GPU.
static CHILD_DEVICES: OnceLock<String> = OnceLock::new();

/// Makes the GPU `ordinal`, of `count` visible ones, the first for all later child processes.
pub fn share_with_children(ordinal: usize, count: usize) {
    CHILD_DEVICES.get_or_init(|| with_first(ordinal, count, env::var(VISIBLE_DEVICES).ok().as_deref()));
}

/// Whether child processes share a GPU with this rank.
pub(crate) fn is_shared() -> bool {
    CHILD_DEVICES.get().is_some()
}

pub(super) fn select(command: &mut Command) {
    let Some(devices) = CHILD_DEVICES.get() else { return };
    command.env(VISIBLE_DEVICES, devices);
    for name in LOCAL_RANKS.into_iter().filter(|name| env::var_os(name).is_some()) {
        command.env(name, "0");
    }
}

/// Swaps one GPU with the first. The others keep their ordinals, so code that names a spare GPU still gets it.
fn with_first(ordinal: usize, count: usize, visible: Option<&str>) -> String {
    let mut devices: Vec<String> = match visible {
        Some(list) => list.split(',').map(|device| device.trim().into()).collect(),
        None => (0..count).map(|device| device.to_string()).collect(),
    };
    if ordinal < devices.len() {
        devices.swap(0, ordinal);
    }
    devices.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visible_devices_swap_the_chosen_gpu_with_the_first() {
        assert_eq!(with_first(2, 4, None), "2,1,0,3");
        assert_eq!(with_first(1, 3, Some("GPU-8f, GPU-3a,GPU-c1")), "GPU-3a,GPU-8f,GPU-c1");
        assert_eq!(with_first(0, 1, Some("5")), "5");
    }
}
