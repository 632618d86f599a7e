//! Paged attention over the KV cache on a CPU: output gate, QK norm, RoPE, cache write, softmax.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::layers::{AttentionOp, Indexer};
use rlhf_kernels::attention::{KvCache, PAGE, Queries, TokenSlot, attend, store};
use rlhf_kernels::norm::rms_norm_heads;
use rlhf_kernels::panel::Panels;
use rlhf_kernels::rotary::Rotary;
use tch::{Device, Kind};

use super::params::CpuParams;
use super::to_matrix;
use crate::Model;
use crate::executors::cache_layout::{CacheLayer, CacheLayout, Growth};
use crate::executors::index_cache::{IndexCache, SequencePages};
use crate::ops::attention::indexer::hidden_keys;
use crate::ops::attention::kernel_scores;
use crate::ops::rope::{decoding_tables, tables_by_token};
use crate::vision::ImageRows;

/// The KV cache, the RoPE tables and the temporaries of attention.
pub(super) struct CpuAttention {
    pub cache: KvCache,
    pub layout: CacheLayout,
    pub index_cache: Option<IndexCache>,
    /// The cache location of each token of the current pass, for each group of layers.
    places: Vec<Vec<TokenSlot>>,
    /// The log-sum-exp of the last op, if it asked for it.
    pub lse: Panels,
    rope: Vec<Rotary>,
    /// RoPE tables with one row per token of the pass, which replace `rope` if the pass has images. The `position` in
    /// `places` is then the token's row in these tables.
    rope_by_token: Option<Vec<Rotary>>,
    /// Positions that the RoPE tables cover.
    positions: usize,
    /// Queries, keys and values without the output gates.
    ungated: Panels,
    queries: Vec<f32>,
}

impl CpuAttention {
    pub fn new(model: &Model) -> CpuAttention {
        let layout = CacheLayout::new(model, PAGE);
        let shape = layout.shape;
        CpuAttention {
            layout,
            index_cache: IndexCache::new(model, PAGE, Kind::Float),
            places: vec![],
            cache: KvCache::new(shape, []),
            lse: Panels::new(shape.heads),
            rope: vec![],
            rope_by_token: None,
            positions: 0,
            ungated: Panels::new(0),
            queries: vec![],
        }
    }

    /// Allocates KV pages and extends the RoPE tables for these tokens.
    pub fn reserve(&mut self, config: &Config, places: &[TokenSlot], images: &ImageRows) {
        self.cache.update(|table| self.layout.advance(table, &Growth::of_steps(places, 1)));
        self.places = (0..self.layout.attention.len()).map(|group| self.layout.places(places, group)).collect();
        if let Some(index_cache) = &mut self.index_cache {
            index_cache.advance(self.cache.table(), places);
        }

        self.rope_by_token = if images.is_empty() {
            None
        } else {
            for (row, place) in self.places.iter_mut().flat_map(|group| group.iter_mut().enumerate()) {
                place.position = row;
            }
            let positions = Vec::from_iter(places.iter().map(|place| place.position as i64));
            Some(tables_by_token(config, &positions, images))
        };

        for place in places {
            if place.position >= self.positions {
                self.positions = (place.position + 1).next_power_of_two();
                self.rope = decoding_tables(config, self.positions);
            }
        }
    }

    /// Runs the indexer of attention op number `layer`, and returns [`Queries::hidden_keys`].
    pub fn hidden_keys(&self, indexer: &Indexer, layer: usize, index_values: &Panels) -> Vec<Vec<bool>> {
        let index_cache = self.index_cache.as_ref().expect("layers with an indexer have its cache");
        let index_values = to_matrix(index_values);
        index_cache.store(layer, &index_values);

        let of_token = |(row, place): (i64, &TokenSlot)| {
            if !indexer.is_sparse(place.sequence_len()) {
                return vec![];
            }
            let pooled = index_cache.keys(layer, &SequencePages::new(self.cache.table(), &[*place], Device::Cpu));
            // The copy gives every row the same alignment, and so the same rounding in any batch.
            let query = index_values.get(row).copy().view([1, 1, -1]);
            let is_hidden = hidden_keys(indexer, &query, &pooled, place.sequence_len() as i64);
            Vec::try_from(is_hidden.view(-1)).expect("a vector of booleans")
        };
        (0..).zip(&self.places[0]).map(of_token).collect()
    }

    /// Runs attention op number `layer` on the reserved tokens. It may overwrite `projected`.
    pub fn forward(
        &mut self,
        op: &AttentionOp,
        params: &CpuParams,
        layer: usize,
        projected: &mut Panels,
        hidden_keys: &[Vec<bool>],
        out: &mut Panels,
    ) {
        let CacheLayer { group, index: layer, .. } = self.layout.layers[layer];
        let places = &self.places[group];
        let dim = op.shape.dim;
        let queries = op.shape.queries();

        // A gated projection is laid out as `q0 gate0 q1 gate1 … keys values`. This maps a feature of the ungated
        // layout `q0 q1 … keys values` to that one, by skipping the gates before it.
        let projected_index = |feature: usize| feature + (feature / dim * dim).min(queries);
        let qkv = if op.is_gated {
            self.ungated.widen(op.shape.qkv());
            self.ungated.resize(projected.rows());
            for panel in 0..projected.panels() {
                for (feature, to) in self.ungated.panel_mut(panel).iter_mut().enumerate() {
                    *to = projected.panel(panel)[projected_index(feature)];
                }
            }
            &mut self.ungated
        } else {
            &mut *projected
        };

        let columns = [(0, queries), (queries, op.shape.keys())];
        for (norm, (first, width)) in op.qk_norm.iter().flatten().zip(columns) {
            let weight = params.vector(norm.weight);
            let eps = norm.rule.eps as f32;
            rms_norm_heads(qkv, first, width / norm.width, weight, eps);
        }

        let rope = op.rope.map(|index| &self.rope_by_token.as_ref().unwrap_or(&self.rope)[index]);
        let cache = self.cache.reshaped(self.layout.group_shapes[group]);
        store(cache, layer, qkv, places, rope, &mut self.queries);

        let lse = op.lse.map(|_| &mut self.lse);
        let scores = kernel_scores(&op.shape);
        attend(cache, layer, Queries { values: &self.queries, hidden_keys }, places, &scores, out, lse);

        if op.is_gated {
            for panel in 0..out.panels() {
                for (feature, out) in out.panel_mut(panel).iter_mut().enumerate() {
                    let gates = projected.panel(panel)[projected_index(feature) + dim].0;
                    out.0.iter_mut().zip(gates).for_each(|(x, gate)| *x /= 1.0 + (-gate).exp());
                }
            }
        }
    }
}
