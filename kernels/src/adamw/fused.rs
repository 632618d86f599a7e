//! The fused AdamW step on CPU or GPU tensors: every element is read and written once.

use tch::kind::Element;
use tch::{Device, Kind, Tensor};

use super::gpu::{self, Begin, PARTS};
use super::{AdamW, Rates, bytes};
use crate::cuda::{Out, Span};
use crate::math::sum_of;
use crate::parallel::{CHUNK, SharedSlice, for_each};
use crate::simd::streamed;
use crate::slices::{Reals, slice, slice_mut};
use crate::{FastPath, KernelError, Variant};

/// Elements that the reference takes at a time, which bounds its temporaries.
const PIECE: i64 = 1 << 24;

/// The tensors that a step updates, each `[weights]`.
#[derive(Debug)]
pub struct Buffers {
    /// Master weights, in at least f32.
    pub weights: Tensor,
    /// The model's low-precision copy of the weights, under mixed precision.
    pub rounded: Option<Tensor>,
    /// Both moments, in the master weights' dtype or, with f32 weights, in 8 bits ([`bytes`]).
    pub moments: [Tensor; 2],
}

impl Variant {
    /// The squared L2 norm of a flat gradient. The summation order does not depend on threads.
    pub fn squares(&self, gradient: &Tensor) -> Result<f64, KernelError> {
        Ok(match self.or_fallback(FastPath::AdamW) {
            Variant::Reference => {
                let squares = |piece: &Tensor| {
                    let piece = piece.to_kind(Kind::Double);
                    piece.dot(&piece).double_value(&[])
                };
                gradient.split(PIECE, 0).iter().map(squares).sum()
            }
            Variant::Gpu(machine) => {
                let [mut parts, mut sum] =
                    [PARTS as i64, 1].map(|len| Tensor::zeros([len], (Kind::Double, gradient.device())));
                gpu::squares(machine, Span::of(gradient)?, Begin::Zero, Out::of(&mut parts)?, Out::of(&mut sum)?)?;
                sum.double_value(&[0])
            }
            Variant::Cpu => {
                let chunks: Vec<&[f32]> = slice(gradient).chunks(CHUNK).collect();
                let mut sums = vec![0f64; chunks.len()];
                let shared = SharedSlice::new(&mut sums);
                for_each(chunks.len(), |i| {
                    let sum = chunks[i].chunks(1024).map(|g| f64::from(sum_of(g, g, |g, _| g * g))).sum();
                    // SAFETY: each chunk has its own sum.
                    unsafe { shared.write(i, sum) };
                });
                sums.iter().sum()
            }
        })
    }

    /// [`AdamW::step`] for a finite `norm`.
    pub fn adamw(
        &self,
        rule: &AdamW,
        count: i32,
        norm: f64,
        gradient: &Tensor,
        buffers: &mut Buffers,
    ) -> Result<(), KernelError> {
        let scale = rule.clipping(norm);
        let rates = rule.rates(count);
        let Buffers { weights, rounded, moments: [first, second] } = buffers;

        match self.or_fallback(FastPath::AdamW) {
            Variant::Gpu(machine) => {
                let state = gpu::GpuState {
                    weights: Out::of(weights)?,
                    rounded: rounded.as_mut().map(Out::of).transpose()?,
                    first: Out::of(first)?,
                    second: Out::of(second)?,
                };
                // Fill the scalar on the GPU: copying it from the host would wait for the queued work.
                let squares = Tensor::full([1], norm * norm, (Kind::Double, gradient.device()));
                let squares = Span::of(&squares)?;
                let gradient = Span::of(gradient)?;
                return rule.step_on_gpu(machine, count, squares, gradient, state);
            }
            Variant::Reference => {
                let [gradient, weights, first, second] =
                    [gradient, &*weights, &*first, &*second].map(|buffer| buffer.split(PIECE, 0));
                let pieces = weights.into_iter().zip(first.into_iter().zip(second));
                for (gradient, (weights, (first, second))) in gradient.iter().zip(pieces) {
                    rule.reference(count, scale, gradient, [weights, first, second]);
                }
            }
            Variant::Cpu if first.kind() == Kind::Uint8 => rates.sweep_bytes(scale, gradient, weights, [first, second]),
            Variant::Cpu => {
                let step = move |g, w: &mut f32, moments| rates.step(g * scale as f32, w, moments);
                sweep(gradient, weights, rounded.as_ref(), [first, second], step);
                return Ok(());
            }
        }

        // The arms that returned above have written the low-precision copy in the same pass.
        if let Some(rounded) = rounded {
            rounded.copy_(weights);
        }
        Ok(())
    }
}

