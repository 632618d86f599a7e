//! Norms of the lines of a tensor, with their gradients.
//!
//! With n the line centred (in a layer norm) and scaled by r to a mean square of 1, and h the output's gradient times the
//! weight: dx = r · (h − n · mean(h · n)), less r · mean(h) in a layer norm.

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::config::Norm;
use tch::{Kind, Tensor};

use super::gpu;
use crate::Variant;
use crate::cuda::{Out, Span};
use crate::math::sum_of;
use crate::parallel::{Shared, for_each, for_each_line, lines_per_piece};
use crate::slices::{Widened, update};

/// Partial sums of the weights' gradient on a GPU: blocks enough to fill one.
const PARTS: i64 = 1024;

impl Variant {
    /// The norm of each line of `x`, `[lines, width]`.
    pub fn norm(
        &self,
        rule: &Norm,
        x: &Tensor,
        weight: &Tensor,
        bias: Option<&Tensor>,
    ) -> Result<Tensor, String> {
        let mut y = x.empty_like();
        match self {
            Variant::Reference => {
                y = standard(rule, x).0 * (weight + rule.offset);
                if let Some(bias) = bias {
                    y += bias;
                }
            }
            Variant::Gpu(machine) => {
                gpu::Norm::of(rule, weight, bias)?.write(machine, Span::of(x)?, Out::of(&mut y)?)?
            }
            Variant::Processor => {
                let (x, weight, bias) = (
                    &*Widened::of(x),
                    factors(rule, weight),
                    bias.map(Widened::of),
                );
                let (bias, width) = (bias.as_deref().unwrap_or(&[]), weight.len());
                update(&mut y, |y| {
                    for_each_line(y, width, |line, y| {
                        standardise(rule, &x[line * width..][..width], y);
                        y.iter_mut().zip(&weight).for_each(|(y, w)| *y *= w);
                        y.iter_mut().zip(bias).for_each(|(y, b)| *y += b);
                    })
                });
            }
        }
        Ok(y)
    }

    /// Adds the gradient of [`Variant::norm`] to `d_x`, which may hold that of the residual stream. Gives those of weight
    /// and bias, `[2, width]` in f32 at least.
    pub fn norm_backward(
        &self,
        rule: &Norm,
        x: &Tensor,
        weight: &Tensor,
        d_y: &Tensor,
        d_x: &mut Tensor,
    ) -> Result<Tensor, String> {
        let (lines, width) = (x.size()[0], x.size()[1]);
        match self {
            Variant::Reference => {
                let ((normed, scale), pulled) = (standard(rule, x), d_y * (weight + rule.offset));
                *d_x += (centred(rule, &pulled) - &normed * mean(&(&pulled * &normed))) * scale;
                Ok(Tensor::stack(&[&(d_y * normed), d_y], 1).sum_dim_intlist(0, false, None))
            }
            Variant::Gpu(machine) => {
                let mut parts =
                    Tensor::zeros([lines.min(PARTS), 2, width], (Kind::Float, x.device()));
                gpu::Norm::of(rule, weight, None)?.backward(
                    machine,
                    Span::of(x)?,
                    Span::of(d_y)?,
                    Out::of(d_x)?,
                    Out::of(&mut parts)?,
                )?;
                Ok(parts.sum_dim_intlist(0, false, None))
            }
            Variant::Processor => {
                let mut sums = vec![];
                update(d_x, |d_x| {
                    sums = backward(
                        rule,
                        &Widened::of(x),
                        &factors(rule, weight),
                        &Widened::of(d_y),
                        d_x,
                    )
                });
                Ok(Tensor::from_slice(&sums).view([2, width]))
            }
        }
    }
}

