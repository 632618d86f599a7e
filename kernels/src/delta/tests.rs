//! The chunked form, the CPU recurrence and the CUDA source against the formulas of README.md.

use rlhf_checkpoint::delta::Delta;
use tch::{Device, Kind, Tensor};

use super::chunked::Method;
use super::fused::Fused;
use super::*;
use crate::KernelError;
use crate::cuda::test_device::{device, machine, upload, zeros};
use crate::panel::Panels;
use crate::tree_attention::Branch;
use crate::variant::trials::{assert_near, numbers};

const SHAPE: Delta =
    Delta { key_heads: 2, heads: 4, key_dim: 5, value_dim: 3, taps: 4, eps: 1e-3, output_gate: OutputGate::Silu };

fn weights(shape: &Delta) -> Weights<Tensor> {
    let random = |seed, size: &[usize]| numbers(seed, &size.iter().map(|n| *n as i64).collect::<Vec<_>>());
    Weights {
        taps: random(1, &[shape.channels(), shape.taps]),
        log_rate: random(2, &[shape.heads]) - 2.0,
        bias: random(3, &[shape.heads]),
        norm: random(4, &[shape.value_dim]),
    }
}

/// The reference recurrence for one sequence, token by token.
fn plain(shape: &Delta, projected: &Tensor, w: &Weights<Tensor>) -> Tensor {
    let [heads, keys, values, taps] = [shape.heads, shape.keys(), shape.values(), shape.taps].map(|n| n as i64);
    let tokens = projected.size()[0];
    let key_dim = shape.key_dim as i64;
    let parts = projected.split_with_sizes([2 * keys + values, values, heads, heads], 1);
    let convolved =
        parts[0].tr().unsqueeze(0).conv1d(&w.taps.unsqueeze(1), None::<Tensor>, 1, taps - 1, 1, 2 * keys + values);
    let mixed = convolved.get(0).tr().narrow(0, 0, tokens).silu().split_with_sizes([keys, keys, values], 1);
    let unit = |x: Tensor| {
        let x = x.reshape([-1, key_dim, 1]).repeat_interleave_self_int(heads * key_dim / keys, 0, None);
        &x / (x.square().sum_dim_intlist(1, true, None) + 1e-6).sqrt()
    };

    let mut state = Tensor::zeros([heads, key_dim, values / heads], tch::kind::DOUBLE_CPU);
    let token = |t: i64| {
        let q = unit(mixed[0].get(t));
        let k = unit(mixed[1].get(t));
        let v = mixed[2].get(t).reshape([heads, 1, -1]);
        state = &state * (-w.log_rate.exp() * (parts[3].get(t) + &w.bias).softplus()).exp().view([-1, 1, 1]);
        state = &state + k.matmul(&((v - k.mt().matmul(&state)) * parts[2].get(t).sigmoid().view([-1, 1, 1])));
        let read = q.mt().matmul(&state) / (key_dim as f64).sqrt();
        let normed = &read / (read.square().mean_dim(2, true, None) + shape.eps).sqrt();
        let logits = parts[1].get(t);
        (normed * &w.norm).view(-1)
            * if shape.output_gate == OutputGate::Silu { logits.silu() } else { logits.sigmoid() }
    };
    Tensor::stack(&(0..tokens).map(token).collect::<Vec<_>>(), 0)
}

const ROWS: i64 = 210;

/// Two trees: a prompt of two chunks with a long and a short response, and a prompt shorter than the convolution whose
/// response has a continuation.
fn branches() -> Vec<Branch> {
    let branch = |before: std::ops::Range<usize>, tokens| Branch {
        before: Vec::from_iter((!before.is_empty()).then_some(before)),
        tokens,
    };
    vec![
        branch(0..0, 0..70),
        branch(0..70, 70..200),
        branch(0..70, 200..202),
        branch(0..0, 202..203),
        branch(202..203, 203..208),
        branch(202..208, 208..210),
    ]
}

