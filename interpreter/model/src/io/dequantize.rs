//! Dequantization of FP8 and MXFP4 tensors, one rectangle at a time.
//!
//! An element is its code's value times its block's scale, computed in f32 as transformers does. The caller rounds it to the
//! model's dtype.

use std::sync::LazyLock;

use safetensors::tensor::Dtype as Stored;
use tch::{Device, Kind, Tensor};

use crate::fault::{Fault, Result};
use crate::io::rectangle::Rectangle;
use crate::io::tensor_file::RawTensor;

/// Elements that are dequantized at a time; bounds the memory beside the result.
pub(super) const CHUNK: i64 = 1 << 20;

/// Elements of an MXFP4 block.
const MX_BLOCK: i64 = 32;

/// Values of the E2M1 codes (OCP Microscaling Formats 1.0).
const E2M1: [f32; 16] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0];

/// Values of the E4M3 codes, `torch.float8_e4m3fn`: exponent bias 7, subnormals, one NaN per sign and no infinity.
static E4M3: LazyLock<[f32; 256]> = LazyLock::new(|| {
    std::array::from_fn(|code| {
        let magnitude = match ((code >> 3 & 15) as i32, code & 7) {
            (15, 7) => f32::NAN,
            (0, mantissa) => mantissa as f32 / 512.0,
            (exponent, mantissa) => (8 + mantissa) as f32 * 2f32.powi(exponent - 10),
        };
        if code < 128 { magnitude } else { -magnitude }
    })
});

#[derive(Clone, Copy, PartialEq)]
enum CodeFormat {
    /// One byte per element.
    Fp8,
    /// Two elements per byte, the low nibble first. The dequantized matrix is the transpose of the stored one.
    Mxfp4,
}

/// The scales of a quantized tensor, which is a stack of matrices, and the layout of its codes.
#[derive(Clone)]
pub(crate) struct Dequantizer {
    pub scales: RawTensor,
    /// Shape of the dequantized tensor.
    pub shape: Vec<i64>,
    format: CodeFormat,
    /// Rows and columns of a stored matrix, in elements.
    matrix: [i64; 2],
    /// Rows and columns that share a scale.
    block: [i64; 2],
    /// The number of scales per matrix of the stack, or 0 if all matrices share the same scales.
    stride: i64,
}

impl Dequantizer {
    /// For E4M3 `codes` `[…, rows, columns]`. Each of the two axes has one scale, one per element, or one per `block`.
    pub(crate) fn fp8(codes: &RawTensor, scales: RawTensor, block: [usize; 2]) -> Result<Self> {
        let shape = codes.shape();
        let mut grid = scales.shape();
        // A per-tensor scale may be a scalar, and per-channel or per-expert scales a vector.
        grid.resize(grid.len().max(shape.len()), 1);

        // The block size that divides an axis of `len` elements into `count` blocks: the configured size, the entire
        // axis, or 1.
        let block_along = |len: i64, count: i64, block: usize| {
            let sizes = [block as i64, len.max(1), 1];
            sizes.into_iter().find(|size| (len + size - 1) / size == count)
        };
        let layout = || {
            let (stack, &[rows, columns]) = shape.split_last_chunk()?;
            let (grid_stack, &[grid_rows, grid_columns]) = grid.split_last_chunk()?;
            let stride = if grid_stack == stack {
                grid_rows * grid_columns
            } else if grid_stack.iter().all(|len| *len == 1) {
                0
            } else {
                return None;
            };
            let block = [block_along(rows, grid_rows, block[0])?, block_along(columns, grid_columns, block[1])?];
            Some(([rows, columns], block, stride))
        };

        let (matrix, block, stride) = layout().ok_or_else(|| {
            let help = format!(
                "FP8 has a scale per tensor, per channel or per block of {block:?}, the size in `quantization_config`"
            );
            mismatch(codes, &scales).help(help)
        })?;
        Ok(Dequantizer { scales, shape, format: CodeFormat::Fp8, matrix, block, stride })
    }

    /// For `codes` `[experts, out, in / 32, 16]` and `scales` `[experts, out, in / 32]`, which give `[experts, in, out]`.
    pub(crate) fn mxfp4(codes: &RawTensor, scales: RawTensor) -> Result<Self> {
        match codes.shape()[..] {
            [experts, rows, blocks, 16] if scales.shape() == [experts, rows, blocks] => Ok(Dequantizer {
                scales,
                shape: vec![experts, blocks * MX_BLOCK, rows],
                format: CodeFormat::Mxfp4,
                matrix: [rows, blocks * MX_BLOCK],
                block: [1, MX_BLOCK],
                stride: rows * blocks,
            }),
            _ => Err(mismatch(codes, &scales)
                .help("MXFP4 has blocks [experts, out, in / 32, 16] and scales [experts, out, in / 32]")),
        }
    }

