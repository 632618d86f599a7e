//! The CUDA source against the CPU's norms.

use proptest::prelude::*;
use tch::Kind;

use super::gpu::*;
use crate::KernelError;
use crate::cuda::test_device::{machine, randn, to_vec};
use crate::cuda::{Out, Span};
use crate::norm::layer_norm;
use crate::norm::rms_norm;
use crate::panel::Panels;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn norm_gpu_matches_cpu(
        rows in 1i64..4, width in prop_oneof![1i64..90, 1000i64..3000], is_layer_norm in any::<bool>(), biased in any::<bool>(),
        offset in prop::sample::select(vec![0f32, 1.0]), accumulate in any::<bool>(), half in any::<bool>(),
    ) {
        let (kind, tolerance) = if half { (Kind::BFloat16, 0.02) } else { (Kind::Float, 2e-5) };
        let random = |sizes: &[i64]| randn(sizes, kind);
        let x = (random(&[rows, width]) * 3.0 + 1.0).to_kind(kind);
        let weight = random(&[width]);
        let bias = random(&[width]);
        let initial = random(&[rows, width]);

        let mut ours = initial.copy();
        let mut run = || {
            let norm = Norm {
                kind: if is_layer_norm { NormKind::Layer } else { NormKind::Rms },
                weight: Span::of(&weight)?,
                bias: biased.then(|| Span::of(&bias)).transpose()?,
                offset,
                eps: 1e-5,
            };
            let x = Span::of(&x)?;
            let y = Out::of(&mut ours)?;
            if accumulate { norm.add(&machine(), x, y) } else { norm.write(&machine(), x, y) }
        };
        run()?;

        let panels = Panels::from_rows(&to_vec(&x), width as usize);
        let mut normed = Panels::new(width as usize);
        let scales = to_vec(&(weight.to_kind(Kind::Float) + f64::from(offset)));
        let bias = if biased { to_vec(&bias) } else { vec![0.0; width as usize] };
        if is_layer_norm {
            layer_norm(&panels, &scales, &bias, 1e-5, &mut normed);
        } else {
            rms_norm(&panels, &scales, 1e-5, &mut normed);
        }

        let rms_bias = bias.iter().cycle().map(|b| if is_layer_norm { 0.0 } else { *b });
        let initial = to_vec(&initial).into_iter().map(|y| if accumulate { y } else { 0.0 });
        for (((ours, normed), rms_bias), initial) in to_vec(&ours).iter().zip(normed.to_rows()).zip(rms_bias).zip(initial) {
            let expected = normed + rms_bias + initial;
            prop_assert!((ours - expected).abs() <= tolerance * (1.0 + expected.abs()), "{ours}, {expected}");
        }
    }
}

#[test]
fn norm_gpu_refuses_partial_rows() -> Result<(), KernelError> {
    let x = randn(&[7], Kind::Float);
    let weight = randn(&[3], Kind::Float);
    let norm = Norm { kind: NormKind::Rms, weight: Span::of(&weight)?, bias: None, offset: 0.0, eps: 1e-5 };
    assert!(norm.write(&machine(), Span::of(&x)?, Out::of(&mut x.copy())?).is_err());
    Ok(())
}

#[test]
fn write_sum_is_bit_identical_to_add_then_norm() -> Result<(), KernelError> {
    let dtypes = [(Kind::Float, Kind::Float), (Kind::BFloat16, Kind::BFloat16), (Kind::BFloat16, Kind::Float)];
    for (dtype, residual_dtype) in dtypes {
        for (kind, width) in [(NormKind::Rms, 2048), (NormKind::Rms, 7), (NormKind::Layer, 1031)] {
            let weight = randn(&[width], dtype);
            let branch = randn(&[3, width], dtype);
            let mut residual = randn(&[3, width], residual_dtype);
            let norm = Norm { kind, weight: Span::of(&weight)?, bias: None, offset: 0.0, eps: 1e-5 };

            let sum = &residual + &branch;
            let mut expected = branch.empty_like();
            norm.write(&machine(), Span::of(&sum)?, Out::of(&mut expected)?)?;

            let mut fused = branch.empty_like();
            norm.write_sum(&machine(), Span::of(&branch)?, Out::of(&mut residual)?, Out::of(&mut fused)?)?;
            assert!(residual.equal(&sum) && fused.equal(&expected), "{dtype:?} {residual_dtype:?} {width}");
        }
    }
    Ok(())
}
