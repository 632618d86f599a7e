//! GEMM operands, and their packing into panels: `N` rows side by side, a 32-bit word of each per step. A word holds `TERMS`
//! terms of the inner dimension: one f32, or two bf16.

use std::ops::Range;

use super::blocked::ranges;
use crate::linear::tile::WeightElement;
use crate::simd::prefetch;

/// Prefetch distance while packing columns, in steps.
const PREFETCH_STEPS: usize = 4;

/// A GEMM operand, `[rows, depth]`. One of its strides is 1.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a, E> {
    pub(super) elements: &'a [E],
    pub(super) rows: usize,
    pub(super) depth: usize,
    /// Stride between rows.
    pub(super) row_stride: usize,
    /// Stride within a row.
    pub(super) depth_stride: usize,
}

impl<'a, E: WeightElement> Operand<'a, E> {
    /// Contiguous rows of `depth` elements.
    pub(crate) fn row_major(elements: &'a [E], depth: usize) -> Self {
        Operand { elements, rows: elements.len() / depth, depth, row_stride: depth, depth_stride: 1 }
    }

    /// The transpose of [`Operand::row_major`].
    pub(crate) fn column_major(elements: &'a [E], rows: usize) -> Self {
        Operand { elements, rows, depth: elements.len() / rows, row_stride: 1, depth_stride: rows }
    }

    /// Packs a block into consecutive panels. Padding rows hold any value; a padding term is 0.
    pub(super) fn pack<const TERMS: usize, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &mut [[f32; N]],
    ) {
        #[cfg(target_arch = "x86_64")]
        if size_of::<E>() * TERMS == size_of::<f32>() && crate::avx512::is_available() {
            // SAFETY: the CPU has the instructions.
            return unsafe { self.pack_avx512::<TERMS, N>(rows, terms, buffer) };
        }

        assert_eq!(TERMS, 1, "pairs of bf16 were requested without AVX-512");
        if self.depth_stride == 1 {
            self.pack_rows(rows, terms, buffer);
        } else {
            self.pack_columns::<TERMS, N>(rows, terms, buffer);
        }
    }

    /// [`Operand::pack`] for elements that are stored as they are multiplied, so that rows are transposed as words.
    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx512f,avx512bw")]
    fn pack_avx512<const TERMS: usize, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &mut [[f32; N]],
    ) {
        use crate::avx512::{WORDS, load_transposed};
        if self.depth_stride != 1 {
            return self.pack_columns::<TERMS, N>(rows, terms, buffer);
        }

        let panels = buffer.chunks_exact_mut(terms.len().div_ceil(TERMS));
        for (rows, panel) in ranges(rows, N).zip(panels) {
            let sources = self.sources::<N>(&rows, terms);
            for first in (0..N).step_by(WORDS) {
                let lanes = u16::MAX >> (WORDS - WORDS.min(N - first));
                for (i, steps) in panel.chunks_mut(WORDS).enumerate() {
                    let at = i * WORDS * TERMS;
                    let row = |n: usize| sources[(first + n).min(N - 1)].as_ptr().wrapping_add(at);
                    for n in 0..WORDS.min(N - first) {
                        prefetch(row(n).wrapping_add(N * self.row_stride), 1);
                    }

                    // SAFETY: each source has the terms from `at` on, and each step the lanes from `first` on.
                    unsafe {
                        let bytes = (terms.len() - at) * size_of::<E>();
                        let words = load_transposed(|n| row(n).cast(), bytes);
                        for (step, words) in steps.iter_mut().zip(words) {
                            let to = step.as_mut_ptr().add(first);
                            std::arch::x86_64::_mm512_mask_storeu_ps(to, lanes, words);
                        }
                    }
                }
            }
        }
    }

    /// The terms of a panel's rows. The last row is repeated as padding.
    #[inline(always)]
    fn sources<const N: usize>(&self, rows: &Range<usize>, terms: &Range<usize>) -> [&[E]; N] {
        std::array::from_fn(|n| &self.elements[(rows.start + n).min(rows.end - 1) * self.row_stride..][terms.clone()])
    }

    /// [`Operand::pack`] for an operand whose rows are contiguous, with one term per word.
    fn pack_rows<const N: usize>(&self, rows: Range<usize>, terms: &Range<usize>, buffer: &mut [[f32; N]]) {
        for (rows, panel) in ranges(rows, N).zip(buffer.chunks_exact_mut(terms.len())) {
            let sources = self.sources::<N>(&rows, terms);
            sources.iter().for_each(|row| prefetch(row.as_ptr().wrapping_add(N * self.row_stride), row.len()));
            for (k, step) in panel.iter_mut().enumerate() {
                for (to, row) in step.iter_mut().zip(sources) {
                    // SAFETY: a row has as many terms as the panel has steps.
                    *to = unsafe { row.get_unchecked(k) }.value();
                }
            }
        }
    }

    /// [`Operand::pack`] for an operand whose columns are contiguous. Each step of all panels is filled from one
    /// column, or from two for pairs of bf16.
    #[inline(always)]
    fn pack_columns<const TERMS: usize, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &mut [[f32; N]],
    ) {
        let steps = terms.len().div_ceil(TERMS);
        for (k, terms) in ranges(terms.clone(), TERMS).enumerate() {
            let column = |term: usize| &self.elements[term * self.depth_stride..][rows.clone()];
            for term in terms.clone() {
                let ahead = PREFETCH_STEPS * TERMS * self.depth_stride;
                prefetch(column(term).as_ptr().wrapping_add(ahead), rows.len());
            }

            let first = column(terms.start);
            let last = column(terms.end - 1);
            // A bf16 widened to f32 has its bits in the upper half. With an odd number of terms, the last word's second
            // term is 0.
            let second_term_mask = if terms.len() == 2 { u32::MAX } else { 0 };
            let word = |first: E, last: E| match TERMS {
                1 => first.value(),
                _ => f32::from_bits(first.value().to_bits() >> 16 | last.value().to_bits() & second_term_mask),
            };

            let (firsts, first_rest) = first.as_chunks::<N>();
            let (lasts, last_rest) = last.as_chunks::<N>();
            for (panel, (first, last)) in firsts.iter().zip(lasts).enumerate() {
                let mut step = [0.0; N];
                for n in 0..N {
                    step[n] = word(first[n], last[n]);
                }
                buffer[panel * steps + k] = step;
            }

            // The remaining rows form a partial panel.
            if !first_rest.is_empty() {
                let step = &mut buffer[firsts.len() * steps + k];
                *step = [0.0; N];
                for (to, (first, last)) in step.iter_mut().zip(first_rest.iter().zip(last_rest)) {
                    *to = word(*first, *last);
                }
            }
        }
    }
}
