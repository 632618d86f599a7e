//! libtorch's fused attention against attention with materialised scores.

use tch::{Device, Kind, Tensor};

use super::{GPU, has_gpu, numbers};
use crate::KernelError;
use crate::flash::{Sequences, efficient};

/// Reference for [`Sequences`] with materialised scores: the output and the gradients of queries, keys and values.
fn attention(
    lengths: &[(i64, i64)],
    window: Option<usize>,
    [grad, d_lse]: [&Tensor; 2],
    inputs: [&Tensor; 3],
) -> [Tensor; 5] {
    let [q, k, v] = inputs.map(|x| x.to_kind(Kind::Float).set_requires_grad(true));
    let mut row = 0;
    let mut column = 0;
    let mut out = vec![];
    let mut lse = vec![];
    for &(rows, columns) in lengths {
        let group = q.size()[1] / k.size()[1];
        let keys = |x: &Tensor| {
            let part = x.narrow(0, column, columns);
            part.repeat_interleave_self_int(group, 1, None).transpose(0, 1)
        };
        let full_mask = Tensor::ones([rows, columns], (Kind::Bool, Device::Cpu));
        let mut mask = full_mask.tril(columns - rows);
        if let Some(window) = window {
            mask = mask.logical_and(&full_mask.triu(columns - rows - window as i64 + 1));
        }

        let queries = q.narrow(0, row, rows).transpose(0, 1);
        let scores = queries.matmul(&keys(&k).transpose(1, 2)) * 0.3;
        let scores = scores.masked_fill(&mask.logical_not(), f64::NEG_INFINITY);
        out.push(scores.softmax(-1, Kind::Float).matmul(&keys(&v)).transpose(0, 1));
        lse.push(scores.logsumexp(-1, false).tr());
        (row, column) = (row + rows, column + columns);
    }

    let out = Tensor::cat(&out, 0);
    let lse = Tensor::cat(&lse, 0);
    ((&out * grad).sum(Kind::Float) + (&lse * d_lse).sum(Kind::Float)).backward();
    [out, lse, q.grad(), k.grad(), v.grad()]
}

#[test]
fn efficient_attention_keeps_bf16_for_aligned_heads() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let lengths = [(3, 7), (5, 5)];
    for (dim, kind) in [(512, Kind::BFloat16), (12, Kind::Float)] {
        let inputs = [8, 12, 12].map(|tokens| (numbers(&[tokens, 2, dim]) * 0.2).to_kind(Kind::BFloat16));
        let grad = inputs[0].neg();
        let sequences = efficient::Sequences::new(&lengths, 0.3, GPU);
        let qkv = inputs.each_ref().map(|x| x.to_device(GPU));
        let saved = sequences.forward(&qkv)?;
        let [d_q, d_k, d_v] = sequences.backward(&grad.to_device(GPU), None, &qkv, &saved);
        assert_eq!([saved.out().kind(), d_q.kind()], [kind; 2]);

        let expected = attention(&lengths, None, [&grad, &Tensor::from(0f32)], inputs.each_ref());
        for (actual, expected) in [saved.out(), sequences.lse(&saved), d_q, d_k, d_v].iter().zip(&expected) {
            let error = (actual.to_device(Device::Cpu) - expected).norm() / expected.norm();
            assert!(error.double_value(&[]) < 0.02, "{error} with heads of {dim}");
        }
    }
    Ok(())
}

#[test]
fn flash_attention_matches_masked_softmax() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let lengths = [(3, 7), (5, 5), (1, 4), (9, 9)];
    let inputs =
        [(18, 4), (25, 2), (25, 2)].map(|(tokens, heads)| numbers(&[tokens, heads, 8]).to_kind(Kind::BFloat16));
    let grad = numbers(&[18, 4, 8]).neg();
    for (window, d_lse) in [(None, None), (Some(3), None), (Some(3), Some(numbers(&[18, 4])))] {
        let sequences = Sequences::new(&lengths, 0.3, window, GPU);
        let [q, k, v] = inputs.each_ref().map(|x| x.to_device(GPU));
        let saved = sequences.forward(&q, &k, &v)?;
        let d_out = grad.to_kind(Kind::BFloat16).to_device(GPU);
        let on_gpu = d_lse.as_ref().map(|d_lse| d_lse.to_device(GPU));
        let [d_q, d_k, d_v] = sequences.backward(&d_out, on_gpu.as_ref(), [&q, &k, &v], &saved);

        let d_lse = d_lse.unwrap_or_else(|| Tensor::from(0f32));
        let expected = attention(&lengths, window, [&grad, &d_lse], inputs.each_ref());
        for (actual, expected) in [&saved.out, &saved.lse(), &d_q, &d_k, &d_v].into_iter().zip(&expected) {
            let difference = actual.to_device(Device::Cpu).to_kind(Kind::Float) - expected;
            let difference = difference.abs().max().double_value(&[]);
            assert!(difference < 0.02, "{difference} with window {window:?}");
        }
    }
    Ok(())
}
