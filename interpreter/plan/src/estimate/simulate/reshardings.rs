//! The reshardings of a plan, and the memory that they take on a rank.

use rlhf_graph::{ModelId, NodeId};

use super::{Call, Calls};
use crate::estimate::cluster::Cluster;
use crate::estimate::memory::{self, F32};
use crate::estimate::reallocation_memory::Peers;
use crate::estimate::{adapters, overhead};
use crate::layout::Mesh;
use crate::waves::{CPU_WAVE, GPU_WAVE};

/// A transfer of parameters between two meshes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resharding {
    pub from: Mesh,
    pub to: Mesh,
    pub parameters: u64,
    /// Bytes of a parameter.
    pub width: u64,
}

/// All reshardings of a run.
#[derive(Debug, Default)]
pub(super) struct Reshardings {
    /// Weight syncs, each with a call that reads its target.
    pub syncs: Vec<(NodeId, Resharding)>,
    /// Source and target of the transfers during loading: only the first copy of a checkpoint is read from disk.
    loads: Vec<(Mesh, Mesh)>,
}

impl Calls<'_> {
    /// The weight sync of a model between two of its meshes.
    pub(super) fn resharding(&self, model: ModelId, from: &Mesh, to: &Mesh) -> Resharding {
        let workload = &self.costs.workload;
        let shape = &workload.shapes[model.0 as usize];
        let Some(lora) = &workload.graph.model(model).lora else {
            let width = memory::element_size(workload.dtype(model));
            return Resharding { from: *from, to: *to, parameters: shape.parameters(), width };
        };

        // Only LoRA adapters are transferred.
        let holders = |mesh: &Mesh| Mesh { layout: adapters::sharding(shape, lora, &mesh.layout), ..*mesh };
        Resharding { from: holders(from), to: holders(to), parameters: adapters::parameters(shape, lora), width: F32 }
    }

    /// The reshardings for `calls`, which include those of evaluations. `meshes` are those of the step. `is_loaded` says whether
    /// a call's copy gets weights at the start, which a transient one does not.
    pub(super) fn reshardings(
        &self,
        calls: &[(&Call, &Mesh)],
        meshes: &[Mesh],
        is_loaded: &dyn Fn(&Call, &Mesh) -> bool,
    ) -> Reshardings {
        let graph = self.costs.workload.graph;
        let uses = calls.iter().filter_map(|(call, mesh)| Some((call.node, call.model?, *mesh, is_loaded(call, mesh))));
        let uses = Vec::from_iter(uses);

        let mut reshardings = Reshardings::default();
        for &(node, model, mesh, is_loaded) in &uses {
            let differs = |source: &Mesh| !source.shards_like(mesh);
            // A model and its frozen copies share a checkpoint. It is loaded on the first mesh of the first of these
            // models, and resharded from there.
            let loaded = uses.iter().filter(|(.., is_other_loaded)| is_loaded && *is_other_loaded);
            let relatives = loaded.filter(|(_, other, ..)| std::ptr::eq(graph.head(*other), graph.head(model)));
            let first = relatives.min_by_key(|(_, other, ..)| *other).map(|(_, _, first, _)| **first);
            reshardings.loads.extend(first.filter(differs).map(|first| (first, *mesh)));

            if let Some(source) = self.source(model, meshes).filter(differs) {
                reshardings.syncs.push((node, self.resharding(model, &source, mesh)));
            } else if let Some((_, toward)) = self.emas.iter().find(|(ema, _)| *ema == model)
                && let Some(source) = self.source(*toward, meshes).filter(differs)
            {
                // An EMA follows the master weights.
                reshardings.syncs.push((node, Resharding { width: F32, ..self.resharding(*toward, &source, mesh) }));
            }
        }
        reshardings
    }
}

impl Resharding {
    /// Bytes of a rank's buffers.
    pub fn buffers(&self, rank: usize, cluster: &Cluster) -> u64 {
        let wave_size = if cluster.device.is_host() { CPU_WAVE } else { GPU_WAVE };
        Peers::of(&self.from, &self.to, rank, cluster.devices).buffered(self.parameters, wave_size) * self.width
    }
}

impl Reshardings {
    /// Bytes of a GPU's communicators for the weight syncs, which connect before any model is loaded.
    pub fn communicators_at_startup(&self, rank: usize, cluster: &Cluster) -> u64 {
        communicators(self.sync_routes(), rank, cluster)
    }

    /// Bytes of a GPU's communicators once the models are loaded.
    pub fn communicators(&self, rank: usize, cluster: &Cluster) -> u64 {
        communicators(self.sync_routes().chain(self.loads.iter().copied()), rank, cluster)
    }

    fn sync_routes(&self) -> impl Iterator<Item = (Mesh, Mesh)> {
        self.syncs.iter().map(|(_, sync)| (sync.from, sync.to))
    }
}

/// Bytes of a rank's communicators for these pairs of source and target mesh. Equal routes connect the same ranks, so
/// they count once.
fn communicators(routes: impl Iterator<Item = (Mesh, Mesh)>, rank: usize, cluster: &Cluster) -> u64 {
    let mut counted: Vec<(Mesh, Mesh)> = vec![];
    let mut peers = Peers::default();
    for (from, to) in routes {
        if !counted.iter().any(|(source, target)| source.shards_like(&from) && target.shards_like(&to)) {
            peers = peers.plus(Peers::of(&from, &to, rank, cluster.devices));
            counted.push((from, to));
        }
    }
    overhead::pairs(peers.at_most(cluster.ranks() - 1))
}
