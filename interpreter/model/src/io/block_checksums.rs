//! CRC-32 of each block of a stored tensor, so that a reader of a part of it verifies that part alone.

use std::io;
use std::sync::{Mutex, PoisonError};

/// Bytes of a block. This is part of format 5.
pub const BLOCK_BYTES: usize = 1 << 20;

/// A reader that verifies a tensor's blocks against their checksums. It caches the last block, because a range of
/// columns is read row by row, and consecutive rows mostly lie in the same block.
pub struct VerifiedBlocks {
    checksums: Vec<u32>,
    tensor_bytes: usize,
    last: Mutex<Block>,
}

#[derive(Default)]
struct Block {
    number: Option<usize>,
    bytes: Vec<u8>,
}

pub fn block_checksums(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(BLOCK_BYTES).map(crc32fast::hash).collect()
}

impl VerifiedBlocks {
    pub fn new(checksums: Vec<u32>, tensor_bytes: usize) -> VerifiedBlocks {
        VerifiedBlocks { checksums, tensor_bytes, last: Mutex::default() }
    }

    /// Fills `bytes` from offset `from` of the tensor, verifying each block. `read` is the underlying, unverified read.
    pub fn read(
        &self,
        from: usize,
        bytes: &mut [u8],
        read: impl Fn(usize, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut block = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let end = from + bytes.len();
        for number in from / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            let start = number * BLOCK_BYTES;

            // `take` invalidates the cached block, in case reading or verifying fails.
            if block.number.take() != Some(number) {
                block.bytes.resize(BLOCK_BYTES.min(self.tensor_bytes - start), 0);
                read(start, &mut block.bytes)?;
                if self.checksums.get(number) != Some(&crc32fast::hash(&block.bytes)) {
                    return Err(io::Error::other(format!("block {number} does not match its checksum")));
                }
            }
            block.number = Some(number);

            let first = from.max(start);
            let last = end.min(start + BLOCK_BYTES);
            bytes[first - from..last - from].copy_from_slice(&block.bytes[first - start..last - start]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verified_read_fails_only_in_the_corrupt_block() {
        let mut stored = Vec::from_iter((0..3 * BLOCK_BYTES + 10).map(|at| (at % 251) as u8));
        let blocks = VerifiedBlocks::new(block_checksums(&stored), stored.len());
        stored[2 * BLOCK_BYTES + 500] ^= 1;
        let read = |from: usize| {
            let mut bytes = vec![0; 10];
            let unverified = |from: usize, bytes: &mut [u8]| io::Read::read_exact(&mut &stored[from..], bytes);
            blocks.read(from, &mut bytes, unverified).ok().map(|()| bytes)
        };

        for from in [0, BLOCK_BYTES - 3, 2 * BLOCK_BYTES - 10, 3 * BLOCK_BYTES] {
            assert_eq!(read(from).as_deref(), Some(&stored[from..from + 10]));
            assert_eq!(read(2 * BLOCK_BYTES - 9), None);
        }
    }
}
