//! The chunks in which expert-parallel GPUs exchange a layer's tokens: one chunk travels while the experts compute another.

/// The overhead of one more chunk, expressed in bytes: its additional kernels take as long as sending this many bytes
/// to the experts and back over NVLink.
pub const CHUNK_COST: usize = 16 << 20;

/// Maximum number of chunks. Sending the first chunk and returning the last are *exposed*: no computation overlaps
/// them. With four chunks that is a quarter of the traffic.
const MAX_CHUNKS: usize = 4;

/// The settings that decide into how many chunks an exchange is divided.
#[derive(Clone, Copy, Debug)]
pub struct Chunking {
    /// CPUs take no chunks, since they communicate and compute on the same cores.
    pub is_on_gpu: bool,
    /// Experts in NF4 take no chunks, since every chunk would dequantise them again.
    pub has_nf4_experts: bool,
    /// [`CHUNK_COST`], or less in tests.
    pub chunk_cost: usize,
}

impl Chunking {
    /// The number of chunks. `bytes` returns the most bytes that any rank sends. It is called only if needed, since it
    /// may run a collective.
    pub fn chunks(self, bytes: impl FnOnce() -> usize) -> usize {
        if !self.is_on_gpu || self.has_nf4_experts {
            return 1;
        }
        // With n chunks `bytes / n` stay exposed, at a cost of `n · chunk_cost`. The square root minimises the sum.
        (bytes() / self.chunk_cost).isqrt().clamp(1, MAX_CHUNKS)
    }
}
