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

/// Moments in f32 or in bytes, and f32 master weights where the model's own are narrower.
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
        AdamW::with_moments(model, betas, eps, weight_decay, MomentFormat::Full)
    }

    /// The same with moments held so. Beside weights in f64, by which plans are compared, they are f64.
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

    /// The weights in f32, in the order of [`Model::flat`] or what this rank updates of it, where the model's
    /// own are narrower.
    pub fn master(&self) -> Option<&Tensor> {
        self.master.as_ref()
    }

    /// Both moments in f32 at least, in the order of what this rank updates. Those in bytes come to the host.
    pub fn moments(&self) -> [Tensor; 2] {
        let both = [&self.first, &self.second];
        match self.first.kind() {
            Kind::Uint8 => bytes::decoded(both),
            _ => both.map(Tensor::shallow_clone),
        }
    }

    /// How many updates it has made.
    pub fn steps(&self) -> i32 {
        self.steps
    }

    /// Resumes after so many updates. `fill` writes the stored numbers of a buffer into a tensor; the model gets its weights too.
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

    /// One update at learning rate `lr` from the gradient that the model has gathered on all ranks of its mesh,
    /// which is then zero. Returns the gradient's L2 norm, before it is scaled down to `max_norm` if it is
    /// longer.
    ///
    /// A gradient that is not finite updates nothing, which the returned norm shows.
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
                expect_kernel(variant(&gradient).adamw(
                    &rule,
                    self.steps,
                    norm,
                    &gradient,
                    &mut buffers,
                ));
                at += span.len;
            }
        }
        model.after_step();
        norm
    }
}
