//! The decoding GEMM's AVX-512 microkernels for a few rows, which would leave most lanes of a panel idle.
//!
//! Weights are transposed in registers, so that a *group* of sixteen output features fills the lanes. Weights in bf16 or NF4
//! are converted to f32 in registers too. The sums and their order are those of the kernel for whole panels in `avx512.rs`.
//!
//! A *word* is 32 bits of a weight row.

use std::arch::x86_64::*;
use std::array::from_fn;

use crate::avx512::{WORDS, load_transposed, madd, transposed};
use crate::nf4::{self, BLOCK, BYTES};
use crate::panel::Lanes;
use crate::simd::prefetch;

const CODES_PER_WORD: usize = 8;

/// The contents of a word of weights, and the instructions that multiply them.
pub(super) trait WeightWord {
    /// The entries of the input that one word of weights is multiplied by.
    const ENTRIES: usize;

    /// Adds the products of one word of sixteen features to the sums of `R` rows. `x` has [`Self::ENTRIES`] entries.
    ///
    /// # Safety
    /// The CPU has the instructions.
    unsafe fn add<const R: usize>(x: &[[f32; R]], word: __m512, sums: &mut [__m512; R]);
}

/// A word in the input's own format: one f32 or, with two `TERMS`, a pair of bf16.
pub(super) struct PlainWord<const TERMS: usize>;

/// A pair of bf16 weights that are multiplied by inputs in f32.
pub(super) struct WidenedPair;

impl<const TERMS: usize> WeightWord for PlainWord<TERMS> {
    const ENTRIES: usize = 1;

    #[inline(always)]
    unsafe fn add<const R: usize>(x: &[[f32; R]], word: __m512, sums: &mut [__m512; R]) {
        for (sum, x) in sums.iter_mut().zip(&x[0]) {
            // SAFETY: the caller's promise.
            *sum = unsafe { madd::<TERMS>(_mm512_set1_ps(*x), word, *sum) };
        }
    }
}

impl WeightWord for WidenedPair {
    const ENTRIES: usize = 2;

    #[inline(always)]
    unsafe fn add<const R: usize>(x: &[[f32; R]], word: __m512, sums: &mut [__m512; R]) {
        // SAFETY: the caller's promise.
        unsafe {
            // A bf16 becomes an f32 once it is alone in the upper half of its word.
            let word = _mm512_castps_si512(word);
            let even = _mm512_slli_epi32::<16>(word);
            let odd = _mm512_and_si512(word, _mm512_set1_epi32(-1 << 16));
            PlainWord::<1>::add(&x[..1], _mm512_castsi512_ps(even), sums);
            PlainWord::<1>::add(&x[1..], _mm512_castsi512_ps(odd), sums);
        }
    }
}

/// [`multiply`] for inputs in f32.
///
/// # Safety
/// As for [`multiply`].
#[target_feature(enable = "avx512f,avx512bw")]
pub(super) unsafe fn multiply_f32<W: WeightWord, const R: usize>(x: &[[f32; R]], w: *const f32, out: &mut [Lanes]) {
    // SAFETY: the caller's promise.
    unsafe { multiply::<W, R>(x, w, out) }
}

/// [`multiply`] for inputs and weights in pairs of bf16.
///
/// # Safety
/// As for [`multiply`].
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
pub(super) unsafe fn multiply_bf16<const R: usize>(x: &[[f32; R]], w: *const f32, out: &mut [Lanes]) {
    // SAFETY: the caller's promise.
    unsafe { multiply::<PlainWord<2>, R>(x, w, out) }
}

