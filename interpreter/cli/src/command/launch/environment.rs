//! The variables that the machines of a cluster need from this one.

use std::collections::BTreeMap;

use rlhf_lang::graph::Graph;
use rlhf_workers::process::environment::is_secret;

use crate::args::Run;

/// Beginnings of the names that NCCL, gloo, libtorch, the hub and trackers read.
const PREFIXES: [&str; 13] = [
    "NCCL_",
    "GLOO_",
    "FI_",
    "UCX_",
    "PYTORCH_",
    "TORCH_",
    "HF_",
    "HUGGINGFACE_",
    "HUGGING_FACE_",
    "TRANSFORMERS_",
    "WANDB_",
    "MLFLOW_",
    "TRACKIO_",
];
/// What names files of this machine.
const PLACES: [&str; 10] = [
    "LIBTORCH",
    "RLHF_PYTHON",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "RLHF_RANK",
    "RLHF_ROOT",
    "RLHF_CACHE",
    "RLHF_CUDA",
    "RLHF_KERNELS",
    "SSL_CERT_FILE",
];

/// As far as they are set here.
#[derive(Default)]
pub struct Environment {
    /// With their values.
    pub settings: BTreeMap<String, String>,
    /// By name alone: their values go into no script, manifest or command line.
    pub secrets: Vec<String>,
}

impl Environment {
    /// With the secrets that the run's program names.
    pub fn of(run: &Run) -> Environment {
        // A container may have a program that this machine has not.
        let graph = super::program(run)
            .ok()
            .and_then(|program| program.compile().graph);
        let named = graph.as_ref().map(Graph::secrets).unwrap_or_default();
        let all = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let mut environment = Environment::default();
        for (name, value) in all.filter(|(_, value)| !value.is_empty()) {
            if named.contains(&name.as_str()) || is_needed(&name) && is_secret(&name, &value) {
                environment.secrets.push(name);
            } else if is_needed(&name) {
                environment.settings.insert(name, value);
            }
        }
        environment.secrets.sort();
        environment
    }

    /// The settings that mean the same in a container, which has files of its own.
    pub fn portable(&self) -> impl Iterator<Item = (&String, &String)> {
        self.settings.iter().filter(|(name, value)| {
            let is_path = value.starts_with(['/', '~', '.']) || value.contains(":///");
            // Being offline counts on this machine's cache.
            !PLACES.contains(&name.as_str()) && !is_path && !name.ends_with("_OFFLINE")
        })
    }
}

fn is_needed(name: &str) -> bool {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // Each machine has an id of its own.
    is_plain
        && name != "NCCL_HOSTID"
        && (PLACES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}
