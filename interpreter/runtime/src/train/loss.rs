//! The loss of a minibatch and its gradient.
//!
//! The autograd leaves of a loss are the model's outputs per token and per response, which are small. Its value and its metrics are
//! evaluated once, by all replicas together, so the division into micro-batches cannot change a denominator. Each micro-batch gets
//! its slice of the gradient: from its own outputs where that is possible, and otherwise after a forward pass over all.

use std::rc::Rc;

use rlhf_graph::diag::Code;
use rlhf_graph::{Forward, ForwardOutput, Graph, Train};
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::coupling::{Coupling, Terms};
use rlhf_plan::micro_batch::{Ceilings, Lengths};
use tch::{Kind, Tensor};

use super::drift::{Drift, OwnSamples};
use super::local_loss::LocalLoss;
use super::loss_health::LossHealth;
use super::merged_forward::{ForwardOutputs, GradSource, MergedForward, OutputGradients};
use super::micro_batches::Batching;
use super::needed::{self, Needed};
use super::shares::Shares;
use super::step::{RoutingMetrics, Update};
use super::{merged_batch, merged_forward, outputs};
use crate::expr::{self, Distributions, Env, Tape, addresses};
use crate::fault::{Fault, Result};
use crate::frame::{Contents, Rollout, per_token};
use crate::model::Model;

/// [`super::update`] without the optimizer step: computes loss and metrics, and accumulates the gradient. `grad_norm` is NaN.
pub fn forward_backward(
    graph: &Graph,
    train: &Train,
    env: &mut Env,
    rollouts: &[Rollout],
    model: &mut Model,
    micro_tokens: usize,
) -> Result<Update> {
    let needed = needed::in_update(graph, train, env, rollouts, needed::factors_for(model))?;
    let batching = Batching::training(model, micro_tokens, Ceilings::NONE, Coupling::of(graph, train));
    accumulate_gradient(graph, train, env, rollouts, &needed, model, batching)
}

/// [`forward_backward`] on the responses that each forward call needs.
pub(super) fn accumulate_gradient(
    graph: &Graph,
    train: &Train,
    env: &mut Env,
    rollouts: &[Rollout],
    needed: &[Needed],
    model: &mut Model,
    batching: Batching,
) -> Result<Update> {
    // Divide the responses among the replicas.
    let batches = merged_batch::merge(&train.forwards, rollouts, needed, batching.unit(), model, &env.shapes)?;
    let share_count = model.groups.layout.batch_shards();
    let assigned = merged_batch::partition(
        (graph, &train.forwards, &env.shapes),
        (&batches, rollouts),
        (share_count, batching.unit()),
    )?;
    // The loss may also read the tokens of responses that no pass computes.
    let share_of = |id: u64| assigned.get(&id).copied().unwrap_or(id as usize % share_count);

    // Move each response, with its values, to its replica.
    let shares = Shares::new(&model.groups);
    let fetch = |(forward, rollout): (&Forward, &Rollout)| {
        let rollout = if graph.own_sampling(forward).is_some() { rollout } else { &rollout.without_routing() };
        let assigned = Vec::from_iter(rollout.infos.iter().map(|info| share_of(info.id)));
        shares.fetch(rollout, &assigned, Contents::Logp, &env.shapes)
    };
    let rollouts = &train.forwards.iter().zip(rollouts).map(fetch).collect::<Result<Vec<_>>>()?;
    shares.distribute(graph, train, env, share_of)?;

    let mut passes = vec![];
    for batch in &batches {
        let assigned = Vec::from_iter(batch.responses.iter().map(|response| share_of(response.id)));
        passes.push(MergedForward::new((batch, &assigned), rollouts, model, batching)?);
    }

    let mut loss = Loss { graph, train, env, rollouts, needed };
    let fit_together = passes.len() == 1 || !passes.iter().any(|pass| pass.split.has_grown);
    let is_single = fit_together && passes.iter().all(|pass| pass.split.is_single());
    if !is_single && loss.is_separable(&passes) {
        return loss.by_micro_batch(&mut passes, model);
    }

    // The loss needs all outputs first. With several micro-batches, the backward pass then repeats each forward pass.
    let mut outputs = vec![];
    for pass in &mut passes {
        outputs.extend(if is_single { pass.forward_single(model)? } else { pass.score(model)? });
    }
    let (update, gradients) = loss.differentiate(outputs, model)?;
    let routing = merged_forward::backward(&mut passes, model, GradSource::Known(&gradients))?;
    Ok(Update { routing, ..update })
}

