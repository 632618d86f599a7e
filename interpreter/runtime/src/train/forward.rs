//! Forward calls without a gradient: `logp`, `value` and `score` outside a `train` block, and the rescoring of sampled tokens.

use std::rc::Rc;
use std::slice::from_ref;

use rlhf_comm::Combine;
use rlhf_graph::{Forward, ForwardOutput, Graph, NodeId, NodeKind, ValueId};
use rlhf_plan::layout::Layout;
use rlhf_plan::partition::{self, Unit};
use tch::{Kind, Tensor};

use super::merged_batch;
use super::merged_forward::MergedForward;
use super::micro_batches::Batching;
use super::needed::{self, Needed};
use super::outputs::{self, CallOutputs};
use super::shares::Shares;
use crate::expr::{Distributions, Env, addresses};
use crate::fault::{Fault, Result};
use crate::frame::{Contents, Frame, Rollout, per_token};
use crate::inspect;
use crate::model::{Model, vote};
use crate::setup::Setup;
use crate::value::{Routes, Shapes, Value, align};

/// The outputs of one call: per token on the holders of their responses, the others on all ranks.
type CallResults = Vec<(ForwardOutput, ValueId, Tensor)>;

/// Runs forward nodes of one mesh as a single call. `model` is their copy of the weights.
pub fn forward(setup: &Setup, nodes: &[NodeId], model: &Model, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let Some(first) = nodes.first() else { return Ok(()) };
    let forwards = Vec::from_iter(nodes.iter().flat_map(|id| graph.dag.node(*id).kind.forwards()).cloned());

    let mut rollouts = vec![];
    let mut needed = vec![];
    for (id, forward) in nodes.iter().zip(&forwards) {
        let rollout = frame.input(graph, forward)?;
        let responses = needed::responses_read(setup, *id, rollout, frame, &*model.groups.all)?;
        setup.check_readable(forward, rollout.longest(&responses), rollout.largest_token(&responses))?;
        needed.push(Needed { responses, ..Needed::all(rollout) });
        rollouts.push(rollout.clone());
    }

    let scorer = Scorer { setup, model, layout: setup.layout(*first) };
    let results = scorer.compute(&forwards, &rollouts, &needed, &frame.env.shapes)?;
    for (call, results) in results.into_iter().enumerate() {
        bind(graph, &forwards[call], model, results, frame)?;
        if inspect::is_due(setup, frame.iteration) && scorer.can_read_all(&forwards[call], &rollouts[call])? {
            scorer.fill_in_skipped(&forwards[call], &rollouts[call], &needed[call], &mut frame.env)?;
        } else if needed[call].responses.contains(&false) {
            frame.partial_calls.insert(nodes[call]);
        }
    }
    Ok(())
}

