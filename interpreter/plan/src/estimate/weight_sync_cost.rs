//! The time that a call with an engine spends on bringing its servers up to date.

use rlhf_graph::Transfer;
use serde::{Deserialize, Serialize};

use super::adapters;
use super::collectives::ProcessGroup;
use super::memory::{self, F32};
use super::simulate::{Call, Calls};
use crate::layout::Mesh;
use crate::weight_sync::{PROBE_EVERY, PROBE_TOKENS};

/// The weight sync of one iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WeightSyncForecast {
    /// Bytes of a version.
    pub bytes: u64,
    /// Seconds to write it; 0 with NCCL.
    pub write_seconds: f64,
    /// Seconds for the servers to read or receive it, all at once.
    pub load_seconds: f64,
    /// Seconds of probing, averaged over the iterations.
    pub probe_seconds: f64,
}

impl WeightSyncForecast {
    /// The sync before a call on a mesh; none without an engine, or if its servers have the weights already. Servers are assumed to
    /// have the cluster's devices.
    pub(crate) fn of(calls: &Calls, call: &Call, mesh: &Mesh) -> Option<WeightSyncForecast> {
        let workload = &calls.costs.workload;
        let cluster = calls.costs.cluster;
        let graph = workload.graph;
        let device = &cluster.device;
        let (_, model, engine) = graph.engines().find(|(id, ..)| *id == call.node)?;

        // Find the call that used these servers last. For the first such call, it is the last of the previous
        // iteration.
        let others = graph.calls_sharing_servers(call.node);
        let sharing =
            Vec::from_iter(calls.all().iter().filter(|other| other.node == call.node || others.contains(&other.node)));
        let position = sharing.iter().position(|other| other.node == call.node)?;
        let previous = sharing[position.checked_sub(1).unwrap_or(sharing.len() - 1)];
        let reads_same_weights = (previous.model, previous.late) == (call.model, call.late);
        let is_updated_since = position == 0 && graph.changes(model);
        if reads_same_weights && !is_updated_since {
            return None;
        }

        let shape = &workload.shapes[model.0 as usize];
        let elements = shape.parameters().saturating_add(shape.extras().table_elements);
        let weights = elements.saturating_mul(memory::element_size(workload.dtype(model)));
        let ranks = mesh.layout.ranks();
        let lora = graph.model(model).lora.as_ref();
        let adapters_suffice = shape.passes.servers_read_adapters && previous.model == call.model;
        let by_disk = |bytes: u64, machines: usize| {
            (bytes, bytes as f64 / device.disk / machines as f64, bytes as f64 / device.disk)
        };
        let (bytes, write_seconds, load_seconds) = match (engine.transfer, lora) {
            (Transfer::Disk, Some(lora)) if adapters_suffice => by_disk(F32 * adapters::parameters(shape, lora), 1),
            (Transfer::Disk, _) => by_disk(weights, ranks.div_ceil(cluster.devices)),
            (Transfer::Nccl, _) => {
                let gathering = ProcessGroup::new(cluster, mesh.first, 1, ranks).all_reduce(weights as f64);
                let between_machines = cluster.link(&(0..cluster.devices + 1));
                (weights, 0.0, gathering + weights as f64 / between_machines.bandwidth)
            }
        };

        // A probe is a short request that checks a server's weights. It reads them once per token.
        let probed_tokens = (engine.urls().len() * PROBE_TOKENS) as f64 / PROBE_EVERY as f64;
        Some(WeightSyncForecast {
            bytes,
            write_seconds,
            load_seconds,
            probe_seconds: probed_tokens * weights as f64 / device.bandwidth,
        })
    }

    /// Seconds of all phases.
    pub fn seconds(&self) -> f64 {
        self.write_seconds + self.load_seconds + self.probe_seconds
    }
}

impl std::ops::Add for WeightSyncForecast {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        WeightSyncForecast {
            bytes: self.bytes + other.bytes,
            write_seconds: self.write_seconds + other.write_seconds,
            load_seconds: self.load_seconds + other.load_seconds,
            probe_seconds: self.probe_seconds + other.probe_seconds,
        }
    }
}
