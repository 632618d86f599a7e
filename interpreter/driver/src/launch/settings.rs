//! Default environment variables of ranks, which the user's own settings override.

use std::ffi::OsString;

use rlhf_base::disk;
use rlhf_plan::job::RankArgs;

/// Defaults as name, value, and aliases: other variables that suppress the default if the user has set them.
const SETTINGS: [(&str, &str, &[&str]); 7] = [
    // On a shared core, spinning OpenMP threads starve the thread that they wait for.
    ("OMP_WAIT_POLICY", "PASSIVE", &[]),
    // Freed memory stays with the process, since the next pass allocates as much again. Returned to the system, every page would
    // be faulted in and zeroed anew.
    ("MALLOC_MMAP_THRESHOLD_", "4000000000", &["GLIBC_TUNABLES"]),
    ("MALLOC_TRIM_THRESHOLD_", "8000000000", &["GLIBC_TUNABLES"]),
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

pub fn of_rank(rank_args: Option<&RankArgs>) -> impl Iterator<Item = (&'static str, OsString)> {
    let is_unset = |name: &&str| std::env::var_os(name).is_none();
    let fixed = SETTINGS.into_iter().filter(move |(_, _, aliases)| aliases.iter().all(is_unset));
    let kernels = disk::cache("kernels").map(|folder| ("RLHF_KERNELS", folder.into()));

    // With a rendezvous on loopback, NCCL's sockets stay on loopback too.
    let is_local =
        |rank_args: &&RankArgs| ["127.", "localhost:", "[::1]"].iter().any(|host| rank_args.meet.starts_with(host));
    let network = rank_args.filter(is_local).map(|_| ("NCCL_SOCKET_IFNAME", "lo".into()));

    let defaults = fixed.map(|(name, value, _)| (name, value.into())).chain(kernels).chain(network);
    defaults.filter(move |(name, _)| is_unset(name))
}
