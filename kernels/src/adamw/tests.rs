//! The CUDA source against the reference step.

use proptest::prelude::*;
use tch::{Kind, Tensor};

use super::gpu::{self, Begin, PARTS, squares};
use super::*;
use crate::KernelError;
use crate::cuda::test_device::{download, machine, randn, to_vec, upload, zeros};
use crate::cuda::{Out, Span};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn adamw_gpu_matches_reference(
        len in 1i64..3000, split in 0f64..1.0, kind in 0..3usize, offset in 0i64..2,
        max_norm in prop::sample::select(vec![None, Some(1.0), Some(1e6)]),
        weight_decay in prop::sample::select(vec![0.0, 0.1]), beta1 in prop::sample::select(vec![0.9, 0.3]),
    ) {
        let rule = AdamW { lr: 0.01, betas: (beta1, 0.95), eps: 1e-8, weight_decay, max_norm };
        let kind = [Kind::Float, Kind::BFloat16, Kind::Half][kind];

        // An offset of one element disables vectorised loads.
        let start = randn(&[len + offset], Kind::Float).narrow(0, offset, len);
        let mut weights = start.shallow_clone();
        let mut first = zeros(&[len], Kind::Float);
        let mut second = zeros(&[len], Kind::Float);
        let mut rounded = zeros(&[len], kind);
        let mut parts = zeros(&[PARTS as i64], Kind::Double);
        let mut sum = zeros(&[1], Kind::Double);
        let mut expected = [to_vec(&start), to_vec(&first), to_vec(&second)];

        for count in 1..4 {
            let gradient = randn(&[len], kind);
            let part = (split * len as f64) as i64;
            let mut step = || -> Result<(), KernelError> {
                for (begin, at, len) in [(Begin::Zero, 0, part), (Begin::Continue, part, len - part)] {
                    let gradient = gradient.narrow(0, at, len);
                    squares(&machine(), Span::of(&gradient)?, begin, Out::of(&mut parts)?, Out::of(&mut sum)?)?;
                }
                rule.step_on_gpu(&machine(), count, Span::of(&sum)?, Span::of(&gradient)?, gpu::GpuState {
                    weights: Out::of(&mut weights)?,
                    rounded: Some(Out::of(&mut rounded)?),
                    first: Out::of(&mut first)?,
                    second: Out::of(&mut second)?,
                })
            };
            step()?;

            let norm = to_vec(&gradient).iter().map(|g| f64::from(*g).powi(2)).sum::<f64>();
            prop_assert!((sum.double_value(&[0]) - norm).abs() <= 1e-12 * norm);
            let [w, m, v] = &mut expected;
            rule.step(count, norm.sqrt(), &to_vec(&gradient), State { weights: w, first: m, second: v });
        }

        for (ours, theirs) in [&weights, &first, &second].iter().zip(&expected) {
            prop_assert!(download(ours).allclose(&Tensor::from_slice(theirs), 1e-5, 1e-6, false));
        }
        prop_assert_eq!(to_vec(&rounded), to_vec(&weights.to_kind(kind)));
    }
}

#[test]
fn adamw_gpu_skips_non_finite_gradient() -> Result<(), KernelError> {
    let rule = AdamW { lr: 0.1, betas: (0.9, 0.99), eps: 1e-8, weight_decay: 0.1, max_norm: None };
    for bad in [f64::NAN, f64::INFINITY] {
        let mut state = [1.0f32, 2.0, 3.0].map(|x| upload(&Tensor::from_slice(&[x; 5])));
        let [w, m, v] = &mut state;
        let gradient = upload(&Tensor::from_slice(&[1f32; 5]));
        let sum = upload(&Tensor::from_slice(&[bad]));
        let state = gpu::GpuState { weights: Out::of(w)?, rounded: None, first: Out::of(m)?, second: Out::of(v)? };

        rule.step_on_gpu(&machine(), 1, Span::of(&sum)?, Span::of(&gradient)?, state)?;
        assert_eq!([&*w, m, v].map(|t| t.double_value(&[4])), [1.0, 2.0, 3.0]);
    }
    Ok(())
}
