//! NF4: 4-bit NormalFloat weight quantisation, as in QLoRA (Dettmers et al., 2023, arXiv:2305.14314).
//!
//! Each block of 64 weights in a row has an absmax scale, and each weight the nearest of sixteen levels. Blocks are aligned to
//! the unsharded matrix, so quantised values do not depend on the sharding.

#[cfg(target_arch = "x86_64")]
pub(crate) mod avx2;
#[cfg(target_arch = "x86_64")]
pub(crate) mod avx512;
mod plain;

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use crate::cuda::{Floats, Kernel, Out, Real, Span, launch, sources};
use crate::parallel::for_each_row;
use crate::slices::{AsF32, Output, map_rows, slice, slice_mut};
use crate::storage::{Elements, Matrix};
use crate::{FastPath, KernelError, Variant};

/// Weights that share a scale.
pub(crate) const BLOCK: usize = 64;
/// Bytes of a block: its scale in f32, then two weights per byte, the first in the lower bits.
pub(crate) const BYTES: usize = SCALE_BYTES + BLOCK / 2;
pub(crate) const SCALE_BYTES: usize = size_of::<f32>();

/// Quantiles of the normal distribution, scaled to ±1, with an exact 0.
const LEVELS: [f32; 16] = [
    -1.0,
    -0.696_192_8,
    -0.525_073_05,
    -0.394_917_5,
    -0.284_441_38,
    -0.184_773_43,
    -0.091_050_036,
    0.0,
    0.079_580_3,
    0.160_930_2,
    0.246_112_3,
    0.337_915_24,
    0.440_709_83,
    0.562_617,
    0.722_956_84,
    1.0,
];

const EXPAND: Kernel = sources::NF4.kernel("nf4_expand", 128);

/// A range of columns of an NF4-quantised matrix.
#[derive(Debug)]
pub struct Nf4 {
    /// The blocks that the columns lie in, `[rows, blocks · BYTES]`.
    blocks: Tensor,
    /// The range within the unsharded matrix.
    columns: Range<usize>,
}

/// Rows of an [`Nf4`] on the CPU.
#[derive(Clone, Copy, Debug)]
pub struct Nf4Rows<'a> {
    blocks: &'a [[u8; BYTES]],
    /// Weights of the first block that come before the columns.
    skipped: usize,
    columns: usize,
}

/// The arguments with which a kernel decodes an [`Nf4`].
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Nf4Layout {
    /// Bytes of a row.
    pitch: i64,
    /// Weights of the first block that come before the columns.
    skipped: i64,
    levels: [f32; 16],
}

#[derive(Clone, Copy)]
#[repr(C)]
struct ExpandArguments {
    out: Floats,
    blocks: u64,
    pitch: i64,
    skipped: i64,
    columns: i64,
    levels: [f32; 16],
}

impl Nf4 {
    /// Uninitialised storage for these columns of `rows` rows.
    pub fn blank(rows: i64, columns: Range<usize>, device: Device) -> Nf4 {
        let blocks = columns.end.div_ceil(BLOCK) - columns.start / BLOCK;
        Nf4 { blocks: Tensor::empty([rows, (blocks * BYTES) as i64], (Kind::Uint8, device)), columns }
    }

    /// Rows and columns.
    pub fn size(&self) -> [i64; 2] {
        [self.blocks.size()[0], self.columns.len() as i64]
    }

    /// A view of some rows.
    pub fn narrow(&self, first: i64, count: i64) -> Nf4 {
        Nf4 { blocks: self.blocks.narrow(0, first, count), columns: self.columns.clone() }
    }

