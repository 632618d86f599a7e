//! Batch-invariant GEMMs for CPU decoding: `y = x Wᵀ` over panels, with fused bias, LoRA, residual add or activation.
//!
//! Weights are read in place, `[out, in]` in f32, bf16 or NF4, and multiplied in f32. Each output is one sum in input order, so
//! it does not depend on the other rows of the batch.

#[cfg(target_arch = "x86_64")]
mod avx2;
pub(crate) mod tile;

use crate::activation::{self, Activation};
use crate::panel::{LANES, Lanes, Panels};
use crate::parallel::{SharedSlice, for_each};
use crate::storage::{Elements, Matrix};
use tile::{FULL, HALF, Half};

/// Panels that one work item computes with the same weights: their inputs stay in the L2 cache.
const PANELS: usize = 4;
/// Output features per work item: the weights stay cached between panels, and there are enough items to balance threads.
const FEATURES: usize = 48;

/// Output features `first..first + out.len()` of `x`'s panel `p`, `out.len() ≤ HALF`.
fn block(x: &Panels, p: usize, w: &Matrix, first: usize, out: &mut [Lanes]) {
    let half = if x.live(p) <= LANES / 2 {
        Half::Yes
    } else {
        Half::No
    };
    let size = if half == Half::Yes { HALF } else { FULL };
    for (i, out) in out.chunks_mut(size).enumerate() {
        let first = first + i * size;
        match w.elements {
            Elements::F32(w) => tile::compute(x.panel(p), w, first, half, out),
            Elements::Nf4(w) => {
                tile::compute(x.panel(p), &w.part(first, out.len()).to_f32(), 0, half, out)
            }
            Elements::Bf16(w) => tile::compute(x.panel(p), w, first, half, out),
        }
    }
}

/// Runs `each(panel, first, len)` over all panels and all blocks of at most [`HALF`] of `features` features.
fn for_each_block(panels: usize, features: usize, each: impl Fn(usize, usize, usize) + Sync) {
    let across = features.div_ceil(FEATURES);
    for_each(panels.div_ceil(PANELS) * across, |item| {
        let (group, chunk) = (item / across, item % across);
        let group = group * PANELS..panels.min((group + 1) * PANELS);
        let end = features.min((chunk + 1) * FEATURES);
        let mut first = chunk * FEATURES;
        while first < end {
            let len = HALF.min(end - first);
            for p in group.clone() {
                each(p, first, len);
            }
            first += len;
        }
    });
}

fn check(x: &Panels, w: &Matrix) {
    assert_eq!(x.features(), w.columns, "the input's features");
    assert_eq!(
        w.elements.len(),
        w.rows * w.columns,
        "the weight's elements"
    );
    assert!(w.columns > 0, "a layer without inputs");
}

/// A linear layer: weight, optional bias and optional LoRA adapter.
#[derive(Clone, Debug)]
pub struct Linear<'a> {
    /// `[out, in]`.
    pub weight: Matrix<'a>,
    /// `[out]`.
    pub bias: Option<&'a [f32]>,
    /// LoRA adapter.
    pub low_rank: Option<LowRank<'a>>,
}

/// A LoRA adapter's term, `x Aᵀ Bᵀ`.
#[derive(Clone, Copy, Debug)]
pub struct LowRank<'a> {
    /// `[rank, in]`.
    pub a: Matrix<'a>,
    /// `[out, rank]`.
    pub b: Matrix<'a>,
}

impl<'a> Linear<'a> {
    /// A layer without adapters.
    pub fn new(weight: Matrix<'a>, bias: Option<&'a [f32]>) -> Self {
        Linear {
            weight,
            bias,
            low_rank: None,
        }
    }

    /// A closure that computes a [`block`] of the layer's outputs for `x`, given the panel and the first feature.
    fn outputs(&self, x: &Panels) -> impl Fn(usize, usize, &mut [Lanes]) + Sync {
        let term = self.low_rank.map(|LowRank { a, b }| {
            let mut narrowed = Panels::new(a.rows);
            project(x, &Linear::new(a, None), &mut narrowed);
            (narrowed, b)
        });
        move |p, first, out| {
            block(x, p, &self.weight, first, out);
            add_bias(self.bias, first, out);
            if let Some((narrowed, b)) = &term {
                let sums = &mut [Lanes::ZERO; HALF][..out.len()];
                block(narrowed, p, b, first, sums);
                add(out, sums);
            }
        }
    }
}

