//! The decoding GEMM's microkernels in AVX-512, on f32 or on pairs of bf16 (see [`crate::avx512`]).
//!
//! A full panel has its rows in the lanes, and weights are broadcast. A few rows would leave most lanes idle, so for them the
//! weights are transposed in registers, and output features fill the lanes. Both add the same words in the same order.

use std::arch::x86_64::*;

use super::Block;
use crate::avx512::{WORDS, load_transposed, madd, transposed};
use crate::panel::{LANES, Lanes};

/// Output features per tile of full panels: with two panels, 24 accumulators.
const TILE: usize = 12;

/// `out[p][n][lane] = Σ_k w[n][k] · x[p][k][lane]` for the first `rows` rows of one or two panels of `depth` words each.
///
/// # Safety
/// `w` points at `features` rows of `depth > 0` words, and the CPU has AVX-512 BF16.
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
pub(super) unsafe fn compute<const TERMS: usize>(
    x: &[Lanes],
    rows: usize,
    w: *const f32,
    features: usize,
    out: &mut Block,
) {
    let depth = x.len() / rows.div_ceil(LANES);
    let (first, second) = x.split_at(depth);
    // SAFETY: the caller's promise.
    unsafe {
        if rows > LANES + LANES / 2 {
            return wide::<TERMS, 2>([first, second], w, features, out);
        }
        let panels = [(first, rows), (second, rows.saturating_sub(LANES))];
        for ((x, rows), out) in panels.into_iter().zip(out) {
            match rows {
                0 => {}
                1 => narrow::<TERMS, 1>(x, w, features, out),
                2 => narrow::<TERMS, 2>(x, w, features, out),
                3..=4 => narrow::<TERMS, 4>(x, w, features, out),
                5..=8 => narrow::<TERMS, 8>(x, w, features, out),
                _ => wide::<TERMS, 1>([x], w, features, std::array::from_mut(out)),
            }
        }
    }
}

/// Computes all lanes of `P` panels.
///
/// # Safety
/// The panels have the same depth, and `w` points at `features` rows of that many words.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
unsafe fn wide<const TERMS: usize, const P: usize>(
    x: [&[Lanes]; P],
    w: *const f32,
    features: usize,
    out: &mut [[Lanes; super::FEATURES]; P],
) {
    let mut first = 0;
    while first < features {
        // SAFETY: the tile's rows are among the caller's.
        first += unsafe {
            let w = w.add(first * x[0].len());
            match features - first {
                TILE.. => tile::<TERMS, P, TILE>(x, w, first, out),
                4.. => tile::<TERMS, P, 4>(x, w, first, out),
                _ => tile::<TERMS, P, 1>(x, w, first, out),
            }
        };
    }
}

/// Output features `first..first + N` of [`wide`], whose weights start at `w`. Returns `N`.
///
/// # Safety
/// The panels have the same depth, and `w` points at `N` rows of that many words.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
unsafe fn tile<const TERMS: usize, const P: usize, const N: usize>(
    x: [&[Lanes]; P],
    w: *const f32,
    first: usize,
    out: &mut [[Lanes; super::FEATURES]; P],
) -> usize {
    let depth = x[0].len();
    let mut sums = [[_mm512_setzero_ps(); P]; N];
    // SAFETY: all reads lie in `x` or in the `N` rows of `w`.
    unsafe {
        // One pointer addresses three rows, as `p`, `p + pitch` and `p + 2 · pitch`; twelve would not fit the registers.
        let mut rows: [*const f32; 4] = std::array::from_fn(|i| w.wrapping_add(3 * i * depth));
        // The next tile's weights follow these; they are prefetched while this tile is computed.
        let mut ahead = w.wrapping_add(N * depth);
        for k in 0..depth {
            _mm_prefetch::<_MM_HINT_T1>(ahead.cast());
            ahead = ahead.wrapping_add(N);
            let mut values = [_mm512_setzero_ps(); P];
            for (value, x) in values.iter_mut().zip(x) {
                *value = _mm512_load_ps(x.as_ptr().add(k).cast());
            }
            for (n, sums) in sums.iter_mut().enumerate() {
                let weight =
                    _mm512_set1_ps(rows[n / 3].add(depth.wrapping_mul(n % 3)).read_unaligned());
                for (sum, value) in sums.iter_mut().zip(values) {
                    *sum = madd::<TERMS>(value, weight, *sum);
                }
            }
            for row in &mut rows {
                *row = row.wrapping_add(1);
            }
        }
        for (n, sums) in sums.iter().enumerate() {
            for (out, sum) in out.iter_mut().zip(sums) {
                _mm512_store_ps(out[first + n].0.as_mut_ptr(), *sum);
            }
        }
    }
    N
}

/// Computes the first `R` lanes of a panel; the others become 0.
///
/// # Safety
/// `w` points at `features` rows of `x.len()` words.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
unsafe fn narrow<const TERMS: usize, const R: usize>(
    x: &[Lanes],
    w: *const f32,
    features: usize,
    out: &mut [Lanes],
) {
    let depth = x.len();
    let (whole, rest) = x.as_chunks::<WORDS>();
    for (i, out) in out[..features].chunks_mut(WORDS).enumerate() {
        let mut sums = [_mm512_setzero_ps(); WORDS];
        let (w, last) = (w.wrapping_add(i * WORDS * depth), out.len() - 1);
        // The last row is repeated as padding.
        let rows: [*const f32; WORDS] =
            std::array::from_fn(|n| w.wrapping_add(n.min(last) * depth));
        // SAFETY: each row has a word for every step of `x`.
        unsafe {
            let mut add = |x: &Lanes, weights| {
                for (sum, x) in sums[..R].iter_mut().zip(&x.0) {
                    *sum = madd::<TERMS>(_mm512_set1_ps(*x), weights, *sum);
                }
            };
            for (x, k) in whole.iter().zip((0..).step_by(WORDS)) {
                let weights = load_transposed(|n| rows[n].add(k).cast(), size_of::<__m512>());
                // The next sixteen rows are prefetched in address order, one cache line per step to avoid bursts.
                let ahead = w.wrapping_add(WORDS * (depth + k));
                // Unrolled by hand, so that the weights stay in registers.
                macro_rules! steps {
                    ($($step:literal)*) => {$(
                        _mm_prefetch::<_MM_HINT_T1>(ahead.wrapping_add(WORDS * $step).cast());
                        add(&x[$step], weights[$step]);
                    )*};
                }
                steps!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
            }
            if !rest.is_empty() {
                let (k, bytes) = (depth - rest.len(), size_of::<f32>() * rest.len());
                let weights = load_transposed(|n| rows[n].add(k).cast(), bytes);
                rest.iter()
                    .zip(weights)
                    .for_each(|(x, weights)| add(x, weights));
            }
            for (out, sum) in out.iter_mut().zip(transposed(sums)) {
                _mm512_store_ps(out.0.as_mut_ptr(), sum);
            }
        }
    }
}