    /// Quantises host rows that have all columns of the unsharded matrix.
    pub fn fill(&mut self, whole: &Tensor) {
        let width = whole.size()[1] as usize;
        let first_block = self.columns.start / BLOCK;
        let whole = &*AsF32::of(whole);
        let midpoints: [f32; 15] = std::array::from_fn(|i| (LEVELS[i] + LEVELS[i + 1]) / 2.0);

        let mut host = Tensor::zeros(self.blocks.size(), (Kind::Uint8, Device::Cpu));
        let pitch = self.blocks.size()[1] as usize;
        for_each_row(slice_mut::<u8>(&mut host), pitch, |row, out| {
            let blocks = whole[row * width..][..width].chunks(BLOCK).skip(first_block);
            for (out, weights) in out.as_chunks_mut::<BYTES>().0.iter_mut().zip(blocks) {
                // `total_cmp` keeps a NaN, which `f32::max` would drop.
                let scale = weights.iter().map(|w| w.abs()).max_by(f32::total_cmp).unwrap_or(0.0);
                out[..SCALE_BYTES].copy_from_slice(&scale.to_le_bytes());
                for (i, weight) in weights.iter().enumerate() {
                    // The index of the nearest level is the number of midpoints below the scaled weight.
                    let level = midpoints.iter().filter(|b| weight / scale > **b).count();
                    out[SCALE_BYTES + i / 2] |= (level as u8) << (4 * (i % 2));
                }
            }
        });
        self.blocks.copy_(&host);
    }

    /// The address and the layout of the blocks, for a kernel that reads eight weights at a time as one 32-bit word.
    /// `None` unless the blocks are on a GPU, and the columns start and end at multiples of eight.
    pub(crate) fn words(&self) -> Option<(u64, Nf4Layout)> {
        let layout =
            Nf4Layout { pitch: self.blocks.size()[1], skipped: (self.columns.start % BLOCK) as i64, levels: LEVELS };
        let start = Span::<u8>::of(&self.blocks).ok()?.start();
        let is_whole = (self.columns.start | self.columns.end).is_multiple_of(8);
        is_whole.then_some((start, layout))
    }

    /// A view for the CPU decoding kernels.
    pub fn matrix(&self) -> Matrix<'_> {
        let [rows, columns] = self.size().map(|n| n as usize);
        Matrix { elements: Elements::Nf4(rows_of(&self.blocks, &self.columns)), rows, columns }
    }
}

impl Variant {
    /// Dequantises the weights into `out`, `[rows, columns]`.
    pub fn expand(&self, weights: &Nf4, out: &mut Tensor) -> Result<(), KernelError> {
        let [rows, columns] = weights.size();
        assert_eq!(out.size(), [rows, columns]);

        if let Variant::Reference = self.or_fallback(FastPath::Nf4) {
            plain::expand(weights, out);
            return Ok(());
        }
        if let Variant::Gpu(machine) = self {
            let arguments = ExpandArguments {
                out: Out::<Real>::of(out)?.floats(),
                blocks: Span::<u8>::of(&weights.blocks)?.start(),
                pitch: weights.blocks.size()[1],
                skipped: (weights.columns.start % BLOCK) as i64,
                columns,
                levels: LEVELS,
            };
            // SAFETY: the struct mirrors the kernel's, and the sizes fit.
            return unsafe { launch(machine, &EXPAND, [rows as usize, 1, 1], &arguments) };
        }

        let rows = rows_of(&weights.blocks, &weights.columns);
        map_rows([], [Output::Fresh(out)], |row, [], [out]| rows.part(row, 1).expand(out));
        Ok(())
    }
}

fn rows_of<'a>(blocks: &'a Tensor, columns: &Range<usize>) -> Nf4Rows<'a> {
    Nf4Rows { blocks: slice(blocks).as_chunks().0, skipped: columns.start % BLOCK, columns: columns.len() }
}

impl Nf4Rows<'_> {
    /// Number of weights.
    pub(crate) fn len(&self) -> usize {
        self.blocks.len() / self.pitch() * self.columns
    }

    pub(crate) fn part(self, first: usize, count: usize) -> Self {
        Nf4Rows { blocks: &self.blocks[first * self.pitch()..][..count * self.pitch()], ..self }
    }

    pub(crate) fn to_f32(self) -> Vec<f32> {
        let mut weights = vec![0.0; self.len()];
        self.expand(&mut weights);
        weights
    }

    /// The blocks that the columns of all rows lie in.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn blocks(&self) -> &[[u8; BYTES]] {
        self.blocks
    }

    /// Whether the columns begin and end at the boundaries of blocks.
    pub(crate) fn has_whole_blocks(&self) -> bool {
        self.columns == self.pitch() * BLOCK
    }

    /// Dequantises the rows into `out`.
    pub(crate) fn expand(&self, out: &mut [f32]) {
        if self.has_whole_blocks() {
            return expand_blocks(self.blocks, out.as_chunks_mut().0);
        }

        let mut row = vec![[0f32; BLOCK]; self.pitch()];
        for (out, blocks) in out.chunks_exact_mut(self.columns).zip(self.blocks.chunks_exact(self.pitch())) {
            expand_blocks(blocks, &mut row);
            out.copy_from_slice(&row.as_flattened()[self.skipped..][..self.columns]);
        }
    }

    /// Blocks per row.
    fn pitch(&self) -> usize {
        (self.skipped + self.columns).div_ceil(BLOCK)
    }
}

