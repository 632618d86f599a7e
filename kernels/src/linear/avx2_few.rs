//! The decoding GEMM's AVX2 microkernel for a few rows, which would leave most lanes of a panel idle.
//!
//! Weights are transposed in registers, so that output features fill the lanes. The sums and their order are those of `avx2.rs`.
//!
//! A *panel* holds sixteen rows (tokens) side by side, one in each SIMD *lane*. Here a *group* is the eight output
//! features of one register, and a *tile* is `G` groups for each of `R` rows.

use std::arch::x86_64::*;

use super::tile::WeightElement;
use crate::panel::{LANES, Lanes, Panels};

/// The largest number of rows.
const FEW: usize = 4;
/// Output features per register.
const GROUP: usize = 8;
/// Output features of the largest tile.
pub(super) const TILE: usize = 2 * GROUP;
/// Bytes of a weight row per load.
const LOAD: usize = size_of::<__m128>();

/// The last panel of a product's input, if it has at most [`FEW`] rows.
pub(super) struct FewRows {
    /// Rows, padded to a power of two.
    rows: usize,
    /// `[in][rows]`. Every thread reads it, and a whole panel would move more cache lines between their cores.
    values: Vec<f32>,
}

impl FewRows {
    /// None if this kernel cannot compute the last panel of `x`.
    pub fn new(x: &Panels) -> Option<FewRows> {
        let live = x.rows() % LANES;
        let has_whole_loads = x.features().is_multiple_of(LOAD / size_of::<u16>());
        if !(1..=FEW).contains(&live) || !has_whole_loads || !crate::simd::avx2() {
            return None;
        }

        let rows = live.next_power_of_two();
        let panel = x.panel(x.panels() - 1);
        // Element `at` is lane `at % rows` of feature `at / rows`; `rows` is a power of two.
        let values = (0..panel.len() * rows).map(|at| panel[at >> rows.ilog2()].0[at & (rows - 1)]);
        Some(FewRows { rows, values: values.collect() })
    }

    /// `out[n][row] = Σ_k w[n][k] · x[k][row]` for whole tiles of features. Other lanes become 0.
    pub fn multiply<E: WeightElement>(&self, w: &[E], out: &mut [Lanes]) {
        // A sum is one chain of FMAs. bf16 has twice as many per byte, and needs two groups to hide their latency.
        if size_of::<E>() == size_of::<f32>() { self.in_groups::<E, 1>(w, out) } else { self.in_groups::<E, 2>(w, out) }
    }

    fn in_groups<E: WeightElement, const G: usize>(&self, w: &[E], out: &mut [Lanes]) {
        // SAFETY: a `FewRows` exists only on a CPU with AVX2 and FMA.
        unsafe {
            match self.rows {
                1 => tiles::<E, G, 1>(self.values.as_chunks().0, w, out),
                2 => tiles::<E, G, 2>(self.values.as_chunks().0, w, out),
                _ => tiles::<E, G, FEW>(self.values.as_chunks().0, w, out),
            }
        }
    }
}

#[target_feature(enable = "avx2,fma")]
fn tiles<E: WeightElement, const G: usize, const R: usize>(x: &[[f32; R]], w: &[E], out: &mut [Lanes]) {
    for (w, out) in w.chunks_exact(G * GROUP * x.len()).zip(out.chunks_exact_mut(G * GROUP)) {
        out.fill(Lanes::ZERO);
        for (sums, out) in tile::<E, G, R>(x, w).into_iter().zip(out.chunks_exact_mut(GROUP)) {
            for (row, sum) in sums.into_iter().enumerate() {
                // SAFETY: a register is eight floats.
                let sum: [f32; GROUP] = unsafe { std::mem::transmute(sum) };
                out.iter_mut().zip(sum).for_each(|(out, sum)| out.0[row] = sum);
            }
        }
    }
}

/// The sums of one tile, by group and row.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn tile<E: WeightElement, const G: usize, const R: usize>(x: &[[f32; R]], w: &[E]) -> [[__m256; R]; G] {
    let inputs = x.len();
    assert_eq!(w.len(), G * GROUP * inputs);
    let per_load = LOAD / size_of::<E>();
    let mut sums = [[_mm256_setzero_ps(); R]; G];
    let mut cursor = w.as_ptr();
    // The next tile's weights follow these; each group is prefetched in two streams, which read faster than one.
    let mut prefetch = w.as_ptr_range().end.cast::<i8>();
    let stream_bytes = size_of_val(w) / (2 * G);

    for x in x.chunks_exact(per_load) {
        for (group, sums) in sums.iter_mut().enumerate() {
            for half in [2 * group, 2 * group + 1] {
                _mm_prefetch::<_MM_HINT_T1>(prefetch.wrapping_add(stream_bytes.wrapping_mul(half)));
            }

            let mut add = |k: usize, weights| {
                for (sum, x) in sums.iter_mut().zip(x[k]) {
                    *sum = _mm256_fmadd_ps(_mm256_set1_ps(x), weights, *sum);
                }
            };
            // SAFETY: each row of the group has a weight for every input of this chunk.
            let words = unsafe { load_transposed(cursor.add((group * GROUP).wrapping_mul(inputs)), inputs) };
            for (index, word) in words.into_iter().enumerate() {
                if size_of::<E>() == size_of::<f32>() {
                    add(index, _mm256_castsi256_ps(word));
                } else {
                    // A word holds two bf16. Each becomes an f32 once it is alone in the word's upper half.
                    add(2 * index, _mm256_castsi256_ps(_mm256_slli_epi32::<16>(word)));
                    add(2 * index + 1, _mm256_castsi256_ps(_mm256_and_si256(word, _mm256_set1_epi32(-1 << 16))));
                }
            }
        }

        cursor = cursor.wrapping_add(per_load);
        prefetch = prefetch.wrapping_add(GROUP * LOAD / 2);
    }
    sums
}

/// Four 32-bit words of each of eight rows, with the rows in the lanes.
///
/// # Safety
/// `first` points at eight rows of [`LOAD`] bytes, `pitch` elements apart.
#[inline]
#[target_feature(enable = "avx2,fma")]
unsafe fn load_transposed<E>(first: *const E, pitch: usize) -> [__m256i; 4] {
    let row = |n: usize| first.wrapping_add(n.wrapping_mul(pitch)).cast();
    // SAFETY: the caller's promise.
    let pair = |n: usize| unsafe { _mm256_loadu2_m128i(row(n + 4), row(n)) };
    let low = [_mm256_unpacklo_epi32(pair(0), pair(1)), _mm256_unpacklo_epi32(pair(2), pair(3))];
    let high = [_mm256_unpackhi_epi32(pair(0), pair(1)), _mm256_unpackhi_epi32(pair(2), pair(3))];
    [
        _mm256_unpacklo_epi64(low[0], low[1]),
        _mm256_unpackhi_epi64(low[0], low[1]),
        _mm256_unpacklo_epi64(high[0], high[1]),
        _mm256_unpackhi_epi64(high[0], high[1]),
    ]
}