fn plain_tree(shape: &Delta, projected: &Tensor, weights: &Weights<Tensor>) -> Tensor {
    let branch_output = |branch: &Branch| {
        let seen: Vec<i64> = branch.seen().map(|row| row as i64).collect();
        let full = plain(shape, &projected.index_select(0, &Tensor::from_slice(&seen)), weights);
        full.narrow(0, branch.position() as i64, branch.tokens.len() as i64)
    };
    Tensor::cat(&branches().iter().map(branch_output).collect::<Vec<_>>(), 0)
}

/// Heads that take the kernels for 128 columns, and a shorter convolution.
const WIDE: Delta =
    Delta { key_heads: 1, heads: 1, key_dim: 128, value_dim: 100, taps: 3, output_gate: OutputGate::Sigmoid, ..SHAPE };

/// Each method with a dtype that it takes, and that dtype's tolerance.
fn methods(shape: Delta, branches: &[Branch]) -> Result<[(ChunkedDelta, Kind, f64); 3], KernelError> {
    let unfused = || ChunkedDelta::unfused(shape, branches, device());
    let fused = Fused::new(machine(), shape, branches, device())?;
    Ok([
        (unfused(), Kind::Double, 1e-11),
        (unfused(), Kind::Float, 1e-4),
        (ChunkedDelta(Method::Fused(fused)), Kind::BFloat16, 3e-2),
    ])
}

#[test]
fn chunked_delta_matches_recurrence_forward_and_backward() -> Result<(), KernelError> {
    // A weak decay lets a state outlive several chunks.
    for (shape, weaker) in [(SHAPE, 0.0), (WIDE, 3.0)] {
        let leaf = |x: &Tensor| x.copy().set_requires_grad(true);
        let projected = numbers(0, &[ROWS, shape.width() as i64]);
        let mut weights = weights(&shape);
        weights.log_rate = (weights.log_rate - weaker).to_kind(Kind::BFloat16).to_kind(Kind::Double);

        let input = leaf(&projected);
        let leaves = weights.map(leaf);
        let expected = plain_tree(&shape, &input, &leaves);
        let d_out = numbers(5, &expected.size());
        (&expected * &d_out).sum(None).backward();

        let sections = [shape.keys(), shape.keys(), shape.values(), shape.values(), shape.heads, shape.heads];
        let sections = |x: Tensor| x.split_with_sizes(sections.map(|n| n as i64), 1);
        for (chunked, kind, tolerance) in methods(shape, &branches())? {
            let [projected, d_out] = [&projected, &d_out].map(|x| upload(&x.to_kind(kind)));
            let weights = weights.map(|w| upload(&w.to_kind(kind)));
            assert_near(&chunked.forward(&projected, &weights)?, &expected.detach(), tolerance);

            let mut d_weights = weights.map(|w| w.zeros_like().to_kind(Kind::Double));
            let d_projected = chunked.backward(&projected, &weights, &d_out, &mut d_weights)?;
            for (ours, theirs) in sections(d_projected).iter().zip(sections(input.grad())) {
                assert_near(ours, &theirs, tolerance);
            }
            for (ours, theirs) in [
                (d_weights.taps, &leaves.taps),
                (d_weights.log_rate, &leaves.log_rate),
                (d_weights.bias, &leaves.bias),
                (d_weights.norm, &leaves.norm),
            ] {
                assert_near(&ours, &theirs.grad(), tolerance);
            }
        }
    }
    Ok(())
}

