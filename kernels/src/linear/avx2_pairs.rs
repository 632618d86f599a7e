//! The decoding GEMM's AVX2 microkernel for five to eight rows, such as one group of responses.
//!
//! A register holds the sums of four output features for a pair of rows. With the eight rows in the lanes instead, every
//! FMA would need its own load of a weight. The sums and their order are those of `avx2.rs`.

use std::arch::x86_64::*;

use super::avx2_words::{LOAD_BYTES, WORDS, element, load_rows};
use super::tile::WeightElement;
use crate::panel::Lanes;

/// Output features per tile. More weight rows would evict each other from the L1 cache where their length is a power of two.
const TILE: usize = WORDS;
/// The features of a tile in each of the two registers of a pair of rows.
const FEATURES: [[usize; 4]; 2] = [[0, 1, 4, 5], [2, 3, 6, 7]];

/// `out[n][row] = Σ_k w[n][k] · x[k][row]` for whole tiles of features and `P` pairs of rows. Other lanes become 0.
#[target_feature(enable = "avx2,fma")]
pub(super) fn tiles<E: WeightElement, const P: usize>(x: &[[[f32; 2]; P]], w: &[E], out: &mut [Lanes]) {
    for (w, out) in w.chunks_exact(TILE * x.len()).zip(out.as_chunks_mut::<TILE>().0) {
        out.fill(Lanes::ZERO);
        for (pair, registers) in tile(x, w).into_iter().enumerate() {
            // SAFETY: a register is eight floats.
            let sums: [[f32; 2]; TILE] = unsafe { std::mem::transmute(registers) };
            for (feature, sums) in FEATURES.as_flattened().iter().zip(sums) {
                out[*feature].0.as_chunks_mut().0[pair] = sums;
            }
        }
    }
}

/// The sums of one tile, by pair of rows.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn tile<E: WeightElement, const P: usize>(x: &[[[f32; 2]; P]], w: &[E]) -> [[__m256; 2]; P] {
    let inputs = x.len();
    assert_eq!(w.len(), TILE * inputs);
    let per_load = LOAD_BYTES / size_of::<E>();
    let mut sums = [[_mm256_setzero_ps(); 2]; P];
    let mut cursor = w.as_ptr();
    // The next tile's weights follow these. They are prefetched in two streams, which read faster than one.
    let mut prefetch = w.as_ptr_range().end.cast::<i8>();

    for x in x.chunks_exact(per_load) {
        _mm_prefetch::<_MM_HINT_T1>(prefetch);
        _mm_prefetch::<_MM_HINT_T1>(prefetch.wrapping_add(size_of_val(w) / 2));

        // SAFETY: each row of the tile has a weight for every input of this chunk.
        let rows = unsafe { load_rows(|n| cursor.wrapping_add(n.wrapping_mul(inputs))) };
        let words = [doubled_words(rows[0], rows[1]), doubled_words(rows[2], rows[3])];
        for (k, x) in x.iter().enumerate() {
            let weights = [element::<E>(&words[0], k), element::<E>(&words[1], k)];
            for (sums, pair) in sums.iter_mut().zip(x) {
                // SAFETY: two f32 have the size of an f64.
                let pair = _mm256_castpd_ps(_mm256_set1_pd(unsafe { pair.as_ptr().cast::<f64>().read_unaligned() }));
                *sums = [_mm256_fmadd_ps(pair, weights[0], sums[0]), _mm256_fmadd_ps(pair, weights[1], sums[1])];
            }
        }

        cursor = cursor.wrapping_add(per_load);
        prefetch = prefetch.wrapping_add(TILE * LOAD_BYTES / 2);
    }
    sums
}

/// Register `k` has `a[k], a[k], b[k], b[k]` in each half: a weight for both rows of a pair.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn doubled_words(a: __m256, b: __m256) -> [__m256; 4] {
    [
        _mm256_shuffle_ps::<0b00_00_00_00>(a, b),
        _mm256_shuffle_ps::<0b01_01_01_01>(a, b),
        _mm256_shuffle_ps::<0b10_10_10_10>(a, b),
        _mm256_shuffle_ps::<0b11_11_11_11>(a, b),
    ]
}
