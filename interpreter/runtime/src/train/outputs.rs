//! Forward and backward passes in the program's terms (`logp`, `entropy`, `value`…), whatever head the model has.

use rlhf_graph::{Forward, ForwardOutput, Graph, ValueId};
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::merged_calls::requested;
use rlhf_plan::micro_batch::Lengths;
use tch::{Device, Kind, Tensor};

use super::micro_batches::{CallSlice, MicroBatch};
use crate::batch::TokenBatch;
use crate::counts::{self, Payload, PayloadScope};
use crate::fault::{Result, unwind_if_lost};
use crate::frame::{ResponseIndex, Rollout, per_token};
use crate::model::{LivePass, Model, Packed, RouterStats, ScalarPass, ScalarValues, ValuedStates};
use crate::timeline;
use crate::value::{Shapes, Value};

/// The output tensors of a pass, each `[tokens]` or `[responses]`.
#[derive(Debug, Default)]
pub struct Outputs(Vec<(ForwardOutput, Tensor)>);

/// A replica's outputs of one forward call. Per-token outputs cover the tokens that it holds, the others all responses.
/// Entries that it has not computed are [placeholders](placeholder).
#[derive(Debug)]
pub struct CallOutputs {
    pub outputs: Outputs,
    /// The hidden states, `[tokens, hidden]` on the model's device, if the call requests distributions.
    pub states: Option<Tensor>,
    /// Whether each token was computed, bool `[tokens]`.
    pub is_computed: Tensor,
}

impl CallOutputs {
    /// The outputs before any pass, for the responses of a rollout that this rank holds.
    pub fn placeholders(model: &Model, forward: &Forward, rollout: &Rollout) -> CallOutputs {
        let tokens = rollout.own().map(|(_, response)| response.tokens.len() as i64).sum::<i64>();
        let with_placeholder = |output| (output, placeholder(output, rollout, model.dtype().wide().kind()));
        let outputs = match RequestedHead::of(forward) {
            RequestedHead::Language { entropy: false } => vec![ForwardOutput::Logp],
            RequestedHead::Language { entropy: true } => {
                vec![ForwardOutput::Logp, ForwardOutput::Entropy]
            }
            RequestedHead::Scalar(_) => requested(forward),
        };

        let options = (model.dtype().kind(), model.device());
        CallOutputs {
            outputs: Outputs(outputs.into_iter().map(with_placeholder).collect()),
            states: forward.distribution().map(|_| Tensor::zeros([tokens, model.config.hidden as i64], options)),
            is_computed: Tensor::zeros([tokens], (Kind::Bool, Device::Cpu)),
        }
    }

    /// Stores a slice of a micro-batch's outputs, and of its hidden states if this stage has them.
    pub fn write(&mut self, slice: &CallSlice, outputs: &Outputs, states: Option<&Tensor>) -> Result<()> {
        let copy = |output, target: &Tensor, source: &Tensor| {
            slice.in_call.write(output, target, &slice.in_micro_batch.gather(output, source)?)
        };

        for (output, target) in &self.outputs.0 {
            if let Some(source) = outputs.get(*output) {
                copy(*output, target, source)?;
            }
        }
        if let (Some(target), Some(source)) = (&self.states, states) {
            copy(ForwardOutput::Distribution, target, source)?;
        }
        slice.in_call.mark_tokens(&self.is_computed)
    }

    /// Gives every pipeline stage the outputs of the last one, since each takes a part of the loss.
    pub fn share_among_stages(&self, model: &Model) {
        let last_stage = model.groups.layout.pp - 1;
        let tensors = self.outputs.0.iter().map(|(_, tensor)| tensor).chain(&self.states);
        for tensor in tensors.filter(|tensor| last_stage > 0 && tensor.numel() > 0) {
            unwind_if_lost(model.groups.stages.broadcast(tensor, last_stage));
        }
    }
}

impl Outputs {
    /// The tensor of an output, if it was requested.
    pub fn get(&self, output: ForwardOutput) -> Option<&Tensor> {
        let entry = self.0.iter().find(|(o, _)| *o == output);
        entry.map(|(_, tensor)| tensor)
    }

