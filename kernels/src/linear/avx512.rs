//! The decoding GEMM's microkernels in AVX-512, on f32 or on pairs of bf16 (see [`crate::avx512`]).
//!
//! A full panel has its rows in the lanes, and weights are broadcast. A few rows would leave most lanes idle, so for them the
//! weights are transposed in registers, and output features fill the lanes. Both add the same words in the same order.
//!
//! A *panel* holds sixteen rows (tokens) side by side, one in each SIMD *lane*. A *word* is 32 bits of the inner
//! dimension, with one *term* (an f32) or two (bf16). [`wide`] is the kernel for full panels, and [`narrow`] the one
//! for a few rows.

use std::arch::x86_64::*;
use std::borrow::Cow;
use std::ops::Range;

use super::{Block, FEW};
use crate::avx512::{WORDS, has_bf16, is_available, load_transposed, madd, transposed};
use crate::math::round_to_bf16;
use crate::panel::{LANES, Lanes, Panels};
use crate::storage::{Elements, Matrix};

/// Output features per tile of full panels: with two panels, 24 accumulators.
const TILE: usize = 12;

/// The inputs of a product as words.
pub(super) struct Words<'a> {
    /// Terms per word.
    terms: usize,
    /// Words per row.
    depth: usize,
    /// The panels of more than [`FEW`] rows.
    panels: Cow<'a, [Lanes]>,
    /// The last panel if it has at most [`FEW`] rows: `[depth][rows]`, with the rows padded to a power of two. Every
    /// thread reads it, and a whole panel would move up to sixteen times as many cache lines between their cores.
    few_rows: Vec<f32>,
}

impl<'a> Words<'a> {
    /// Packs `x` for a product with `w`; `None` if these kernels do not support the CPU or the shape.
    pub(super) fn new(x: &'a Panels, w: &Matrix) -> Option<Self> {
        let terms = match w.elements {
            Elements::Bf16(_) => 2,
            // These kernels need such weights widened first. A few rows are memory-bound, and AVX2 widens in its registers.
            Elements::F32InBf16(_) if x.rows() <= FEW => return None,
            Elements::F32(_) | Elements::F32InBf16(_) | Elements::Nf4(_) => 1,
        };
        let is_supported = if terms == 2 { has_bf16() } else { is_available() };
        // SAFETY: the CPU has the instructions.
        (is_supported && w.columns.is_multiple_of(terms)).then(|| unsafe { Words::of(x, terms) })
    }

    #[target_feature(enable = "avx512f,avx512bw")]
    fn of(x: &'a Panels, terms: usize) -> Self {
        let (full, padded_rows) = match x.rows() % LANES {
            rows @ 1..=FEW => (x.rows() / LANES, rows.next_power_of_two()),
            _ => (x.panels(), 0),
        };
        let (panels, last) = x.data().split_at(full * x.features());

        // One feature is a word as it is. Two features are rounded to bf16 and packed into one word per lane.
        let word = |features: &[Lanes]| {
            let mut word = features[0];
            if let [even, odd] = features {
                let bits = |x: f32| u32::from(round_to_bf16(x).to_bits());
                for lane in 0..LANES {
                    word.0[lane] = f32::from_bits(bits(even.0[lane]) | bits(odd.0[lane]) << 16);
                }
            }
            word
        };

        let mut few_rows = vec![0.0; last.len() / terms * padded_rows];
        for (to, features) in few_rows.chunks_mut(padded_rows.max(1)).zip(last.chunks_exact(terms)) {
            // SAFETY: the mask covers the elements of `to`.
            unsafe {
                let word = _mm512_load_ps(word(features).0.as_ptr());
                _mm512_mask_storeu_ps(to.as_mut_ptr(), (1 << to.len()) - 1, word);
            }
        }

        let mut pairs = vec![];
        if terms == 2 {
            pairs.reserve(panels.len() / 2);
            for features in panels.chunks_exact(2) {
                pairs.push(word(features));
            }
        }

        Words {
            terms,
            depth: x.features() / terms,
            panels: if terms == 2 { Cow::Owned(pairs) } else { Cow::Borrowed(panels) },
            few_rows,
        }
    }

