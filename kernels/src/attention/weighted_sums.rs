//! The microkernel of both products of decode attention on the CPU: some query heads times some panels of the KV cache.
//!
//! For the scores, the weights are a head's query and the panels are keys. For the output, they are its probabilities and values.

use crate::panel::Lanes;
use crate::simd::{dispatch, madd, prefetch};

/// Panels per call: eight independent sums in AVX2, which hide the latency of an FMA.
pub(super) const PANELS: usize = 4;

/// Panels of the KV cache, all of one length.
pub(super) type CachePanels<'a> = [&'a [Lanes]; PANELS];

/// `sums[h][b] += Σ_k weights[h · pitch + k] · panels[b][k]`, term by term, so page boundaries change no bit.
///
/// `next` is prefetched meanwhile, since a head's part of a page is too short for the hardware prefetcher.
pub(super) fn add_weighted(
    panels: CachePanels,
    next: CachePanels,
    weights: &[f32],
    pitch: usize,
    sums: &mut [[Lanes; PANELS]],
) {
    #[cfg(target_arch = "x86_64")]
    if crate::avx512::is_available() {
        // SAFETY: the CPU has the instructions.
        return unsafe { avx512::add_weighted(panels, next, weights, pitch, sums) };
    }
    add_head_by_head(panels, next, weights, pitch, sums)
}

dispatch! {
    fn add_head_by_head(
        panels: CachePanels,
        next: CachePanels,
        weights: &[f32],
        pitch: usize,
        sums: &mut [[Lanes; PANELS]],
    ) = add_weighted_body
}

#[inline(always)]
fn add_weighted_body<const FMA: bool>(
    panels: CachePanels,
    next: CachePanels,
    weights: &[f32],
    pitch: usize,
    sums: &mut [[Lanes; PANELS]],
) {
    let len = panels[0].len();
    assert!(panels.iter().all(|panel| panel.len() == len));
    // The prefetches are spread over all heads, so that memory is read at an even pace.
    let heads = sums.len();
    let mut prefetched = 0;
    let mut terms_until_prefetch = 1;

    for (head, sums) in sums.iter_mut().enumerate() {
        let mut accumulators = *sums;
        for (k, &weight) in weights[head * pitch..][..len].iter().enumerate() {
            terms_until_prefetch -= 1;
            if terms_until_prefetch == 0 {
                next.iter().for_each(|panel| prefetch(panel.as_ptr().wrapping_add(prefetched), 1));
                prefetched += 1;
                terms_until_prefetch = heads;
            }

            for (sums, panel) in accumulators.iter_mut().zip(&panels) {
                // SAFETY: every panel has `len` terms.
                for (sum, &element) in sums.0.iter_mut().zip(unsafe { &panel.get_unchecked(k).0 }) {
                    *sum = madd::<FMA>(weight, element, *sum);
                }
            }
        }
        *sums = accumulators;
    }
}

/// With 32 wide registers, several heads share each load from the cache.
#[cfg(target_arch = "x86_64")]
mod avx512 {
    use std::arch::x86_64::*;

    use super::{CachePanels, Lanes, PANELS, prefetch};

    #[target_feature(enable = "avx512f")]
    pub(super) fn add_weighted(
        panels: CachePanels,
        next: CachePanels,
        weights: &[f32],
        pitch: usize,
        sums: &mut [[Lanes; PANELS]],
    ) {
        // Each tile prefetches its part of the next panels.
        let heads = sums.len();
        let mut first = 0;
        while first < heads {
            let ahead = |count: usize| &next[first * PANELS / heads..(first + count) * PANELS / heads];
            let weights = &weights[first * pitch..];
            let sums = &mut sums[first..];
            first += match sums.len() {
                1 => tile::<1>(panels, ahead(1), weights, pitch, sums),
                2 => tile::<2>(panels, ahead(2), weights, pitch, sums),
                3 | 5 => tile::<3>(panels, ahead(3), weights, pitch, sums),
                4 | 7 | 8 => tile::<4>(panels, ahead(4), weights, pitch, sums),
                _ => tile::<6>(panels, ahead(6), weights, pitch, sums),
            };
        }
    }

    /// Computes the first `HEADS` heads, and returns their number.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn tile<const HEADS: usize>(
        panels: CachePanels,
        next: &[&[Lanes]],
        weights: &[f32],
        pitch: usize,
        sums: &mut [[Lanes; PANELS]],
    ) -> usize {
        let len = panels[0].len();
        assert!(panels.iter().all(|panel| panel.len() == len));
        assert!(sums.len() >= HEADS && weights.len() >= (HEADS - 1) * pitch + len);

        // SAFETY: the assertions cover all reads and writes, and `Lanes` has the size and alignment of a vector.
        unsafe {
            let stored = sums.as_mut_ptr().cast::<[[__m512; PANELS]; HEADS]>();
            let mut accumulators = stored.read();
            for k in 0..len {
                for panel in next {
                    prefetch(panel.as_ptr().wrapping_add(k), 1);
                }
                let mut elements = [_mm512_setzero_ps(); PANELS];
                for (element, panel) in elements.iter_mut().zip(panels) {
                    *element = _mm512_load_ps(panel.as_ptr().add(k).cast());
                }

                for (head, sums) in accumulators.iter_mut().enumerate() {
                    let weight = _mm512_set1_ps(*weights.as_ptr().add(head.wrapping_mul(pitch)).add(k));
                    for (sum, element) in sums.iter_mut().zip(elements) {
                        *sum = _mm512_fmadd_ps(weight, element, *sum);
                    }
                }
            }
            stored.write(accumulators);
        }
        HEADS
    }
}
