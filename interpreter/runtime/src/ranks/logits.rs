//! The ranks' agreement on how tensor-parallel samplers exchange their logits.
//!
//! With an all-to-all, each rank samples only its own share of the responses. For 256 responses of Qwen3-8B with `tp:
//! 4`, a rank then sends 29 MB per step instead of the 117 MB of an all-gather, but NCCL needs an estimated 1.3 GB of
//! buffers. The sampled tokens are the same either way.

use rlhf_comm::World;
use rlhf_plan::job::{DeviceType, Job};
use rlhf_plan::layout::Mesh;
use rlhf_plan::logits::LogitsExchange;

use crate::fault::Result;
use crate::model::vote;

/// The meshes that exchange logits by an all-to-all. Each machine plans for its own memory, so there are none unless every rank's
/// job has room for the buffers.
pub(super) fn all_to_all_meshes(job: &Job, world: &dyn World) -> Result<Vec<Mesh>> {
    let meshes = job.placement.tensor_parallel_samplers(&job.graph);
    if meshes.is_empty() || job.device != DeviceType::Cuda {
        return Ok(vec![]);
    }

    let ranks = world.group(&Vec::from_iter(0..world.size()))?;
    let lacks_room = vote::any(&*ranks, job.logits_exchange == LogitsExchange::AllGather)?;
    Ok(if lacks_room { vec![] } else { meshes })
}
