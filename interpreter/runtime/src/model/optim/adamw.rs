//! AdamW (Loshchilov and Hutter, 2019, arXiv:1711.05101) over a model's flat buffer, or its adapters'.

use rlhf_kernels::adamw::{AdamW as Rule, Buffers, bytes};
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::model::ops::{expect_kernel, variant, wide};
use crate::model::params::gradients;
use crate::model::params::offload::OffloadBuffer;
use crate::model::{Buffer, Model};

/// Storage format of the Adam moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MomentFormat {
    /// f32.
    Full,
    /// One byte each: 8-bit Adam.
    Bytes,
}

/// AdamW state: moments in f32 or 8 bits, and f32 master weights for a bf16 model. Under ZeRO it covers this rank's shard.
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
    /// Pinned host buffers for offloading the moments and master weights between steps.
    offload_buffers: [OffloadBuffer; 3],
}

impl AdamW {
    /// A new optimizer for the parameters that this rank updates.
    pub fn new(model: &Model, betas: (f64, f64), eps: f64, weight_decay: f64) -> Self {
        AdamW::with_moments(model, betas, eps, weight_decay, MomentFormat::Full)
    }

    /// [`AdamW::new`] with a format for the moments. An f64 model, which serves to compare plans, always has f64 moments.
    pub fn with_moments(
        model: &Model,
        betas: (f64, f64),
        eps: f64,
        weight_decay: f64,
        moments: MomentFormat,
    ) -> Self {
        let (trained, kind) = (model.trained(), wide(model.trained().kind()));
        let spans = model.updated();
        let len = spans.iter().map(|s| s.len).sum::<i64>();
        let held = match (moments, kind) {
            (MomentFormat::Bytes, Kind::Float) => Kind::Uint8,
            _ => kind,
        };
        let zeros = || Tensor::zeros([len], (held, trained.device()));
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

    /// The f32 master weights of the range of [`Model::flat`] that this rank updates; none unless the model is narrower.
    pub fn master(&self) -> Option<&Tensor> {
        self.master.as_ref()
    }

    /// Both moments of the range that this rank updates, f32 at least. 8-bit moments are decoded on the host.
    pub fn moments(&self) -> [Tensor; 2] {
        let both = [&self.first, &self.second];
        match self.first.kind() {
            Kind::Uint8 => bytes::decoded(both),
            _ => both.map(Tensor::shallow_clone),
        }
    }

    /// The number of steps taken.
    pub fn steps(&self) -> i32 {
        self.steps
    }

    /// Restores the state after `steps` steps, and the model's weights with it. `fill` reads a stored buffer into a tensor.
    pub fn resume(
        &mut self,
        model: &mut Model,
        steps: i32,
        fill: impl Fn(&Model, Buffer, &Tensor) -> Result<()>,
    ) -> Result<()> {
        self.steps = steps;
        let is_in_bytes = self.first.kind() == Kind::Uint8;
        let moments = [&self.first, &self.second].map(|own| {
            if is_in_bytes {
                Tensor::empty(own.size(), (Kind::Float, Device::Cpu))
            } else {
                own.shallow_clone()
            }
        });
        fill(model, Buffer::FirstMoment, &moments[0])?;
        fill(model, Buffer::SecondMoment, &moments[1])?;
        if is_in_bytes {
            let [first, second] = bytes::encoded(moments.each_ref());
            self.first.copy_(&first);
            self.second.copy_(&second);
        }
        match &self.master {
            None => fill(model, Buffer::Weights, model.trained())?,
            Some(master) => {
                fill(model, Buffer::Master, master)?;
                let mut at = 0;
                for span in model.updated() {
                    model
                        .trained()
                        .narrow(0, span.weights, span.len)
                        .copy_(&master.narrow(0, at, span.len));
                    at += span.len;
                }
            }
        }
        model.after_step();
        Ok(())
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

    /// Takes one step at learning rate `lr` from the gradient accumulated on all ranks of the mesh, and zeroes the gradient.
    /// Returns its L2 norm before clipping to `max_norm`.
    ///
    /// A non-finite gradient skips the step, which the returned norm shows.
    pub fn step(&mut self, model: &mut Model, lr: f64, max_norm: Option<f64>) -> f64 {
        let gradient = model.settled_gradient();
        let norm = model.norm(&gradient);
        if norm.is_finite() {
            self.steps += 1;
            let rule = Rule {
                lr,
                betas: self.betas,
                eps: self.eps,
                weight_decay: self.weight_decay,
                max_norm,
            };
            let mut at = 0;
            for span in model.updated() {
                let own = |t: &Tensor| t.narrow(0, at, span.len);
                let trained = model.trained().narrow(0, span.weights, span.len);
                let (weights, rounded) = match &self.master {
                    Some(master) => (own(master), Some(trained)),
                    None => (trained, None),
                };
                let mut buffers = Buffers {
                    weights,
                    rounded,
                    moments: [&self.first, &self.second].map(own),
                };
                let gradient = gradient.narrow(0, span.gradient, span.len);
                let kernels = variant(&gradient);
                expect_kernel(kernels.adamw(&rule, self.steps, norm, &gradient, &mut buffers));
                at += span.len;
            }
        }
        model.after_step();
        norm
    }
}
