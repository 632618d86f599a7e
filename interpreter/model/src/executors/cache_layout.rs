//! Where each of a rank's attention layers keeps its keys and values in the paged KV cache.
//!
//! Layers with a sliding window free their old pages, and layers with full attention do not, so they cannot share a
//! page table. The layers are therefore divided into [groups](LayerGroups) with the same kind of attention, and a page
//! holds tokens for the layers of one group.
//!
//! A *slot* is an entry of the page table. The scheduler gives each sequence one slot, which this file maps to one
//! kernel slot per group: with two groups, sequence 3 has the kernel slots 6 and 7.

use std::ops::Range;

use rlhf_checkpoint::layers::AttentionConfig;
use rlhf_kernels::attention::{AttentionShape, PageTable, Prefix, TokenSlot};
use rlhf_plan::kv_cache::{CachedLayers, LayerGroups};
use rlhf_plan::layout::part;

use crate::Model;
use crate::ops::attention::kernel_shape;

/// The local attention layers by group.
#[derive(Debug)]
pub struct CacheLayout {
    /// The page counts on which all pipeline stages agree.
    pub groups: LayerGroups,
    /// The sizes of the cache as the kernels see it. All attention ops of a model have the same heads.
    pub shape: AttentionShape,
    /// The attention of each local group.
    pub attention: Vec<AttentionConfig>,
    /// The place of each attention op, in the order of execution.
    pub layers: Vec<CacheLayer>,
}

/// The place of an attention op in the KV cache.
#[derive(Clone, Copy, Debug)]
pub struct CacheLayer {
    pub group: usize,
    /// The index within the group.
    pub index: usize,
}

/// The positions that a pass adds to a sequence.
#[derive(Clone, Debug)]
pub struct Growth {
    pub slot: usize,
    pub positions: Range<usize>,
    /// Whether the sequence is a response, which releases the pages behind its window.
    pub is_response: bool,
}

impl Growth {
    /// The positions that each sequence gains in `steps` decode steps. `places` locates each token of the first step,
    /// and the tokens of a sequence are adjacent. Every further step adds one token.
    pub fn of_steps(places: &[TokenSlot], steps: usize) -> Vec<Growth> {
        let growth = |rows: &[TokenSlot]| {
            // `own.len` includes the row's new token.
            let start = rows[0].own.len - 1;
            Growth {
                slot: rows[0].own.slot,
                positions: start..start + rows.len() + steps - 1,
                is_response: rows[0].context.is_some(),
            }
        };
        places.chunk_by(|a, b| a.own.slot == b.own.slot).map(growth).collect()
    }
}

impl CacheLayout {
    /// The layout of a model's shard in pages of `page` tokens.
    pub fn new(model: &Model, page: usize) -> CacheLayout {
        let groups = model.layer_groups(page);

        // A layer joins the latest group with the same attention, unless that group is full.
        let mut attention: Vec<AttentionConfig> = vec![];
        let mut layers: Vec<CacheLayer> = vec![];
        for op in model.attention_ops() {
            let previous = layers.iter().rfind(|layer| attention[layer.group] == op.shape);
            layers.push(match previous.filter(|layer| layer.index + 1 < groups.size) {
                Some(layer) => CacheLayer { index: layer.index + 1, ..*layer },
                None => {
                    attention.push(op.shape);
                    CacheLayer { group: attention.len() - 1, index: 0 }
                }
            });
        }

        let empty = AttentionShape { layers: 0, heads: 1, kv_heads: 1, dim: 4 };
        let shape = AttentionShape {
            layers: layers.iter().map(|layer| layer.index + 1).max().unwrap_or(0),
            ..model.attention_ops().next().map_or(empty, |op| kernel_shape(&op.cached().shape))
        };
        CacheLayout { groups, shape, attention, layers }
    }

    /// The kernels' slots of a sequence, by group.
    pub fn slots(&self, sequence: usize) -> Range<usize> {
        sequence * self.attention.len()..(sequence + 1) * self.attention.len()
    }

    /// Translates the scheduler's slots in `places` to the kernel slots of a group of layers.
    pub fn places(&self, places: &[TokenSlot], group: usize) -> Vec<TokenSlot> {
        let span = |span: Prefix| Prefix { slot: self.slots(span.slot).start + group, ..span };
        places
            .iter()
            .map(|place| TokenSlot { context: place.context.map(span), own: span(place.own), ..*place })
            .collect()
    }

    /// Releases the pages that the windows have passed, and then reserves those of the new positions.
    pub fn advance(&self, table: &mut PageTable, sequences: &[Growth]) {
        for growth in sequences.iter().filter(|growth| growth.is_response) {
            for (slot, _) in self.slots(growth.slot).zip(&self.attention).filter(|(_, shape)| shape.window.is_some()) {
                table.release_before(slot, self.groups.window_start(growth.positions.start));
            }
        }
        for growth in sequences {
            self.slots(growth.slot).for_each(|slot| table.reserve(slot, growth.positions.end));
        }
    }

    /// The capacity of the pages in use, in tokens that every layer keeps.
    pub fn allocated_tokens(&self, table: &PageTable) -> usize {
        self.groups.capacity_of(table.held() / table.size())
    }
}

impl Model {
    /// The groups of the KV cache for pages of `page` tokens; equal on all ranks of a replica.
    pub(crate) fn layer_groups(&self, page: usize) -> LayerGroups {
        let config = &self.config;
        let stages = self.shard.pp.count;
        let windows = |layers: Range<usize>| layers.filter(|i| config.delta(*i).is_none()).map(|i| config.windows[i]);
        let max_per_stage = |is_of_kind: fn(&Option<usize>) -> bool| {
            let counts =
                (0..stages).map(|stage| windows(part(config.layers, stages, stage)).filter(is_of_kind).count());
            counts.max().unwrap_or(0)
        };

        let layers = CachedLayers {
            per_token: windows(0..config.layers).count().div_ceil(stages),
            full: max_per_stage(Option::is_none),
            windowed: max_per_stage(Option::is_some),
            window: windows(0..config.layers).flatten().max().unwrap_or(0),
        };
        LayerGroups::new(layers, page)
    }
}
