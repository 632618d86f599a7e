//! AVX-512 building blocks that the GEMMs of decoding and of training share.
//!
//! Both work on 32-bit words. With `TERMS` = 1 a word is an f32. With `TERMS` = 2 it is two consecutive bf16 of the
//! inner dimension, the operand of AVX-512 BF16's dot product. Both are stored in the bits of an f32.

use std::arch::x86_64::*;

/// Words per vector.
pub(crate) const WORDS: usize = 16;

/// Whether the CPU has AVX-512 F and BW, which transposing words and multiplying f32 need.
#[inline]
pub(crate) fn is_available() -> bool {
    is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw")
}

/// Whether the CPU has AVX-512 F, BW and BF16.
pub(crate) fn has_bf16() -> bool {
    is_available() && is_x86_feature_detected!("avx512bf16")
}

/// `sum + a · b` per word, accumulated in f32.
///
/// # Safety
/// The CPU has AVX-512 F, and for two terms BF16.
#[inline(always)]
pub(crate) unsafe fn madd<const TERMS: usize>(a: __m512, b: __m512, sum: __m512) -> __m512 {
    // SAFETY: the caller's promise; both types are 64 bytes without invalid values.
    unsafe {
        let [a_pairs, b_pairs] = std::mem::transmute::<[__m512; 2], [__m512bh; 2]>([a, b]);
        match TERMS {
            1 => _mm512_fmadd_ps(a, b, sum),
            _ => _mm512_dpbf16_ps(sum, a_pairs, b_pairs),
        }
    }
}

/// Loads sixteen rows and transposes them: vector `k` holds word `k` of each row. Bytes of a row from `bytes` on count as zeros.
///
/// # Safety
/// Each `row(n)` points at `bytes` or 64 readable bytes, whichever is less.
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
pub(crate) unsafe fn load_transposed(row: impl Fn(usize) -> *const u8, bytes: usize) -> [__m512; WORDS] {
    let mut v = [_mm512_setzero_ps(); WORDS];
    // SAFETY: the caller's promise; a masked load does not touch the other bytes.
    unsafe {
        if bytes >= 64 {
            for (n, v) in v.iter_mut().enumerate() {
                *v = _mm512_loadu_ps(row(n).cast());
            }
        } else {
            for (n, v) in v.iter_mut().enumerate() {
                *v = _mm512_castsi512_ps(_mm512_maskz_loadu_epi8((1 << bytes) - 1, row(n).cast()));
            }
        }
    }
    transposed(v)
}

/// The transpose of a 16 × 16 matrix of words: 4 × 4 blocks within 128-bit lanes, then the blocks themselves.
#[inline]
#[target_feature(enable = "avx512f")]
pub(crate) fn transposed(v: [__m512; WORDS]) -> [__m512; WORDS] {
    let mut blocks = v;
    let mut out = v;
    for i in [0, 4, 8, 12] {
        let low = [_mm512_unpacklo_ps(v[i], v[i + 1]), _mm512_unpacklo_ps(v[i + 2], v[i + 3])];
        let high = [_mm512_unpackhi_ps(v[i], v[i + 1]), _mm512_unpackhi_ps(v[i + 2], v[i + 3])];
        blocks[i] = _mm512_shuffle_ps::<0x44>(low[0], low[1]);
        blocks[i + 1] = _mm512_shuffle_ps::<0xee>(low[0], low[1]);
        blocks[i + 2] = _mm512_shuffle_ps::<0x44>(high[0], high[1]);
        blocks[i + 3] = _mm512_shuffle_ps::<0xee>(high[0], high[1]);
    }

    for i in 0..4 {
        let even = [
            _mm512_shuffle_f32x4::<0x88>(blocks[i], blocks[i + 4]),
            _mm512_shuffle_f32x4::<0x88>(blocks[i + 8], blocks[i + 12]),
        ];
        let odd = [
            _mm512_shuffle_f32x4::<0xdd>(blocks[i], blocks[i + 4]),
            _mm512_shuffle_f32x4::<0xdd>(blocks[i + 8], blocks[i + 12]),
        ];
        out[i] = _mm512_shuffle_f32x4::<0x88>(even[0], even[1]);
        out[i + 4] = _mm512_shuffle_f32x4::<0x88>(odd[0], odd[1]);
        out[i + 8] = _mm512_shuffle_f32x4::<0xdd>(even[0], even[1]);
        out[i + 12] = _mm512_shuffle_f32x4::<0xdd>(odd[0], odd[1]);
    }
    out
}
