//! SwiGLU, GeGLU and plain activations on tensors, forward and backward. A row holds its gate half, then its up half.
//!
//! `wide` is the activation's input: `[rows, 2 · width]` with a gate, and `[rows, width]` without.

use rlhf_checkpoint::config::Gate;
use tch::Tensor;

use super::{Activation, gpu};
use crate::cuda::{Out, Span};
use crate::math::{gelu, gelu_grad, gelu_tanh, gelu_tanh_grad, silu, silu_grad};
use crate::simd::dispatch;
use crate::slices::{Output, map_rows};
use crate::variant::widened;
use crate::{FastPath, KernelError, Variant};

impl Variant {
    /// The MLP's activation, `f(gate) · up` or `f(x)`: `[rows, width]`.
    pub fn gate(&self, gate: Gate, wide: &Tensor) -> Result<Tensor, KernelError> {
        let f = gate.activation();
        let pitch = wide.size()[1] as usize;
        let width = match gate {
            Gate::Gated(_) => pitch / 2,
            Gate::Plain(_) => pitch,
        };

        let mut out = Tensor::empty([wide.size()[0], width as i64], (wide.kind(), wide.device()));
        match self.or_fallback(FastPath::Activation) {
            Variant::Reference => out.copy_(&reference(gate, &widened(wide))),
            Variant::Gpu(machine) => gpu::forward(machine, gate, wide, &mut out)?,
            Variant::Cpu => map_rows([wide], [Output::Fresh(&mut out)], |_, [wide], [out]| forward(f, wide, out)),
        }
        Ok(out)
    }

    /// Backward of [`Variant::gate`]: the input's gradient, and the recomputed output, which reuses the memory of `d_out`.
    pub fn gate_backward(&self, gate: Gate, wide: &Tensor, d_out: Tensor) -> Result<(Tensor, Tensor), KernelError> {
        let f = gate.activation();
        let width = d_out.size()[1] as usize;

        let mut d_wide = wide.empty_like();
        let mut out = d_out;
        match self.or_fallback(FastPath::Activation) {
            Variant::Reference => {
                let input = widened(wide);
                let d_out = widened(&out);
                d_wide.copy_(&reference_backward(gate, &input, &d_out));
                out.copy_(&reference(gate, &input));
            }
            Variant::Gpu(machine) => {
                gpu::backward(machine, gate, width, Span::of(wide)?, Out::of(&mut d_wide)?, Out::of(&mut out)?)?
            }
            Variant::Cpu => {
                let outputs = [Output::Fresh(&mut d_wide), Output::InPlace(&mut out)];
                map_rows([wide], outputs, |_, [wide], [d_wide, out]| backward(f, wide, d_wide, out));
            }
        }
        Ok((d_wide, out))
    }
}

fn reference(gate: Gate, wide: &Tensor) -> Tensor {
    let f = |x: &Tensor| match gate.activation() {
        Activation::Silu => x.silu(),
        Activation::Gelu => x.gelu("none"),
        Activation::GeluTanh => x.gelu("tanh"),
    };
    match gate {
        Gate::Plain(_) => f(wide),
        Gate::Gated(_) => {
            let halves = wide.chunk(2, 1);
            f(&halves[0]) * &halves[1]
        }
    }
}

fn reference_backward(gate: Gate, wide: &Tensor, d_out: &Tensor) -> Tensor {
    let activation_grad = |x: &Tensor, d_y: &Tensor| match gate.activation() {
        Activation::Silu => x.silu_backward(d_y),
        Activation::Gelu => x.gelu_backward(d_y, "none"),
        Activation::GeluTanh => x.gelu_backward(d_y, "tanh"),
    };
    match gate {
        Gate::Plain(_) => activation_grad(wide, d_out),
        Gate::Gated(f) => {
            let halves = wide.chunk(2, 1);
            let d_up = d_out * reference(Gate::Plain(f), &halves[0]);
            Tensor::cat(&[activation_grad(&halves[0], &(d_out * &halves[1])), d_up], 1)
        }
    }
}

dispatch! { fn forward(f: Activation, row: &[f32], out: &mut [f32]) = forward_body }

#[inline(always)]
fn forward_body<const FMA: bool>(f: Activation, wide: &[f32], out: &mut [f32]) {
    let (x, up) = wide.split_at(out.len());
    match f {
        Activation::Silu => {
            for (y, x) in out.iter_mut().zip(x) {
                *y = silu::<FMA>(*x);
            }
        }
        Activation::Gelu => {
            for (y, x) in out.iter_mut().zip(x) {
                *y = gelu::<FMA>(*x);
            }
        }
        Activation::GeluTanh => {
            for (y, x) in out.iter_mut().zip(x) {
                *y = gelu_tanh::<FMA>(*x);
            }
        }
    }
    // Without a gate, `up` is empty and this does nothing.
    out.iter_mut().zip(up).for_each(|(y, up)| *y *= up);
}

dispatch! { fn backward(f: Activation, row: &[f32], d_wide: &mut [f32], out: &mut [f32]) = backward_body }

#[inline(always)]
fn backward_body<const FMA: bool>(f: Activation, wide: &[f32], d_wide: &mut [f32], out: &mut [f32]) {
    // `out` holds the output's gradient on entry. Without a gate, `up` and `d_up` are empty.
    let (x, up) = wide.split_at(out.len());
    let (d_x, d_up) = d_wide.split_at_mut(out.len());
    d_up.copy_from_slice(&out[..up.len()]);

    let elements = d_x.iter_mut().zip(out.iter_mut()).zip(x);
    match f {
        Activation::Silu => {
            for ((d, y), x) in elements {
                (*d, *y) = (*y * silu_grad::<FMA>(*x), silu::<FMA>(*x));
            }
        }
        Activation::Gelu => {
            for ((d, y), x) in elements {
                (*d, *y) = (*y * gelu_grad::<FMA>(*x), gelu::<FMA>(*x));
            }
        }
        Activation::GeluTanh => {
            for ((d, y), x) in elements {
                (*d, *y) = (*y * gelu_tanh_grad::<FMA>(*x), gelu_tanh::<FMA>(*x));
            }
        }
    }

    // The product rule for `f(x) · up`.
    for (((d_x, d_up), y), up) in d_x.iter_mut().zip(d_up).zip(out).zip(up) {
        (*d_x, *d_up, *y) = (*d_x * up, *d_up * *y, *y * up);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variant::trials::{all, assert_near, numbers};

    #[test]
    fn gate_and_gate_backward_match_reference() -> Result<(), KernelError> {
        for f in [Activation::Silu, Activation::Gelu, Activation::GeluTanh] {
            for (gate, width) in [(Gate::Gated(f), 1031), (Gate::Plain(f), 2062)] {
                for spread in [2.0, 128.0] {
                    let wide = numbers(1, &[20, 2062]) * spread;
                    let d_out = numbers(2, &[20, width]);
                    let (d_wide, out) = Variant::Reference.gate_backward(gate, &wide, d_out.copy())?;
                    for trial in &all()[1..] {
                        let wide = trial.input(&wide);
                        assert_near(&trial.variant.gate(gate, &wide)?, &out, trial.tolerance);
                        let ours = trial.variant.gate_backward(gate, &wide, trial.input(&d_out))?;
                        assert_near(&ours.0, &d_wide, trial.tolerance);
                        assert_near(&ours.1, &out, trial.tolerance);
                    }
                }
            }
        }
        Ok(())
    }
}