/// A training block on one minibatch.
struct Loss<'a> {
    graph: &'a Graph,
    train: &'a Train,
    env: &'a mut Env,
    /// By forward call: the responses of this rank's share, and those that are computed.
    rollouts: &'a [Rollout],
    needed: &'a [Needed],
}

/// Autograd leaves, by forward call and output.
type Leaves = Vec<(usize, ForwardOutput, Tensor)>;

impl Loss<'_> {
    /// Whether the gradients of each micro-batch follow from its own outputs.
    fn is_separable(&self, passes: &[MergedForward]) -> bool {
        let rows = |pass: usize| self.graph.rollout(self.train.forwards[pass].rollout).rows;
        let has_prompt_per_row = |pass: usize| {
            let count = self.env.shapes.length(rows(0));
            rows(pass) == rows(0)
                && count.is_ok_and(|count| self.rollouts[pass].prompts() == count)
                && self.needed[pass].prompts == self.needed[0].prompts
        };

        // All ranks must evaluate such a loss together.
        let is_sharded = self.env.shapes.ranks().is_some();
        if is_sharded && Terms::of(self.graph, self.train).reads_other_tokens(self.graph, self.train) {
            return false;
        }

        match (Coupling::of(self.graph, self.train), passes) {
            (Coupling::Response, _) => true,
            // A term reads a whole row, so all responses of that row must be in one micro-batch.
            (Coupling::Row, [only]) => only.split.has_whole_groups && (0..self.needed.len()).all(has_prompt_per_row),
            _ => false,
        }
    }

    /// Runs every micro-batch forward and backward once, and evaluates the loss itself when all are done.
    fn by_micro_batch(&mut self, passes: &mut [MergedForward], model: &mut Model) -> Result<Update> {
        let Loss { graph, train, .. } = *self;
        let mut local = LocalLoss::new(graph, train, self.env, self.rollouts)?;
        let source = GradSource::Own(&mut |slices| local.gradients(slices));
        let routing = merged_forward::backward(passes, model, source)?;
        let differentiated = local.evaluated;

        let mut outputs = vec![];
        for pass in passes {
            outputs.extend(pass.take_outputs(model));
        }
        self.bind(&outputs)?;
        let update = self.measurements(&tch::no_grad(|| self.value())?, &outputs)?;
        Ok(Update { differentiated, routing, ..update })
    }

    /// The loss and its gradients, given all outputs of this replica.
    fn differentiate(&mut self, outputs: ForwardOutputs, model: &mut Model) -> Result<(Update, OutputGradients)> {
        let _range = nvtx::range("loss");
        let graph = self.graph;
        let tape = self.env.tape.insert(Rc::new(Tape::new(&model.groups))).clone();
        let leaves = self.bind(&outputs)?;

        // A loss over the vocabulary is differentiated with respect to the hidden states and the LM head.
        let head = self.train.reads_vocabulary().then(|| model.whole_head());
        let mut d_states = vec![];
        for (index, computed) in &outputs {
            let forward = &self.train.forwards[*index];
            if let (Some(value), Some(states), Some(head)) = (forward.distribution(), &computed.states, &head) {
                let grad = states.f_zeros_like()?;
                let distributions = Distributions {
                    grad: Some(grad.shallow_clone()),
                    ..Distributions::new(states.shallow_clone(), head, &model.config, forward)
                };
                // A token's address is its row of `states`, counted from 1, or 0 if the token was not computed.
                let addresses = addresses(computed.is_computed.numel()) * &computed.is_computed;
                self.env.insert_distributions(graph, value, distributions, &addresses);
                d_states.push((*index, ForwardOutput::Distribution, grad));
            }
        }

        let loss = self.value()?;
        let recorded = (&loss, tape.end_loss());
        let update = self.measurements(&loss, &outputs)?;
        let backward = |d_head: Option<&Tensor>| tape.backward(graph, &self.env.shapes, recorded, d_head);
        match head {
            Some(_) => model.add_head_gradient(backward)?,
            None => backward(None)?,
        }
        for (.., grad) in &d_states {
            tape.sum_within_replica(grad);
        }

        // A leaf that the loss does not reach has a gradient of zero.
        let gradient = |(index, output, leaf): (usize, ForwardOutput, Tensor)| {
            let gradient = Some(leaf.grad()).filter(Tensor::defined);
            (index, output, gradient.unwrap_or_else(|| leaf.zeros_like()))
        };
        Ok((update, leaves.into_iter().map(gradient).chain(d_states).collect()))
    }

    /// Binds all outputs but distributions as values of the program, and returns them as autograd leaves. Collective.
    fn bind(&mut self, outputs: &ForwardOutputs) -> Result<Leaves> {
        let mut leaves = vec![];
        for (index, computed) in outputs {
            for (output, value) in &self.train.forwards[*index].outputs {
                let Some(tensor) = computed.outputs.get(*output) else {
                    continue;
                };
                let leaf = tensor.detach().to_kind(Kind::Double).set_requires_grad(true);
                let gathered = if per_token(*output) {
                    leaf.shallow_clone()
                } else {
                    expr::all_reduce(&leaf, &self.env.shapes, self.env.tape.as_deref())
                };
                let shaped = outputs::value(self.graph, *value, &gathered, &self.env.shapes)?;
                self.env.values.insert(*value, shaped);
                leaves.push((*index, *output, leaf));
            }
        }
        Ok(leaves)
    }

    fn value(&self) -> Result<Tensor> {
        expr::eval(self.graph, self.train.loss, self.env)?.tensor()
    }

    /// The measurements of the update; an error for a loss that is not finite.
    fn measurements(&self, loss: &Tensor, outputs: &ForwardOutputs) -> Result<Update> {
        let Loss { graph, train, .. } = *self;
        let env = &*self.env;
        let metrics = train.metrics.iter();
        let metrics = metrics.map(|metric| expr::eval(graph, metric.expr, env)?.as_f64());
        let metrics = tch::no_grad(|| metrics.collect::<Result<Vec<f64>>>())?;

        let loss = loss.double_value(&[]);
        if !loss.is_finite() {
            let message = format!("the loss of `train {}` became {loss}", graph.model(train.model).name);
            return Err(Fault::code(Code::NotFinite, message).at(graph.expr(train.loss).span));
        }

        Ok(Update {
            loss,
            grad_norm: f64::NAN,
            metrics,
            routing: RoutingMetrics::default(),
            drift: self.drift(outputs),
            health: LossHealth::measure(graph, train, env)?,
            differentiated: outputs.iter().map(|(_, computed)| computed.outputs.count()).sum(),
        })
    }

    /// The drift of the call over the model's own samples, if there is one with tokens.
    fn drift(&self, outputs: &ForwardOutputs) -> Option<Drift> {
        let index = OwnSamples::of(self.graph, self.train)?.forward;
        let (_, computed) = outputs.iter().find(|(call, _)| *call == index)?;
        let compared = computed.is_computed.logical_and(&self.rollouts[index].is_sampled());
        let [trained, sampled] = [computed.outputs.get(ForwardOutput::Logp)?, &self.rollouts[index].logp()]
            .map(|logp| logp.masked_select(&compared));
        Drift::between(&trained, &sampled, &self.env.shapes)
    }
}