/// Makes the outputs of a call values of the program.
fn bind(graph: &Graph, forward: &Forward, model: &Model, results: CallResults, frame: &mut Frame) -> Result<()> {
    for (output, id, result) in results {
        if output == ForwardOutput::Distribution {
            // The head is read later, when the model may have changed or left its device.
            let is_stable = !graph.changes(forward.model) && model.groups.layout.offload.is_none();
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
/// weights that sampled, and likewise their likeliest tokens if the node stores those. Collective over the node's mesh.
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
    let k = node.kind.top_logprobs();
    let outputs = [ForwardOutput::Logp].into_iter().chain((k > 0).then_some(ForwardOutput::Distribution));
    let forward = Forward {
        model: *sampler,
        rollout: rollout.id,
        // The outputs are bound to no value.
        outputs: outputs.map(|output| (output, ValueId(u32::MAX))).collect(),
        temperature: sampling.temperature,
        truncation: sampling.scored_truncation(),
        span: node.span,
    };

    let group = if responses.len() == rollout.infos.len() { rollout.group } else { 1 };
    let picked = rollout.pick(rollout.id, responses, group);
    let needed = Needed::all(&picked);
    let scorer = Scorer { setup, model, layout: setup.layout(id) };
    let results = scorer.compute(from_ref(&forward), &[picked], &[needed], shapes)?.remove(0);

    let mut logp = Vec::<f32>::try_from(results[0].2.f_to_kind(Kind::Float)?)?.into_iter();
    let likeliest = results.get(1).map_or(Ok(vec![]), |(.., states)| {
        Distributions::new(states.shallow_clone(), &model.whole_head(), &model.config, &forward).likeliest(k)
    });
    let mut likeliest = likeliest?.into_iter();
    for response in responses {
        if let Some(held) = rollout.held[*response].as_mut().map(Rc::make_mut) {
            held.logp = logp.by_ref().take(held.tokens.len()).collect();
            held.likeliest = likeliest.by_ref().take(k * held.tokens.len()).collect();
        }
    }
    Ok(())
}

/// A model that runs passes without a gradient. Its methods are collective over its mesh.
pub(super) struct Scorer<'a> {
    pub setup: &'a Setup<'a>,
    pub model: &'a Model,
    /// The call's own layout: its copy of the weights may have that of another call.
    pub layout: Layout,
}

impl Scorer<'_> {
    /// Replaces the placeholders of skipped responses by real outputs, for a record. The other outputs keep their bits.
    pub fn fill_in_skipped(&self, forward: &Forward, rollout: &Rollout, needed: &Needed, env: &mut Env) -> Result<()> {
        let graph = self.setup.graph;
        let Some(skipped) = needed.skipped(rollout) else { return Ok(()) };
        let is_skipped = Value::from_bool(graph.rollout(forward.rollout).axes(), &skipped.responses, &env.shapes)?;

        let results = self.compute(from_ref(forward), from_ref(rollout), &[skipped], &env.shapes)?.remove(0);
        for (_, id, mut result) in results {
            let mask = align(&is_skipped, &graph.value(id).ty.axes, &env.shapes)?;
            if let Some(distributions) = env.distributions.get_mut(&id) {
                let by_token = mask.flags()?.f_unsqueeze(1)?.f_to_device(result.device())?;
                *distributions =
                    Rc::new(distributions.with_states(result.f_where_self(&by_token, &distributions.states)?));
                result = addresses(result.size()[0] as usize);
            }

            let scored = outputs::value(graph, id, &result, &env.shapes)?;
            let filled = scored.tensor()?.f_where_self(mask.flags()?, &env.values[&id].tensor()?)?;
            env.values.insert(id, Value::num(scored.axes, &filled));
        }
        Ok(())
    }

    /// Whether the model can also read the responses that are not meant for it.
    fn can_read_all(&self, forward: &Forward, rollout: &Rollout) -> Result<bool> {
        let all = vec![true; rollout.infos.len()];
        let lacks_tower = self.model.config.tower.is_err() && rollout.infos.iter().any(|info| info.has_images());
        let refusal = self.setup.check_readable(forward, rollout.longest(&all), rollout.largest_token(&all));
        Ok(!vote::any(&*self.model.groups.all, lacks_tower || refusal.is_err())?)
    }

    /// The outputs of each call. The replicas divide the responses among them.
    fn compute(
        &self,
        forwards: &[Forward],
        rollouts: &[Rollout],
        needed: &[Needed],
        shapes: &Shapes,
    ) -> Result<Vec<CallResults>> {
        let Scorer { setup, model, .. } = *self;
        let shares = Shares::new(&model.groups);
        let share_count = model.groups.layout.batch_shards();
        let mut local = rollouts.to_vec();
        let mut results = Vec::from_iter(forwards.iter().map(|_| vec![]));

        for batch in merged_batch::merge(forwards, rollouts, needed, Unit::Response, model, shapes)? {
            let batching = Batching::scoring(model, &self.layout, &batch, setup.sizes());
            let assigned = partition::partition(&batch, share_count, batching.unit());

            // A response outside the batch gets its placeholders from the share nearest to its holder.
            let nearest =
                |rollout: &Rollout| Vec::from_iter(rollout.infos.iter().map(|info| info.slot.holder(share_count)));
            let mut by_call = Vec::from_iter(rollouts.iter().map(nearest));
            for (response, share) in batch.responses.iter().zip(&assigned) {
                by_call[response.call][response.index] = *share;
            }

            for &call in &batch.calls {
                let replays = setup.graph.own_sampling(&forwards[call]).is_some_and(|sampling| sampling.replay_routing);
                let rollout = if replays { &rollouts[call] } else { &rollouts[call].without_routing() };
                let contents = if needed[call].responses.contains(&false) { Contents::Logp } else { Contents::Routing };
                local[call] = shares.fetch(rollout, &by_call[call], contents, shapes)?;
            }
            for (call, computed) in MergedForward::new((&batch, &assigned), &local, model, batching)?.score(model)? {
                let routes = shares.to_holders(&rollouts[call], &by_call[call], &setup.program.sections);
                results[call] = self.gather(&forwards[call], &local[call], &computed, &routes)?;
            }
        }
        Ok(results)
    }

    /// Returns per-token outputs to their holders. The others are zero outside this share, so a sum gathers them.
    fn gather(
        &self,
        forward: &Forward,
        local: &Rollout,
        computed: &CallOutputs,
        routes: &Routes,
    ) -> Result<CallResults> {
        let offsets = local.offsets();
        let on_holders = |tensor| routes.rows(tensor, |r| offsets[r], |r| local.infos[r].tokens);
        let among_shares = Shapes::default().among(Some(self.model.groups.batch.clone()));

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
}
