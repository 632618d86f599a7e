//! RMSNorm and LayerNorm on tensors, forward and backward.
//!
//! With n the row centred (in LayerNorm) and scaled by r to a mean square of 1, and h the output's gradient times the weight:
//! dx = r · (h − n · mean(h · n)), minus r · mean(h) in LayerNorm.

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::config::Norm;
use tch::{Kind, Tensor};

use super::gpu;
use crate::cuda::{Out, Span};
use crate::math::sum_of;
use crate::parallel::{SharedSlice, rows_per_chunk};
use crate::slices::{AsF32, Output, map_chunks, map_rows};
use crate::variant::widened;
use crate::{FastPath, KernelError, Variant};

/// Partial sums of the weight's gradient on a GPU: enough thread blocks to fill one.
const PARTS: i64 = 1024;

impl Variant {
    /// Normalises each row of `x`, `[rows, width]`.
    pub fn norm(&self, rule: &Norm, x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Result<Tensor, KernelError> {
        self.norm_as(x.kind(), rule, x, weight, bias)
    }

    /// [`Variant::norm`] with a result of dtype `kind`.
    pub fn norm_as(
        &self,
        kind: Kind,
        rule: &Norm,
        x: &Tensor,
        weight: &Tensor,
        bias: Option<&Tensor>,
    ) -> Result<Tensor, KernelError> {
        let mut y = Tensor::empty(x.size(), (kind, x.device()));
        match self.or_fallback(FastPath::Norm) {
            Variant::Reference => {
                let mut normed = standardise_tensor(rule, &widened(x)).0 * (widened(weight) + rule.offset);
                if let Some(bias) = bias {
                    normed += bias;
                }
                y.copy_(&normed);
            }
            Variant::Gpu(machine) => {
                gpu::Norm::of(rule, weight, bias)?.write(machine, Span::of(x)?, Out::of(&mut y)?)?
            }
            Variant::Cpu => {
                let weight = offset_weights(rule, weight);
                let bias = bias.map(AsF32::of);
                let bias = bias.as_deref().unwrap_or(&[]);
                map_rows([x], [Output::Fresh(&mut y)], |_, [x], [y]| {
                    standardise(rule, x, y);
                    y.iter_mut().zip(&weight).for_each(|(y, w)| *y *= w);
                    y.iter_mut().zip(bias).for_each(|(y, b)| *y += b);
                });
            }
        }
        Ok(y)
    }

    /// Backward of [`Variant::norm`]: accumulates into `d_x`, which may hold the residual's gradient. Returns the gradients of
    /// weight and bias, `[2, width]` in at least f32.
    pub fn norm_backward(
        &self,
        rule: &Norm,
        x: &Tensor,
        weight: &Tensor,
        d_y: &Tensor,
        d_x: &mut Tensor,
    ) -> Result<Tensor, KernelError> {
        let rows = x.size()[0];
        let width = x.size()[1];
        match self.or_fallback(FastPath::Norm) {
            Variant::Reference => {
                let [x, weight, d_y] = &[x, weight, d_y].map(widened);
                let (normed, scale) = standardise_tensor(rule, x);
                let d_normed = d_y * (weight + rule.offset);
                *d_x += (centred(rule, &d_normed) - &normed * mean(&(&d_normed * &normed))) * scale;
                Ok(Tensor::stack(&[&(d_y * normed), d_y], 1).sum_dim_intlist(0, false, None))
            }
            Variant::Gpu(machine) => {
                let mut parts = Tensor::zeros([rows.min(PARTS), 2, width], (Kind::Float, x.device()));
                gpu::Norm::of(rule, weight, None)?.backward(
                    machine,
                    Span::of(x)?,
                    Span::of(d_y)?,
                    Out::of(d_x)?,
                    Out::of(&mut parts)?,
                )?;
                Ok(parts.sum_dim_intlist(0, false, None))
            }
            Variant::Cpu => {
                let sums = backward(rule, x, &offset_weights(rule, weight), d_y, d_x);
                Ok(Tensor::from_slice(&sums).view([2, width]))
            }
        }
    }
}

/// The CPU's backward pass: accumulates into `d_x`, and returns the gradients of weight and bias, concatenated. Each
/// chunk of rows has its own partial sums, which are added in order, so the result does not depend on threads.
fn backward(rule: &Norm, x: &Tensor, weight: &[f32], d_y: &Tensor, d_x: &mut Tensor) -> Vec<f32> {
    let width = weight.len();
    let chunk_rows = rows_per_chunk(width);
    let mut parts = vec![0.0; (x.size()[0] as usize).div_ceil(chunk_rows) * 2 * width];
    let shared = SharedSlice::new(&mut parts);

    map_chunks([x, d_y], [Output::InPlace(d_x)], |first, _, [x, d_y], [d_x]| {
        // SAFETY: each chunk has its own sums.
        let (d_weight, d_bias) = unsafe { shared.slice(first / chunk_rows * 2 * width, 2 * width) }.split_at_mut(width);
        let mut normed = vec![0.0; width];
        let mut d_normed = vec![0.0; width];

        for start in (0..x.len()).step_by(width) {
            let scale = standardise(rule, &x[start..][..width], &mut normed);
            let d_y = &d_y[start..][..width];
            for i in 0..width {
                d_normed[i] = d_y[i] * weight[i];
                d_weight[i] += d_y[i] * normed[i];
                d_bias[i] += d_y[i];
            }

            let projection = sum_of(&d_normed, &normed, |h, n| h * n) / width as f32;
            let centre = centre(rule, &d_normed);
            for ((d_x, h), n) in d_x[start..].iter_mut().zip(&d_normed).zip(&normed) {
                *d_x += (h - centre - n * projection) * scale;
            }
        }
    });

    let mut sums = vec![0.0; 2 * width];
    for part in parts.chunks_exact(2 * width) {
        sums.iter_mut().zip(part).for_each(|(sum, x)| *sum += x);
    }
    sums
}

/// Writes the standardised row n to `normed`, and returns its scale r.
fn standardise(rule: &Norm, x: &[f32], normed: &mut [f32]) -> f32 {
    let centre = centre(rule, x);
    let square = sum_of(x, x, |x, _| (x - centre) * (x - centre)) / x.len() as f32;
    let scale = 1.0 / (square + rule.eps as f32).sqrt();
    normed.iter_mut().zip(x).for_each(|(n, x)| *n = (x - centre) * scale);
    scale
}

fn centre(rule: &Norm, x: &[f32]) -> f32 {
    match rule.kind {
        NormKind::Rms => 0.0,
        NormKind::Layer => sum_of(x, x, |x, _| x) / x.len() as f32,
    }
}

fn offset_weights(rule: &Norm, weight: &Tensor) -> Vec<f32> {
    AsF32::of(weight).iter().map(|w| w + rule.offset as f32).collect()
}

/// [`standardise`] in libtorch's operators: the standardised rows n and their scales r.
fn standardise_tensor(rule: &Norm, x: &Tensor) -> (Tensor, Tensor) {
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
    fn norm_variants_match_libtorch_forward_and_backward() -> Result<(), KernelError> {
        for (norm, offset) in [(NormKind::Rms, 1.0), (NormKind::Layer, 0.0)] {
            let rule = Norm { kind: norm, eps: 1e-3, offset };
            for [rows, width] in [[0, 4], [35, 1030], [1030, 7]] {
                let leaf = |seed, shape: &[i64]| numbers(seed, shape).set_requires_grad(true);
                let x = leaf(1, &[rows, width]);
                let weight = leaf(2, &[width]);
                let bias = leaf(3, &[width]);
                let y = match norm {
                    NormKind::Rms => x.rms_norm([width], Some(&weight + offset), rule.eps) + &bias,
                    NormKind::Layer => x.layer_norm([width], Some(&weight), Some(&bias), rule.eps, false),
                };
                let d_y = numbers(4, &x.size());
                let residual = numbers(5, &x.size());
                (&y * &d_y).sum(None).backward();

                for trial in all() {
                    let [input, scale, shift, d_out] = [&x, &weight, &bias, &d_y].map(|tensor| trial.input(tensor));
                    assert_near(&trial.variant.norm(&rule, &input, &scale, Some(&shift))?, &y, trial.tolerance);
                    let mut d_x = trial.input(&residual);
                    let sums = trial.variant.norm_backward(&rule, &input, &scale, &d_out, &mut d_x)?;
                    assert_near(&d_x, &(x.grad() + &residual), trial.tolerance);
                    assert_near(&sums, &Tensor::stack(&[weight.grad(), bias.grad()], 0), 1e-5);
                }
            }
        }
        Ok(())
    }
}
