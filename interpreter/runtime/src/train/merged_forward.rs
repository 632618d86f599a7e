//! The forward and backward passes over a [`MergedBatch`], by micro-batch and pipeline stage.

use rlhf_graph::{Forward, ForwardOutput};
use rlhf_kernels::cuda::nvtx;
use tch::Tensor;

use super::merged_batch::MergedBatch;
use super::micro_batches::{Batching, MicroBatch, PipelineAction, ReplicaBatch};
use super::outputs::{CallOutputs, Outputs, SavedPass};
use super::step::RoutingMetrics;
use super::{micro_batches, outputs};
use crate::fault::Result;
use crate::frame::Rollout;
use crate::model::{Model, RouterStats};

/// One pass through the model for one or several `logp(…)`, `value(…)` or `score(…)`.
pub struct MergedForward<'a> {
    forward: &'a Forward,
    /// This replica's share of the merged batch.
    pub split: ReplicaBatch,
    /// The activations that [`MergedForward::forward_single`] has saved.
    saved: Option<SavedPass>,
    /// The outputs of the micro-batches so far, for each call with its index.
    outputs: ForwardOutputs,
}

/// The outputs of forward calls, each with its index.
pub type ForwardOutputs = Vec<(usize, CallOutputs)>;

/// The loss's gradient with respect to outputs of forward calls, each with its index.
pub type OutputGradients = Vec<(usize, ForwardOutput, Tensor)>;

/// The outputs that one micro-batch computed for one forward call.
pub struct OutputSlice<'a> {
    /// The index of the forward call.
    pub forward: usize,
    /// The responses, in the call's rollout; ascending and never empty.
    pub responses: &'a [usize],
    pub outputs: Outputs,
}

