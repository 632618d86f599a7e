//! Batch-invariant GEMMs for CPU decoding: `y = x Wᵀ` over panels, with fused bias, LoRA, residual add or activation.
//!
//! Weights are read in place, `[out, in]` in f32, bf16 or NF4, and summed in f32. Each output is one sum in input order, so it
//! does not depend on the other rows of the batch.
//!
//! A *panel* holds sixteen rows (tokens) side by side, one in each SIMD *lane*. The output is computed in *blocks* of
//! up to two panels and 48 features, and a block in *tiles* of a few features, whose sums fit in registers.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx2_few;
#[cfg(target_arch = "x86_64")]
mod avx2_nf4;
#[cfg(target_arch = "x86_64")]
mod avx2_pairs;
#[cfg(target_arch = "x86_64")]
mod avx2_words;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "x86_64")]
mod avx512_few;
pub(crate) mod tile;

use std::cell::Cell;
use std::ops::Range;

use crate::activation::{self, Activation};
use crate::panel::{LANES, Lanes, Panels};
use crate::parallel::{SharedSlice, for_each};
use crate::product::blocked::ranges;
use crate::storage::{Elements, Matrix};
use tile::{FULL, HALF, Half, WeightElement};

/// Panels that one work item computes with the same weights: their inputs stay in the L2 cache.
const PANELS: usize = 4;
/// Output features per work item: the weights stay cached between panels, and there are enough items to balance threads.
const FEATURES: usize = 48;

/// Rows of a panel up to which output features fill the lanes instead, where the CPU has such a microkernel.
const FEW: usize = LANES / 2;

/// Outputs of two consecutive panels.
type Block = [[Lanes; FEATURES]; 2];
const EMPTY: Block = [[Lanes::ZERO; FEATURES]; 2];

/// The panels and the output features that a [`Block`] covers.
struct Extent {
    panels: Range<usize>,
    features: Range<usize>,
}

/// A product `x Wᵀ`, to be computed block by block.
struct Product<'a> {
    x: &'a Panels,
    w: Matrix<'a>,
    /// `x` for the AVX-512 kernels, where they apply. With bf16 weights it is rounded to bf16, as in training.
    #[cfg(target_arch = "x86_64")]
    words: Option<avx512::Words<'a>>,
    #[cfg(target_arch = "x86_64")]
    few_rows: Option<avx2_few::FewRows>,
}

impl<'a> Product<'a> {
    fn new(x: &'a Panels, w: Matrix<'a>) -> Self {
        assert_shapes(x, &w);
        #[cfg(target_arch = "x86_64")]
        let words = avx512::Words::new(x, &w);
        Product {
            x,
            w,
            #[cfg(target_arch = "x86_64")]
            few_rows: if words.is_none() { avx2_few::FewRows::new(x) } else { None },
            #[cfg(target_arch = "x86_64")]
            words,
        }
    }

    fn block(&self, extent: &Extent, out: &mut Block) {
        let w = self.w.part(extent.features.start, extent.features.len());
        #[cfg(target_arch = "x86_64")]
        if let Some(words) = &self.words {
            return words.multiply(&extent.panels, &w, out);
        }

        // A few rows dequantise NF4 weights in registers.
        #[cfg(target_arch = "x86_64")]
        if let (Elements::Nf4(nf4), Some(few)) = (w.elements, &self.few_rows)
            && nf4.has_whole_blocks()
            && self.x.rows() <= avx2_nf4::MAX_ROWS
            && w.rows.is_multiple_of(avx2_few::TILE)
        {
            return few.multiply_nf4(nf4.blocks(), &mut out[0]);
        }

        match w.elements {
            Elements::F32(w) => self.multiply(&extent.panels, w, out),
            Elements::Bf16(w) | Elements::F32InBf16(w) if self.x.rows() <= FEW => self.multiply(&extent.panels, w, out),
            // The microkernel of whole panels is compute-bound, and would convert each weight on its own.
            elements => with_f32(elements, |converted| self.multiply(&extent.panels, converted, out)),
        }
    }