/// `y = x Wᵀ + b`.
pub fn project(x: &Panels, layer: &Linear, y: &mut Panels) {
    project_with(x, layer, y, |_, _, _| ());
}

/// [`project`] with an epilogue, which gets the panel, the first feature and the outputs of each [`block`].
fn project_with(
    x: &Panels,
    layer: &Linear,
    y: &mut Panels,
    epilogue: impl Fn(usize, usize, &mut [Lanes]) + Sync,
) {
    let w = &layer.weight;
    check(x, w);
    y.resize(x.rows());
    assert_eq!(w.rows, y.features(), "the output's features");
    let out = SharedSlice::new(y.data_mut());
    let outputs = layer.outputs(x);
    for_each_block(x.panels(), w.rows, |p, first, len| {
        // SAFETY: panel and block of features are one item's alone.
        let out = unsafe { out.slice(p * w.rows + first, len) };
        outputs(p, first, out);
        epilogue(p, first, out);
    });
}

/// `y += x Wᵀ + b`: a projection fused with the residual add.
pub fn accumulate(x: &Panels, layer: &Linear, y: &mut Panels) {
    let w = &layer.weight;
    check(x, w);
    assert_eq!((y.rows(), y.features()), (x.rows(), w.rows), "the output");
    let out = SharedSlice::new(y.data_mut());
    let outputs = layer.outputs(x);
    for_each_block(x.panels(), w.rows, |p, first, len| {
        let mut sums = [Lanes::ZERO; HALF];
        outputs(p, first, &mut sums[..len]);
        // SAFETY: panel and block of features are one item's alone.
        let out = unsafe { out.slice(p * w.rows + first, len) };
        add(out, &sums);
    });
}

/// `y = f(x Wᵀ + b)`: the up projection and activation of an ungated MLP.
pub fn activated(x: &Panels, activation: Activation, layer: &Linear, y: &mut Panels) {
    project_with(x, layer, y, |_, _, out| activation::apply(activation, out));
}

/// `y = f(x Gᵀ) · (x Uᵀ)`: the gate and up projections of a gated MLP, fused with SwiGLU or GeGLU.
pub fn gated(x: &Panels, activation: Activation, gate: &Linear, up: &Linear, y: &mut Panels) {
    check(x, &up.weight);
    assert_eq!(up.weight.rows, y.features(), "the output's features");
    let up = up.outputs(x);
    project_with(x, gate, y, |p, first, out| {
        let ups = &mut [Lanes::ZERO; HALF][..out.len()];
        up(p, first, ups);
        activation::act_and_mul(activation, out, ups);
    });
}

/// The LM head: `y[r] = x[r] Wᵀ`, row-major `[rows, vocabulary]`.
pub fn logits(x: &Panels, w: &Matrix, y: &mut [f32]) {
    check(x, w);
    let vocabulary = w.rows;
    assert_eq!(y.len(), x.rows() * vocabulary, "the logits");
    let out = SharedSlice::new(y);
    for_each_block(x.panels(), vocabulary, |p, first, len| {
        let mut sums = [Lanes::ZERO; HALF];
        block(x, p, w, first, &mut sums[..len]);
        for lane in 0..x.live(p) {
            let row = p * LANES + lane;
            // SAFETY: row and block of features are one item's alone.
            let out = unsafe { out.slice(row * vocabulary + first, len) };
            for (o, s) in out.iter_mut().zip(&sums) {
                *o = s.0[lane];
            }
        }
    });
}

fn add(out: &mut [Lanes], sums: &[Lanes]) {
    for (out, sum) in out.iter_mut().zip(sums) {
        for (o, s) in out.0.iter_mut().zip(sum.0) {
            *o += s;
        }
    }
}

fn add_bias(bias: Option<&[f32]>, first: usize, out: &mut [Lanes]) {
    if let Some(bias) = bias {
        for (out, &b) in out.iter_mut().zip(&bias[first..]) {
            out.0.iter_mut().for_each(|x| *x += b);
        }
    }
}

#[cfg(test)]
mod tests;
