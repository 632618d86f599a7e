//! AdamW (Loshchilov and Hutter, 2019, arXiv:1711.05101) over a model's flat buffer, or its adapters'.

use std::ops::Range;

use rlhf_kernels::adamw::{AdamW as Rule, Buffers, bytes};
use rlhf_kernels::cuda::gpu;
use rlhf_plan::layout::Offload;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::ops::{expect_kernel, variant, wide};
use crate::params::gradients::UpdateRange;
use crate::params::offload::OffloadBuffer;
use crate::sizes::SIZES;
use crate::{Buffer, Model};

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
/// Master weights start with the offsets of the model's [`Rounding`](crate::Rounding).
///
/// Weight decay is decoupled and applies to every parameter that is not frozen, norms and biases included.
///
/// With `offload: optimizer` the state stays in pinned host memory, and a step streams it through the GPU in buckets.
#[derive(Debug)]
pub struct AdamW {
    betas: (f64, f64),
    eps: f64,
    weight_decay: f64,
    steps: i32,
    first: Tensor,
    second: Tensor,
    master: Option<Tensor>,
    /// The ordinal of the GPU that runs the update, if the state is offloaded to the host.
    updated_on: Option<usize>,
    /// Pinned host buffers of the moments and master weights.
    offload_buffers: [OffloadBuffer; 3],
}

impl AdamW {
    /// A new optimizer for the parameters that this rank updates.
    pub fn new(model: &Model, betas: (f64, f64), eps: f64, weight_decay: f64) -> Self {
        AdamW::with_moments(model, betas, eps, weight_decay, MomentFormat::Full)
    }

    /// [`AdamW::new`] with a format for the moments. An f64 model, which serves to compare plans, always has f64 moments.
    pub fn with_moments(model: &Model, betas: (f64, f64), eps: f64, weight_decay: f64, moments: MomentFormat) -> Self {
        let trained = model.trained();
        let kind = wide(model.trained().kind());
        let len = model.updated().iter().map(|range| range.len).sum::<i64>();
        let moment_kind = match (moments, kind) {
            (MomentFormat::Bytes, Kind::Float) => Kind::Uint8,
            _ => kind,
        };

        let updated_on = match (trained.device(), model.groups.layout.offload) {
            (Device::Cuda(ordinal), Some(Offload::Optimizer)) => Some(ordinal),
            _ => None,
        };
        let mut offload_buffers: [OffloadBuffer; 3] = Default::default();
        let mut empty = |index: usize, kind| match updated_on {
            Some(ordinal) => expect_kernel(offload_buffers[index].allocate(len as usize, kind, ordinal)),
            None => Tensor::empty([len], (kind, trained.device())),
        };

        let optimizer = AdamW {
            betas,
            eps,
            weight_decay,
            steps: 0,
            first: empty(0, moment_kind),
            second: empty(1, moment_kind),
            master: (trained.kind() != kind).then(|| empty(2, kind)),
            updated_on,
            offload_buffers,
        };

        // Zero the moments, and initialize the master weights from the model's.
        optimizer.update(model, |range, mut buffers| {
            for moment in &mut buffers.moments {
                let _ = moment.zero_();
            }
            if let Some(rounded) = &buffers.rounded {
                buffers.weights.copy_(rounded);
                model.offset_masters(range.weights, &buffers.weights);
            }
        });
        optimizer
    }

    /// The f32 master weights of the range of [`Model::flat`] that this rank updates; none unless the model is narrower.
    pub fn master(&self) -> Option<&Tensor> {
        self.master.as_ref()
    }