    /// Multiplies one or two panels by the weight rows `w`.
    fn multiply<E: WeightElement>(&self, panels: &Range<usize>, w: &[E], out: &mut Block) {
        let x = self.x;
        let features = w.len() / self.w.columns;
        // If the batch's last panel is among these and has only a few rows, a special kernel computes it. The loop
        // below takes the other panels.
        #[cfg(target_arch = "x86_64")]
        let panels = &match &self.few_rows {
            Some(few) if panels.end == x.panels() && features.is_multiple_of(avx2_few::TILE) => {
                few.multiply(w, &mut out[panels.len() - 1]);
                panels.start..panels.end - 1
            }
            _ => panels.clone(),
        };

        for first in (0..features).step_by(HALF) {
            for (p, out) in panels.clone().zip(&mut *out) {
                // A panel that is at most half full needs half the registers per feature, so its tiles are twice as
                // wide.
                let (half, size) = if x.live(p) <= LANES / 2 { (Half::Yes, HALF) } else { (Half::No, FULL) };
                for tile in ranges(first..features.min(first + HALF), size) {
                    tile::compute(x.panel(p), w, tile.start, half, &mut out[tile]);
                }
            }
        }
    }
}

/// Converts weights to f32 in an aligned buffer, which the thread reuses, and lends it to `work`.
fn with_f32(weights: Elements, work: impl FnOnce(&[f32])) {
    thread_local! {
        static BUFFER: Cell<Vec<Lanes>> = const { Cell::new(Vec::new()) };
    }

    let mut buffer = BUFFER.take();
    buffer.resize(buffer.len().max(weights.len().div_ceil(LANES)), Lanes::ZERO);
    let converted = &mut Lanes::floats_mut(&mut buffer)[..weights.len()];
    match weights {
        Elements::F32(w) => converted.copy_from_slice(w),
        Elements::Bf16(w) | Elements::F32InBf16(w) => crate::slices::widen(w, converted),
        Elements::Nf4(w) => w.expand(converted),
    }

    work(converted);
    BUFFER.set(buffer);
}

/// Computes all blocks of `panels` panels and `features` features, and gives `store` each panel, its first feature and outputs.
fn for_each_block(
    panels: usize,
    features: usize,
    compute: impl Fn(&Extent, &mut Block) + Sync,
    store: impl Fn(usize, usize, &[Lanes]) + Sync,
) {
    let feature_blocks = features.div_ceil(FEATURES);
    for_each(panels.div_ceil(PANELS) * feature_blocks, |item| {
        let group = item / feature_blocks * PANELS;
        let first = item % feature_blocks * FEATURES;
        let mut block = EMPTY;
        for panels in ranges(group..panels.min(group + PANELS), block.len()) {
            let features = first..features.min(first + FEATURES);
            let extent = Extent { panels, features };
            compute(&extent, &mut block);
            for (p, out) in extent.panels.zip(&block) {
                store(p, first, &out[..extent.features.len()]);
            }
        }
    });
}

impl Extent {
    /// The computed outputs of each panel.
    fn outputs_in<'b>(&self, block: &'b mut Block) -> impl Iterator<Item = &'b mut [Lanes]> {
        let panels = block[..self.panels.len()].iter_mut();
        panels.map(|out| &mut out[..self.features.len()])
    }
}

fn assert_shapes(x: &Panels, w: &Matrix) {
    assert_eq!(x.features(), w.columns, "the input has the wrong width");
    assert_eq!(w.elements.len(), w.rows * w.columns, "the weight's length does not match its shape");
    assert!(w.columns > 0, "the layer has no inputs");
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
        Linear { weight, bias, low_rank: None }
    }

    /// `x Aᵀ`; empty without an adapter.
    fn lora_hidden(&self, x: &Panels) -> Panels {
        let Some(LowRank { a, .. }) = self.low_rank else { return Panels::default() };
        let mut hidden = Panels::new(a.rows);
        project(x, &Linear::new(a, None), &mut hidden);
        hidden
    }

    /// A closure that computes a [`Block`] of the layer's outputs for `x`.
    fn outputs<'x>(&'x self, x: &'x Panels, lora_hidden: &'x Panels) -> impl Fn(&Extent, &mut Block) + Sync {
        let product = Product::new(x, self.weight);
        let lora_product = self.low_rank.map(|LowRank { b, .. }| Product::new(lora_hidden, b));

        move |extent, block| {
            product.block(extent, block);
            for out in extent.outputs_in(block) {
                add_bias(self.bias, extent.features.start, out);
            }
            if let Some(lora_product) = &lora_product {
                let mut sums = EMPTY;
                lora_product.block(extent, &mut sums);
                extent.outputs_in(block).zip(&sums).for_each(|(out, sums)| add(out, sums));
            }
        }
    }
}

