//! The keys and values of each attention layer: the shape of their heads, and the layer that computes them.

use std::ops::Range;

use crate::fields::Fields;
use crate::{Config, Error, Result};

/// The KV heads of a layer. Its query heads have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KvHeads {
    pub count: usize,
    pub dim: usize,
}

/// A value for the layers with full attention, and one for those with a sliding window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByAttention<T> {
    pub full: T,
    pub windowed: T,
}

/// Cross-layer KV sharing: the last layers attend to the keys and values of an earlier layer with the same window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedKv {
    /// The first layer without keys and values of its own.
    pub first_layer: usize,
    /// The last earlier layer of each kind, where a later layer reads it.
    sources: ByAttention<Option<usize>>,
}

impl<T> ByAttention<T> {
    /// The value for a layer with this window.
    pub fn of(self, window: Option<usize>) -> T {
        if window.is_some() { self.windowed } else { self.full }
    }

    pub fn both(self) -> [T; 2] {
        [self.full, self.windowed]
    }
}

impl SharedKv {
    pub(crate) fn read(fields: &Fields, windows: &[Option<usize>]) -> Result<Option<SharedKv>> {
        let key = "num_kv_shared_layers";
        let count = fields.count_or_zero(key, 0)?;
        if count == 0 {
            return Ok(None);
        }

        let first_layer = windows.len().saturating_sub(count);
        let mut sources = ByAttention { full: None, windowed: None };
        for (layer, window) in windows.iter().enumerate().skip(first_layer) {
            let source = if window.is_some() { &mut sources.windowed } else { &mut sources.full };
            *source = source.or_else(|| windows[..first_layer].iter().rposition(|earlier| earlier == window));
            if source.is_none() {
                let message = format!("`{key}` is {count}, which leaves layer {layer} no earlier layer of its type");
                return Err(Error::new(message));
            }
        }
        Ok(Some(SharedKv { first_layer, sources }))
    }
}

impl Config {
    /// The KV heads of a layer.
    pub fn kv_heads_of(&self, layer: usize) -> KvHeads {
        self.kv_heads_by_kind().of(self.windows[layer])
    }

    /// The KV heads of the layers with full attention, and of those with a sliding window.
    pub fn kv_heads_by_kind(&self) -> ByAttention<KvHeads> {
        let windowed = KvHeads { count: self.kv_heads, dim: self.head_dim };
        ByAttention { full: self.full_attention_heads.unwrap_or(windowed), windowed }
    }

    /// The earlier layer whose keys and values a layer reads, if it has none of its own.
    pub fn kv_source(&self, layer: usize) -> Option<usize> {
        let shared = self.shared_kv.filter(|shared| layer >= shared.first_layer)?;
        shared.sources.of(self.windows[layer])
    }

    /// Whether later layers read the keys and values of this one.
    pub(crate) fn is_kv_source(&self, layer: usize) -> bool {
        self.shared_kv.is_some_and(|shared| shared.sources.both().contains(&Some(layer)))
    }

    /// Counts those of `layers` that have keys and values of their own in the KV cache.
    pub fn cached_layers(&self, layers: Range<usize>) -> ByAttention<usize> {
        let cached = layers.filter(|layer| self.delta(*layer).is_none() && self.kv_source(*layer).is_none());
        let windowed = cached.clone().filter(|layer| self.windows[*layer].is_some()).count();
        ByAttention { full: cached.count() - windowed, windowed }
    }

    /// Whether a tensor would compute the keys or values of a layer that reads another's. Published checkpoints store
    /// such tensors, and transformers ignores them.
    pub fn is_unused_kv_tensor(&self, tensor: &str) -> bool {
        let Some(shared) = self.shared_kv else { return false };
        if self.composite.is_some_and(|class| class.is_other(tensor)) {
            return false;
        }

        let parts = Vec::from_iter(tensor.split('.'));
        parts.windows(4).any(|parts| match parts {
            ["layers", layer, "self_attn", "k_proj" | "v_proj" | "k_norm"] => {
                layer.parse().is_ok_and(|layer| (shared.first_layer..self.layers).contains(&layer))
            }
            _ => false,
        })
    }
}