fn expand_blocks(blocks: &[[u8; BYTES]], out: &mut [[f32; BLOCK]]) {
    #[cfg(target_arch = "x86_64")]
    if crate::avx512::is_available() {
        // SAFETY: the CPU has the instructions.
        return unsafe { avx512::expand_blocks(blocks, out) };
    } else if crate::simd::avx2() {
        // SAFETY: the CPU has the instructions.
        return unsafe { avx2::expand_blocks(blocks, out) };
    }
    expand_blocks_portably(blocks, out);
}

fn expand_blocks_portably(blocks: &[[u8; BYTES]], out: &mut [[f32; BLOCK]]) {
    for (out, [a, b, c, d, codes @ ..]) in out.iter_mut().zip(blocks) {
        let levels = LEVELS.map(|level| level * f32::from_le_bytes([*a, *b, *c, *d]));
        for (pair, code) in out.as_chunks_mut().0.iter_mut().zip(codes) {
            *pair = [levels[usize::from(code & 15)], levels[usize::from(code >> 4)]];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variant::trials::{all, assert_near, numbers};

    #[test]
    fn expand_blocks_is_bit_identical_to_the_portable_code_for_every_byte() {
        let bytes = Vec::from_iter(0..=u8::MAX);
        let blocks = Vec::from_iter(bytes.chunks(BLOCK / 2).flat_map(|codes| [&0.3f32.to_le_bytes(), codes].concat()));

        let [mut actual, mut expected] = [[[0f32; BLOCK]; 8]; 2];
        expand_blocks(blocks.as_chunks().0, &mut actual);
        expand_blocks_portably(blocks.as_chunks().0, &mut expected);
        assert_eq!(actual, expected);

        // Where the CPU has AVX-512, no other test reaches this code.
        #[cfg(target_arch = "x86_64")]
        if crate::simd::avx2() {
            let mut with_avx2 = [[0f32; BLOCK]; 8];
            // SAFETY: the CPU has the instructions.
            unsafe { avx2::expand_blocks(blocks.as_chunks().0, &mut with_avx2) };
            assert_eq!(with_avx2, expected);
        }
    }

    #[test]
    fn nf4_rounds_any_column_range_to_nearest_normal_quantiles() -> Result<(), KernelError> {
        let last = 1.0 - (1.0 / 30.0 + 1.0 / 32.0) / 2.0;
        let side = |count| Tensor::linspace(0.5, last, count, tch::kind::DOUBLE_CPU).special_ndtri();
        let levels = Tensor::cat(&[-side(8), side(9)], 0) / side(9).max();

        let whole = numbers(1, &[5, 4400]);
        let rounded = |block: &Tensor| {
            let scale = block.abs().amax(1, true);
            levels.take(&((block / &scale).unsqueeze(2) - &levels).abs().argmin(2, false)) * scale
        };
        let expected = Tensor::cat(&whole.split(64, 1).iter().map(rounded).collect::<Vec<_>>(), 1);

        for columns in [0..4400, 0..300, 64..128, 72..1200, 75..226] {
            let expected = expected.narrow(1, columns.start as i64, columns.len() as i64);
            for trial in all() {
                let mut weights = Nf4::blank(5, columns.clone(), trial.device);
                weights.fill(&whole);
                let mut ours = Tensor::zeros(weights.size(), (trial.kind, trial.device));
                trial.variant.expand(&weights, &mut ours)?;
                assert_near(&ours, &expected, trial.tolerance.max(1e-6));
            }
        }
        Ok(())
    }
}
