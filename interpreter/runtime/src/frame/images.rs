//! The images of responses as i64 words, for other ranks: each image's length, then its encoded bytes.

use std::collections::BTreeSet;

use rlhf_image::{ImageId, store};

use crate::fault::Result;

const WORD: usize = size_of::<i64>();

/// The words that [`pack`] appends.
pub(super) fn packed_len(images: BTreeSet<ImageId>) -> Result<usize> {
    images.into_iter().map(|id| Ok(1 + store::get(id)?.len.div_ceil(WORD))).sum()
}

pub(super) fn pack(images: BTreeSet<ImageId>, bytes: &mut Vec<u8>) -> Result<()> {
    for id in images {
        let image = store::get(id)?.bytes()?;
        bytes.extend((image.len() as u64).to_le_bytes());
        bytes.extend_from_slice(&image);
        bytes.resize(bytes.len().next_multiple_of(WORD), 0);
    }
    Ok(())
}

/// Adds packed images to this rank's store.
pub(super) fn unpack(mut bytes: &[u8]) {
    while let Some((len, rest)) = bytes.split_first_chunk()
        && let len @ 1.. = u64::from_le_bytes(*len) as usize
        && let Some(image) = rest.get(..len)
    {
        store::add_received(image);
        bytes = &rest[len.next_multiple_of(WORD)..];
    }
}
