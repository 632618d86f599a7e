//! The type of models whose declaration has no `dtype:`.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::job::{DeviceType, JOB, PLAN};

use super::fingerprint;
use crate::hardware::gpus;

/// Begins the line of a written plan that says its type. Plans of format 1 have none, and are f32.
const PLAN_LINE: &str = "// Plan format 2. Default dtype: ";

/// On this machine. All processors have the same, since numbers depend on it.
pub fn on(device: DeviceType) -> Dtype {
    match device {
        DeviceType::Cuda if !gpus::lack_bf16() => Dtype::Bf16,
        _ => Dtype::F32,
    }
}

/// What plans for these devices count with.
pub fn planned(cluster: &Cluster) -> Dtype {
    if cluster.device.is_host() {
        Dtype::F32
    } else {
        Dtype::Bf16
    }
}

/// Whether a plan was written for f32, which it then keeps on GPUs too. One that a person wrote says nothing.
pub fn is_f32_plan(path: &Path) -> bool {
    let Ok(text) = untrusted::read(path) else {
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

/// The line by which a written plan remembers its type.
pub fn plan_line(dtype: Dtype) -> String {
    format!("{PLAN_LINE}{}\n", dtype.name())
}

/// Gives this type to the models that have none, so that the planner counts with it on any device.
pub fn declare(graph: &mut Graph, dtype: Dtype) {
    for model in graph
        .models
        .iter_mut()
        .filter(|model| model.kind.checkpoint().is_some())
    {
        model.dtype.get_or_insert(dtype);
    }
}