fn backward(rule: &Norm, x: &[f32], weight: &[f32], d_y: &[f32], d_x: &mut [f32]) -> Vec<f32> {
    let width = weight.len();
    let each = lines_per_piece(width) * width;
    let pieces = x.len().div_ceil(each);
    let mut parts = vec![0.0; pieces * 2 * width];
    let (shared, d_x) = (Shared::new(&mut parts), Shared::new(d_x));
    for_each(pieces, |piece| {
        // SAFETY: each piece has its own sums.
        let (d_weight, d_bias) =
            unsafe { shared.slice(piece * 2 * width, 2 * width) }.split_at_mut(width);
        let (mut normed, mut pulled) = (vec![0.0; width], vec![0.0; width]);
        for at in (piece * each..x.len().min((piece + 1) * each)).step_by(width) {
            let (scale, d_y) = (
                standardise(rule, &x[at..][..width], &mut normed),
                &d_y[at..][..width],
            );
            for i in 0..width {
                pulled[i] = d_y[i] * weight[i];
                d_weight[i] += d_y[i] * normed[i];
                d_bias[i] += d_y[i];
            }
            let (along, centre) = (
                sum_of(&pulled, &normed, |h, n| h * n) / width as f32,
                centre(rule, &pulled),
            );
            // SAFETY: a line is in one piece.
            for ((d_x, h), n) in unsafe { d_x.slice(at, width) }
                .iter_mut()
                .zip(&pulled)
                .zip(&normed)
            {
                *d_x += (h - centre - n * along) * scale;
            }
        }
    });
    let mut sums = vec![0.0; 2 * width];
    for part in parts.chunks_exact(2 * width) {
        sums.iter_mut().zip(part).for_each(|(sum, x)| *sum += x);
    }
    sums
}

/// Writes n of a line and gives r.
fn standardise(rule: &Norm, x: &[f32], normed: &mut [f32]) -> f32 {
    let centre = centre(rule, x);
    let square = sum_of(x, x, |x, _| (x - centre) * (x - centre)) / x.len() as f32;
    let scale = 1.0 / (square + rule.eps as f32).sqrt();
    normed
        .iter_mut()
        .zip(x)
        .for_each(|(n, x)| *n = (x - centre) * scale);
    scale
}

fn centre(rule: &Norm, x: &[f32]) -> f32 {
    match rule.kind {
        NormKind::Rms => 0.0,
        NormKind::Layer => sum_of(x, x, |x, _| x) / x.len() as f32,
    }
}

fn factors(rule: &Norm, weight: &Tensor) -> Vec<f32> {
    Widened::of(weight)
        .iter()
        .map(|w| w + rule.offset as f32)
        .collect()
}

/// n and r of the reference.
fn standard(rule: &Norm, x: &Tensor) -> (Tensor, Tensor) {
    let x = centred(rule, x);
    let scale = (mean(&x.square()) + rule.eps).rsqrt();
    (x * &scale, scale)
}

fn centred(rule: &Norm, x: &Tensor) -> Tensor {
    match rule.kind {
        NormKind::Rms => x.shallow_clone(),
        NormKind::Layer => x - mean(x),
    }
}

fn mean(x: &Tensor) -> Tensor {
    x.mean_dim(1, true, None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variant::trials::{all, assert_near, numbers};

    #[test]
    fn every_variant_gives_the_norms_and_gradients_of_libtorch() -> Result<(), String> {
        for (norm, offset) in [(NormKind::Rms, 1.0), (NormKind::Layer, 0.0)] {
            let rule = Norm {
                kind: norm,
                eps: 1e-3,
                offset,
            };
            for [lines, width] in [[0, 4], [35, 1030], [1030, 7]] {
                let leaf = |seed, shape: &[i64]| numbers(seed, shape).set_requires_grad(true);
                let (x, weight, bias) = (
                    leaf(1, &[lines, width]),
                    leaf(2, &[width]),
                    leaf(3, &[width]),
                );
                let y = match norm {
                    NormKind::Rms => x.rms_norm([width], Some(&weight + offset), rule.eps) + &bias,
                    NormKind::Layer => {
                        x.layer_norm([width], Some(&weight), Some(&bias), rule.eps, false)
                    }
                };
                let (d_y, stream) = (numbers(4, &x.size()), numbers(5, &x.size()));
                (&y * &d_y).sum(None).backward();
                for (variant, kind, error) in all() {
                    let of = |t: &Tensor| t.detach().to_kind(kind).copy();
                    assert_near(
                        &variant.norm(&rule, &of(&x), &of(&weight), Some(&of(&bias)))?,
                        &y,
                        error,
                    );
                    let mut d_x = of(&stream);
                    let sums =
                        variant.norm_backward(&rule, &of(&x), &of(&weight), &of(&d_y), &mut d_x)?;
                    assert_near(&d_x, &(x.grad() + &stream), error);
                    assert_near(
                        &sums,
                        &Tensor::stack(&[weight.grad(), bias.grad()], 0),
                        1e-5,
                    );
                }
            }
        }
        Ok(())
    }
}