#[test]
fn delta_prefill_reads_and_updates_decoding_states() -> Result<(), KernelError> {
    for shape in [SHAPE, WIDE] {
        let weights = weights(&shape).map(|w| upload(&w.to_kind(Kind::BFloat16).to_kind(Kind::Float)));
        let mut states = [(); 4].map(|()| States::new(shape, 2, device()));
        for states in &mut states {
            states.begin(3, None);
            states.begin(1, None);
        }
        let [decoded, prefilled @ ..] = &states;

        // The second pass has a sequence that is shorter than the convolution.
        for (seed, lengths) in [(6, [2, 66]), (7, [5, 1])] {
            let rows = lengths[0] + lengths[1];
            let projected = upload(&numbers(seed, &[rows as i64, shape.width() as i64]));
            let mut table = StateTable::idle(rows, device());
            decoded.fill(&mut table, &[vec![3; lengths[0]], vec![1; lengths[1]]].concat());
            let mut expected = zeros(&[rows as i64, shape.values() as i64], Kind::Float);
            decoded.advance_on_gpu(&machine(), 1, &weights, &table, &projected.to_kind(Kind::Float), &mut expected)?;

            let of_slots = |states: &States| states.of_slots([3, 1].into_iter());
            let branches = [0..lengths[0], lengths[0]..rows].map(|tokens| Branch { before: vec![], tokens });
            for ((chunked, kind, tolerance), states) in methods(shape, &branches)?.into_iter().zip(prefilled) {
                let states = of_slots(states)?;
                let tolerance = tolerance.max(1e-4);
                let projected = projected.to_kind(kind);
                let weights = weights.map(|w| w.to_kind(kind));
                assert_near(&chunked.advance(&projected, &weights, &states, 1)?, &expected, tolerance);
                for (ours, theirs) in states.layer(1).iter().zip(of_slots(decoded)?.layer(1)) {
                    assert_near(ours, &theirs, tolerance);
                }
                assert!(chunked.advance(&projected, &weights, &states, 2).is_err());
            }
        }
    }
    Ok(())
}

#[test]
fn delta_decoding_matches_recurrence_on_cpu_and_gpu() -> Result<(), Box<dyn std::error::Error>> {
    for shape in [
        SHAPE,
        Delta { key_heads: 1, heads: 1, key_dim: 130, value_dim: 140, ..SHAPE },
        Delta { value_dim: 128, ..WIDE },
    ] {
        let projected = numbers(0, &[ROWS, shape.width() as i64]);
        let weights = weights(&shape);
        let expected = plain_tree(&shape, &projected, &weights);
        let projected = projected.to_kind(Kind::Float);
        let weights = weights.map(|w| w.to_kind(Kind::Float));
        let floats = |x: &Tensor| crate::slices::slice::<f32>(x).to_vec();
        let [mut host, mut gpu] = [Device::Cpu, device()].map(|device| States::new(shape, 2, device));

        // Slots, the slots that they are copied from, and their rows.
        for step in [
            &[(0, None, 0..70), (3, None, 202..203)][..],
            &[(1, Some(0), 70..80), (2, Some(0), 200..202), (4, Some(3), 203..208)],
        ] {
            for (slot, after, _) in step {
                host.begin(*slot, *after);
                gpu.begin(*slot, *after);
            }

            let (slots, tokens): (Vec<usize>, Vec<i64>) =
                step.iter().flat_map(|(slot, _, tokens)| tokens.clone().map(|row| (*slot, row))).unzip();
            let [input, expected] =
                [&projected, &expected].map(|full| full.index_select(0, &Tensor::from_slice(&tokens)));

            let mut out = Panels::new(0);
            host.advance(
                1,
                &weights.map(floats).map(Vec::as_slice),
                &slots,
                &Panels::from_rows(&floats(&input), shape.width()),
                &mut out,
            );
            assert_near(&Tensor::from_slice(&out.to_rows()).view_as(&expected), &expected, 1e-4);

            let mut table = StateTable::idle(slots.len(), device());
            let mut out = zeros(&expected.size(), Kind::Float);
            gpu.fill(&mut table, &slots);
            gpu.advance_on_gpu(&machine(), 1, &weights.map(upload), &table, &upload(&input), &mut out)?;
            assert_near(&out, &expected, 1e-4);
        }
    }
    Ok(())
}