    /// The total length of all outputs.
    pub fn count(&self) -> usize {
        self.0.iter().map(|(_, tensor)| tensor.size()[0] as usize).sum()
    }

    /// The outputs of some responses.
    pub fn select(&self, index: &ResponseIndex) -> Result<Outputs> {
        let selected = self.0.iter().map(|(output, tensor)| Ok((*output, index.gather(*output, tensor)?)));
        Ok(Outputs(selected.collect::<Result<_>>()?))
    }

    fn of_values(values: &ScalarValues, outputs: &[ForwardOutput]) -> Outputs {
        let entry = |output| {
            if per_token(output) {
                (output, values.before.shallow_clone())
            } else {
                (output, values.after.shallow_clone())
            }
        };
        Outputs(outputs.iter().copied().map(entry).collect())
    }

    fn of_scores(logp: Tensor, entropy: Option<Tensor>) -> Outputs {
        let entropy = entropy.map(|tensor| (ForwardOutput::Entropy, tensor));
        let logp = (ForwardOutput::Logp, logp);
        Outputs([Some(logp), entropy].into_iter().flatten().collect())
    }
}

/// An output as a value over the axes that the program gives it. It stays in the autograd graph.
pub fn value(graph: &Graph, id: ValueId, tensor: &Tensor, shapes: &Shapes) -> Result<Value> {
    Value::reshaped(&graph.value(id).ty.axes, tensor, shapes)
}

/// The value of an output where it is not computed: 0, or the sampled log-probabilities, so that importance ratios are 1.
pub fn placeholder(output: ForwardOutput, rollout: &Rollout, kind: Kind) -> Tensor {
    if output == ForwardOutput::Logp && rollout.own().all(|(_, response)| response.logp.len() == response.tokens.len())
    {
        return rollout.logp().to_kind(kind);
    }
    let tokens = rollout.own().map(|(_, response)| response.tokens.len()).sum();
    Tensor::zeros([if per_token(output) { tokens } else { rollout.infos.len() } as i64], (kind, Device::Cpu))
}

/// Whether a call has an output for every response, also for one without tokens.
pub fn has_output_per_response(forward: &Forward) -> bool {
    forward.outputs.iter().any(|(output, _)| !per_token(*output))
}

/// Runs a forward pass without saving activations. The second result is that of [`SavedPass::states`].
pub fn score(model: &Model, rows: &TokenBatch, forward: &Forward) -> (Outputs, Option<Tensor>) {
    let _payload = count_pass(rows);
    match RequestedHead::of(forward) {
        RequestedHead::Language { entropy } => {
            let (scores, states) = match forward.distribution() {
                Some(_) => model.score_with_states(rows, forward, entropy),
                None => (model.score(rows, forward, entropy), None),
            };
            (Outputs::of_scores(scores.logp, scores.entropy), states)
        }
        RequestedHead::Scalar(states) => (Outputs::of_values(&model.values(rows, states), &requested(forward)), None),
    }
}

/// Counts the tokens that the MoE router sends to each expert.
pub fn count_routing(model: &Model, rows: &TokenBatch, forward: &Forward, router_stats: &mut RouterStats) {
    let _payload = count_pass(rows);
    match RequestedHead::of(forward) {
        RequestedHead::Language { .. } => model.count_routing(rows, Packed::rows, router_stats),
        RequestedHead::Scalar(states) => {
            model.count_routing(rows, |rows, sharing| states.packed(rows, sharing), router_stats)
        }
    }
}

/// Counts a forward pass, and opens its scope.
fn count_pass(rows: &TokenBatch) -> PayloadScope {
    timeline::count_load(rows);
    counts::forward_pass(rows.total())
}

/// A forward pass that has saved its activations for backward.
#[derive(Debug)]
pub enum SavedPass {
    /// Through a language head.
    Language(Box<LivePass>),
    /// Through a scalar head, for these outputs.
    Scalar(Box<ScalarPass>, Vec<ForwardOutput>),
}

