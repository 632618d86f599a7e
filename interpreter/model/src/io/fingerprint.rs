//! A checksum that tells a checkpoint from one that was trained further or replaced, without reading all of it.

use std::path::Path;

use rlhf_base::progress;
use rlhf_checkpoint::files;

use crate::fault::Result;
use crate::io::checkpoint_tensor::weight_paths;
use crate::io::tensor_file::SafetensorsFile;

/// Samples per checkpoint, within the bounds of [`PER_TENSOR`].
const SAMPLES: usize = 4096;
/// Minimum and maximum samples per tensor.
const PER_TENSOR: (usize, usize) = (2, 16);

/// CRC-32 of the names of all tensors of a checkpoint and its adapter, and of samples of each. It does not depend on the file that
/// holds a tensor.
pub fn fingerprint(dir: &Path, adapter: Option<&Path>) -> Result<u32> {
    let paths = weight_paths(dir)?.into_iter().chain(adapter.map(|dir| dir.join(files::ADAPTER_WEIGHTS)));
    let mut tensors = vec![];
    for path in paths {
        tensors.extend(SafetensorsFile::open(&path)?.tensors());
    }
    tensors.sort_by(|a, b| a.name.cmp(&b.name));

    let count = (SAMPLES / tensors.len().max(1)).clamp(PER_TENSOR.0, PER_TENSOR.1);
    let mut hasher = crc32fast::Hasher::new();
    for tensor in tensors {
        hasher.update(tensor.name.as_bytes());
        hasher.update(&tensor.samples(count)?);
        progress::advance();
    }
    Ok(hasher.finalize())
}
