//! The costs of a plan beside computation: loading, saving, weight sync with servers, and host memory for offloaded state.

use serde::{Deserialize, Serialize};

use crate::estimate::memory::{self, Role};
use crate::estimate::simulate::{Calls, Occupancy};
use crate::estimate::weight_sync_cost::WeightSyncForecast;
use crate::layout::{Layout, Mesh};

/// Disk I/O and host memory of the machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HostCosts {
    /// Bytes of weights that all ranks together read at the start.
    pub load_bytes: u64,
    /// Seconds to read them.
    pub load_seconds: f64,
    /// Bytes that all ranks together write in a save: the trained models and their resume state.
    pub save_bytes: u64,
    /// Seconds to write them. Training continues meanwhile if the host has memory for a copy.
    pub save_seconds: f64,
    /// Bytes of offloaded weights and optimizer state on the fullest machine.
    pub offloaded: u64,
    /// Bytes of a machine's memory.
    pub memory: u64,
    /// The weight sync with inference servers in an iteration. Its time is part of that of the `generate` calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight_sync: Option<WeightSyncForecast>,
}

impl HostCosts {
    /// The costs with these meshes of the step's calls. A model is read and written by the machines of one of its meshes.
    pub(crate) fn new(calls: &Calls, meshes: &[Mesh], occupancy: &Occupancy) -> HostCosts {
        let workload = &calls.costs.workload;
        let cluster = calls.costs.cluster;
        let mut costs = HostCosts {
            offloaded: occupancy.offloaded(cluster),
            memory: cluster.host_memory(),
            ..HostCosts::default()
        };

        let mut placed: Vec<_> = calls.all().iter().zip(meshes).collect();
        let syncs = placed.iter().filter_map(|(call, mesh)| WeightSyncForecast::of(calls, call, mesh));
        costs.weight_sync = syncs.reduce(|a, b| a + b);

        // Keep one call per model: its `train` call, if it has one.
        placed.sort_by_key(|(call, _)| (call.model.map(|model| model.0), !call.trains()));
        placed.dedup_by_key(|(call, _)| call.model);
        let borrowers = calls.borrowers(&placed);
        for (call, mesh) in placed {
            let Some(model) = call.model else {
                continue;
            };
            let machines = mesh.layout.ranks().div_ceil(cluster.devices) as f64;
            let seconds = |bytes: u64| bytes as f64 / (machines * cluster.device.disk);

            let shape = &workload.shapes[model.0 as usize];
            let parameters = memory::parameters(workload.graph.head(model), shape);
            let weights = parameters * memory::element_size(workload.dtype(model));
            if !borrowers.contains(&model) {
                costs.load_bytes += weights;
                costs.load_seconds += seconds(weights);
            }
            if call.trains() {
                let unsharded = memory::static_memory(workload, model, &Layout::default(), Role::Trained);
                costs.save_bytes += weights + unsharded.optimizer;
                costs.save_seconds += seconds(weights + unsharded.optimizer);
            }
        }
        costs
    }
}
