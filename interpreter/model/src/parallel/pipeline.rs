//! The messages of a pass between pipeline stages: residuals to the next stage, and their gradients to the previous one.
//!
//! In 1F1B a stage sends a residual and then receives a gradient, while the next stage has that gradient ready before it needs the
//! residual. GPUs must launch both in one order, so the later stage holds its gradient, and exchanges it for the residual.

use std::cell::RefCell;

use rlhf_comm::Group;
use tch::Tensor;

use crate::{Model, unwind_if_lost};

/// The gradient that a stage sends with its next receive of a residual.
#[derive(Debug, Default)]
pub(crate) struct HeldGradient(RefCell<Hold>);

#[derive(Debug, Default)]
enum Hold {
    #[default]
    Off,
    Requested,
    Gradient(Tensor),
}

impl Model {
    /// Declares that a forward pass directly follows the next backward pass, and that the previous stage sends its input before it
    /// receives the gradient. Call [`Model::end_pairing`] after that forward pass.
    pub fn pair_backward_with_forward(&self) {
        // Sends between CPUs need no order.
        if self.device().is_cuda() && !self.shard.is_first() {
            self.held_gradient.0.replace(Hold::Requested);
        }
    }

    /// Sends a gradient that is still held, because the forward pass had no tokens and received nothing.
    pub fn end_pairing(&self) {
        if let Hold::Gradient(gradient) = self.held_gradient.0.take() {
            self.send_residual_gradient(&gradient);
        }
    }

    pub(crate) fn send_residual(&self, residual: &Tensor) {
        let stages = &*self.groups.stages;
        exchange(stages, stages.group_rank() + 1, Some(&residual.contiguous()), None);
    }

    pub(crate) fn receive_residual(&self, residual: &Tensor) {
        let stages = &*self.groups.stages;
        let gradient = match self.held_gradient.0.take() {
            Hold::Gradient(gradient) => Some(gradient),
            Hold::Off | Hold::Requested => None,
        };
        exchange(stages, stages.group_rank() - 1, gradient.as_ref(), Some(residual));
    }

    pub(crate) fn send_residual_gradient(&self, gradient: &Tensor) {
        let stages = &*self.groups.stages;
        let gradient = gradient.contiguous();
        match &mut *self.held_gradient.0.borrow_mut() {
            hold @ Hold::Requested => *hold = Hold::Gradient(gradient),
            _ => exchange(stages, stages.group_rank() - 1, Some(&gradient), None),
        }
    }

    pub(crate) fn receive_residual_gradient(&self, gradient: &Tensor) {
        let stages = &*self.groups.stages;
        exchange(stages, stages.group_rank() + 1, None, Some(gradient));
    }
}

/// Sends to a neighbour and receives from it. A pass without tokens has no message.
fn exchange(stages: &dyn Group, neighbour: usize, sent: Option<&Tensor>, received: Option<&Tensor>) {
    let [sent, received] =
        [sent, received].map(|tensor| tensor.filter(|tensor| tensor.numel() > 0).map(|tensor| (tensor, neighbour)));
    unwind_if_lost(stages.exchange(sent.as_slice(), received.as_slice()));
}
