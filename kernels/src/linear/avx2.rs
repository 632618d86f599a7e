//! The decoding GEMM's microkernel in AVX2 intrinsics: compilers do not keep the portable one's accumulators in registers.
//!
//! A *panel* holds sixteen rows (tokens) side by side, one in each SIMD *lane*. A *tile* is a few output features of
//! one panel, whose sums stay in registers. With only half of the lanes, twice as many features fit.

use super::tile::{FULL, HALF, Half, WeightElement};
use crate::panel::{LANES, Lanes};
use std::arch::x86_64::*;

/// `out[n][lane] = Σ_k w[n][k] · x[k][lane]` for `n` in `0..N` and the first `8 V` lanes, summed in order of `k`.
///
/// # Safety
/// `w` points at `N` rows of `x.len()` elements, `x.len() > 0` apart; `out` holds `N` features.
#[inline]
#[target_feature(enable = "avx2,fma")]
unsafe fn tile<E: WeightElement, const N: usize, const V: usize>(x: &[Lanes], w: *const E, out: &mut [Lanes]) {
    let inputs = x.len();
    let mut sums = [[_mm256_setzero_ps(); V]; N];

    // SAFETY: all reads lie in `x` or in the `N` rows of `w`, and the writes in `out`, by the caller's promise. Only
    // the last input is not followed by another.
    unsafe {
        let mut input = x.as_ptr().cast::<f32>();
        let end = input.add(LANES * (inputs - 1));
        // One pointer addresses three rows, as `p`, `p + pitch` and `p + 2 · pitch`; twelve would not fit the
        // registers.
        let mut rows: [*const E; 4] = std::array::from_fn(|i| w.wrapping_add(3 * i * inputs));
        // The next tile's weights follow these; they are prefetched while this tile is computed.
        let mut prefetch = w.wrapping_add(N * inputs);

        while input < end {
            _mm_prefetch::<_MM_HINT_T1>(prefetch.cast());
            prefetch = prefetch.wrapping_add(N);
            let values: [__m256; V] = std::array::from_fn(|v| _mm256_load_ps(input.add(8 * v)));
            for (n, sum) in sums.iter_mut().enumerate() {
                let weight = E::broadcast(rows[n / 3].add(n % 3 * inputs));
                for v in 0..V {
                    sum[v] = _mm256_fmadd_ps(values[v], weight, sum[v]);
                }
            }
            input = input.add(LANES);
            for row in &mut rows {
                *row = row.wrapping_add(1);
            }
        }

        // The last input is separate, since `broadcast` may read one element past its own.
        for (n, sum) in sums.iter_mut().enumerate() {
            let weight = _mm256_set1_ps((*rows[n / 3].add(n % 3 * inputs)).value());
            for (v, sum) in sum.iter_mut().enumerate() {
                *sum = _mm256_fmadd_ps(_mm256_load_ps(input.add(8 * v)), weight, *sum);
            }
        }

        for (n, sum) in sums.iter().enumerate() {
            let to = out.as_mut_ptr().add(n).cast::<f32>();
            for (v, &sum) in sum.iter().enumerate() {
                _mm256_store_ps(to.add(8 * v), sum);
            }
        }
    }
}

/// [`tile`] for `out.len()` features, at most [`FULL`] with all lanes or [`HALF`] with half of them.
///
/// # Safety
/// `w` points at `out.len()` rows of `x.len() > 0` elements, and the CPU has AVX2 and FMA.
#[target_feature(enable = "avx2,fma")]
pub(crate) unsafe fn dispatch_tile<E: WeightElement>(x: &[Lanes], w: *const E, half: Half, out: &mut [Lanes]) {
    // SAFETY: the caller's promise; the single-feature calls stay within the `out.len()` rows.
    unsafe {
        match (half, out.len()) {
            (Half::Yes, HALF) => tile::<E, HALF, 1>(x, w, out),
            (_, FULL) => tile::<E, FULL, 2>(x, w, out),
            // The remainders of widths that are powers of two.
            (_, 4) => tile::<E, 4, 2>(x, w, out),
            (_, 2) => tile::<E, 2, 2>(x, w, out),
            (_, features) => {
                for n in 0..features {
                    tile::<E, 1, 2>(x, w.add(n * x.len()), &mut out[n..n + 1]);
                }
            }
        }
    }
}