/// `y = x Wᵀ + b`.
pub fn project(x: &Panels, layer: &Linear, y: &mut Panels) {
    write_blocks(x, layer.weight.rows, y, layer.outputs(x, &layer.lora_hidden(x)));
}

/// Fills `y` with `features` outputs for each row of `x`, one [`Block`] at a time.
fn write_blocks(x: &Panels, features: usize, y: &mut Panels, compute: impl Fn(&Extent, &mut Block) + Sync) {
    y.resize(x.rows());
    assert_eq!(features, y.features(), "the output has the wrong width");

    let y = SharedSlice::new(y.data_mut());
    for_each_block(x.panels(), features, compute, |p, first, out| {
        // SAFETY: only this work item writes these features of this panel.
        unsafe { y.slice(p * features + first, out.len()) }.copy_from_slice(out);
    });
}

/// `y += x Wᵀ + b`: a projection fused with the residual add.
pub fn accumulate(x: &Panels, layer: &Linear, y: &mut Panels) {
    let features = layer.weight.rows;
    let lora_hidden = layer.lora_hidden(x);
    assert_eq!((y.rows(), y.features()), (x.rows(), features), "the output has the wrong shape");

    let y = SharedSlice::new(y.data_mut());
    let outputs = layer.outputs(x, &lora_hidden);
    for_each_block(x.panels(), features, outputs, |p, first, out| {
        // SAFETY: only this work item writes these features of this panel.
        add(unsafe { y.slice(p * features + first, out.len()) }, out);
    });
}

/// `y = f(x Wᵀ + b)`: the up projection and activation of an ungated MLP.
pub fn activated(x: &Panels, activation: Activation, layer: &Linear, y: &mut Panels) {
    let lora_hidden = layer.lora_hidden(x);
    let outputs = layer.outputs(x, &lora_hidden);
    write_blocks(x, layer.weight.rows, y, |extent, block| {
        outputs(extent, block);
        extent.outputs_in(block).for_each(|out| activation::apply(activation, out))
    });
}

/// `y = f(x Gᵀ) · (x Uᵀ)`, which is SwiGLU or GeGLU. `layer` has the gate's features and then those of the up projection.
pub fn gated(x: &Panels, activation: Activation, layer: &Linear, y: &mut Panels) {
    let width = layer.weight.rows / 2;
    let lora_hidden = layer.lora_hidden(x);
    let outputs = layer.outputs(x, &lora_hidden);
    write_blocks(x, width, y, |extent, block| {
        let features = width + extent.features.start..width + extent.features.end;
        let mut ups = EMPTY;
        outputs(extent, block);
        outputs(&Extent { panels: extent.panels.clone(), features }, &mut ups);

        for (out, ups) in extent.outputs_in(block).zip(&ups) {
            activation::act_and_mul(activation, out, ups);
        }
    });
}

/// The LM head: `y[r] = x[r] Wᵀ`, row-major `[rows, vocabulary]`.
pub fn logits(x: &Panels, w: &Matrix, y: &mut [f32]) {
    let vocabulary = w.rows;
    assert_eq!(y.len(), x.rows() * vocabulary, "the logits have the wrong length");

    let y = SharedSlice::new(y);
    let product = Product::new(x, *w);
    let compute = |extent: &Extent, block: &mut Block| product.block(extent, block);
    for_each_block(x.panels(), vocabulary, compute, |p, first, sums| {
        for lane in 0..x.live(p) {
            let row = p * LANES + lane;
            // SAFETY: only this work item writes these features of this row.
            let out = unsafe { y.slice(row * vocabulary + first, sums.len()) };
            for (o, s) in out.iter_mut().zip(sums) {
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
