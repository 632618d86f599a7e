//! NF4 dequantisation in libtorch's operators: the fallback of the kernels.

use tch::{Kind, Tensor};

use super::{BLOCK, BYTES, LEVELS, Nf4};

/// Rows that are dequantised at a time, which bounds the temporaries.
const ROWS: i64 = 1024;

/// Dequantises the weights into `out`, `[rows, columns]`.
pub(super) fn expand(weights: &Nf4, out: &mut Tensor) {
    let levels = Tensor::from_slice(&LEVELS).to_device(out.device());
    let skipped = weights.columns.start % BLOCK;
    let columns = weights.columns.len();

    for (blocks, mut out) in weights.blocks.split(ROWS, 0).iter().zip(out.split(ROWS, 0)) {
        // A block is an f32 scale in four bytes, then two 4-bit codes per byte, the first in the lower bits.
        let blocks = blocks.unflatten(1, [-1, BYTES as i64]);
        let scales = blocks.narrow(2, 0, 4).copy().view_dtype(Kind::Float);
        let pairs = blocks.narrow(2, 4, BLOCK as i64 / 2).to_kind(Kind::Int64);
        let codes = [pairs.bitwise_and(15), pairs.floor_divide_scalar(16)];
        let values = levels.take(&Tensor::stack(&codes, 3).flatten(2, 3)) * scales;
        out.copy_(&values.flatten(1, 2).narrow(1, skipped as i64, columns as i64));
    }
}
