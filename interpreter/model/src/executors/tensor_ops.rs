//! Executes the ops that read no other token, on tensors and with their gradients. Training and CUDA decoding share them.

use std::cell::RefCell;
use std::collections::HashMap;

use rlhf_checkpoint::layers::{INPUT, Node, Op, ResidualOps, SharedValue, UnfoldOp};
use tch::{Kind, Tensor};

use super::pass_inputs::PassInputs;
use super::tensors;
use crate::ops::function;
use crate::ops::linear::{GradBuffer, Linear, Weight};

/// The values of one pass that outlive a layer.
#[derive(Debug)]
pub(super) struct TensorOps {
    /// The dtype of activations and gradients; the residual may be wider.
    kind: Kind,
    inputs: PassInputs,
    shared: RefCell<HashMap<SharedValue, Tensor>>,
    /// The gradients of the shared values, summed over the later layers.
    d_shared: RefCell<HashMap<SharedValue, Tensor>>,
}

impl TensorOps {
    pub fn new(kind: Kind, inputs: PassInputs) -> TensorOps {
        TensorOps { kind, inputs, shared: RefCell::default(), d_shared: RefCell::default() }
    }

    /// The output of an op, which has `width` columns.
    pub fn forward(&self, op: &Op, params: &[Weight], inputs: &[Tensor], width: usize) -> Tensor {
        match op {
            Op::Linear(op) => Linear::new(op, params).forward(&inputs[0].to_kind(self.kind)),
            Op::Function(function, ids) => function::forward(*function, inputs, &tensors(ids, params)),
            Op::Input(input) => self.inputs[input].shallow_clone(),
            Op::Share(value) => {
                self.shared.borrow_mut().insert(*value, inputs[0].shallow_clone());
                inputs[0].shallow_clone()
            }
            Op::ReadShared { value, first_column } => {
                self.shared.borrow()[value].narrow(1, *first_column as i64, width as i64)
            }
            Op::Attention(_) | Op::GatedDelta(_) | Op::Unfold(_) => unreachable!("these ops read other tokens"),
        }
    }

    /// Runs ops on the residual, and returns all their values. `unfold` computes the ops that read other tokens.
    pub fn residual_values(
        &self,
        ops: &ResidualOps,
        params: &[Weight],
        residual: &Tensor,
        mut unfold: impl FnMut(UnfoldOp, &Tensor) -> Tensor,
    ) -> Vec<Tensor> {
        let mut values = Vec::from_iter(ops.widths.iter().map(|_| Tensor::new()));
        values[INPUT] = residual.shallow_clone();
        for node in &ops.ops {
            let inputs = inputs_of(node, &values);
            values[node.output] = match &node.op {
                Op::Unfold(op) => unfold(*op, &inputs[0]),
                op => self.forward(op, params, &inputs, ops.widths[node.output]),
            };
        }
        values
    }

    /// Takes the gradient of a node's output, with the part that comes from later layers. `None` if the loss has no
    /// gradient there, as in an indexer.
    pub fn take_gradient(&self, node: &Node, d_values: &mut [Option<Tensor>]) -> Option<Tensor> {
        if let Op::Share(value) = &node.op
            && let Some(d_shared) = self.d_shared.borrow_mut().remove(value)
        {
            accumulate(&mut d_values[node.output], d_shared);
        }
        d_values[node.output].take()
    }

    /// Accumulates the gradients of an op's parameters, and returns those of its inputs.
    pub fn backward(
        &self,
        op: &Op,
        (params, grads): (&[Weight], &[GradBuffer]),
        inputs: &[Tensor],
        d_y: Tensor,
    ) -> Vec<Tensor> {
        match op {
            Op::Linear(op) => {
                vec![Linear::new(op, params).backward(grads, &inputs[0].to_kind(self.kind), &d_y.to_kind(self.kind))]
            }
            Op::Function(function, ids) => {
                let mut d_inputs = function::backward(*function, inputs, &tensors(ids, params), &d_y);
                for (id, d_param) in ids.iter().zip(d_inputs.split_off(inputs.len())) {
                    let _ = grads[*id].dense().g_add_(&d_param);
                }
                d_inputs
            }
            Op::Input(_) => vec![],
            Op::Share(_) => vec![d_y],
            Op::ReadShared { value, first_column } => {
                let mut d_shared = self.d_shared.borrow_mut();
                let sum = d_shared.entry(*value).or_insert_with(|| self.shared.borrow()[value].zeros_like());
                let _ = sum.narrow(1, *first_column as i64, d_y.size()[1]).g_add_(&d_y);
                vec![]
            }
            Op::Attention(_) | Op::GatedDelta(_) | Op::Unfold(_) => unreachable!("these ops read other tokens"),
        }
    }
}

pub(super) fn inputs_of(node: &Node, values: &[Tensor]) -> Vec<Tensor> {
    node.inputs.iter().map(|id| values[*id].shallow_clone()).collect()
}

/// Adds a term to the gradient of a value.
pub(super) fn accumulate(gradient: &mut Option<Tensor>, term: Tensor) {
    *gradient = Some(match gradient.take() {
        Some(sum) => sum + term,
        None => term,
    });
}
