//! One update of a model: the loss of a minibatch, its gradient and the optimizer step.

use rlhf_graph::diag::Code;
use rlhf_graph::{Graph, Train};
use rlhf_kernels::cuda::nvtx;

use super::drift::Drift;
use super::loss::forward_backward;
use super::loss_health::LossHealth;
use crate::expr::Env;
use crate::fault::{Fault, Result};
use crate::frame::Rollout;
use crate::model::{AdamW, Model};

/// The measurements of one update.
#[derive(Clone, Debug)]
pub struct Update {
    /// The loss before the step.
    pub loss: f64,
    /// The global gradient norm before clipping.
    pub grad_norm: f64,
    /// Metrics in the order of the `train` block; none and NaN as NaN.
    pub metrics: Vec<f64>,
    pub routing: RoutingMetrics,
    /// The drift from sampling before the step, where a rollout is the model's own.
    pub drift: Option<Drift>,
    pub health: LossHealth,
    /// The number of model outputs that the loss was differentiated at, with repeats. It measures the loss's cost on
    /// the host.
    pub differentiated: usize,
}

/// The measurements of an MoE's routers before a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoutingMetrics {
    /// The load-balancing loss, without its weight.
    pub balance: Option<f64>,
    /// The share of the model's own sampled tokens for which a router now selects other experts.
    pub drift: Option<f64>,
}

/// An optimizer with the settings of one step.
pub struct OptimizerStep<'a> {
    /// Moments and master weights.
    pub optimizer: &'a mut AdamW,
    /// Learning rate of this step.
    pub lr: f64,
    /// Largest global gradient norm.
    pub clip_norm: Option<f64>,
}

/// Updates `model` on a minibatch: `env` holds its values, `rollouts` its rollouts by forward call. No micro-batch has more than
/// `micro_tokens` tokens, unless one response with its prompt has.
///
/// The loss is the program's scalar over the minibatch. Autograd gives its gradient with respect to the model's outputs (`[tokens]`
/// or `[responses]`), and the model's backward pass continues from there.
pub fn update(
    graph: &Graph,
    train: &Train,
    env: &mut Env,
    rollouts: &[Rollout],
    model: &mut Model,
    step: OptimizerStep,
    micro_tokens: usize,
) -> Result<Update> {
    let update = forward_backward(graph, train, env, rollouts, model, micro_tokens)?;
    let grad_norm = step.apply(model);
    update.with_norm(grad_norm, graph, train)
}

impl OptimizerStep<'_> {
    /// Steps the optimizer, unless the gradient is not finite. Returns the gradient's norm.
    pub(super) fn apply(self, model: &mut Model) -> f64 {
        let _range = nvtx::range("optimizer step");
        self.optimizer.step(model, self.lr, self.clip_norm)
    }
}

impl Update {
    /// Records the gradient norm. R401 if it is not finite.
    pub(super) fn with_norm(self, grad_norm: f64, graph: &Graph, train: &Train) -> Result<Update> {
        if grad_norm.is_finite() {
            return Ok(Update { grad_norm, ..self });
        }
        let message = format!("the gradient of `train {}` became {grad_norm}", graph.model(train.model).name);
        Err(Fault::code(Code::NotFinite, message))
    }
}
