//! Forward calls without a gradient: `logp`, `value` and `score` outside a `train` block, and the rescoring of sampled tokens.

use std::rc::Rc;

use rlhf_comm::Combine;
use rlhf_graph::{Forward, ForwardOutput, NodeId, NodeKind, ValueId};
use rlhf_plan::micro_batch::Lengths;
use rlhf_plan::partition;
use tch::{Kind, Tensor};

use super::merged_forward::MergedForward;
use super::micro_batches::Batching;
use super::shares::Shares;
use super::{merged_batch, outputs};
use crate::expr::{Distributions, addresses};
use crate::fault::{Fault, Result};
use crate::frame::{Contents, Frame, Rollout, per_token};
use crate::model::Model;
use crate::setup::Setup;
use crate::value::Shapes;

/// Runs a forward node with `model`, its copy of the weights. Per-token outputs go to the holders of their responses, the others to
/// all ranks.
pub fn forward(setup: &Setup, node: NodeId, forward: &Forward, model: &Model, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let groups = &model.groups;
    let rollout = frame.input(graph, forward)?;
    setup.check_readable(forward, rollout.longest(), rollout.largest_token())?;

    let results = compute((setup, node), forward, model, rollout, &frame.env.shapes)?;
    for (output, id, result) in results {
        if output == ForwardOutput::Distribution {
            // The head is read later, when the model may have changed or left its device.
            let is_stable = !graph.changes(forward.model) && groups.layout.offload.is_none();
            let head = if is_stable { model.whole_head() } else { model.whole_head().copy() };
            let addresses = addresses(result.size()[0] as usize);
            let distributions = Distributions::new(result, &head, &model.config, forward);
            frame.env.insert_distributions(graph, id, distributions, &addresses);
        } else {
            let value = outputs::value(graph, id, &result, &frame.env.shapes)?;
            frame.env.values.insert(id, value);
        }
    }
    Ok(())
}

/// Replaces the sampled log-probabilities of some `responses` of a `generate` node by those of a forward pass with `model`, the
/// weights that sampled. Collective over the node's mesh.
pub fn rescore(
    (setup, id): (&Setup, NodeId),
    model: &Model,
    rollout: &mut Rollout,
    responses: &[usize],
    shapes: &Shapes,
) -> Result<()> {
    let node = setup.graph.dag.node(id);
    let NodeKind::Generate { model: sampler, sampling, .. } = &node.kind else {
        return Err(Fault::internal("expected a `Generate` node"));
    };
    let forward = Forward {
        model: *sampler,
        rollout: rollout.id,
        // The output is bound to no value.
        outputs: vec![(ForwardOutput::Logp, ValueId(u32::MAX))],
        temperature: sampling.temperature,
        truncation: sampling.scored_truncation(),
        span: node.span,
    };

    let group = if responses.len() == rollout.infos.len() { rollout.group } else { 1 };
    let picked = rollout.pick(rollout.id, responses, group);
    let (.., logp) = compute((setup, id), &forward, model, &picked, shapes)?.remove(0);
    drop(picked);

    let mut logp = Vec::<f32>::try_from(logp.f_to_kind(Kind::Float)?)?.into_iter();
    for response in responses {
        if let Some(held) = rollout.held[*response].as_mut().map(Rc::make_mut) {
            held.logp = logp.by_ref().take(held.tokens.len()).collect();
        }
    }
    Ok(())
}

/// The outputs of a pass over a rollout, which the replicas divide among them.
fn compute(
    (setup, node): (&Setup, NodeId),
    forward: &Forward,
    model: &Model,
    rollout: &Rollout,
    shapes: &Shapes,
) -> Result<Vec<(ForwardOutput, ValueId, Tensor)>> {
    let groups = &model.groups;
    let tokens = *setup.scoring_tokens.get().expect("the ranks agree on their sizes before any call");
    let batching = Batching::scoring(model, &setup.layout(node), rollout, tokens);
    let assigned = partition::partition(rollout, groups.layout.batch_shards(), batching.unit());

    let shares = Shares::new(groups);
    let replays = setup.graph.own_sampling(forward).is_some_and(|sampling| sampling.replay_routing);
    let rollout = if replays { rollout } else { &rollout.without_routing() };
    let local = [shares.fetch(rollout, &assigned, Contents::Routing, shapes)?];
    let all_prompts = [Vec::from_iter(0..rollout.prompts())];
    let batch = &merged_batch::merge(std::slice::from_ref(forward), &local, &all_prompts)[0];
    let (_, computed) = MergedForward::new((batch, &assigned), &local, model, batching)?.score(model)?.remove(0);

    // Per-token outputs return to their holders. The others are zero outside this share, so a sum gathers them.
    let routes = shares.to_holders(rollout, &assigned, &setup.program.sections);
    let offsets = local[0].offsets();
    let on_holders = |tensor| routes.rows(tensor, |r| offsets[r], |r| rollout.infos[r].tokens);
    let among_shares = Shapes::default().among(Some(groups.batch.clone()));
    let mut results = vec![];
    for (output, id) in &forward.outputs {
        let result = match (computed.states.as_ref(), computed.outputs.get(*output)) {
            (Some(states), _) if *output == ForwardOutput::Distribution => on_holders(states)?,
            (_, Some(tensor)) if per_token(*output) => on_holders(tensor)?,
            (_, Some(tensor)) => among_shares.all_reduce(tensor, Combine::Sum),
            (_, None) => continue,
        };
        results.push((*output, *id, result));
    }
    Ok(results)
}