impl SavedPass {
    /// Runs the forward pass.
    pub fn forward(model: &Model, batch: &MicroBatch, forward: &Forward) -> SavedPass {
        let rows = &batch.rows;
        let _range = nvtx::range("forward pass");
        let _payload = count_pass(rows);
        let marked = |packed: Packed| packed.repeating(&batch.repeated);
        match RequestedHead::of(forward) {
            RequestedHead::Language { entropy } => {
                let packed = marked(Packed::rows(rows, model.sharing()));
                SavedPass::Language(Box::new(LivePass::of_packed(model, packed, forward, entropy)))
            }
            RequestedHead::Scalar(states) => {
                let packed = marked(states.packed(rows, model.sharing()));
                SavedPass::Scalar(Box::new(ScalarPass::of_packed(model, rows, packed, states)), requested(forward))
            }
        }
    }

    /// The MoE routing of its tokens; none without tokens.
    pub fn router_stats(&self) -> Option<&RouterStats> {
        match self {
            SavedPass::Language(pass) => pass.router_stats(),
            SavedPass::Scalar(pass, _) => pass.router_stats(),
        }
    }

    /// Gives the MoE balance loss the routing of the `whole` minibatch. With `None` it uses the routing of this pass
    /// alone.
    pub fn part_of(self, whole: Option<&RouterStats>) -> SavedPass {
        match (self, whole) {
            (SavedPass::Language(pass), Some(whole)) => SavedPass::Language(Box::new(pass.part_of(whole))),
            (SavedPass::Scalar(pass, outputs), Some(whole)) => {
                SavedPass::Scalar(Box::new(pass.part_of(whole)), outputs)
            }
            (live, None) => live,
        }
    }

    /// The outputs of the pass.
    pub fn outputs(&self) -> Outputs {
        match self {
            SavedPass::Language(pass) => Outputs::of_scores(pass.logp(), pass.entropy()),
            SavedPass::Scalar(pass, outputs) => Outputs::of_values(&pass.values(), outputs),
        }
    }

    /// The hidden states that a language head reads, `[tokens, hidden]`, if this rank has any.
    pub fn states(&self, model: &Model) -> Option<Tensor> {
        match self {
            SavedPass::Language(pass) => pass.states(model),
            SavedPass::Scalar(..) => None,
        }
    }

    /// The backward pass: accumulates into the gradient of `model`. `gradient` gives d loss / d output, if the loss reads that
    /// output.
    pub fn backward(self, model: &mut Model, gradient: impl Fn(ForwardOutput) -> Option<Tensor>) {
        let _range = nvtx::range("backward pass");
        let _payload = counts::sending(Payload::Activations);
        match self {
            SavedPass::Language(pass) => {
                let d_logp = gradient(ForwardOutput::Logp).unwrap_or_else(|| pass.logp().zeros_like());
                let d_entropy = gradient(ForwardOutput::Entropy);
                pass.with_state_gradient(gradient(ForwardOutput::Distribution)).backward(
                    model,
                    &d_logp,
                    d_entropy.as_ref(),
                );
            }
            SavedPass::Scalar(pass, outputs) => {
                let mut grads = pass.values();
                grads.before = grads.before.zeros_like();
                grads.after = grads.after.zeros_like();
                for output in outputs {
                    let Some(grad) = gradient(output) else {
                        continue;
                    };
                    if per_token(output) { grads.before += grad } else { grads.after += grad }
                }
                pass.backward(model, &grads);
            }
        }
    }
}

/// The head that a call's outputs come from. A model has one head, so they agree.
enum RequestedHead {
    Language { entropy: bool },
    Scalar(ValuedStates),
}

impl RequestedHead {
    fn of(forward: &Forward) -> RequestedHead {
        let requests = |output| forward.outputs.iter().any(|(o, _)| *o == output);
        let after = requests(ForwardOutput::End) || requests(ForwardOutput::Score);
        match (requests(ForwardOutput::Value), after) {
            (false, false) => RequestedHead::Language { entropy: requests(ForwardOutput::Entropy) },
            (true, false) => RequestedHead::Scalar(ValuedStates::Before),
            (false, true) => RequestedHead::Scalar(ValuedStates::After),
            (true, true) => RequestedHead::Scalar(ValuedStates::All),
        }
    }
}
