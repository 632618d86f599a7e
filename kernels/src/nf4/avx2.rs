//! NF4 dequantisation with AVX2.
//!
//! A byte shuffle looks up 32 codes in a table of sixteen bytes. Each of the four bytes of a level has such a table, and the
//! four results are interleaved into f32.

use std::arch::x86_64::*;

use super::{BLOCK, BYTES, LEVELS};
use crate::simd::prefetch;

/// Prefetch distance, which crosses the page boundaries at which the hardware prefetcher stops.
const PREFETCH_BYTES: usize = 2048;

/// The table of each byte of the levels.
pub(crate) struct LevelTables([__m256i; 4]);

impl LevelTables {
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn new() -> LevelTables {
        let table = |byte: usize| in_both_halves(&LEVELS.map(|level| level.to_le_bytes()[byte]));
        LevelTables([table(0), table(1), table(2), table(3)])
    }

    /// The levels of 32 codes of one byte each. Register `k` has those of bytes `4k..4k + 4` of both halves.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn look_up(&self, codes: __m256i) -> [__m256; 4] {
        let byte = |index: usize| _mm256_shuffle_epi8(self.0[index], codes);
        let low = [_mm256_unpacklo_epi8(byte(0), byte(1)), _mm256_unpacklo_epi8(byte(2), byte(3))];
        let high = [_mm256_unpackhi_epi8(byte(0), byte(1)), _mm256_unpackhi_epi8(byte(2), byte(3))];
        [
            _mm256_castsi256_ps(_mm256_unpacklo_epi16(low[0], low[1])),
            _mm256_castsi256_ps(_mm256_unpackhi_epi16(low[0], low[1])),
            _mm256_castsi256_ps(_mm256_unpacklo_epi16(high[0], high[1])),
            _mm256_castsi256_ps(_mm256_unpackhi_epi16(high[0], high[1])),
        ]
    }
}

/// Dequantises whole blocks, to the same bits as the portable code.
#[target_feature(enable = "avx2")]
pub(super) fn expand_blocks(blocks: &[[u8; BYTES]], out: &mut [[f32; BLOCK]]) {
    let tables = LevelTables::new();
    for (out, [a, b, c, d, codes @ ..]) in out.iter_mut().zip(blocks) {
        prefetch(codes.as_ptr().wrapping_add(PREFETCH_BYTES), 1);
        let scale = _mm256_set1_ps(f32::from_le_bytes([*a, *b, *c, *d]));
        for (out, codes) in out.as_chunks_mut::<32>().0.iter_mut().zip(codes.as_chunks().0) {
            for (out, levels) in out.as_chunks_mut::<8>().0.iter_mut().zip(tables.look_up(one_code_per_byte(codes))) {
                // SAFETY: `out` has the eight floats of a register.
                unsafe { _mm256_storeu_ps(out.as_mut_ptr(), _mm256_mul_ps(levels, scale)) };
            }
        }
    }
}

/// Unpacks 32 codes, so that their levels come out in order.
#[inline]
#[target_feature(enable = "avx2")]
fn one_code_per_byte(codes: &[u8; 16]) -> __m256i {
    // Interleaving stays within each half of a register. So the lower half takes the first four of every eight codes, and the
    // upper half the others. An index with its top bit set gives 0, which widens each byte to 16 bits.
    let order = _mm256_setr_epi16(0, 1, 4, 5, 8, 9, 12, 13, 2, 3, 6, 7, 10, 11, 14, 15);
    let widened = _mm256_shuffle_epi8(in_both_halves(codes), _mm256_or_si256(order, _mm256_set1_epi16(i16::MIN)));
    _mm256_and_si256(_mm256_or_si256(widened, _mm256_slli_epi16::<4>(widened)), _mm256_set1_epi8(15))
}

#[inline]
#[target_feature(enable = "avx2")]
fn in_both_halves(bytes: &[u8; 16]) -> __m256i {
    // SAFETY: sixteen bytes are read.
    _mm256_broadcastsi128_si256(unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) })
}