    /// `out[p][n][lane] = Σ_k w[n][k] · x[p][k][lane]` for one or two panels, and some rows `w` of the matrix.
    pub(super) fn multiply<E>(&self, panels: &Range<usize>, w: &[E], out: &mut Block) {
        assert_eq!(size_of::<E>() * self.terms, size_of::<f32>());
        let features = w.len() / (self.depth * self.terms);
        // SAFETY: a `Words` exists only on a CPU with the instructions, and `w` has `features` rows.
        unsafe {
            match self.terms {
                1 => self.compute_f32(panels, w.as_ptr().cast(), features, out),
                _ => self.compute_bf16(panels, w.as_ptr().cast(), features, out),
            }
        }
    }

    /// # Safety
    /// See [`Words::compute`].
    #[target_feature(enable = "avx512f,avx512bw")]
    unsafe fn compute_f32(&self, panels: &Range<usize>, w: *const f32, features: usize, out: &mut Block) {
        // SAFETY: the caller's promise.
        unsafe { self.compute::<1>(panels, w, features, out) }
    }

    /// # Safety
    /// See [`Words::compute`].
    #[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
    unsafe fn compute_bf16(&self, panels: &Range<usize>, w: *const f32, features: usize, out: &mut Block) {
        // SAFETY: the caller's promise.
        unsafe { self.compute::<2>(panels, w, features, out) }
    }

    /// This and the kernels below are inlined, so that they are compiled for their caller's instruction set.
    ///
    /// # Safety
    /// The CPU has those instructions, and `w` points at `features` rows of `depth` words.
    #[inline(always)]
    unsafe fn compute<const TERMS: usize>(
        &self,
        panels: &Range<usize>,
        w: *const f32,
        features: usize,
        out: &mut Block,
    ) {
        // `None` stands for the last panel when its rows are in `few_rows`.
        let panel = |p: usize| self.panels.get(p * self.depth..(p + 1) * self.depth);
        // SAFETY: the caller's promise.
        unsafe {
            if let (2, Some(first), Some(second)) = (panels.len(), panel(panels.start), panel(panels.start + 1)) {
                return wide::<TERMS, 2>([first, second], w, features, out);
            }
            for (p, out) in panels.clone().zip(out) {
                match (panel(p), self.few_rows.len() / self.depth) {
                    (Some(x), _) => wide::<TERMS, 1>([x], w, features, std::array::from_mut(out)),
                    (None, 1) => narrow::<TERMS, 1>(self.few_rows.as_chunks().0, w, features, out),
                    (None, 2) => narrow::<TERMS, 2>(self.few_rows.as_chunks().0, w, features, out),
                    (None, 4) => narrow::<TERMS, 4>(self.few_rows.as_chunks().0, w, features, out),
                    (None, _) => narrow::<TERMS, FEW>(self.few_rows.as_chunks().0, w, features, out),
                }
            }
        }
    }
}

/// Computes all lanes of `P` panels.
///
/// # Safety
/// The panels have the same depth, and `w` points at `features` rows of that many words.
#[inline(always)]
unsafe fn wide<const TERMS: usize, const P: usize>(
    x: [&[Lanes]; P],
    w: *const f32,
    features: usize,
    out: &mut [[Lanes; super::FEATURES]; P],
) {
    let mut first = 0;
    while first < features {
        // SAFETY: the tile's rows are among the caller's.
        first += unsafe {
            let w = w.add(first * x[0].len());
            match features - first {
                TILE.. => tile::<TERMS, P, TILE>(x, w, first, out),
                4.. => tile::<TERMS, P, 4>(x, w, first, out),
                _ => tile::<TERMS, P, 1>(x, w, first, out),
            }
        };
    }
}

/// Output features `first..first + N` of [`wide`], whose weights start at `w`. Returns `N`.
///
/// # Safety
/// The panels have the same depth, and `w` points at `N` rows of that many words.
#[inline(always)]
unsafe fn tile<const TERMS: usize, const P: usize, const N: usize>(
    x: [&[Lanes]; P],
    w: *const f32,
    first: usize,
    out: &mut [[Lanes; super::FEATURES]; P],
) -> usize {
    let depth = x[0].len();
    // SAFETY: all reads lie in `x` or in the `N` rows of `w`.
    unsafe {
        let mut sums = [[_mm512_setzero_ps(); P]; N];
        // The next tile's weights follow these; they are prefetched while this tile is computed.
        let next_tile = w.wrapping_add(N * depth);

        for pair in 0..depth / 2 {
            let k = 2 * pair;
            for line in (0..2 * N).step_by(WORDS) {
                _mm_prefetch::<_MM_HINT_T1>(next_tile.wrapping_add(N.wrapping_mul(k)).wrapping_add(line).cast());
            }
            add_words::<TERMS, P, N, 2>(x, w, k, &mut sums);
        }
        if depth % 2 == 1 {
            add_words::<TERMS, P, N, 1>(x, w, depth - 1, &mut sums);
        }

        for (n, sums) in sums.iter().enumerate() {
            for (out, sum) in out.iter_mut().zip(sums) {
                _mm512_store_ps(out[first + n].0.as_mut_ptr(), *sum);
            }
        }
    }
    N
}

