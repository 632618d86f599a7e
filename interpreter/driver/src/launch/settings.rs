//! What ranks find in their environment, unless the user has set it.

use std::ffi::OsString;

use rlhf_plan::job::Party;

use rlhf_base::disk;

/// Name, value, and other names by which the user may have decided the same.
const SETTINGS: [(&str, &str, &[&str]); 6] = [
    // Where something else needs a core, spinning threads keep the one they wait for from running.
    ("OMP_WAIT_POLICY", "PASSIVE", &[]),
    // What is freed stays with the process, which takes as much again in the next pass. Given back, every page of it would
    // have to be found and cleared anew.
    ("MALLOC_MMAP_THRESHOLD_", "4000000000", &["GLIBC_TUNABLES"]),
    ("MALLOC_TRIM_THRESHOLD_", "8000000000", &["GLIBC_TUNABLES"]),
    // What leaves the GPU between calls would else leave holes, in which smaller tensors settle, and find no room when it
    // comes back.
    (
        "PYTORCH_ALLOC_CONF",
        "expandable_segments:True",
        &["PYTORCH_CUDA_ALLOC_CONF"],
    ),
    // NCCL would register the buffers of recorded calls, which hangs or fails in such segments.
    ("NCCL_GRAPH_REGISTER", "0", &[]),
    // Ranks send to each other while they wait for each other, on a stream each, and two streams of one queue would wait for
    // ever.
    ("CUDA_DEVICE_MAX_CONNECTIONS", "32", &[]),
];

pub fn of_rank(party: Option<&Party>) -> impl Iterator<Item = (&'static str, OsString)> {
    let is_open = |name: &&str| std::env::var_os(name).is_none();
    let fixed = SETTINGS
        .into_iter()
        .filter(move |(_, _, others)| others.iter().all(is_open));
    let kernels = disk::cache("kernels").map(|folder| ("RLHF_KERNELS", folder.into()));
    // Ranks that meet on loopback keep NCCL's ports there too.
    let is_local = |party: &&Party| {
        ["127.", "localhost:", "[::1]"]
            .iter()
            .any(|host| party.meet.starts_with(host))
    };
    let network = party
        .filter(is_local)
        .map(|_| ("NCCL_SOCKET_IFNAME", "lo".into()));
    let all = fixed
        .map(|(name, value, _)| (name, value.into()))
        .chain(kernels)
        .chain(network);
    all.filter(move |(name, _)| is_open(name))
}
