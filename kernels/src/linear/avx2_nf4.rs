//! The decoding GEMM's AVX2 microkernel for a few rows and NF4 weights, which it dequantises in registers.
//!
//! As in `avx2_few.rs`, a *group* of eight output features fills the lanes, and a *tile* is `G` groups for each of `R` rows.
//! Here the 4-bit codes are transposed, which have an eighth of the bytes of f32 weights.

use std::arch::x86_64::*;
use std::array::from_fn;

use super::avx2_few::{GROUP, store_tile};
use super::avx2_words::{LOAD_BYTES, load_transposed};
use crate::nf4::avx2::LevelTables;
use crate::nf4::{BLOCK, BYTES, SCALE_BYTES};
use crate::panel::Lanes;
use crate::simd::prefetch;

/// The sums of more rows would leave no registers for dequantising.
pub(super) const MAX_ROWS: usize = 4;
const CODES_PER_LOAD: usize = 2 * LOAD_BYTES;
const CODES_PER_WORD: usize = 8;

/// `out[n][row] = Σ_k w[n][k] · x[k][row]` for whole tiles of features, whose weights are whole `blocks`.
#[target_feature(enable = "avx2,fma")]
pub(super) fn tiles<const G: usize, const R: usize>(x: &[[f32; R]], blocks: &[[u8; BYTES]], out: &mut [Lanes]) {
    let x = x.as_chunks::<BLOCK>().0;
    let tables = LevelTables::new();
    for (blocks, out) in blocks.chunks_exact(G * GROUP * x.len()).zip(out.chunks_exact_mut(G * GROUP)) {
        store_tile(tile::<G, R>(x, blocks, &tables), out);
    }
}

/// The sums of one tile, by group and row.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn tile<const G: usize, const R: usize>(
    x: &[[[f32; R]; BLOCK]],
    blocks: &[[u8; BYTES]],
    tables: &LevelTables,
) -> [[__m256; R]; G] {
    let pitch = x.len();
    let next_tile = blocks.as_ptr_range().end;
    let mut sums = [[_mm256_setzero_ps(); R]; G];

    for (column, x) in x.iter().enumerate() {
        prefetch(next_tile.wrapping_add(column * G * GROUP), G * GROUP);
        let groups: [[_; GROUP]; G] = from_fn(|group| from_fn(|n| &blocks[(group * GROUP + n) * pitch + column]));
        let scales: [_; G] = from_fn(|group| scales_of(&groups[group]));

        for (load, x) in x.as_chunks::<CODES_PER_LOAD>().0.iter().enumerate() {
            let words: [_; G] = from_fn(|group| codes_of(&groups[group], load));
            add_load(&mut sums, x, &words, &scales, tables);
        }
    }
    sums
}

/// Adds the terms of one load of codes to the sums of each group.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn add_load<const G: usize, const R: usize>(
    sums: &mut [[__m256; R]; G],
    x: &[[f32; R]; CODES_PER_LOAD],
    words: &[[__m256; 4]; G],
    scales: &[__m256; G],
    tables: &LevelTables,
) {
    for (word, x) in x.as_chunks::<CODES_PER_WORD>().0.iter().enumerate() {
        for (half, x) in x.as_chunks::<4>().0.iter().enumerate() {
            for (group, sums) in sums.iter_mut().enumerate() {
                let levels = tables.look_up(unpack_half_words(words[group][word], half));
                add_terms(sums, x, levels, scales[group]);
            }
        }
    }
}

/// Adds the terms of four consecutive inputs to a group's sums.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn add_terms<const R: usize>(sums: &mut [__m256; R], x: &[[f32; R]; 4], levels: [__m256; 4], scales: __m256) {
    for (x, levels) in x.iter().zip(levels) {
        let weights = _mm256_mul_ps(levels, scales);
        for (sum, x) in sums.iter_mut().zip(x) {
            *sum = _mm256_fmadd_ps(_mm256_set1_ps(*x), weights, *sum);
        }
    }
}

#[inline]
#[target_feature(enable = "avx2,fma")]
fn scales_of(group: &[&[u8; BYTES]; GROUP]) -> __m256 {
    // SAFETY: a block is longer than a load.
    let [scales, ..] = unsafe { load_transposed(|n| group[n].as_ptr()) };
    scales
}

/// The first or second load of codes from each block. Register `k` has word `k` of all blocks.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn codes_of(group: &[&[u8; BYTES]; GROUP], load: usize) -> [__m256; 4] {
    // SAFETY: each slice has the bytes of a load.
    unsafe { load_transposed(|n| group[n][SCALE_BYTES..].as_chunks::<LOAD_BYTES>().0[load].as_ptr()) }
}

/// The four codes in the first or second half of each word, in the order that gives each code a register of levels.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn unpack_half_words(words: __m256, half: usize) -> __m256i {
    // Each byte is taken twice, and the second copy is shifted down to its upper code.
    let first_half = _mm_setr_epi8(0, 4, 8, 12, 0, 4, 8, 12, 1, 5, 9, 13, 1, 5, 9, 13);
    let order = _mm256_broadcastsi128_si256(_mm_add_epi8(first_half, _mm_set1_epi8(2 * half as i8)));
    let bytes = _mm256_shuffle_epi8(_mm256_castps_si256(words), order);
    let shifted = _mm256_srlv_epi32(bytes, _mm256_setr_epi32(0, 4, 0, 4, 0, 4, 0, 4));
    _mm256_and_si256(shifted, _mm256_set1_epi8(15))
}