impl AdamW {
    /// A step in libtorch's operators on weights and both moments; `scale` clips the gradient. libtorch has nothing for 8-bit
    /// moments, so the host updates those.
    fn reference(&self, count: i32, scale: f64, gradient: &Tensor, mut state: [Tensor; 3]) {
        if state[1].kind() == Kind::Uint8 {
            let mut host = state.each_ref().map(|t| t.to_device(Device::Cpu));
            let [weights, first, second] = &mut host;
            let gradient = gradient.to_device(Device::Cpu);
            self.rates(count).sweep_bytes(scale, &gradient, weights, [first, second]);
            for (tensor, updated) in state.iter_mut().zip(&host) {
                tensor.copy_(updated);
            }
            return;
        }

        let [mut weights, mut first, mut second] = state;
        let (beta1, beta2) = self.betas;
        let gradient = gradient * scale;
        let first = first.lerp_(&gradient, 1.0 - beta1) / (1.0 - beta1.powi(count));
        let second = second.lerp_(&gradient.square(), 1.0 - beta2) / (1.0 - beta2.powi(count));
        weights *= 1.0 - self.lr * self.weight_decay;
        weights -= first / (second.sqrt() + self.eps) * self.lr;
    }
}

impl Rates {
    /// A step with 8-bit moments, on the CPU.
    fn sweep_bytes(self, scale: f64, gradient: &Tensor, weights: &mut Tensor, moments: [&mut Tensor; 2]) {
        sweep(gradient, weights, None, moments, move |g, w, codes| {
            let moments = self.step(g * scale as f32, w, bytes::decode(codes));
            bytes::encode(moments, self.dither)
        })
    }

    /// Updates a weight and returns its new moments.
    #[inline(always)]
    fn step(&self, grad: f32, weight: &mut f32, [first, second]: [f32; 2]) -> [f32; 2] {
        let first = first + self.rate1 * (grad - first);
        let second = second + self.rate2 * (grad * grad - second);
        *weight = *weight * self.keep - self.lr * (first / (second.sqrt() * self.correction + self.eps));
        [first, second]
    }
}

