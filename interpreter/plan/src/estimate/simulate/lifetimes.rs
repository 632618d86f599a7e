//! The lifetimes of transient copies in a forecast. They follow the rules by which `lower` places the releases.

use rlhf_graph::{ModelId, Scope};

use super::{Call, Calls};
use crate::layout::Mesh;

impl Calls<'_> {
    /// Whether a reallocation overwrites all weights of a model, so that the copies beside its source can be transient.
    pub(super) fn has_transient_copies(&self, model: ModelId) -> bool {
        let graph = self.costs.workload.graph;
        graph.model(model).lora.is_none() && graph.changes(model)
    }

    /// Whether the step refreshes a copy for the next iteration, given the meshes of its calls. Such a copy stays.
    pub(super) fn is_prefetched(&self, model: ModelId, mesh: &Mesh, meshes: &[Mesh]) -> bool {
        let prefetches = self.independent.prefetches(|id| meshes[self.index(id)]);
        let mut readers = prefetches.iter().map(|prefetch| self.index(prefetch.reader));
        readers.any(|reader| self.all[reader].model == Some(model) && meshes[reader].shards_like(mesh))
    }

    /// Whether a transient copy has memory during the call `index`, given which of the `calls` read it.
    pub(super) fn is_alive(
        &self,
        calls: &[(&Call, &Mesh)],
        index: usize,
        reads: impl Fn(&Call, &Mesh) -> bool,
    ) -> bool {
        let graph = self.costs.workload.graph;
        let scope = |call: &Call| graph.dag.node(call.node).scope;
        // The further models of a call are listed after the step, and run when that call does.
        let position = |call: &Call| calls.iter().position(|(other, _)| other.node == call.node);

        let call = calls[index].0;
        let readers = calls.iter().filter(|(other, mesh)| scope(other) == scope(call) && reads(other, mesh));
        let mut positions = readers.map(|(reader, _)| position(reader));
        if graph.refill.is_some() && scope(call) == Scope::Step && !call.trains() {
            // The call may be repeated in every round.
            return positions.next().is_some();
        }
        positions.clone().any(|reader| reader <= position(call)) && positions.any(|reader| reader >= position(call))
    }

    /// Whether an update of the step precedes the call `index`, so that gradients may have been allocated again.
    pub(super) fn follows_update(&self, index: usize) -> bool {
        index < self.all.len() && self.all[..index].iter().any(Call::trains)
    }
}
