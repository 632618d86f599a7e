//! Linear layers against libtorch, in f32 and bf16, at sizes that leave partial tiles and partial panels.

use super::*;
#[cfg(target_arch = "x86_64")]
use crate::avx512::has_bf16;
use crate::nf4::Nf4;
use tch::{Device, Kind, Tensor};

#[cfg(not(target_arch = "x86_64"))]
fn has_bf16() -> bool {
    false
}

fn random(shape: [i64; 2]) -> Tensor {
    Tensor::randn(shape, tch::kind::FLOAT_CPU)
}

fn panels(x: &Tensor) -> Panels {
    let features = x.size()[1] as usize;
    Panels::from_rows(&flat(x), features)
}

fn flat(x: &Tensor) -> Vec<f32> {
    let x = x.to_kind(Kind::Float).contiguous();
    let mut values = vec![0f32; x.numel()];
    x.copy_data(&mut values, x.numel());
    values
}

fn linear(w: &Tensor) -> Linear<'_> {
    Linear::new(Matrix::of(w).expect("a contiguous CPU matrix"), None)
}

fn assert_close(ours: &[f32], theirs: &Tensor) {
    let theirs = flat(theirs);
    assert_eq!(ours.len(), theirs.len());
    for (i, (a, b)) in ours.iter().zip(&theirs).enumerate() {
        assert!((a - b).abs() < 1e-4 * (1.0 + b.abs()), "at {i}: {a} {b}");
    }
}

const SHAPES: [(i64, i64, i64); 10] = [
    (2, 70, 17),
    (29, 34, 53),
    (1, 7, 5),
    (3, 64, 48),
    (5, 40, 32),
    (8, 72, 64),
    (8, 33, 13),
    (16, 96, 31),
    (37, 65, 100),
    (100, 48, 24),
];

#[test]
fn linear_ops_match_libtorch() {
    for (rows, inputs, outputs) in SHAPES {
        for kind in [Kind::Float, Kind::BFloat16] {
            let x = random([rows, inputs]);
            let a = random([outputs, inputs]).to_kind(kind);
            let b = random([outputs, inputs]).to_kind(kind);
            let bias = random([1, outputs]);
            let bias_values = flat(&bias);

            let rounded_x = if kind == Kind::BFloat16 && inputs % 2 == 0 && has_bf16() {
                x.to_kind(Kind::BFloat16).to_kind(Kind::Float)
            } else {
                x.shallow_clone()
            };
            let [ya, yb] = [&a, &b].map(|w| rounded_x.matmul(&w.to_kind(Kind::Float).tr()));
            let input = panels(&x);

            let mut projected = Panels::new(outputs as usize);
            let biased = Linear { bias: Some(&bias_values), ..linear(&b) };
            project(&input, &linear(&a), &mut projected);
            assert_close(&projected.to_rows(), &ya);
            project(&input, &biased, &mut projected);
            assert_close(&projected.to_rows(), &(&yb + &bias));

            let start = random([rows, outputs]);
            let mut sum = panels(&start);
            accumulate(&input, &linear(&a), &mut sum);
            assert_close(&sum.to_rows(), &(&start + &ya));

            let mut product = Panels::new(outputs as usize);
            let activation = crate::activation::Activation::Silu;
            gated(&input, activation, &linear(&Tensor::cat(&[&a, &b], 0)), &mut product);
            assert_close(&product.to_rows(), &(ya.silu() * &yb));

            let mut rowwise = vec![0f32; (rows * outputs) as usize];
            logits(&input, &linear(&a).weight, &mut rowwise);
            assert_close(&rowwise, &ya);
        }
    }
}

