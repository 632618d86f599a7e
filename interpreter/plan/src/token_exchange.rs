//! The chunks in which expert-parallel GPUs exchange a layer's tokens: one chunk travels while the experts compute another.
//!
//! CPUs take no chunks, since they communicate and compute on the same cores. Nor do experts in NF4, which every chunk would dequantise again.

/// The cost of a chunk's additional kernels, as the bytes that NVLink moves to the experts and back in their time.
pub const CHUNK_COST: usize = 16 << 20;

/// Maximum number of chunks. The first dispatch and the last return stay exposed, which is then a quarter of the bytes.
const MAX_CHUNKS: usize = 4;

/// The number of chunks where the largest sender has `bytes`. With n of them `bytes / n` stay exposed, at a cost of `n · chunk_cost`;
/// the square root minimises the sum.
pub fn chunks(bytes: usize, chunk_cost: usize) -> usize {
    (bytes / chunk_cost).isqrt().clamp(1, MAX_CHUNKS)
}