/// The source of the gradient of a micro-batch's outputs.
pub enum GradSource<'s> {
    /// Precomputed for all of this replica's outputs.
    Known(&'s OutputGradients),
    /// Computed from the micro-batch's own outputs, and of their shapes.
    Own(&'s mut dyn FnMut(&[OutputSlice]) -> Result<OutputGradients>),
}

/// Runs the backward passes, which accumulate into the gradient of `model`. For an MoE, returns the metrics of their
/// tokens on all ranks.
pub fn backward(passes: &mut [MergedForward], model: &mut Model, mut source: GradSource) -> Result<RoutingMetrics> {
    let total_stats = total_routing(passes, model);
    let count = passes.len();
    let mut local_stats = RouterStats::default();
    for (i, pass) in passes.iter_mut().enumerate() {
        local_stats.merge(&pass.backward(model, &mut source, total_stats.as_ref(), count - 1 - i)?);
    }
    // A replica without a last pass joins the gradient reduction here, before any other collective.
    model.last_backward(|_| ());

    let routing = model.config.routing.as_ref();
    Ok(routing.map_or_else(RoutingMetrics::default, |routing| RoutingMetrics {
        drift: local_stats.drift(&model.groups),
        balance: local_stats.joined(&model.groups, routing.experts).balance(),
    }))
}

/// The routing of the whole minibatch, from an extra forward pass, for the MoE balance loss. `None` if there is no such
/// loss, or if a single pass sees all tokens anyway.
fn total_routing(passes: &[MergedForward], model: &Model) -> Option<RouterStats> {
    model.config.balance()?;
    let routing = model.config.routing.as_ref()?;
    if let [only] = passes
        && only.split.is_single()
        && model.groups.is_alone()
    {
        return None;
    }

    let mut router_stats = RouterStats::default();
    for pass in passes {
        for batch in &pass.split.micro_batches {
            let _range = nvtx::range("scoring pass");
            let stats = if batch.is_filler() { &mut RouterStats::default() } else { &mut router_stats };
            outputs::count_routing(model, &batch.rows, pass.forward, stats);
        }
    }
    Some(router_stats.joined(&model.groups, routing.experts))
}

impl<'a> MergedForward<'a> {
    /// `assigned` has the share of each response of the batch, and `rollouts` the responses of this rank's share, by call.
    pub fn new(
        (batch, assigned): (&MergedBatch<'a>, &[usize]),
        rollouts: &[Rollout],
        model: &Model,
        batching: Batching,
    ) -> Result<MergedForward<'a>> {
        let placeholders = |call: &usize| (*call, CallOutputs::placeholders(model, batch.forward, &rollouts[*call]));
        Ok(MergedForward {
            forward: batch.forward,
            split: ReplicaBatch::new((batch, assigned), rollouts, &model.groups, batching)?,
            saved: None,
            outputs: batch.calls.iter().map(placeholders).collect(),
        })
    }

    /// Runs the forward pass without saving activations.
    pub fn score(&mut self, model: &Model) -> Result<ForwardOutputs> {
        for batch in &self.split.micro_batches {
            let _range = nvtx::range("scoring pass");
            let (outputs, states) = outputs::score(model, &batch.rows, self.forward);
            store_outputs(&mut self.outputs, batch, &outputs, states)?;
        }
        Ok(self.take_outputs(model))
    }

    /// Runs the forward pass of the only micro-batch and saves its activations, so that the backward pass need not repeat it.
    pub fn forward_single(&mut self, model: &Model) -> Result<ForwardOutputs> {
        if let Some(batch) = self.split.micro_batches.first() {
            let saved = self.saved.insert(SavedPass::forward(model, batch, self.forward));
            let states = self.forward.distribution().and_then(|_| saved.states(model));
            store_outputs(&mut self.outputs, batch, &saved.outputs(), states)?;
        }
        Ok(self.take_outputs(model))
    }

    /// The outputs on every pipeline stage; also after [`backward`] with [`GradSource::Own`].
    pub fn take_outputs(&mut self, model: &Model) -> ForwardOutputs {
        for (_, outputs) in &self.outputs {
            outputs.share_among_stages(model);
        }
        std::mem::take(&mut self.outputs)
    }

    /// Runs the micro-batches forward and backward in 1F1B order. `later_passes` is the number of passes of this update that
    /// follow. Returns the routing of this rank's tokens.
    fn backward(
        &mut self,
        model: &mut Model,
        source: &mut GradSource,
        total_stats: Option<&RouterStats>,
        later_passes: usize,
    ) -> Result<RouterStats> {
        let batches = &self.split.micro_batches;
        let stage = model.groups.stages.group_rank();
        let stages = model.groups.stages.members().len();
        let order = micro_batches::one_forward_one_backward(stage, stages, batches.len());

        // If `forward_single` has run, the only micro-batch begins with its saved activations. Otherwise all entries
        // are `None`.
        let mut in_flight: Vec<Option<SavedPass>> = batches.iter().map(|_| self.saved.take()).collect();
        let mut router_stats = RouterStats::default();
        for (position, &action) in order.iter().enumerate() {
            let (PipelineAction::Forward(i) | PipelineAction::Backward(i)) = action;
            let batch = &batches[i];
            let saved = in_flight[i].take().unwrap_or_else(|| SavedPass::forward(model, batch, self.forward));
            if action == PipelineAction::Forward(i) {
                model.end_pairing();
                in_flight[i] = Some(saved);
                continue;
            }

            if let Some(stats) = saved.router_stats()
                && !batch.is_filler()
            {
                router_stats.merge(stats);
            }
            let (saved, by_call) = match &mut *source {
                // A filler is a dummy micro-batch that keeps the collectives of replicas in step. It adds nothing to
                // the program's loss or to the balance loss.
                _ if batch.is_filler() => (saved.part_of(Some(&RouterStats::default())), vec![]),
                GradSource::Known(known) => (saved.part_of(total_stats), gradient_slices(known, batch)?),
                GradSource::Own(differentiate) => {
                    let _range = nvtx::range("loss");
                    let outputs = saved.outputs();
                    store_outputs(&mut self.outputs, batch, &outputs, None)?;
                    (saved.part_of(total_stats), differentiate(&output_slices(batch, &outputs)?)?)
                }
            };

            let gradients = scatter_gradients(by_call, batch)?;
            if matches!(order.get(position + 1), Some(PipelineAction::Forward(_))) {
                model.pair_backward_with_forward();
            }
            let backward = |model: &mut Model| {
                saved.backward(model, |output| {
                    let (_, gradient) = gradients.iter().find(|(o, _)| *o == output)?;
                    Some(gradient.shallow_clone())
                })
            };
            let is_last_of_update = later_passes == 0 && i + 1 == batches.len();
            if is_last_of_update { model.last_backward(backward) } else { backward(model) }
        }
        Ok(router_stats)
    }
}

/// Writes a micro-batch's outputs, and its hidden states if this stage has them, into those of its calls.
fn store_outputs(
    by_call: &mut ForwardOutputs,
    batch: &MicroBatch,
    outputs: &Outputs,
    states: Option<Tensor>,
) -> Result<()> {
    for (call, target) in by_call {
        if let Some(slice) = batch.slice(*call) {
            target.write(slice, outputs, states.as_ref())?;
        }
    }
    Ok(())
}

/// A micro-batch's outputs, by call.
fn output_slices<'b>(batch: &'b MicroBatch, outputs: &Outputs) -> Result<Vec<OutputSlice<'b>>> {
    let mut slices = vec![];
    for slice in &batch.slices {
        slices.push(OutputSlice {
            forward: slice.call,
            responses: &slice.responses,
            outputs: outputs.select(&slice.in_micro_batch)?,
        });
    }
    Ok(slices)
}

/// A micro-batch's part of the gradients of whole calls.
fn gradient_slices(gradients: &OutputGradients, batch: &MicroBatch) -> Result<OutputGradients> {
    let mut slices = vec![];
    for (call, output, gradient) in gradients {
        if let Some(slice) = batch.slice(*call) {
            slices.push((*call, *output, slice.in_call.gather(*output, gradient)?));
        }
    }
    Ok(slices)
}

/// Scatters the gradients of a micro-batch's slices into its own order. An output without any is left out.
fn scatter_gradients(gradients: OutputGradients, batch: &MicroBatch) -> Result<Vec<(ForwardOutput, Tensor)>> {
    let mut by_output: Vec<(ForwardOutput, Tensor)> = vec![];
    for (call, output, gradient) in gradients {
        let Some(slice) = batch.slice(call) else {
            continue;
        };
        match by_output.iter().find(|(known, _)| *known == output) {
            Some((_, whole)) => slice.in_micro_batch.write(output, whole, &gradient)?,
            None => by_output.push((output, slice.in_micro_batch.scatter(output, &gradient)?)),
        }
    }
    Ok(by_output)
}
