//! AdamW on tensors of either device: every number is read and written once.

use tch::kind::Element;
use tch::{Kind, Tensor};

use super::gpu::{self, Begin, PARTS};
use super::{AdamW, Rates, bytes};
use crate::Variant;
use crate::cuda::{Out, Span};
use crate::math::sum_of;
use crate::parallel::{PIECE, Shared, for_each};
use crate::slices::{slice, slice_mut};

/// What a step changes, each `[weights]`.
#[derive(Debug)]
pub struct Buffers {
    /// In f32 at least.
    pub weights: Tensor,
    /// The same as the model computes with, where it does in fewer bits.
    pub rounded: Option<Tensor>,
    /// Both in the type of the weights or, beside f32, in [`bytes`].
    pub moments: [Tensor; 2],
}

impl Variant {
    /// The sum of the squares of a flat gradient. Its order does not depend on threads.
    pub fn squares(&self, gradient: &Tensor) -> Result<f64, String> {
        Ok(match self {
            Variant::Reference => gradient.dot(gradient).double_value(&[]),
            Variant::Gpu(machine) => {
                let [mut parts, mut sum] = [PARTS as i64, 1]
                    .map(|len| Tensor::zeros([len], (Kind::Double, gradient.device())));
                gpu::squares(
                    machine,
                    Span::of(gradient)?,
                    Begin::Anew,
                    Out::of(&mut parts)?,
                    Out::of(&mut sum)?,
                )?;
                sum.double_value(&[0])
            }
            Variant::Processor => {
                let pieces: Vec<&[f32]> = slice(gradient).chunks(PIECE).collect();
                let mut sums = vec![0f64; pieces.len()];
                let shared = Shared::new(&mut sums);
                for_each(pieces.len(), |i| {
                    let sum = pieces[i]
                        .chunks(1024)
                        .map(|g| f64::from(sum_of(g, g, |g, _| g * g)))
                        .sum();
                    // SAFETY: each piece has its own sum.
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
    ) -> Result<(), String> {
        let (scale, rates) = (rule.clipping(norm), rule.rates(count));
        let Buffers {
            weights,
            rounded,
            moments: [first, second],
        } = buffers;
        match self {
            Variant::Gpu(machine) => {
                let state = gpu::State {
                    weights: Out::of(weights)?,
                    rounded: rounded.as_mut().map(Out::of).transpose()?,
                    first: Out::of(first)?,
                    second: Out::of(second)?,
                };
                let squares = Tensor::from_slice(&[norm * norm]).to_device(gradient.device());
                return rule.step_on_gpu(
                    machine,
                    count,
                    Span::of(&squares)?,
                    Span::of(gradient)?,
                    state,
                );
            }
            Variant::Reference => {
                let ((beta1, beta2), gradient) = (rule.betas, gradient * scale);
                let first = first.lerp_(&gradient, 1.0 - beta1) / (1.0 - beta1.powi(count));
                let second =
                    second.lerp_(&gradient.square(), 1.0 - beta2) / (1.0 - beta2.powi(count));
                *weights *= 1.0 - rule.lr * rule.weight_decay;
                *weights -= first / (second.sqrt() + rule.eps) * rule.lr;
            }
            Variant::Processor if first.kind() == Kind::Uint8 => {
                sweep(gradient, weights, [first, second], move |g, w, codes| {
                    bytes::encode(
                        rates.step(g * scale as f32, w, bytes::decode(codes)),
                        rates.dither,
                    )
                })
            }
            Variant::Processor => {
                sweep(gradient, weights, [first, second], move |g, w, moments| {
                    rates.step(g * scale as f32, w, moments)
                })
            }
        }
        if let Some(rounded) = rounded {
            rounded.copy_(weights);
        }
        Ok(())
    }
}

impl Rates {
    /// Moves a weight and gives its next moments.
    #[inline(always)]
    fn step(&self, slope: f32, weight: &mut f32, [first, second]: [f32; 2]) -> [f32; 2] {
        let first = first + self.rate1 * (slope - first);
        let second = second + self.rate2 * (slope * slope - second);
        *weight =
            *weight * self.keep - self.lr * (first / (second.sqrt() * self.spread + self.eps));
        [first, second]
    }
}

fn sweep<M: Element + Copy + Send>(
    gradient: &Tensor,
    weights: &mut Tensor,
    moments: [&mut Tensor; 2],
    step: impl Fn(f32, &mut f32, [M; 2]) -> [M; 2] + Sync + Copy,
) {
    let (gradient, weights) = (
        slice::<f32>(gradient),
        Shared::new(slice_mut::<f32>(weights)),
    );
    let moments = moments.map(|moment| Shared::new(slice_mut::<M>(moment)));
    for_each(gradient.len().div_ceil(PIECE), |piece| {
        // A copy of the rates stays in registers.
        let (at, step) = (piece * PIECE, step);
        let len = PIECE.min(gradient.len() - at);
        // SAFETY: pieces do not overlap.
        let (weights, [first, second]) = unsafe {
            (
                weights.slice(at, len),
                moments.map(|moment| moment.slice(at, len)),
            )
        };
        for (((w, m), v), g) in weights
            .iter_mut()
            .zip(first)
            .zip(second)
            .zip(&gradient[at..])
        {
            [*m, *v] = step(*g, w, [*m, *v]);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adamw::State;
    use crate::cuda::host::Host;
    use crate::variant::trials::{all, assert_near, numbers};

    const RULE: AdamW = AdamW {
        lr: 0.01,
        betas: (0.9, 0.999),
        eps: 1e-8,
        weight_decay: 0.1,
        max_norm: Some(1.0),
    };

    fn buffers(weights: Tensor, moments: Kind) -> Buffers {
        Buffers {
            moments: [(); 2].map(|()| weights.zeros_like().to_kind(moments)),
            rounded: None,
            weights,
        }
    }

    #[test]
    fn every_variant_takes_the_plain_steps() -> Result<(), String> {
        let len = PIECE + 5;
        for (variant, kind, _) in all()
            .into_iter()
            .filter(|(_, kind, _)| *kind != Kind::BFloat16)
        {
            let mut ours = buffers(numbers(0, &[len as i64]).to_kind(kind), kind);
            let mut plain = ours.weights.to_kind(Kind::Float).copy();
            let (first, second) = (&mut vec![0.0; len], &mut vec![0.0; len]);
            for count in 1..4 {
                let gradient = numbers(count as u32, &[len as i64]);
                let norm = variant.squares(&gradient.to_kind(kind))?.sqrt();
                assert_near(&norm.into(), &gradient.norm(), 1e-6);
                variant.adamw(&RULE, count, norm, &gradient.to_kind(kind), &mut ours)?;
                RULE.step(
                    count,
                    norm,
                    slice(&gradient.to_kind(Kind::Float)),
                    State {
                        weights: slice_mut(&mut plain),
                        first,
                        second,
                    },
                );
            }
            assert_near(&ours.weights, &plain, 1e-6);
        }
        Ok(())
    }

    #[test]
    fn moments_in_bytes_follow_noisy_gradients_of_any_size() -> Result<(), String> {
        let sizes = (numbers(0, &[501]) * 4.0 - 8.0).exp();
        let walk = |variant: Variant, moments: Kind| -> Result<Buffers, String> {
            let mut buffers = buffers(sizes.zeros_like().to_kind(Kind::Float), moments);
            for count in 1..=3000 {
                // Moments that were rounded to the nearest level would miss that gradients shrink.
                let gradient =
                    (numbers(count as u32, &[501]) + 0.3) * &sizes * 0.9995f64.powi(count);
                variant.adamw(
                    &RULE,
                    count,
                    0.5,
                    &gradient.to_kind(Kind::Float),
                    &mut buffers,
                )?;
            }
            Ok(buffers)
        };
        let (exact, ours) = (
            walk(Variant::Processor, Kind::Float)?,
            walk(Variant::Processor, Kind::Uint8)?,
        );
        let off =
            ((&ours.weights - &exact.weights).norm() / exact.weights.norm()).double_value(&[]);
        let bias = (ours.weights.mean(None) / exact.weights.mean(None)).double_value(&[]);
        assert!(off < 0.2 && (bias - 1.0).abs() < 0.05, "{off} {bias}");
        assert_eq!(
            walk(Variant::Gpu(Box::new(Host)), Kind::Uint8)?.weights,
            ours.weights
        );
        let stored = bytes::decoded(ours.moments.each_ref());
        assert_eq!(
            bytes::decoded(bytes::encoded(stored.each_ref()).each_ref()),
            stored
        );
        Ok(())
    }
}
