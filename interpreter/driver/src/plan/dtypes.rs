//! Default dtype of models whose declaration has no `dtype:`.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::job::{DeviceType, JOB, PLAN};

use super::fingerprint;
use crate::hardware::gpus;

/// Prefix of the line in a plan file that records its dtype. Plans of format 1 have none, and are f32.
const PLAN_LINE: &str = "// Plan format 2. Default dtype: ";

/// Returns the default dtype on this machine's device. It is the same on all CPUs, since results depend on it.
pub fn on(device: DeviceType) -> Dtype {
    match device {
        DeviceType::Cuda if !gpus::lack_bf16() => Dtype::Bf16,
        _ => Dtype::F32,
    }
}

/// Returns the default dtype that plans for a cluster assume.
pub fn planned(cluster: &Cluster) -> Dtype {
    if cluster.device.is_host() {
        Dtype::F32
    } else {
        Dtype::Bf16
    }
}

/// Whether a plan file was generated for f32, which it then keeps on GPUs too. False for a hand-written plan, or none.
pub fn is_f32_plan(path: Option<&Path>) -> bool {
    let Some((path, Ok(text))) = path.map(|path| (path, untrusted::read(path))) else {
        return false;
    };
    match text.lines().find_map(|line| line.strip_prefix(PLAN_LINE)) {
        Some(said) => said.trim() == Dtype::F32.name(),
        None => {
            text.contains(fingerprint::LINE)
                || path.ends_with(PLAN) && path.with_file_name(JOB).is_file()
        }
    }
}

/// Formats the line that records a plan file's dtype.
pub fn plan_line(dtype: Dtype) -> String {
    format!("{PLAN_LINE}{}\n", dtype.name())
}

/// Sets the dtype of the models that declare none, so that the planner uses it on any device.
pub fn declare(graph: &mut Graph, dtype: Dtype) {
    for model in &mut graph.models {
        if model.kind.checkpoint().is_some() {
            model.dtype.get_or_insert(dtype);
        }
    }
}
