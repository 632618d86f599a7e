//! The microkernel of both products of decode attention on the CPU: the query heads of a group times some panels of the KV cache.
//!
//! For the scores, the weights are a head's query and the panels are keys. For the output, they are its probabilities and values.

use crate::panel::Lanes;
use crate::simd::{dispatch, madd, prefetch};

/// Panels per call: eight independent sums in AVX2, which hide the latency of an FMA.
pub(super) const PANELS: usize = 4;

/// Panels of the KV cache, all of one length.
pub(super) type CachePanels<'a> = [&'a [Lanes]; PANELS];

dispatch! {
    /// `sums[h][b] += Σ_k weights[h · pitch + k] · panels[b][k]`, term by term, so page boundaries change no bit.
    ///
    /// `next` is prefetched meanwhile, since a head's part of a page is too short for the hardware prefetcher.
    pub(super) fn add_weighted(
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
