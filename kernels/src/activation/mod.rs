//! MLP activations: SwiGLU and GeGLU, `f(gate) · up`, and plain SiLU and GELU, `f(x)`.

pub mod gpu;
mod training;

pub use rlhf_checkpoint::Activation;

use crate::math::{gelu, gelu_tanh, silu};
use crate::panel::Lanes;
use crate::simd::dispatch;

/// Gated activation (SwiGLU, GeGLU): `gate = f(gate) · up`, element-wise.
pub fn act_and_mul(activation: Activation, gate: &mut [Lanes], up: &[Lanes]) {
    apply(activation, gate);
    for (gate, up) in gate.iter_mut().zip(up) {
        gate.0.iter_mut().zip(up.0).for_each(|(g, u)| *g *= u);
    }
}

/// Plain activation: `x = f(x)`, element-wise.
pub fn apply(activation: Activation, x: &mut [Lanes]) {
    let x = Lanes::floats_mut(x);
    match activation {
        Activation::Silu => silu_all(x),
        Activation::GeluTanh => gelu_tanh_all(x),
        Activation::Gelu => gelu_all(x),
    }
}

dispatch! {
    fn silu_all(x: &mut [f32]) = silu_body
}

#[inline(always)]
fn silu_body<const FMA: bool>(x: &mut [f32]) {
    for x in x {
        *x = silu::<FMA>(*x);
    }
}

dispatch! {
    fn gelu_all(x: &mut [f32]) = gelu_body
}

#[inline(always)]
fn gelu_body<const FMA: bool>(x: &mut [f32]) {
    for x in x {
        *x = gelu::<FMA>(*x);
    }
}

dispatch! {
    fn gelu_tanh_all(x: &mut [f32]) = gelu_tanh_body
}

#[inline(always)]
fn gelu_tanh_body<const FMA: bool>(x: &mut [f32]) {
    for x in x {
        *x = gelu_tanh::<FMA>(*x);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelError;
    use crate::cuda::test_device::{machine, to_vec, tolerance, upload, zeros};
    use crate::cuda::{Out, Span};
    use crate::panel::Panels;
    use tch::{Kind, Tensor};

    #[test]
    fn cpu_activations_match_libtorch() -> Result<(), tch::TchError> {
        let rows = 21;
        let features = 40;
        let index = Tensor::f_arange(rows * features, tch::kind::FLOAT_CPU)?;
        // The reference is in f64: libtorch's own GELU in f32 is as far off as the tolerance.
        let gate = (index.sin() * 18.0).to_kind(Kind::Double);
        let up = ((index * 0.7).cos() * 2.0).to_kind(Kind::Double);

        let values = |t: &Tensor| -> Result<Vec<f32>, tch::TchError> { t.to_kind(Kind::Float).try_into() };
        let assert_close = |ours: &Panels, theirs: &Tensor| -> Result<(), tch::TchError> {
            for (a, b) in ours.to_rows().iter().zip(values(theirs)?) {
                assert!((a - b).abs() < 2e-6 * (1.0 + b.abs()), "{a} {b}");
            }
            Ok(())
        };

        let cases = [
            (Activation::Silu, gate.silu()),
            (Activation::Gelu, gate.gelu("none")),
            (Activation::GeluTanh, gate.gelu("tanh")),
        ];
        for (activation, expected) in cases {
            let mut panels = Panels::from_rows(&values(&gate)?, features as usize);
            let mut plain = panels.clone();
            let ups = Panels::from_rows(&values(&up)?, features as usize);
            for p in 0..panels.panels() {
                act_and_mul(activation, panels.panel_mut(p), ups.panel(p));
                apply(activation, plain.panel_mut(p));
            }
            assert_close(&panels, &(&expected * &up))?;
            assert_close(&plain, &expected)?;
        }
        Ok(())
    }

    #[test]
    fn gpu_activations_match_cpu() -> Result<(), KernelError> {
        for (rows, width, kind) in [(3, 5, Kind::Float), (2, 1300, Kind::Float), (4, 64, Kind::BFloat16)] {
            let x = Tensor::randn([rows, 2 * width], tch::kind::FLOAT_CPU) * 20.0;
            let x = x.to_kind(kind);
            for activation in [Activation::Silu, Activation::Gelu, Activation::GeluTanh] {
                let half = |at| Panels::from_rows(&to_vec(&x.narrow(1, at, width)), width as usize);
                let mut gates = half(0);
                let ups = half(width);
                let mut plain = half(0);
                for p in 0..gates.panels() {
                    act_and_mul(activation, gates.panel_mut(p), ups.panel(p));
                    apply(activation, plain.panel_mut(p));
                }

                let mut out = zeros(&[rows, width], kind);
                gpu::act_and_mul(&machine(), activation, width as usize, Span::of(&upload(&x))?, Out::of(&mut out)?)?;
                let mut ungated = upload(&x.narrow(1, 0, width).contiguous());
                gpu::apply(&machine(), activation, Out::of(&mut ungated)?)?;

                let tolerance = if kind == Kind::Float { tolerance(1e-6, 2e-6) as f32 } else { 8e-3 };
                // An activation near 0 is a small difference of values as large as the gate.
                let magnitude = |at| x.narrow(1, at, width).abs().to_kind(Kind::Float);
                let error_scale = to_vec(&(magnitude(0) * (magnitude(width) + 1.0) + 1.0));
                for (ours, expected) in [(out, gates), (ungated, plain)] {
                    let expected = expected.to_rows();
                    for ((a, b), error_scale) in to_vec(&ours).iter().zip(expected).zip(&error_scale) {
                        assert!((a - b).abs() <= tolerance * error_scale, "{activation:?}: {a}, {b}");
                    }
                }
            }
        }
        Ok(())
    }
}