/// `out[n][row] = Σ_k w[n][k] · x[k][row]` for `R` rows. The other lanes become 0. This function is inlined, so that it is
/// compiled for its caller's instruction set.
///
/// # Safety
/// The CPU has the instructions, and `w` points at `out.len()` weight rows of `x.len() / W::ENTRIES` words.
#[inline(always)]
unsafe fn multiply<W: WeightWord, const R: usize>(x: &[[f32; R]], w: *const f32, out: &mut [Lanes]) {
    let depth = x.len() / W::ENTRIES;
    let (whole, rest) = x.split_at(depth / WORDS * WORDS * W::ENTRIES);
    for (group, out) in out.chunks_mut(WORDS).enumerate() {
        let w = w.wrapping_add(group * WORDS * depth);
        // The last weight row is repeated as padding.
        let rows: [*const f32; WORDS] = from_fn(|n| w.wrapping_add(n.min(out.len() - 1) * depth));

        // SAFETY: each weight row has a word for every `W::ENTRIES` entries of `x`.
        unsafe {
            let mut sums = [_mm512_setzero_ps(); R];
            for (x, k) in whole.chunks_exact(WORDS * W::ENTRIES).zip((0..).step_by(WORDS)) {
                let words = load_transposed(|n| rows[n].add(k).cast(), size_of::<__m512>());
                // The next group is prefetched in address order, one cache line per step to avoid bursts.
                let next_group = w.wrapping_add(WORDS * (depth + k));
                // Unrolled by hand, so that the weights stay in registers.
                macro_rules! steps {
                    ($($step:literal)*) => {$(
                        prefetch(next_group.wrapping_add(WORDS * $step), 1);
                        W::add(&x[$step * W::ENTRIES..][..W::ENTRIES], words[$step], &mut sums);
                    )*};
                }
                steps!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
            }

            if !rest.is_empty() {
                let k = whole.len() / W::ENTRIES;
                let words = load_transposed(|n| rows[n].add(k).cast(), size_of::<f32>() * (depth - k));
                for (x, word) in rest.chunks_exact(W::ENTRIES).zip(words) {
                    W::add(x, word, &mut sums);
                }
            }
            store_group(sums, out);
        }
    }
}

/// [`multiply`] for weight rows that are whole NF4 blocks. Each sum is one chain of FMAs, so `G` groups are computed
/// together to hide the latency.
#[target_feature(enable = "avx512f,avx512bw")]
pub(super) fn multiply_nf4<const R: usize, const G: usize>(x: &[[f32; R]], blocks: &[[u8; BYTES]], out: &mut [Lanes]) {
    let x = x.as_chunks::<BLOCK>().0;
    let pitch = x.len();
    let levels = nf4::avx512::levels();
    assert_eq!(blocks.len(), out.len() * pitch);

    // A transposed block has its scale in the first word, and its codes in the next eight.
    let mut words = [[_mm512_setzero_ps(); G]; BYTES / size_of::<f32>()];
    for (blocks, out) in blocks.chunks(G * WORDS * pitch).zip(out.chunks_mut(G * WORDS)) {
        // The last weight row is repeated as padding.
        let row = |n: usize| blocks[n.min(out.len() - 1) * pitch..].as_ptr();
        let groups: [[_; WORDS]; G] = from_fn(|group| from_fn(|n| row(group * WORDS + n)));

        let mut sums = [[_mm512_setzero_ps(); R]; G];
        for (column, x) in x.iter().enumerate() {
            for (group, rows) in groups.iter().enumerate() {
                prefetch(blocks.as_ptr_range().end.wrapping_add((column * G + group) * WORDS), WORDS);
                // SAFETY: each weight row has `pitch` blocks.
                let loaded = unsafe { load_transposed(|n| rows[n].add(column).cast(), BYTES) };
                for (words, word) in words.iter_mut().zip(loaded) {
                    words[group] = word;
                }
            }

            let [scales, codes @ ..] = &words;
            for (x, codes) in x.as_chunks::<CODES_PER_WORD>().0.iter().zip(codes) {
                let mut codes = *codes;
                for x in x {
                    for group in 0..G {
                        // The lookup reads only the lowest four bits of each lane.
                        let code = _mm512_castps_si512(codes[group]);
                        let weights = _mm512_mul_ps(_mm512_permutexvar_ps(code, levels), scales[group]);
                        codes[group] = _mm512_castsi512_ps(_mm512_srli_epi32::<4>(code));
                        for (sum, x) in sums[group].iter_mut().zip(x) {
                            *sum = _mm512_fmadd_ps(_mm512_set1_ps(*x), weights, *sum);
                        }
                    }
                }
            }
        }

        for (sums, out) in sums.into_iter().zip(out.chunks_mut(WORDS)) {
            store_group(sums, out);
        }
    }
}

/// Stores the sums of one group, which come by row, with the rows in the first lanes.
#[inline]
#[target_feature(enable = "avx512f")]
fn store_group<const R: usize>(sums: [__m512; R], out: &mut [Lanes]) {
    let mut padded = [_mm512_setzero_ps(); WORDS];
    padded[..R].copy_from_slice(&sums);
    for (out, sum) in out.iter_mut().zip(transposed(padded)) {
        // SAFETY: `Lanes` has the size and alignment of a vector.
        unsafe { _mm512_store_ps(out.0.as_mut_ptr(), sum) };
    }
}
