//! Forward calls without a gradient: `logp`, `value` and `score` outside a `train` block.

use rlhf_lang::graph::{Forward, ForwardOutput, NodeId};

use super::micro_batches::{Batching, ReplicaBatch};
use super::{merged_forward, outputs};
use crate::expr::Distributions;
use crate::fault::Result;
use crate::frame::Frame;
use crate::model::Model;
use crate::setup::Setup;

/// Runs a forward node with `model`, its copy of the weights, and binds its outputs.
pub fn forward(
    setup: &Setup,
    id: NodeId,
    forward: &Forward,
    model: &Model,
    frame: &mut Frame,
) -> Result<()> {
    let graph = setup.graph;
    let rows = &frame.rollout(graph, forward.rollout)?.rows;
    setup.check_readable(forward, rows)?;
    let batching = Batching::scoring(model, &setup.layout(id), rows);
    let split = ReplicaBatch::new(rows, forward, &model.groups, batching)?;
    let computed = merged_forward::score(&split, model, forward)?;
    for (output, id) in &forward.outputs {
        let Some(tensor) = computed.get(*output) else {
            continue;
        };
        if *output == ForwardOutput::Distribution {
            // The head is read later, when the model may have changed or left its device.
            let stays = !graph.changes(forward.model) && model.groups.layout.offload.is_none();
            let head = if stays {
                model.whole_head()
            } else {
                model.whole_head().copy()
            };
            frame.env.insert_distributions(
                graph,
                *id,
                Distributions::new(tensor, &head, &model.config, forward),
            )?;
        } else {
            let value = outputs::value(graph, *id, tensor, &frame.env.shapes)?;
            frame.env.values.insert(*id, value);
        }
    }
    Ok(())
}
