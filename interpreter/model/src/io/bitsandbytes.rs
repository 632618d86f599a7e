//! Dequantization of the NF4 matrices of [bitsandbytes](rlhf_checkpoint::bitsandbytes), one rectangle at a time.

use std::collections::HashMap;
use std::ops::Range;

use rlhf_checkpoint::bitsandbytes::{ABSMAX, NESTED_ABSMAX, NESTED_QUANT_MAP, QUANT_MAP, QUANT_STATE, QuantState};
use tch::kind::Element;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::io::dequantize::CHUNK;
use crate::io::rectangle::Rectangle;
use crate::io::tensor_file::RawTensor;

/// The scales and lookup tables of a quantized matrix.
#[derive(Clone)]
pub(crate) struct Nf4Dequantizer {
    pub state: QuantState,
    /// By the suffix of their names.
    tensors: HashMap<&'static str, RawTensor>,
}

impl Nf4Dequantizer {
    /// For a matrix with a validated `state`. `find` looks up a tensor of the matrix by its suffix.
    pub(crate) fn new(state: QuantState, mut find: impl FnMut(&str) -> Result<RawTensor>) -> Result<Self> {
        let nested = state.nested.iter().flat_map(|_| [NESTED_ABSMAX, NESTED_QUANT_MAP]);
        let suffixes = [QUANT_STATE, ABSMAX, QUANT_MAP].into_iter().chain(nested);
        let tensors = suffixes.map(|suffix| Ok((suffix, find(suffix)?))).collect::<Result<_>>()?;
        Ok(Nf4Dequantizer { state, tensors })
    }

    /// Whether both have the same scales and tables, bit for bit.
    pub(crate) fn is_same(&self, other: &Nf4Dequantizer) -> Result<bool> {
        self.tensors.iter().try_fold(self.state == other.state, |is_same, (suffix, tensor)| {
            Ok(is_same && tensor.is_same(&other.tensors[suffix])?)
        })
    }

    /// Reads a rectangle of the dequantized matrix, f32. Blocks may span rows, so its rows are read whole.
    pub(crate) fn read(&self, codes: &RawTensor, wanted: &Rectangle) -> Result<Tensor> {
        let result = Tensor::f_empty(wanted.shape(), (Kind::Float, Device::Cpu))?;
        let [_, width] = self.state.shape;
        let chunk_rows = (CHUNK / width).max(1);

        for start in wanted.rows.clone().step_by(chunk_rows as usize) {
            let count = chunk_rows.min(wanted.rows.end - start);
            let rows = self.dequantize(codes, start * width..(start + count) * width)?.view([count, width]);
            let chunk = Rectangle { rows: 0..count, columns: wanted.columns.clone() };
            result.narrow(0, start - wanted.rows.start, count).copy_(&chunk.of(&rows));
        }
        Ok(result)
    }

    /// Dequantizes a range of the flattened matrix.
    fn dequantize(&self, codes: &RawTensor, elements: Range<i64>) -> Result<Tensor> {
        let levels: Vec<f32> = read_range(&self.tensors[QUANT_MAP], 0..16)?;
        let bytes: Vec<u8> = read_range(codes, blocks_of(&elements, 2))?;
        // The high nibble comes first.
        let mut pairs =
            Vec::from_iter(bytes.iter().map(|pair| [pair >> 4, pair & 15].map(|code| levels[code as usize])));
        let values =
            &mut pairs.as_flattened_mut()[elements.start as usize % 2..][..(elements.end - elements.start) as usize];

        let block = self.state.block;
        scale_blocks(values, elements.start, block, &self.scales(blocks_of(&elements, block))?);
        Ok(Tensor::from_slice(values))
    }

    /// Reads the scales of a range of blocks.
    fn scales(&self, blocks: Range<i64>) -> Result<Vec<f32>> {
        let Some(nested) = self.state.nested else {
            return read_range(&self.tensors[ABSMAX], blocks);
        };

        let levels: Vec<f32> = read_range(&self.tensors[NESTED_QUANT_MAP], 0..256)?;
        let codes: Vec<u8> = read_range(&self.tensors[ABSMAX], blocks.clone())?;
        let outer_scales = read_range(&self.tensors[NESTED_ABSMAX], blocks_of(&blocks, nested.block))?;

        let mut scales = Vec::from_iter(codes.iter().map(|code| levels[*code as usize]));
        scale_blocks(&mut scales, blocks.start, nested.block, &outer_scales);
        Ok(scales.into_iter().map(|scale| scale + nested.offset).collect())
    }
}

/// Multiplies `values`, which begin at element `start` of a vector, by the `scales` of the blocks that they lie in.
fn scale_blocks(values: &mut [f32], start: i64, block: i64, scales: &[f32]) {
    let (first, others) = values.split_at_mut(values.len().min((block - start % block) as usize));
    for (values, scale) in std::iter::once(first).chain(others.chunks_mut(block as usize)).zip(scales) {
        values.iter_mut().for_each(|value| *value *= scale);
    }
}

/// The blocks of this size that a range of elements touches.
fn blocks_of(elements: &Range<i64>, block: i64) -> Range<i64> {
    elements.start / block..(elements.end + block - 1) / block
}

/// Reads a range of a tensor, whose bytes are taken as a vector of `T`.
fn read_range<T: Element + Copy>(tensor: &RawTensor, range: Range<i64>) -> Result<Vec<T>> {
    Ok(tensor.rectangle(T::KIND, (0, 1), &Rectangle::of_vector(range))?.view(-1).try_into()?)
}