#[test]
fn logits_are_batch_invariant() {
    for (kind, width) in [129, 130, 136].into_iter().flat_map(|width| [(Kind::Float, width), (Kind::BFloat16, width)]) {
        let w = random([77, width as i64]).to_kind(kind);
        let values = flat(&random([70, width as i64]));
        let run = |first: usize, rows: usize| {
            let input = Panels::from_rows(&values[first * width..(first + rows) * width], width);
            let mut y = vec![0f32; rows * 77];
            logits(&input, &linear(&w).weight, &mut y);
            y
        };

        let full_batch = run(0, 70);
        for rows in 1..=40 {
            let first = 7 * rows % 30;
            assert_eq!(run(first, rows), full_batch[first * 77..(first + rows) * 77]);
        }
    }
}

fn projected(x: &Panels, outputs: i64, weight: Matrix) -> Vec<f32> {
    let mut y = Panels::new(outputs as usize);
    project(x, &Linear::new(weight, None), &mut y);
    y.to_rows()
}

#[test]
fn project_keeps_its_bits_if_f32_weights_are_stored_in_bf16() {
    for (rows, inputs, outputs) in SHAPES {
        let x = panels(&random([rows, inputs]));
        let stored = random([outputs, inputs]).to_kind(Kind::BFloat16);

        let expected = projected(&x, outputs, linear(&stored.to_kind(Kind::Float)).weight);
        assert_eq!(projected(&x, outputs, linear(&stored).weight.with_f32_inputs()), expected);
    }
}

#[test]
fn project_with_nf4_weights_has_the_bits_of_their_dequantised_values() {
    for (outputs, columns) in [(80, 0..192), (53, 64..128), (48, 8..136)] {
        let inputs = columns.len() as i64;
        let mut nf4 = Nf4::blank(outputs, columns, Device::Cpu);
        nf4.fill(&random([outputs, 192]));
        let mut dequantized = random([outputs, inputs]);
        crate::Variant::Reference.expand(&nf4, &mut dequantized).expect("equal shapes");

        for rows in 1..=18 {
            let x = panels(&random([rows, inputs]));
            assert_eq!(
                projected(&x, outputs, nf4.matrix()),
                projected(&x, outputs, linear(&dequantized).weight),
                "{rows} rows"
            );
        }
    }
}

#[test]
fn f32_microkernels_are_bit_identical() {
    let x = panels(&random([16, 129]));
    let w = random([FULL as i64, 129]);
    let mut fastest = Panels::new(FULL);
    let mut tiled = [Lanes::ZERO; FULL];
    project(&x, &linear(&w), &mut fastest);
    tile::compute(x.panel(0), &flat(&w), 0, Half::No, &mut tiled);
    assert_eq!(fastest.panel(0), tiled);
}

/// Where the CPU has AVX-512, no other test reaches the kernels of AVX2.
#[cfg(target_arch = "x86_64")]
#[test]
fn block_with_f32_inputs_is_bit_identical_across_formats_and_instruction_sets() {
    for (features, inputs) in [(FEATURES, 192), (32, 72), (13, 33), (13, 64)] {
        assert_kernels_are_bit_identical(features, inputs);
    }
}

#[cfg(target_arch = "x86_64")]
fn assert_kernels_are_bit_identical(features: usize, inputs: usize) {
    let mut nf4 = Nf4::blank(features as i64, 0..inputs, Device::Cpu);
    let dense = random(nf4.size());
    let stored = dense.to_kind(Kind::BFloat16);
    nf4.fill(&dense);

    for w in [linear(&dense).weight, linear(&stored).weight.with_f32_inputs(), nf4.matrix()] {
        for rows in 1..=2 * LANES as i64 {
            let x = &panels(&random([rows, inputs as i64]));
            let mut expected = EMPTY;
            for (p, expected) in expected.iter_mut().enumerate().take(x.panels()) {
                tile::compute(x.panel(p), &w.elements.to_f32(), 0, Half::No, &mut expected[..features]);
            }

            let without_avx512 = Product { x, w, words: None, few_rows: avx2_few::FewRows::new(x) };
            for product in [Product::new(x, w), without_avx512] {
                let mut actual = EMPTY;
                product.block(&Extent { panels: 0..x.panels(), features: 0..features }, &mut actual);
                assert_eq!(actual, expected, "{rows} rows, {features} features, {inputs} inputs");
            }
        }
    }
}
