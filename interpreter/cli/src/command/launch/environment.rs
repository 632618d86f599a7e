//! Environment variables that are forwarded to the nodes of a cluster.

use std::collections::BTreeMap;

use rlhf_base::secrets::{is_secret, mask};
use rlhf_lang::graph::Graph;

use crate::args::Run;

/// Prefixes of the variables that the kernels, agents' servers, NCCL, gloo, libtorch, the hub and trackers read.
const PREFIXES: [&str; 22] = [
    "RLHF_DEVICE",
    "RLHF_TORCH_INDEX",
    "RLHF_SERVERS",
    "RLHF_DOCTOR",
    "RLHF_FALLBACK",
    "RLHF_ALL_REDUCE",
    "RLHF_OVERLAP",
    "RLHF_HEARTBEAT_TIMEOUT",
    "RLHF_AGENT_ADDRESS",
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
/// Variables that hold paths on this machine.
const PATH_VARIABLES: [&str; 10] = [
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

/// The variables to forward that are set on this machine.
#[derive(Default)]
pub struct Environment {
    /// Non-secret variables with their values.
    pub settings: BTreeMap<String, String>,
    /// Names of secrets. Their values go into no script, manifest or command line.
    pub secrets: Vec<String>,
}

impl Environment {
    /// Collects the variables, including the secrets that the run's program names.
    pub fn of(run: &Run) -> Environment {
        // The program may exist only in the container.
        let graph = super::program(run).ok().and_then(|program| program.compile().graph);
        let program_secrets = graph.as_ref().map(Graph::secrets).unwrap_or_default();
        let variables =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));

        let mut environment = Environment::default();
        for (name, value) in variables.filter(|(_, value)| !value.is_empty()) {
            let holds_secret = is_secret(&name, &value) || mask(&value) != value;
            if program_secrets.contains(&name.as_str()) || is_needed(&name) && holds_secret {
                environment.secrets.push(name);
            } else if is_needed(&name) {
                environment.settings.insert(name, value);
            }
        }
        environment.secrets.sort();
        environment
    }

    /// Returns the settings that are valid in a container, which has its own file system.
    pub fn portable(&self) -> impl Iterator<Item = (&String, &String)> {
        self.settings.iter().filter(|(name, value)| {
            let is_path = value.starts_with(['/', '~', '.']) || value.contains(":///");
            // Offline mode relies on this machine's cache.
            !PATH_VARIABLES.contains(&name.as_str()) && !is_path && !name.ends_with("_OFFLINE")
        })
    }
}

fn is_needed(name: &str) -> bool {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // NCCL's host id must differ between nodes.
    is_plain
        && name != "NCCL_HOSTID"
        && (PATH_VARIABLES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}
