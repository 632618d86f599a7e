//! A frozen model that follows another: an average of weights, as `next anchor = lerp(…)` asks.

use rlhf_kernels::cuda::{Out, Span, gpu};
use rlhf_kernels::tiles::Tile;
use rlhf_kernels::tiles::gpu::{Blend, Side};
use tch::{Device, Kind, Tensor};

use crate::model::Model;
use crate::model::ops::{expect_kernel, sweep};
use crate::model::params::offload::OffloadBuffer;

/// The average in f32 where the model's own weights are narrower: a small step towards another model
/// is less than the spacing of bf16 numbers and would be rounded away in every iteration.
#[derive(Debug)]
pub struct Ema {
    exact: Option<Tensor>,
    offload_buffer: OffloadBuffer,
}

impl Ema {
    /// Starts from a model's weights.
    pub fn new(model: &Model) -> Self {
        let flat = model.flat();
        Ema {
            offload_buffer: OffloadBuffer::default(),
            exact: (flat.kind() == Kind::BFloat16).then(|| flat.to_kind(Kind::Float)),
        }
    }

    /// The weights as exactly as they are known, where the model's own are narrower.
    pub fn exact(&self) -> Option<&Tensor> {
        self.exact.as_ref()
    }

    /// Moves its numbers to a device.
    pub fn place(&mut self, device: Device) {
        if let Some(exact) = &mut self.exact {
            self.offload_buffer.place(exact, device, true);
        }
    }

    /// Moves every weight w of `model` to w + rate · (v - w), where v is its namesake in `toward`: a
    /// buffer in the order of [`Model::flat`], of any type. In place and in pieces; on a GPU by one kernel.
    pub fn step(&mut self, model: &Model, toward: &Tensor, rate: f64) {
        self.step_from(0, model, toward, rate);
    }

    /// The same for the weights from element `at` on, as many as `toward` has.
    pub fn step_from(&mut self, at: i64, model: &Model, toward: &Tensor, rate: f64) {
        let own = |all: &Tensor| all.narrow(0, at, toward.size()[0]);
        let (exact, flat) = (
            &own(self.exact.as_ref().unwrap_or(model.flat())),
            &own(model.flat()),
        );
        if exact.kind() == Kind::Float
            && let Device::Cuda(ordinal) = exact.device()
        {
            let rounded = self.exact.as_ref().map(|_| flat.shallow_clone());
            let toward = toward.to_device(exact.device());
            expect_kernel(blend(
                ordinal,
                &toward,
                rate,
                exact.shallow_clone(),
                rounded,
            ));
            return;
        }
        for (start, len) in sweep(toward) {
            let piece = |t: &Tensor| t.narrow(0, start, len);
            let mut weights = piece(exact);
            // The exact weights may have stayed with an optimizer on the host.
            let toward = piece(toward).to_device(weights.device());
            let _ = weights.lerp_(&toward.to_kind(weights.kind()), rate);
            if self.exact.is_some() {
                piece(flat).copy_(&weights);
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
) -> Result<(), String> {
    let (len, device) = (exact.numel(), exact.device());
    let tiles = &[Tile::whole(len)];
    let all = Side { len, tiles };
    let rounded = rounded.as_mut().map(Out::of).transpose()?;
    let (toward, exact) = (Span::of(toward)?, Out::of(&mut exact)?);
    Blend::new(all, all, device)?.run(&gpu(ordinal)?, toward, rate as f32, exact, rounded)
}
