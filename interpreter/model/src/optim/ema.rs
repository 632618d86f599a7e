//! Exponential moving average (EMA) of a model's weights, as `next anchor = lerp(…)` asks for.
//!
//! Under stochastic rounding, each f32 master weight includes a small fixed random *offset*, so that rounding it to the
//! nearest bf16 number is unbiased: see [`Rounding`](crate::Rounding).

use rlhf_kernels::cuda::{Out, Span, gpu};
use rlhf_kernels::tiles::Tile;
use rlhf_kernels::tiles::gpu::{Blend, Side};
use rlhf_kernels::{FastPath, KernelError};
use tch::{Device, Kind, Tensor};

use crate::Model;
use crate::ops::{expect_kernel, sweep};
use crate::params::offload::OffloadBuffer;
use crate::sizes::SIZES;

/// The f32 master weights of a bf16 EMA model: a small step is below the spacing of bf16 and would be rounded away every time.
#[derive(Debug)]
pub struct Ema {
    exact: Option<Tensor>,
    offload_buffer: OffloadBuffer,
}

/// The kind of weights that an EMA moves towards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmaTarget {
    /// Master weights with the offsets of stochastic rounding.
    WithOffsets,
    /// Any other weights.
    Plain,
}

impl Ema {
    /// Starts from a model's weights.
    pub fn new(model: &Model) -> Self {
        let flat = model.flat();
        let exact = (flat.kind() == Kind::BFloat16).then(|| flat.to_kind(Kind::Float));
        if let Some(exact) = &exact {
            model.offset_masters(0, exact);
        }
        Ema { exact, offload_buffer: OffloadBuffer::default() }
    }

    /// The f32 master weights; none unless the model is narrower.
    pub fn exact(&self) -> Option<&Tensor> {
        self.exact.as_ref()
    }

    /// Moves the master weights to a device.
    pub fn place(&mut self, device: Device) {
        if let Some(exact) = &mut self.exact {
            self.offload_buffer.place(exact, device, true);
        }
    }

    /// Moves every weight w of `model` to w + rate · (v - w), with v from `toward`, a buffer of any dtype in the layout of
    /// [`Model::flat`]. Works in place: in chunks, or by one kernel on a GPU.
    pub fn step(&mut self, model: &Model, toward: &Tensor, rate: f64) {
        self.step_from(0, model, toward, EmaTarget::Plain, rate);
    }

    /// [`Ema::step`] for the range that begins at element `start` and has the length of `toward`.
    ///
    /// An EMA converges to its target's rounding offsets. So they are added to the target, or removed from it, to match
    /// whether the EMA's model has offsets.
    pub fn step_from(&mut self, start: i64, model: &Model, toward: &Tensor, target: EmaTarget, rate: f64) {
        let lerp = |start: i64, toward: &Tensor| {
            let narrow = |flat: &Tensor| flat.narrow(0, start, toward.size()[0]);
            let exact = narrow(self.exact.as_ref().unwrap_or(model.flat()));
            let rounded = self.exact.as_ref().map(|_| narrow(model.flat()));
            Ema::lerp(exact, rounded, toward, rate);
        };
        let target_has_offsets = target == EmaTarget::WithOffsets;
        if model.has_offsets() == target_has_offsets {
            return lerp(start, toward);
        }

        let bucket = SIZES.optimizer_bucket;
        for (start, toward) in (start..).step_by(bucket as usize).zip(toward.split(bucket, 0)) {
            let toward = toward.to_device_(model.device(), Kind::Float, false, true);
            match target {
                // Rounding to bf16 removes the offsets in expectation.
                EmaTarget::WithOffsets => lerp(start, &toward.to_kind(Kind::BFloat16)),
                EmaTarget::Plain => {
                    model.offset_masters(start, &toward);
                    lerp(start, &toward);
                }
            }
        }
    }

    /// Moves the flat weights `exact` towards `toward` by `rate`, and writes the result to `rounded` too.
    pub fn lerp(exact: Tensor, rounded: Option<Tensor>, toward: &Tensor, rate: f64) {
        if exact.kind() == Kind::Float
            && FastPath::Ema.is_enabled()
            && let Device::Cuda(ordinal) = exact.device()
        {
            // Offloaded master weights come to the GPU in buckets.
            let bucket_len = match toward.device() {
                Device::Cpu => SIZES.optimizer_bucket,
                _ => toward.size()[0].max(1),
            };
            for (start, toward) in (0i64..).step_by(bucket_len as usize).zip(toward.split(bucket_len, 0)) {
                let piece = |flat: &Tensor| flat.narrow(0, start, toward.size()[0]);
                let exact = piece(&exact);
                let rounded = rounded.as_ref().map(piece);
                let toward = toward.to_device(exact.device());
                expect_kernel(blend(ordinal, &toward, rate, exact, rounded));
            }
            return;
        }

        for (start, len) in sweep(toward) {
            let piece = |flat: &Tensor| flat.narrow(0, start, len);
            let mut weights = piece(&exact);
            // The other model's master weights may be offloaded to the host with its optimizer.
            let toward = piece(toward).to_device(weights.device());
            let _ = weights.lerp_(&toward.to_kind(weights.kind()), rate);
            if let Some(rounded) = &rounded {
                piece(rounded).copy_(&weights);
            }
        }
    }
}

fn blend(
    ordinal: usize,
    toward: &Tensor,
    rate: f64,
    mut exact: Tensor,
    mut rounded: Option<Tensor>,
) -> Result<(), KernelError> {
    let len = exact.numel();
    let device = exact.device();
    let tiles = &[Tile::whole(len)];
    let side = Side { len, tiles };
    let rounded = rounded.as_mut().map(Out::of).transpose()?;
    let toward = Span::of(toward)?;
    let exact = Out::of(&mut exact)?;
    Blend::new(side, side, device)?.run(&gpu(ordinal)?, toward, rate as f32, exact, rounded)
}
