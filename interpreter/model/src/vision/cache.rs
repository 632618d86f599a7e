//! The least-recently-used cache of a tower's outputs, in host memory.

use std::collections::HashMap;

use rlhf_image::tokens::ImageSpan;
use tch::Tensor;

use crate::fault::{Fault, Result};

const LIMIT_VARIABLE: &str = "RLHF_IMAGE_CACHE_MIB";
/// The default limit: 131,072 image tokens of Qwen3-VL-8B.
const DEFAULT_MIB: usize = 4096;

/// The outputs for the tiles of each image. The latest image stays even if it exceeds the limit.
#[derive(Debug, Default)]
pub(super) struct FeatureCache {
    entries: HashMap<ImageSpan, CachedFeatures>,
    bytes: usize,
    limit: usize,
    lookups: u64,
}

#[derive(Debug)]
struct CachedFeatures {
    tiles: Vec<Tensor>,
    bytes: usize,
    last_lookup: u64,
}

impl FeatureCache {
    pub fn from_env() -> Result<FeatureCache> {
        let mebibytes = match std::env::var(LIMIT_VARIABLE) {
            Ok(text) => text.parse().map_err(|_| {
                Fault::new(format!("{LIMIT_VARIABLE} is {text:?}"))
                    .help(format!("it is a number of MiB, by default {DEFAULT_MIB}"))
            })?,
            Err(_) => DEFAULT_MIB,
        };
        Ok(FeatureCache { limit: mebibytes.saturating_mul(1 << 20), ..FeatureCache::default() })
    }

    pub fn get_or_compute(
        &mut self,
        key: ImageSpan,
        compute: impl FnOnce() -> Result<Vec<Tensor>>,
    ) -> Result<&[Tensor]> {
        let mut entry = match self.entries.remove(&key) {
            Some(entry) => entry,
            None => {
                let tiles = compute()?;
                let bytes = tiles.iter().map(|tile| tile.numel() * tile.kind().elt_size_in_bytes()).sum();
                self.bytes += bytes;
                CachedFeatures { tiles, bytes, last_lookup: 0 }
            }
        };

        while self.bytes > self.limit
            && let Some((&oldest, CachedFeatures { bytes, .. })) =
                self.entries.iter().min_by_key(|(_, entry)| entry.last_lookup)
        {
            self.bytes -= bytes;
            self.entries.remove(&oldest);
        }

        self.lookups += 1;
        entry.last_lookup = self.lookups;
        Ok(&self.entries.entry(key).or_insert(entry).tiles)
    }
}

#[cfg(test)]
mod tests {
    use rlhf_image::ImageId;
    use rlhf_image::tokens::View;

    use super::*;

    #[test]
    fn feature_cache_evicts_the_least_recently_used_image() -> Result<()> {
        let mut cache = FeatureCache { limit: 2, ..FeatureCache::default() };
        let mut computed = vec![];
        for &name in b"abacab" {
            let span = ImageSpan { image: ImageId::of(&[name]), view: View::Grid { columns: 2 }, tokens: 4 };
            cache.get_or_compute(span, || {
                computed.push(name);
                Ok(vec![Tensor::from(name)])
            })?;
        }
        assert_eq!(computed, b"abcb");
        Ok(())
    }
}
