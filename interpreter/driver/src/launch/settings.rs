//! Default environment variables of ranks, which the user's own settings override.

use std::ffi::OsString;

use rlhf_base::disk;
use rlhf_plan::job::RankArgs;
use rlhf_workers::process::environment::HUGE_PAGES;

/// Defaults as name, value, and aliases: other variables that suppress the default if the user has set them.
const SETTINGS: [(&str, &str, &[&str]); 8] = [
    // On a shared core, spinning OpenMP threads starve the thread that they wait for.
    ("OMP_WAIT_POLICY", "PASSIVE", &[]),
    // Freed memory stays with the process, since the next pass allocates as much again. Returned to the system, every page would
    // be faulted in and zeroed anew.
    ("MALLOC_MMAP_THRESHOLD_", "4000000000", &["GLIBC_TUNABLES"]),
    ("MALLOC_TRIM_THRESHOLD_", "8000000000", &["GLIBC_TUNABLES"]),
    // Transparent huge pages for the heap save most page faults of the first pass, and TLB misses in the KV cache. Many systems
    // provide them only on request.
    ("GLIBC_TUNABLES", HUGE_PAGES, &[]),
    // Offloading between calls would otherwise fragment GPU memory: small tensors settle in the gaps, and the offloaded ones no
    // longer fit on reload.
    ("PYTORCH_ALLOC_CONF", "expandable_segments:True", &["PYTORCH_CUDA_ALLOC_CONF"]),
    // NCCL would register the buffers of CUDA graphs, which hangs or fails in expandable segments.
    ("NCCL_GRAPH_REGISTER", "0", &[]),
    // Ranks send and receive concurrently, each on its own CUDA stream; two streams that share a hardware queue would deadlock.
    ("CUDA_DEVICE_MAX_CONNECTIONS", "32", &[]),
    // libtorch lets cuDNN compute f32 convolutions in TF32, with 10 bits of mantissa.
    ("NVIDIA_TF32_OVERRIDE", "0", &[]),
];

/// Returns the variables to add to a rank's environment: the defaults that the user has not set.
pub fn of_rank(rank_args: Option<&RankArgs>) -> Vec<(&'static str, OsString)> {
    let mut defaults: Vec<(&'static str, OsString)> = vec![];
    for (name, value, aliases) in SETTINGS {
        if aliases.iter().copied().all(is_unset) {
            defaults.push((name, value.into()));
        }
    }
    if let Some(folder) = disk::cache("kernels") {
        defaults.push(("RLHF_KERNELS", folder.into()));
    }

    // With a rendezvous on loopback, NCCL's sockets stay on loopback too.
    if rank_args.is_some_and(|rank_args| is_loopback(&rank_args.meet)) {
        defaults.push(("NCCL_SOCKET_IFNAME", "lo".into()));
    }

    defaults.retain(|(name, _)| is_unset(name));
    defaults
}

fn is_unset(variable: &str) -> bool {
    std::env::var_os(variable).is_none()
}

fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]"].iter().any(|host| address.starts_with(host))
}
