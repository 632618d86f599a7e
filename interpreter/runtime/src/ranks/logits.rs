//! The ranks' agreement on how tensor-parallel samplers exchange their logits.

use rlhf_comm::{Combine, World};
use rlhf_graph::NodeKind;
use rlhf_plan::job::{DeviceType, Job};
use rlhf_plan::layout::Mesh;
use rlhf_plan::logits::LogitsExchange;
use tch::Tensor;

use crate::fault::Result;

/// The meshes that exchange logits by an all-to-all. Each machine plans for its own memory, so there are none unless every rank's
/// job has room for the buffers.
pub(super) fn all_to_all_meshes(job: &Job, world: &dyn World) -> Result<Vec<Mesh>> {
    let dag = &job.graph.dag;
    let samplers = dag.order().filter(|id| matches!(dag.node(*id).kind, NodeKind::Generate { engine: None, .. }));
    let meshes = samplers.filter_map(|id| job.placement.mesh(id).copied());
    let meshes = Vec::from_iter(meshes.filter(|mesh| mesh.layout.tp > 1));
    if meshes.is_empty() || job.device != DeviceType::Cuda {
        return Ok(vec![]);
    }

    let lacks_room = Tensor::from_slice(&[i64::from(job.logits_exchange == LogitsExchange::AllGather)]);
    world.group(&Vec::from_iter(0..world.size()))?.all_reduce(&lacks_room, Combine::Max)?;
    Ok(if lacks_room.int64_value(&[0]) == 0 { meshes } else { vec![] })
}
