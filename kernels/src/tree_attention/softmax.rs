//! The online softmax of FlashAttention, and its gradient, on a block of scores.
//!
//! A block is `[keys, queries]`. With the queries side by side, no step has to reduce across the lanes of a vector.

use crate::math::exp;
use crate::simd::dispatch;

/// The softmax's state for each query, over the keys so far.
pub(super) struct OnlineSoftmax {
    /// The largest score m. It stays finite while all keys are masked, so that no −∞ is subtracted from another.
    pub maxima: Vec<f32>,
    /// Σ exp(score − m).
    pub sums: Vec<f32>,
    /// The factor by which the last block's new maximum shrinks all earlier weights.
    pub corrections: Vec<f32>,
}

impl OnlineSoftmax {
    pub fn new(queries: usize) -> Self {
        OnlineSoftmax { maxima: vec![f32::MIN; queries], sums: vec![0.0; queries], corrections: vec![1.0; queries] }
    }

    /// Adds a block of keys, and replaces their scores by the weights exp(score − m).
    pub fn add(&mut self, scores: &mut [f32]) {
        add_block(scores, &mut self.maxima, &mut self.sums, &mut self.corrections);
    }
}

dispatch! {
    fn add_block(scores: &mut [f32], maxima: &mut [f32], sums: &mut [f32], corrections: &mut [f32]) = add_block_body
}

#[inline(always)]
fn add_block_body<const FMA: bool>(scores: &mut [f32], maxima: &mut [f32], sums: &mut [f32], corrections: &mut [f32]) {
    let queries = maxima.len();
    let old_maxima = maxima.to_vec();
    for scores in scores.chunks_exact(queries) {
        for (maximum, &score) in maxima.iter_mut().zip(scores) {
            *maximum = if score > *maximum { score } else { *maximum };
        }
    }

    // The block has its own sums, since one running sum over thousands of keys would lose precision.
    let mut block_sums = vec![0.0; queries];
    for scores in scores.chunks_exact_mut(queries) {
        for ((score, sum), maximum) in scores.iter_mut().zip(&mut block_sums).zip(&*maxima) {
            *score = exp::<FMA>(*score - maximum);
            *sum += *score;
        }
    }

    for query in 0..queries {
        corrections[query] = exp::<FMA>(old_maxima[query] - maxima[query]);
        sums[query] = sums[query] * corrections[query] + block_sums[query];
    }
}

dispatch! {
    /// Replaces `scores` by the probabilities P, and their `gradients` dP by those of the scores, P · (dP − mean).
    pub(super) fn backward(scores: &mut [f32], gradients: &mut [f32], lse: &[f32], means: &[f32]) = backward_body
}

#[inline(always)]
fn backward_body<const FMA: bool>(scores: &mut [f32], gradients: &mut [f32], lse: &[f32], means: &[f32]) {
    for (scores, gradients) in scores.chunks_exact_mut(lse.len()).zip(gradients.chunks_exact_mut(lse.len())) {
        for ((score, gradient), (lse, mean)) in scores.iter_mut().zip(gradients).zip(lse.iter().zip(means)) {
            *score = exp::<FMA>(*score - lse);
            *gradient = *score * (*gradient - mean);
        }
    }
}
