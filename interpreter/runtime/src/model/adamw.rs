//! AdamW (Loshchilov and Hutter, 2019, arXiv:1711.05101) over a model's flat buffer, or its adapters'.

use rlhf_kernels::adamw::AdamW as Rule;
use rlhf_kernels::adamw::gpu::State;
use rlhf_kernels::cuda::{Out, Span, gpu};
use tch::{Device, Kind, Tensor};

use super::offload::OffloadBuffer;
use super::ops::{ended, sweep, wide};
use super::{Model, gradients};

/// Moments in f32, and f32 master weights where the model's own are narrower.
///
/// Weight decay is decoupled and applies to every parameter, norms and biases included.
#[derive(Debug)]
pub struct AdamW {
    betas: (f64, f64),
    eps: f64,
    weight_decay: f64,
    steps: i32,
    first: Tensor,
    second: Tensor,
    master: Option<Tensor>,
    /// Where they wait while no update needs them.
    offload_buffers: [OffloadBuffer; 3],
}

impl AdamW {
    /// A fresh optimizer for what this rank updates of a model.
    pub fn new(model: &Model, betas: (f64, f64), eps: f64, weight_decay: f64) -> Self {
        let (trained, kind) = (model.trained(), wide(model.trained().kind()));
        let spans = model.updated();
        let len = spans.iter().map(|s| s.len).sum::<i64>();
        let zeros = || Tensor::zeros([len], (kind, trained.device()));
        let own = |s: &gradients::UpdateRange| trained.narrow(0, s.weights, s.len).to_kind(kind);
        AdamW {
            betas,
            eps,
            weight_decay,
            steps: 0,
            offload_buffers: Default::default(),
            first: zeros(),
            second: zeros(),
            master: (trained.kind() != kind)
                .then(|| Tensor::cat(&spans.iter().map(own).collect::<Vec<_>>(), 0)),
        }
    }

    /// The weights in f32, in the order of [`Model::flat`] or what this rank updates of it, where the model's
    /// own are narrower.
    pub fn master(&self) -> Option<&Tensor> {
        self.master.as_ref()
    }

    /// Both moments, in the order of what this rank updates.
    pub fn moments(&self) -> [&Tensor; 2] {
        [&self.first, &self.second]
    }

    /// How many updates it has made.
    pub fn steps(&self) -> i32 {
        self.steps
    }

    /// Goes on after so many updates with the moments and exact weights of then, in the order of what this rank updates.
    pub fn resume(&mut self, steps: i32, [first, second]: [&Tensor; 2], exact: Option<&Tensor>) {
        self.steps = steps;
        self.first.copy_(first);
        self.second.copy_(second);
        if let (Some(master), Some(exact)) = (&mut self.master, exact) {
            master.copy_(exact);
        }
    }

    /// Moves its state to a device.
    pub fn place(&mut self, device: Device) {
        let tensors = [
            Some(&mut self.first),
            Some(&mut self.second),
            self.master.as_mut(),
        ];
        for (tensor, offload_buffer) in tensors.into_iter().zip(&mut self.offload_buffers) {
            if let Some(tensor) = tensor {
                offload_buffer.place(tensor, device, true);
            }
        }
    }

    /// One update at learning rate `lr` from the gradient that the model has gathered on all ranks of its mesh,
    /// which is then zero. Returns the gradient's L2 norm, before it is scaled down to `max_norm` if it is
    /// longer.
    ///
    /// A gradient that is not finite updates nothing, which the returned norm shows.
    pub fn step(&mut self, model: &mut Model, lr: f64, max_norm: Option<f64>) -> f64 {
        model.settle_gradient();
        let Some(gradient) = model.trained_gradient() else {
            return 0.0;
        };
        let norm = model.norm(&gradient);
        if norm.is_finite() {
            let scale = max_norm.map_or(1.0, |max| (max / (norm + 1e-6)).min(1.0));
            self.steps += 1;
            let trained = model.trained();
            let squares = Tensor::from_slice(&[norm * norm]).to_device(trained.device());
            let mut at = 0;
            for span in model.updated() {
                if let Device::Cuda(ordinal) = trained.device()
                    && gradient.kind() == Kind::Float
                {
                    let rule = Rule {
                        lr,
                        betas: self.betas,
                        eps: self.eps,
                        weight_decay: self.weight_decay,
                        max_norm,
                    };
                    let trained = trained.narrow(0, span.weights, span.len);
                    let gradient = gradient.narrow(0, span.gradient, span.len);
                    ended(self.update_on_gpu(ordinal, &rule, &squares, &gradient, trained, at));
                    at += span.len;
                    continue;
                }
                for (start, len) in sweep(&trained.narrow(0, span.weights, span.len)) {
                    let own = |t: &Tensor| t.narrow(0, at + start, len);
                    let trained = trained.narrow(0, span.weights + start, len);
                    let grad = gradient.narrow(0, span.gradient + start, len) * scale;
                    let mut weights = self.master.as_ref().map_or(trained.shallow_clone(), own);
                    self.update(at + start, len, &mut weights, &grad, lr);
                    if self.master.is_some() {
                        trained.shallow_clone().copy_(&weights);
                    }
                }
                at += span.len;
            }
        }
        model.follow();
        norm
    }

    /// All of an update in one kernel, which reads and writes every number once.
    fn update_on_gpu(
        &mut self,
        ordinal: usize,
        rule: &Rule,
        squares: &Tensor,
        gradient: &Tensor,
        mut trained: Tensor,
        at: i64,
    ) -> Result<(), String> {
        let own = |t: &Tensor| t.narrow(0, at, gradient.size()[0]);
        let (mut first, mut second) = (own(&self.first), own(&self.second));
        let mut master = self.master.as_ref().map(own);
        let (weights, rounded) = match &mut master {
            Some(master) => (Out::of(master)?, Some(Out::of(&mut trained)?)),
            None => (Out::of(&mut trained)?, None),
        };
        let state = State {
            weights,
            rounded,
            first: Out::of(&mut first)?,
            second: Out::of(&mut second)?,
        };
        let (squares, gradient) = (Span::of(squares)?, Span::of(gradient)?);
        rule.step_on_gpu(&gpu(ordinal)?, self.steps, squares, gradient, state)
    }

    fn update(&mut self, start: i64, len: i64, weights: &mut Tensor, grad: &Tensor, lr: f64) {
        let (beta1, beta2) = self.betas;
        let mut first = self.first.narrow(0, start, len);
        let mut second = self.second.narrow(0, start, len);
        let bias1 = 1.0 - beta1.powi(self.steps);
        let bias2 = 1.0 - beta2.powi(self.steps);
        if self.weight_decay != 0.0 {
            let _ = weights.g_mul_scalar_(1.0 - lr * self.weight_decay);
        }
        let _ = first.lerp_(grad, 1.0 - beta1);
        let _ = second.lerp_(&grad.square(), 1.0 - beta2);
        let mut spread = second.sqrt();
        let _ = spread.g_div_scalar_(bias2.sqrt()).g_add_scalar_(self.eps);
        let mut change = first / spread;
        let _ = weights.g_sub_(&change.g_mul_scalar_(lr / bias1));
    }
}
