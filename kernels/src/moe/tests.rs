//! Every path of the MoE ops agrees with dense formulas in f64.

use std::ops::Range;

use rlhf_checkpoint::routing::{RouterRule, Scoring};
use tch::{Device, Kind, Tensor};

use super::{Dispatch, MoePath, Routes, StackedMatrices};
use crate::cuda::test_device::{device, download, upload};
use crate::nf4::Nf4;
use crate::variant::trials::{assert_near, numbers};
use crate::{KernelError, Variant};

const PATHS: [MoePath; 4] = [MoePath::Loop, MoePath::SmallTiles, MoePath::LargeTiles, MoePath::Torch];

/// A tensor in bf16 on the kernels' device.
fn bf16(tensor: &Tensor) -> Tensor {
    upload(&tensor.to_kind(Kind::BFloat16))
}

/// Two choices per token. All choose expert 1 and none chooses expert 2.
fn choices(tokens: i64, experts: i64) -> Tensor {
    let second = |token: i64| match token * 7 % experts {
        1 | 2 => 0,
        expert => expert,
    };
    let selected: Vec<i64> = (0..tokens).flat_map(|token| [1, second(token)]).collect();
    Tensor::from_slice(&selected).view([tokens, 2])
}

/// Compares a weighted linear layer of experts, and its gradients, with formulas over all experts and tokens.
fn check(
    paths: &[MoePath],
    selected: &Tensor,
    local: Range<usize>,
    [outputs, inputs]: [i64; 2],
) -> Result<(), KernelError> {
    let tokens = selected.size()[0];
    let experts = local.len() as i64;
    let x = numbers(1, &[tokens, inputs]);
    let d_y = numbers(2, &[tokens, outputs]);
    let matrices = numbers(3, &[experts, outputs, inputs]);
    let weights = numbers(4, &[tokens, 2]);
    let initial_gradient = numbers(5, &[experts * outputs, inputs]);

    let ids = Tensor::arange_start(local.start as i64, local.end as i64, tch::kind::INT64_CPU);
    let chosen = selected.unsqueeze(2).eq_tensor(&ids).to_kind(Kind::Double);
    let einsum = |formula, operands: &[&Tensor]| Tensor::einsum(formula, operands, None::<i64>);
    let y = einsum("tke,tk,ti,eoi->to", &[&chosen, &weights, &x, &matrices]);
    let d_x = einsum("tke,to,eoi->ti", &[&chosen, &d_y, &matrices]);
    let dots = einsum("tke,to,eoi,ti->tk", &[&chosen, &d_y, &matrices, &x]);
    let d_matrices = einsum("tke,tk,to,ti->eoi", &[&chosen, &weights, &d_y, &x]).flatten(0, 1);

    let matrices = bf16(&matrices.flatten(0, 1));
    let weights = upload(&weights.to_kind(Kind::Float));
    for &path in paths {
        let dispatch = Dispatch::new(path, &upload(selected), local.clone())?;
        let x = dispatch.permute(&bf16(&x))?;
        let d_y = dispatch.permute(&bf16(&d_y))?;
        let out = dispatch.forward(&x, &matrices, None)?;
        assert_near(&dispatch.combine(&out, Some(&weights))?, &y, 1e-2);
        assert_near(&dispatch.dots(&out, &d_y)?, &dots, 1e-2);

        let twice = dispatch.forward(&x, &matrices, Some(out))?;
        assert_near(&dispatch.combine(&twice, Some(&weights))?, &(&y * 2), 1e-2);

        let d_rows = dispatch.backward_input(&d_y, &matrices, None)?;
        assert_near(&dispatch.combine(&d_rows, None)?, &d_x, 1e-2);
        let sums = upload(&initial_gradient.to_kind(Kind::Float));
        dispatch.backward_weights(&sums, &dispatch.scale(&x, &weights)?, &d_y)?;
        assert_near(&sums, &(&d_matrices + &initial_gradient), 1e-2);
    }
    Ok(())
}

#[test]
fn grouped_gemm_spans_tiles_and_pipeline_stages() -> Result<(), KernelError> {
    check(&PATHS, &choices(131, 4), 0..4, [136, 8])?;
    check(&PATHS, &choices(9, 4), 0..4, [8, 328])
}

#[test]
fn grouped_gemm_supports_unaligned_widths() -> Result<(), KernelError> {
    check(&PATHS, &choices(5, 4), 0..4, [13, 1])?;
    check(&PATHS, &choices(5, 4), 0..4, [6, 35])
}

