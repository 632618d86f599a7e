//! The ops on the residual in a packed pass: before and after a layer's blocks, and around a block with several streams.
//!
//! Only their input is saved. The backward pass recomputes the rest, which is several times as large.

use rlhf_checkpoint::layers::{Block, INPUT, Op, ResidualOps, StreamFunction, StreamMixing, UnfoldOp, ValueId};
use tch::Tensor;

use super::{Observers, SavedBlock, TrainExecutor, value};
use crate::executors::tensor_ops::{accumulate, inputs_of};
use crate::ops::linear::{GradBuffer, Weight};
use crate::ops::{Mode, function};

/// The activations that a block saves for its connection to the streams.
#[derive(Debug)]
pub(super) struct SavedStreams {
    residual: Tensor,
    output: Tensor,
}

impl TrainExecutor {
    /// The residual after a prologue or an epilogue, and their input if the backward pass needs it.
    pub(super) fn map_residual(
        &self,
        ops: &ResidualOps,
        params: &[Weight],
        residual: Tensor,
        observers: &mut Observers,
    ) -> (Tensor, Option<Tensor>) {
        if ops.is_empty() {
            return (residual, None);
        }
        (self.residual_values(ops, params, &residual, observers).swap_remove(ops.result), Some(residual))
    }

    /// The gradient of the input of [`TrainExecutor::map_residual`], given that of its result.
    pub(super) fn map_residual_backward(
        &self,
        ops: &ResidualOps,
        (params, grads): (&[Weight], &[GradBuffer]),
        input: Option<&Tensor>,
        d_result: Tensor,
    ) -> Tensor {
        let Some(input) = input else {
            return d_result;
        };
        let values = self.residual_values(ops, params, input, &mut Observers::default());
        self.residual_backward(ops, (params, grads), values, [(ops.result, d_result)])
    }

    /// The streams after a block.
    pub(super) fn block_on_streams(
        &self,
        (block, streams): (&Block, &StreamMixing),
        params: &[Weight],
        residual: Tensor,
        mode: Mode,
        observers: &mut Observers,
    ) -> (Tensor, SavedBlock) {
        let [input, logits] = {
            let values = self.residual_values(&streams.read, params, &residual, observers);
            [streams.read.result, streams.write_logits].map(|id| values[id].shallow_clone())
        };
        let (output, saved) = self.block(block, params, input, None, mode, observers);

        let inputs = [residual.shallow_clone(), output.shallow_clone(), logits];
        let written = function::forward(StreamFunction::Write.into(), &inputs, &[]);
        (written, SavedBlock { streams: Some(SavedStreams { residual, output }), ..saved })
    }

    /// The gradient of the streams before a block, given that after it.
    pub(super) fn block_on_streams_backward(
        &self,
        (block, streams): (&Block, &StreamMixing),
        (params, grads): (&[Weight], &[GradBuffer]),
        saved: &SavedBlock,
        d_written: Tensor,
        d_balance: Option<&Tensor>,
    ) -> Tensor {
        let SavedStreams { residual, output } = saved.streams.as_ref().expect("a block on streams saves them");
        let values = self.residual_values(&streams.read, params, residual, &mut Observers::default());

        // Writing only adds to the streams, so their gradient passes through unchanged.
        let inputs = [residual, output, &values[streams.write_logits]].map(Tensor::shallow_clone);
        let d_inputs = function::backward(StreamFunction::Write.into(), &inputs, &[], &d_written).split_off(1);
        let [d_output, d_logits] = d_inputs.try_into().expect("a gradient for each input");

        let d_input = self.block_backward(block, (params, grads), saved, &d_output, d_balance);
        let d_values = [(INPUT, d_written), (streams.read.result, d_input), (streams.write_logits, d_logits)];
        self.residual_backward(&streams.read, (params, grads), values, d_values)
    }

    /// Unfolds a value of all tokens. In a prefill, the hook knows the tokens before this pass.
    pub(super) fn unfold(&self, op: UnfoldOp, x: &Tensor, observers: &mut Observers) -> Tensor {
        let continued = observers.state.as_mut().and_then(|hook| hook(&Op::Unfold(op), &[], &[x]));
        continued.map_or_else(|| self.unfolds[&op].forward(x), |(unfolded, _)| unfolded)
    }

    fn residual_values(
        &self,
        ops: &ResidualOps,
        params: &[Weight],
        residual: &Tensor,
        observers: &mut Observers,
    ) -> Vec<Tensor> {
        // Under sequence parallelism, a token's predecessors may be on another rank.
        let unfold = |op, x: &Tensor| self.tp.local_rows(&self.unfold(op, &self.tp.gather(x), observers));
        self.tensor_ops.residual_values(ops, params, residual, unfold)
    }

    /// The gradient of the residual, given those that some of the `values` get from outside these ops.
    fn residual_backward(
        &self,
        ops: &ResidualOps,
        (params, grads): (&[Weight], &[GradBuffer]),
        mut values: Vec<Tensor>,
        d_outputs: impl IntoIterator<Item = (ValueId, Tensor)>,
    ) -> Tensor {
        let mut d_values = Vec::from_iter(ops.widths.iter().map(|_| None));
        for (id, d_output) in d_outputs {
            d_values[id] = Some(d_output);
        }

        for node in ops.ops.iter().rev() {
            values.truncate(node.output);
            let Some(d_y) = self.tensor_ops.take_gradient(node, &mut d_values) else { continue };
            let d_inputs = match &node.op {
                Op::Unfold(op) => vec![self.tp.local_rows(&self.unfolds[op].backward(&self.tp.gather(&d_y)))],
                op => self.tensor_ops.backward(op, (params, grads), &inputs_of(node, &values), d_y),
            };
            for (id, d_input) in node.inputs.iter().zip(d_inputs) {
                accumulate(&mut d_values[*id], d_input);
            }
        }
        value(&d_values, INPUT).to_kind(self.kind)
    }
}
