//! RMSNorm (Zhang and Sennrich, 2019) for CPU decoding: `y = x / √(mean(x²) + ε) · w`, row by row.

use crate::panel::{LANES, Lanes, Panels};
use crate::parallel::{SharedSlice, for_each};
use crate::simd::{dispatch, madd};

/// Number of panels from which multithreading pays.
const MIN_PARALLEL_PANELS: usize = 8;

/// Normalises every row of `x` into `y`; `weight` is `[features]`.
pub fn rms_norm(x: &Panels, weight: &[f32], eps: f32, y: &mut Panels) {
    let features = x.features();
    assert_eq!((weight.len(), y.features()), (features, features), "the weight or the output has the wrong width");
    y.resize(x.rows());

    if x.panels() < MIN_PARALLEL_PANELS {
        for p in 0..x.panels() {
            normalise_panel(x.panel(p), weight, eps, y.panel_mut(p));
        }
        return;
    }

    let out = SharedSlice::new(y.data_mut());
    for_each(x.panels(), |p| {
        // SAFETY: each item writes its own panel.
        let out = unsafe { out.slice(p * features, features) };
        normalise_panel(x.panel(p), weight, eps, out);
    });
}

/// QK norm: normalises `heads` heads of `weight.len()` features in place, each by itself, from feature `first` on.
pub fn rms_norm_heads(x: &mut Panels, first: usize, heads: usize, weight: &[f32], eps: f32) {
    let dim = weight.len();
    assert!(first + heads * dim <= x.features(), "the heads end beyond the row");

    let mut head = vec![Lanes::ZERO; dim];
    for p in 0..x.panels() {
        let features = &mut x.panel_mut(p)[first..first + heads * dim];
        for features in features.chunks_exact_mut(dim) {
            head.copy_from_slice(features);
            normalise_panel(&head, weight, eps, features);
        }
    }
}

dispatch! {
    fn normalise_panel(x: &[Lanes], weight: &[f32], eps: f32, y: &mut [Lanes]) = normalise_panel_body
}

#[inline(always)]
fn normalise_panel_body<const FMA: bool>(x: &[Lanes], weight: &[f32], eps: f32, y: &mut [Lanes]) {
    // Four partial sums per lane: shorter chains of additions, and a smaller rounding error.
    let mut sums = [[0f32; LANES]; 4];
    let (quadruples, rest) = x.as_chunks::<4>();
    for features in quadruples {
        add_squares::<FMA>(&mut sums, features);
    }
    add_squares::<FMA>(&mut sums, rest);

    let mut scale = [0f32; LANES];
    for (lane, scale) in scale.iter_mut().enumerate() {
        let sum = (sums[0][lane] + sums[1][lane]) + (sums[2][lane] + sums[3][lane]);
        *scale = 1.0 / (sum / x.len() as f32 + eps).sqrt();
    }

    for ((x, y), &w) in x.iter().zip(y).zip(weight) {
        // Without this, the compiler vectorises the outer loop, with gathers and scatters.
        let w = std::hint::black_box(w);
        *y = Lanes(std::array::from_fn(|lane| x.0[lane] * scale[lane] * w));
    }
}

#[inline(always)]
fn add_squares<const FMA: bool>(sums: &mut [[f32; LANES]], features: &[Lanes]) {
    for (sums, feature) in sums.iter_mut().zip(features) {
        for (sum, x) in sums.iter_mut().zip(feature.0) {
            *sum = madd::<FMA>(x, x, *sum);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The formula, row by row, in f64.
    fn reference(x: &[f32], weight: &[f32], eps: f32) -> Vec<f32> {
        let rows = x.chunks_exact(weight.len());
        rows.flat_map(|row| {
            let mean = row.iter().map(|&x| f64::from(x).powi(2)).sum::<f64>() / row.len() as f64;
            let scale = 1.0 / (mean + f64::from(eps)).sqrt();
            row.iter().zip(weight).map(move |(&x, &w)| (f64::from(x) * scale) as f32 * w)
        })
        .collect()
    }

    #[test]
    fn rms_norm_matches_formula_serial_and_parallel() {
        for (rows, features) in [(1, 5), (19, 64), (200, 33)] {
            let x: Vec<f32> = (0..rows * features).map(|i| ((i * 37 % 101) as f32 - 50.0) * 0.1).collect();
            let weight: Vec<f32> = (0..features).map(|i| 0.5 + i as f32 * 0.01).collect();

            let mut y = Panels::new(features);
            rms_norm(&Panels::from_rows(&x, features), &weight, 1e-5, &mut y);
            for (a, b) in y.to_rows().iter().zip(reference(&x, &weight, 1e-5)) {
                assert!((a - b).abs() < 1e-5 * (1.0 + b.abs()), "{a} {b}");
            }
        }
    }

    #[test]
    fn rms_norm_heads_changes_only_the_given_heads() {
        let rows = 19;
        let features = 11;
        let x: Vec<f32> = (0..rows * features).map(|i| ((i * 37 % 101) as f32 - 50.0) * 0.1).collect();
        let weight = [0.5, 1.0, 1.5, 2.0];

        let mut panels = Panels::from_rows(&x, features);
        rms_norm_heads(&mut panels, 1, 2, &weight, 1e-5);
        for (row, ours) in x.chunks(features).zip(panels.to_rows().chunks(features)) {
            let heads = reference(&row[1..9], &weight, 1e-5);
            let expected = [&row[..1], &heads, &row[9..]].concat();
            for (a, b) in ours.iter().zip(expected) {
                assert!((a - b).abs() < 1e-5 * (1.0 + b.abs()), "{a} {b}");
            }
        }
    }
}