/// Adds the products of words `k..k + K` to the sums of a [`tile`].
///
/// # Safety
/// As for [`tile`], and the panels have those words.
#[inline(always)]
unsafe fn add_words<const TERMS: usize, const P: usize, const N: usize, const K: usize>(
    x: [&[Lanes]; P],
    w: *const f32,
    k: usize,
    sums: &mut [[__m512; P]; N],
) {
    let depth = x[0].len();
    // SAFETY: all reads lie in `x` or in the `N` rows of `w`, and the assembly is empty.
    unsafe {
        let mut values = [[_mm512_setzero_ps(); P]; K];
        for (word, values) in values.iter_mut().enumerate() {
            for (value, x) in values.iter_mut().zip(x) {
                *value = _mm512_load_ps(x.as_ptr().add(k).add(word).cast());
            }
        }

        let mut row = w.add(k);
        for sums in sums {
            // One pointer walks down the rows. If the compiler saw through it, it would keep one for each row, on the stack.
            #[allow(clippy::pointers_in_nomem_asm_block)]
            {
                std::arch::asm!("/* {0} */", inout(reg) row, options(pure, nomem, nostack, preserves_flags));
            }
            for (word, values) in values.iter().enumerate() {
                let weight = _mm512_set1_ps(row.add(word).read_unaligned());
                for (sum, value) in sums.iter_mut().zip(values) {
                    *sum = madd::<TERMS>(*value, weight, *sum);
                }
            }
            row = row.wrapping_add(depth);
        }
    }
}

/// Computes `R` rows into the first lanes of a panel; the others become 0.
///
/// # Safety
/// `w` points at `features` rows of `x.len()` words.
#[inline(always)]
unsafe fn narrow<const TERMS: usize, const R: usize>(
    x: &[[f32; R]],
    w: *const f32,
    features: usize,
    out: &mut [Lanes],
) {
    let depth = x.len();
    let (whole, rest) = x.as_chunks::<WORDS>();
    for (i, out) in out[..features].chunks_mut(WORDS).enumerate() {
        let w = w.wrapping_add(i * WORDS * depth);
        let last = out.len() - 1;
        // The last row is repeated as padding.
        let rows: [*const f32; WORDS] = std::array::from_fn(|n| w.wrapping_add(n.min(last) * depth));
        // SAFETY: each row has a word for every step of `x`.
        unsafe {
            let mut sums = [_mm512_setzero_ps(); WORDS];
            // A closure would not get the caller's instruction set.
            macro_rules! add {
                ($x:expr, $weights:expr) => {
                    for (sum, x) in sums.iter_mut().zip($x) {
                        *sum = madd::<TERMS>(_mm512_set1_ps(*x), $weights, *sum);
                    }
                };
            }

            for (x, k) in whole.iter().zip((0..).step_by(WORDS)) {
                let weights = load_transposed(|n| rows[n].add(k).cast(), size_of::<__m512>());
                // The next sixteen rows are prefetched in address order, one cache line per step to avoid bursts.
                let prefetch = w.wrapping_add(WORDS * (depth + k));
                // Unrolled by hand, so that the weights stay in registers.
                macro_rules! steps {
                    ($($step:literal)*) => {$(
                        _mm_prefetch::<_MM_HINT_T1>(prefetch.wrapping_add(WORDS * $step).cast());
                        add!(&x[$step], weights[$step]);
                    )*};
                }
                steps!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
            }

            if !rest.is_empty() {
                let k = depth - rest.len();
                let bytes = size_of::<f32>() * rest.len();
                let weights = load_transposed(|n| rows[n].add(k).cast(), bytes);
                for (x, weights) in rest.iter().zip(weights) {
                    add!(x, weights);
                }
            }

            for (out, sum) in out.iter_mut().zip(transposed(sums)) {
                _mm512_store_ps(out.0.as_mut_ptr(), sum);
            }
        }
    }
}