    /// Reads a rectangle of the dequantized tensor, f32, with the rows of all its matrices numbered consecutively. Reads no codes
    /// or scales outside the rectangle.
    pub(crate) fn read(&self, codes: &RawTensor, wanted: &Rectangle) -> Result<Tensor> {
        let result = Tensor::f_empty(wanted.shape(), (Kind::Float, Device::Cpu))?;
        let height = self.shape[self.shape.len() - 2];
        let mut row = wanted.rows.start;
        while row < wanted.rows.end && wanted.area() > 0 {
            let matrix = row / height;
            let top = row % height;
            let count = (height - top).min(wanted.rows.end - row);
            let rows = top..top + count;
            let columns = wanted.columns.clone();
            let out = result.narrow(0, row - wanted.rows.start, count);
            let (rows, columns, out) = match self.format {
                CodeFormat::Fp8 => (rows, columns, out),
                CodeFormat::Mxfp4 => (columns, rows, out.tr()),
            };

            let chunk_rows = (CHUNK / out.size()[1]).max(1);
            for start in rows.clone().step_by(chunk_rows as usize) {
                let chunk = Rectangle { rows: start..rows.end.min(start + chunk_rows), columns: columns.clone() };
                out.narrow(0, start - rows.start, chunk.shape()[0]).copy_(&self.dequantize(codes, matrix, &chunk)?);
            }
            row += count;
        }
        Ok(result)
    }

    /// Dequantizes a rectangle of one stored matrix.
    fn dequantize(&self, codes: &RawTensor, matrix: i64, wanted: &Rectangle) -> Result<Tensor> {
        let [rows, columns] = self.matrix;
        let [block_rows, block_columns] = self.block;
        let per_byte = match self.format {
            CodeFormat::Fp8 => 1,
            CodeFormat::Mxfp4 => 2,
        };
        let bytes = wanted.in_blocks([1, per_byte]);
        let row_bytes = columns / per_byte;
        let code_bytes = codes.rectangle(Kind::Uint8, (matrix * rows * row_bytes, row_bytes), &bytes)?;
        let code_bytes = Vec::<u8>::try_from(code_bytes.view(-1))?;

        let table = &*E4M3;
        let mut values: Vec<f32> = match self.format {
            CodeFormat::Fp8 => code_bytes.iter().map(|code| table[*code as usize]).collect(),
            CodeFormat::Mxfp4 => {
                code_bytes.iter().flat_map(|pair| [pair & 15, pair >> 4].map(|code| E2M1[code as usize])).collect()
            }
        };

        let blocks = wanted.in_blocks(self.block);
        let scales = self.read_scales(matrix, &blocks)?;
        // MXFP4 may have decoded one more column on either side.
        let left = bytes.columns.start * per_byte;
        let width = bytes.shape()[1] * per_byte;
        for (row, values) in wanted.rows.clone().zip(values.chunks_mut(width as usize)) {
            let first = (row / block_rows - blocks.rows.start) * blocks.shape()[1];
            for (block, scale) in blocks.columns.clone().zip(&scales[first as usize..]) {
                let edge = |block: i64| (block * block_columns - left).clamp(0, width) as usize;
                values[edge(block)..edge(block + 1)].iter_mut().for_each(|value| *value *= scale);
            }
        }

        let values = Tensor::from_slice(&values).view([-1, width]);
        Ok(values.narrow(1, wanted.columns.start - left, wanted.shape()[1]))
    }

    /// Reads the scales of some blocks of a matrix, row-major. A scale of one byte is an E8M0 exponent with bias 127.
    fn read_scales(&self, matrix: i64, blocks: &Rectangle) -> Result<Vec<f32>> {
        let scales_per_row = Rectangle::whole(&self.matrix).in_blocks(self.block).columns.end;
        let read = |kind| self.scales.rectangle(kind, (matrix * self.stride, scales_per_row), blocks);
        let scales = match self.scales.dtype() {
            Stored::U8 | Stored::F8_E8M0 => (read(Kind::Uint8)?.to_kind(Kind::Double) - 127).exp2(),
            _ => read(self.scales.float_kind()?)?,
        };
        Ok(scales.to_kind(Kind::Float).view(-1).try_into()?)
    }
}

fn mismatch(codes: &RawTensor, scales: &RawTensor) -> Fault {
    Fault::new(format!(
        "tensor {codes} has shape {:?}, which does not fit its scales `{}` of shape {:?}",
        codes.shape(),
        scales.name,
        scales.shape()
    ))
}
