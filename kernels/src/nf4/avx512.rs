//! NF4 dequantisation with AVX-512, where one register holds all sixteen levels and one permutation looks up sixteen codes.

use std::arch::x86_64::*;

use super::{BLOCK, BYTES, LEVELS};

/// The table of levels.
#[inline]
#[target_feature(enable = "avx512f")]
pub(crate) fn levels() -> __m512 {
    // SAFETY: the table has the sixteen floats of a register.
    unsafe { _mm512_loadu_ps(LEVELS.as_ptr()) }
}

/// Dequantises whole blocks, to the same bits as the portable code.
#[target_feature(enable = "avx512f")]
pub(super) fn expand_blocks(blocks: &[[u8; BYTES]], out: &mut [[f32; BLOCK]]) {
    // Sixteen codes are two words. Each word is copied to eight lanes, and each lane shifts its own code to the lowest bits.
    let word_of_lane = _mm512_setr_epi32(0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 1, 1);
    let shifts = _mm512_setr_epi32(0, 4, 8, 12, 16, 20, 24, 28, 0, 4, 8, 12, 16, 20, 24, 28);

    for (out, [a, b, c, d, codes @ ..]) in out.iter_mut().zip(blocks) {
        let scaled_levels = _mm512_mul_ps(levels(), _mm512_set1_ps(f32::from_le_bytes([*a, *b, *c, *d])));
        for (out, codes) in out.as_chunks_mut::<16>().0.iter_mut().zip(codes.as_chunks().0) {
            let words = _mm512_permutexvar_epi32(word_of_lane, _mm512_set1_epi64(i64::from_le_bytes(*codes)));
            let weights = _mm512_permutexvar_ps(_mm512_srlv_epi32(words, shifts), scaled_levels);
            // SAFETY: `out` has the sixteen floats of a register.
            unsafe { _mm512_storeu_ps(out.as_mut_ptr(), weights) };
        }
    }
}