    /// Both moments of the range that this rank updates, f32 at least. 8-bit moments are decoded on the host.
    pub fn moments(&self) -> [Tensor; 2] {
        let moments = [&self.first, &self.second];
        match self.first.kind() {
            Kind::Uint8 => bytes::decoded(moments),
            _ => moments.map(Tensor::shallow_clone),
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

        let is_8_bit = self.first.kind() == Kind::Uint8;
        let moments = [&self.first, &self.second].map(|moment| {
            if is_8_bit { Tensor::empty(moment.size(), (Kind::Float, Device::Cpu)) } else { moment.shallow_clone() }
        });
        fill(model, Buffer::FirstMoment, &moments[0])?;
        fill(model, Buffer::SecondMoment, &moments[1])?;
        if is_8_bit {
            let [first, second] = bytes::encoded(moments.each_ref());
            self.first.copy_(&first);
            self.second.copy_(&second);
        }

        match &self.master {
            None => fill(model, Buffer::Weights, model.trained())?,
            Some(master) => {
                fill(model, Buffer::Master, master)?;
                for (state_range, range) in self.buckets(model) {
                    let mut trained = model.trained().narrow(0, range.weights, range.len);
                    trained.copy_(&master.narrow(0, state_range.start, range.len));
                }
            }
        }
        model.after_step();
        Ok(())
    }

    /// Moves its state to a device, for `offload: host`.
    pub fn place(&mut self, device: Device) {
        let tensors = [Some(&mut self.first), Some(&mut self.second), self.master.as_mut()];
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
            let rule = Rule { lr, betas: self.betas, eps: self.eps, weight_decay: self.weight_decay, max_norm };
            // Frozen parameters have no gradient, so only weight decay changes them. It is undone.
            let frozen = if self.weight_decay == 0.0 { vec![] } else { model.frozen_ranges() };
            self.update(model, |range, mut buffers| {
                let views = weights_within(&frozen, range, &buffers);
                let originals = Vec::from_iter(views.iter().map(Tensor::copy));

                let gradient = gradient.narrow(0, range.gradient, range.len);
                let kernels = variant(&gradient);
                expect_kernel(kernels.adamw(&rule, self.steps, norm, &gradient, &mut buffers));
                views.into_iter().zip(&originals).for_each(|(mut view, original)| view.copy_(original));
            });
        }

        model.after_step();
        norm
    }

    /// Calls `change` with every bucket: its range of the model, and its weights and moments on the model's device.
    fn update(&self, model: &Model, change: impl Fn(&UpdateRange, Buffers)) {
        let (state_ranges, ranges): (Vec<_>, Vec<_>) = self.buckets(model).into_iter().unzip();
        let state = Vec::from_iter([&self.first, &self.second].into_iter().chain(&self.master));
        let change = |range: &UpdateRange, state: &[Tensor]| {
            let trained = model.trained().narrow(0, range.weights, range.len);
            // The third state tensor, if any, is the master weights. The model then gets a rounded copy of them.
            let (weights, rounded) = match state.get(2) {
                Some(master) => (master.shallow_clone(), Some(trained)),
                None => (trained, None),
            };
            let moments = [0, 1].map(|index| state[index].shallow_clone());
            change(range, Buffers { weights, rounded, moments })
        };

        if let Some(ordinal) = self.updated_on {
            let update_bucket = |index: usize, state: &[Tensor]| change(&ranges[index], state);
            return expect_kernel(
                gpu(ordinal).and_then(|gpu| gpu.update_in_buckets(&state, &state_ranges, update_bucket)),
            );
        }
        for (state_range, range) in state_ranges.iter().zip(&ranges) {
            let state = state.iter().map(|tensor| tensor.narrow(0, state_range.start, range.len));
            change(range, &Vec::from_iter(state));
        }
    }

    /// The ranges of the state that are updated at a time, each with its range of the model.
    fn buckets(&self, model: &Model) -> Vec<(Range<i64>, UpdateRange)> {
        let max_len = self.updated_on.map_or(i64::MAX, |_| SIZES.optimizer_bucket);
        let mut buckets = vec![];
        let mut offset = 0;
        for span in model.updated() {
            for start in (0..span.len).step_by(max_len as usize) {
                let range = UpdateRange {
                    weights: span.weights + start,
                    gradient: span.gradient + start,
                    len: max_len.min(span.len - start),
                };
                buckets.push((offset..offset + range.len, range));
                offset += range.len;
            }
        }
        buckets
    }
}

/// Views of a bucket's weights, and of their rounded copies, that lie within these ranges of the model.
fn weights_within(ranges: &[Range<i64>], bucket: &UpdateRange, buffers: &Buffers) -> Vec<Tensor> {
    let mut views = vec![];
    for range in ranges {
        let [start, end] = [range.start, range.end].map(|offset| (offset - bucket.weights).clamp(0, bucket.len));
        if start < end {
            views.extend(buffers.rounded.iter().chain([&buffers.weights]).map(|all| all.narrow(0, start, end - start)));
        }
    }
    views
}
