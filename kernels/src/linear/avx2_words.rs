//! AVX2 loads of eight weight rows, for the microkernels that have output features in their lanes.
//!
//! A *word* is 32 bits of a matrix row: one f32, or two bf16.

use std::arch::x86_64::*;

use super::tile::WeightElement;

/// Words per register, and so the rows of a load.
pub(super) const WORDS: usize = 8;
/// Bytes that a load takes from each row.
pub(super) const LOAD_BYTES: usize = size_of::<__m128>();

/// Four words of each of eight rows. Register `n` has row `n` in its lower half, and row `n + 4` in its upper half.
///
/// # Safety
/// `row(0)` to `row(7)` point at [`LOAD_BYTES`] bytes each.
#[inline]
#[target_feature(enable = "avx2,fma")]
pub(super) unsafe fn load_rows<E>(row: impl Fn(usize) -> *const E) -> [__m256; 4] {
    // SAFETY: the caller's promise.
    let load = |n: usize| unsafe { _mm256_loadu2_m128(row(n + 4).cast(), row(n).cast()) };
    [load(0), load(1), load(2), load(3)]
}

/// Four words of each of eight rows. Register `k` has word `k` of all rows.
///
/// # Safety
/// As for [`load_rows`].
#[inline]
#[target_feature(enable = "avx2,fma")]
pub(super) unsafe fn load_transposed<E>(row: impl Fn(usize) -> *const E) -> [__m256; 4] {
    // SAFETY: the caller's promise.
    let [a, b, c, d] = unsafe { load_rows(row) };
    let low = [_mm256_unpacklo_ps(a, b), _mm256_unpacklo_ps(c, d)];
    let high = [_mm256_unpackhi_ps(a, b), _mm256_unpackhi_ps(c, d)];
    [
        _mm256_shuffle_ps::<0b01_00_01_00>(low[0], low[1]),
        _mm256_shuffle_ps::<0b11_10_11_10>(low[0], low[1]),
        _mm256_shuffle_ps::<0b01_00_01_00>(high[0], high[1]),
        _mm256_shuffle_ps::<0b11_10_11_10>(high[0], high[1]),
    ]
}

/// Element `k` of the rows in f32, given their words.
#[inline]
#[target_feature(enable = "avx2,fma")]
pub(super) fn element<E: WeightElement>(words: &[__m256; 4], k: usize) -> __m256 {
    if size_of::<E>() == size_of::<f32>() {
        return words[k];
    }

    // A bf16 becomes an f32 once it is alone in the upper half of its word.
    let word = _mm256_castps_si256(words[k / 2]);
    _mm256_castsi256_ps(match k % 2 {
        0 => _mm256_slli_epi32::<16>(word),
        _ => _mm256_and_si256(word, _mm256_set1_epi32(-1 << 16)),
    })
}
