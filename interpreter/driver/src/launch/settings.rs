//! Environment variables of ranks. Most are defaults, which the user's own settings override.

use std::ffi::OsString;

use rlhf_base::disk;
use rlhf_lang::graph::{Engine, Transfer};
use rlhf_plan::job::{P2P_DISABLE, RankArgs};
use rlhf_workers::process::environment::HUGE_PAGES;
use url::{Host, Url};

use super::Launcher;

/// Defaults as name, value, and aliases: other variables that suppress the default if the user has set them.
const SETTINGS: [(&str, &str, &[&str]); 6] = [
    // On a shared core, spinning OpenMP threads starve the thread that they wait for.
    ("OMP_WAIT_POLICY", "PASSIVE", &[]),
    // Freed memory stays with the process, since the next pass allocates as much again. Returned to the system, every page would
    // be faulted in and zeroed anew.
    ("MALLOC_MMAP_THRESHOLD_", "4000000000", &["GLIBC_TUNABLES"]),
    ("MALLOC_TRIM_THRESHOLD_", "8000000000", &["GLIBC_TUNABLES"]),
    // Transparent huge pages for the heap save most page faults of the first pass, and TLB misses in the KV cache. Many systems
    // provide them only on request.
    ("GLIBC_TUNABLES", HUGE_PAGES, &[]),
    // NCCL would register the buffers of CUDA graphs, which hangs or fails in expandable segments.
    ("NCCL_GRAPH_REGISTER", "0", &[]),
    // libtorch lets cuDNN compute f32 convolutions in TF32, with 10 bits of mantissa.
    ("NVIDIA_TF32_OVERRIDE", "0", &[]),
];

/// Returns the variables to add to a rank's environment.
pub fn of_rank(launcher: &Launcher, rank_args: Option<&RankArgs>) -> Vec<(&'static str, OsString)> {
    let mut defaults: Vec<(&'static str, OsString)> = vec![];
    for (name, value, aliases) in SETTINGS {
        if aliases.iter().copied().all(is_unset) {
            defaults.push((name, value.into()));
        }
    }
    if let Some(folder) = disk::cache("kernels") {
        defaults.push(("RLHF_KERNELS", folder.into()));
    }

    // Offloading between calls would otherwise fragment GPU memory: small tensors settle in the gaps, and the offloaded ones no
    // longer fit on reload.
    if launcher.quirks.allows_expandable_segments() && is_unset("PYTORCH_CUDA_ALLOC_CONF") {
        defaults.push(("PYTORCH_ALLOC_CONF", "expandable_segments:True".into()));
    }

    // If all of NCCL's peers are on this machine, its sockets stay on loopback.
    if rank_args.is_some_and(|rank_args| is_loopback(&rank_args.meet)) && !launcher.has_remote_nccl_peer {
        defaults.push(("NCCL_SOCKET_IFNAME", "lo".into()));
    }

    if launcher.avoids_direct_copies {
        defaults.push((P2P_DISABLE, "1".into()));
    }

    defaults.retain(|(name, _)| is_unset(name));

    // Computation would wait behind a send that shares its hardware queue, and shells that are set up for Megatron export 1.
    defaults.push(("CUDA_DEVICE_MAX_CONNECTIONS", "32".into()));
    defaults
}

/// Whether an engine gets its weights through NCCL, on a server that may be on another machine. `replaced_urls` take the place
/// of its own, if there are any.
pub fn is_remote_nccl_peer(engine: &Engine, replaced_urls: &[String]) -> bool {
    let is_local = |url: &String| match Url::parse(url).ok().as_ref().and_then(Url::host) {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    let urls = if replaced_urls.is_empty() { &engine.urls() } else { replaced_urls };
    engine.transfer == Transfer::Nccl && !urls.iter().all(is_local)
}

fn is_unset(variable: &str) -> bool {
    std::env::var_os(variable).is_none()
}

fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]"].iter().any(|host| address.starts_with(host))
}

#[cfg(test)]
mod tests {
    use rlhf_lang::graph::EngineKind;

    use super::*;

    #[test]
    fn remote_nccl_peer_needs_nccl_and_a_server_beyond_loopback() {
        let is_remote = |transfer, url: &str, replaced: &str| {
            let engine = Engine {
                kind: EngineKind::Vllm,
                url: url.into(),
                timeout: 1.0,
                workers: 1,
                token: None,
                admin: None,
                transfer,
                span: Default::default(),
            };
            is_remote_nccl_peer(&engine, &Engine::split_urls(replaced))
        };

        let local = "http://localhost:1 http://127.0.0.2:1 http://[::1]:1";
        let mixed = "http://localhost:1 http://sampler.invalid:1";
        assert!(!is_remote(Transfer::Nccl, local, ""));
        assert!(is_remote(Transfer::Nccl, mixed, ""));
        assert!(!is_remote(Transfer::Disk, mixed, ""));
        assert!(is_remote(Transfer::Nccl, local, mixed));
        assert!(!is_remote(Transfer::Nccl, mixed, local));
    }
}