#[test]
fn dispatch_handles_local_expert_subsets_and_empty_batches() -> Result<(), KernelError> {
    check(&PATHS, &choices(20, 6), 2..5, [8, 16])?;
    check(&PATHS, &choices(3, 6), 2..3, [8, 16])?;
    check(&PATHS, &choices(0, 6), 0..6, [8, 16])
}

#[test]
fn grouped_gemm_supports_more_experts_than_warp_lanes() -> Result<(), KernelError> {
    check(&[MoePath::SmallTiles], &choices(36, 75), 0..75, [8, 8])
}

/// NF4 weights that cannot be dequantised as a whole.
struct Quantised(Nf4);

impl StackedMatrices for Quantised {
    fn experts(&self, _: Range<i64>, _: i64) -> Tensor {
        panic!("decoding reads NF4 directly")
    }

    fn nf4(&self) -> Option<&Nf4> {
        Some(&self.0)
    }
}

#[test]
fn grouped_gemm_on_nf4_is_bit_identical_to_dequantised() -> Result<(), KernelError> {
    let dispatch = Dispatch::new(MoePath::SmallTiles, &upload(&choices(3, 4)), 0..4)?;
    for columns in [0..64, 72..392] {
        let x = dispatch.permute(&bf16(&numbers(1, &[3, columns.len() as i64])))?;
        let [on_host, nf4] = [Device::Cpu, device()].map(|device| {
            let mut nf4 = Nf4::blank(4 * 70, columns.clone(), device);
            nf4.fill(&numbers(2, &[4 * 70, 400]));
            nf4
        });
        let mut dense = Tensor::zeros(nf4.size(), (Kind::BFloat16, Device::Cpu));
        Variant::Cpu.expand(&on_host, &mut dense)?;

        let ours = dispatch.forward(&x, &Quantised(nf4), None)?;
        assert!(ours.equal(&dispatch.forward(&x, &upload(&dense), None)?));
    }
    Ok(())
}

#[test]
fn combine_rounds_once() -> Result<(), KernelError> {
    // In bf16, 256 + 1 is 256.
    let weights = upload(&Tensor::from_slice(&[256f32, 1.0, 1.0]).view([1, 3]));
    let selected = upload(&Tensor::from_slice(&[0i64, 1, 2]).view([1, 3]));
    for path in PATHS {
        let dispatch = Dispatch::new(path, &selected, 0..3)?;
        let rows = bf16(&Tensor::ones([3, 1], tch::kind::FLOAT_CPU));
        let sum = dispatch.combine(&rows, Some(&weights))?;
        assert_eq!(sum.double_value(&[0, 0]), 258.0, "{path:?}");
    }
    Ok(())
}

#[test]
fn routing_kernel_matches_libtorch() -> Result<(), KernelError> {
    let sigmoid = |groups, top_groups| Scoring::Sigmoid { groups, top_groups };
    for (experts, scoring, normalised) in [
        (5, Scoring::Softmax, false),
        (512, Scoring::Softmax, true),
        (40, sigmoid(1, 1), false),
        (96, sigmoid(8, 3), true),
    ] {
        let rule = RouterRule { experts, top_k: 4, scoring, normalised, factor: 2.5 };
        // Without ties, whose order libtorch leaves open.
        let indices = Tensor::arange(6 * experts as i64, tch::kind::FLOAT_CPU);
        let logits = ((&indices * 1.7).sin() * 2.0 + (&indices * 0.37).cos()).view([6, -1]);
        let bias: Vec<f32> = (0..experts).map(|e| (e as f32).sin() * 0.2).collect();

        let ours = Routes::new(MoePath::SmallTiles, &rule, &bias, &upload(&logits))?;
        let plain = Routes::new(MoePath::Loop, &rule, &bias, &logits.to_kind(Kind::Double))?;
        assert!(download(&ours.experts).equal(&plain.experts), "{rule:?}");
        assert_near(&ours.scores, &plain.scores, 1e-5);
        assert_near(&ours.top_scores, &plain.top_scores, 1e-5);
        assert_near(&ours.weights, &plain.weights, 1e-5);

        // Padding rows of a decode step hold anything.
        for value in [0.0, f64::NAN] {
            let tied = Routes::new(MoePath::SmallTiles, &rule, &[], &upload(&logits.full_like(value)))?;
            let first = Vec::<i64>::try_from(tied.experts.get(0)).map_err(KernelError::backend)?;
            assert!(value.is_nan() || first == [0, 1, 2, 3], "{first:?}");
            assert!(first.iter().all(|e| (0..experts as i64).contains(e)));
        }
    }
    Ok(())
}
