//! Keys and values on a GPU, and how prompts get there.

use std::sync::Arc;

use rlhf_kernels::attention::Shape;
use tch::Tensor;

use super::network::Network;
use crate::batch::Rows;
use crate::model::{Model, Packed, Sharing};

/// Tokens of prompts that are computed at a time, where prompts allow it.
const LINES: usize = 8192;

/// The sizes of a model's attention.
pub(super) fn shape(model: &Model) -> Shape {
    let config = &model.config;
    Shape {
        layers: config.layers,
        heads: config.heads,
        kv_heads: config.kv_heads,
        dim: config.head_dim,
    }
}

impl Network<'_> {
    /// Computes prompts, each into its slot. Gives the stream after each one's last token, `[prompts, hidden]`, on the last
    /// stage.
    pub(super) fn fill(&self, prompts: &[(usize, Arc<[u32]>)]) -> Option<Tensor> {
        let (model, mut last) = (self.model, vec![]);
        let rows = Rows::unanswered(prompts.iter().map(|(_, tokens)| tokens.clone()).collect());
        for range in rows.portions(LINES) {
            let part = rows.select_prompts(range.clone());
            let packed = Packed::whole(&part, Sharing::Prompts).on(model.device());
            let places = self.places(&prompts[range]);
            let places = Tensor::from_slice(&places).to_device(model.device());
            let stream = model.shown(&packed, &mut |layer, qkv| self.put(layer, qkv, &places));
            if model.cut.is_last() {
                last.push(stream.index_select(0, &packed.last));
            }
        }
        model.cut.is_last().then(|| Tensor::cat(&last, 0))
    }

    /// Lines of `[…, dim]` for the key-value heads of each token.
    fn places(&self, prompts: &[(usize, Arc<[u32]>)]) -> Vec<i64> {
        let Shape { kv_heads, dim, .. } = shape(self.model);
        let mut places = vec![];
        for (slot, prompt) in prompts {
            for position in 0..prompt.len() {
                let line = |head| (self.slots.element(*slot, head, position) / dim) as i64;
                places.extend((0..kv_heads).map(line));
            }
        }
        places
    }

    /// Keeps the keys and values of a layer's projections, `[tokens, (heads + 2 · kv_heads) · dim]`.
    fn put(&self, layer: usize, qkv: &Tensor, places: &Tensor) {
        let Shape {
            heads,
            kv_heads,
            dim,
            ..
        } = shape(self.model);
        let dim = dim as i64;
        let (queries, own) = (heads as i64 * dim, kv_heads as i64 * dim);
        let [keys, values] = self.layers.tensors(layer);
        for (cache, from) in [(keys, queries), (values, queries + own)] {
            let lines = qkv.narrow(1, from, own).reshape([-1, dim]);
            let _ = cache.view([-1, dim]).index_copy_(0, places, &lines);
        }
    }
}