/// Applies `step` to every element's gradient, weight and moments, in parallel chunks, and refreshes `rounded`.
fn sweep<M: Element + Copy + Send>(
    gradient: &Tensor,
    weights: &mut Tensor,
    rounded: Option<&Tensor>,
    moments: [&mut Tensor; 2],
    step: impl Fn(f32, &mut f32, [M; 2]) -> [M; 2] + Sync + Copy,
) {
    let gradient = slice::<f32>(gradient);
    let rounded = rounded.map(Reals::of);
    let weights = SharedSlice::new(slice_mut::<f32>(weights));
    let moments = moments.map(|moment| SharedSlice::new(slice_mut::<M>(moment)));

    for_each(gradient.len().div_ceil(CHUNK), |chunk| {
        // A copy of the coefficients stays in registers.
        let (start, step) = (chunk * CHUNK, step);
        let len = CHUNK.min(gradient.len() - start);
        // SAFETY: chunks do not overlap.
        let weights = unsafe { weights.slice(start, len) };
        // SAFETY: as above.
        let [first, second] = moments.map(|moment| unsafe { moment.slice(start, len) });
        let gradient = &gradient[start..][..len];

        // Both iterators yield the same ranges. The second is there only to prefetch the moments.
        let floats = streamed([gradient.as_ptr(), weights.as_ptr()], len);
        for (run, _) in floats.zip(streamed([first.as_ptr(), second.as_ptr()], len)) {
            let moments = first[run.clone()].iter_mut().zip(&mut second[run.clone()]);
            let weights = weights[run.clone()].iter_mut();
            for ((w, (m, v)), g) in weights.zip(moments).zip(&gradient[run]) {
                [*m, *v] = step(*g, w, [*m, *v]);
            }
        }

        if let Some(rounded) = rounded {
            // SAFETY: as above.
            unsafe { rounded.write(start, weights) };
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adamw::State;
    use crate::cuda::test_device::{device, download, machine};
    use crate::variant::trials::{all, assert_near, numbers};

    const RULE: AdamW = AdamW { lr: 0.01, betas: (0.9, 0.999), eps: 1e-8, weight_decay: 0.1, max_norm: Some(1.0) };

    fn buffers(weights: Tensor, moments: Kind) -> Buffers {
        Buffers { moments: [(); 2].map(|()| weights.zeros_like().to_kind(moments)), rounded: None, weights }
    }

    #[test]
    fn adamw_variants_match_reference() -> Result<(), KernelError> {
        let len = CHUNK + 5;
        for trial in all().into_iter().filter(|trial| trial.kind != Kind::BFloat16) {
            let start = numbers(0, &[len as i64]);
            let mut ours = buffers(trial.input(&start), trial.kind);
            let mut plain = start.to_kind(Kind::Float);
            let first = &mut vec![0.0; len];
            let second = &mut vec![0.0; len];

            for count in 1..4 {
                let gradient = numbers(count as u32, &[len as i64]);
                let norm = trial.variant.squares(&trial.input(&gradient))?.sqrt();
                assert_near(&norm.into(), &gradient.norm(), 1e-6);
                trial.variant.adamw(&RULE, count, norm, &trial.input(&gradient), &mut ours)?;
                RULE.step(
                    count,
                    norm,
                    slice(&gradient.to_kind(Kind::Float)),
                    State { weights: slice_mut(&mut plain), first, second },
                );
            }
            assert_near(&ours.weights, &plain, 1e-6);
        }
        Ok(())
    }

    #[test]
    fn adamw_8bit_tracks_f32_on_noisy_gradients_of_any_scale() -> Result<(), KernelError> {
        let magnitudes = (numbers(0, &[501]) * 4.0 - 8.0).exp();
        let train = |variant: Variant, device: Device, moments: Kind| -> Result<Buffers, KernelError> {
            let mut buffers = buffers(Tensor::zeros([501], (Kind::Float, device)), moments);
            for count in 1..=3000 {
                // Moments rounded to the nearest level would miss that the gradients shrink.
                let gradient = (numbers(count as u32, &[501]) + 0.3) * &magnitudes * 0.9995f64.powi(count);
                variant.adamw(&RULE, count, 0.5, &gradient.to_kind(Kind::Float).to_device(device), &mut buffers)?;
            }
            Ok(buffers)
        };

        let exact = train(Variant::Cpu, Device::Cpu, Kind::Float)?;
        let ours = train(Variant::Cpu, Device::Cpu, Kind::Uint8)?;
        let relative_error = ((&ours.weights - &exact.weights).norm() / exact.weights.norm()).double_value(&[]);
        let bias = (ours.weights.mean(None) / exact.weights.mean(None)).double_value(&[]);
        assert!(relative_error < 0.2 && (bias - 1.0).abs() < 0.05, "{relative_error} {bias}");
        let by_kernel = train(Variant::Gpu(machine()), device(), Kind::Uint8)?;
        assert_eq!(download(&by_kernel.weights), ours.weights);

        let stored = bytes::decoded(ours.moments.each_ref());
        assert_eq!(bytes::decoded(bytes::encoded(stored.each_ref()).each_ref()), stored);
        Ok(())
    }
}
