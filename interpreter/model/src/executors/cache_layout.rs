//! Where each of a rank's attention layers keeps its keys and values in the paged KV cache.
//!
//! Layers with a sliding window free their old pages, and layers with full attention do not, so they cannot share a
//! page table. The layers are therefore divided into [groups](LayerGroups) with the same kind of attention, and a page
//! holds tokens for the layers of one group.
//!
//! A *slot* is an entry of the page table. The scheduler gives each sequence one slot, which this file maps to one
//! kernel slot per group: with two groups, sequence 3 has the kernel slots 6 and 7.
//!
//! On a GPU, each layer of a group has a tensor of keys and one of values. Layers that are narrower than the
//! [cache](CacheWidth) share a tensor, of whose heads each has a *part*.

use std::borrow::Cow;
use std::ops::Range;

use rlhf_checkpoint::layers::{AttentionConfig, AttentionOp};
use rlhf_kernels::attention::gpu::PagedLayout;
use rlhf_kernels::attention::{AttentionShape, PageTable, Prefix, TokenSlot};
use rlhf_plan::kv_cache::{CacheWidth, CachedLayers, LayerGroups};
use rlhf_plan::layout::part;

use crate::Model;
use crate::ops::attention::kernel_shape;

/// The local attention layers by group.
#[derive(Debug)]
pub struct CacheLayout {
    /// The page counts on which all pipeline stages agree.
    pub groups: LayerGroups,
    /// The sizes of a GPU's tensors.
    pub shape: AttentionShape,
    /// The attention of each local group.
    pub attention: Vec<AttentionConfig>,
    /// The layers and heads of each local group, as the cache holds them.
    pub group_shapes: Vec<AttentionShape>,
    /// The distinct pairs of a group and a part. A GPU has tables of addresses for each.
    pub views: Vec<CacheView>,
    /// The place of each attention op, in the order of execution.
    pub layers: Vec<CacheLayer>,
}

/// The place of an attention op in the KV cache.
#[derive(Clone, Copy, Debug)]
pub struct CacheLayer {
    pub group: usize,
    /// The index within the group.
    pub index: usize,
    /// The index among a GPU's tensors.
    pub tensor: usize,
    /// The index into [`CacheLayout::views`].
    pub view: usize,
}

/// The layers of a group that have the same part of their tensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheView {
    pub group: usize,
    part: usize,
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
        let width = model.cache_width();
        let empty = AttentionShape { layers: 0, heads: 1, kv_heads: 1, dim: 4 };
        let mut shape = model.attention_ops().next().map_or(empty, |op| kernel_shape(&op.cached().shape));
        if model.config.full_attention_heads.is_some() {
            let kv_heads = width.elements / shape.dim;
            shape = AttentionShape { kv_heads, heads: kv_heads * shape.group_size(), ..shape };
        }

        let groups = model.layer_groups(page);
        let mut layout =
            CacheLayout { groups, shape, attention: vec![], group_shapes: vec![], views: vec![], layers: vec![] };
        for op in model.attention_ops() {
            let layer = match op.kv_source {
                // Such a model has one stage, and attention in every layer. The op writes the same keys and values again.
                Some(source) => layout.layers[source],
                None => layout.add(op, width.layers.of(op.shape.window)),
            };
            layout.layers.push(layer);
        }
        layout
    }

    /// Finds a place for an op, of whose kind `parts` fit in a tensor. It joins the latest group with the same attention,
    /// unless that group is full.
    fn add(&mut self, op: &AttentionOp, parts: usize) -> CacheLayer {
        let latest = self.attention.iter().rposition(|attention| *attention == op.shape);
        let has_space = |group: &usize| self.group_shapes[*group].layers < self.groups.size * parts;
        let group = latest.filter(has_space).unwrap_or_else(|| {
            self.attention.push(op.shape);
            self.group_shapes.push(AttentionShape { layers: 0, ..kernel_shape(&op.cached().shape) });
            self.attention.len() - 1
        });

        let index = self.group_shapes[group].layers;
        let tensor = index / parts;
        self.group_shapes[group].layers += 1;
        self.shape.layers = self.shape.layers.max(tensor + 1);

        let view = CacheView { group, part: index % parts };
        let view = self.views.iter().position(|known| *known == view).unwrap_or_else(|| {
            self.views.push(view);
            self.views.len() - 1
        });
        CacheLayer { group, index, tensor, view }
    }

    /// The addresses of a view's keys and values in a GPU's tensors.
    pub fn addresses<'s>(&self, slots: &'s PagedLayout, view: CacheView) -> Cow<'s, PagedLayout> {
        slots.of_part(self.group_shapes[view.group], view.part)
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
        let count_by_kind = |layers| self.cache_width().pack(config.cached_layers(layers));
        let by_stage = Vec::from_iter((0..stages).map(|stage| count_by_kind(part(config.layers, stages, stage))));

        let layers = CachedLayers {
            per_token: count_by_kind(0..config.layers).both().iter().sum::<usize>().div_ceil(stages),
            full: by_stage.iter().map(|layers| layers.full).max().unwrap_or(0),
            windowed: by_stage.iter().map(|layers| layers.windowed).max().unwrap_or(0),
            window: config.windows.iter().copied().flatten().max().unwrap_or(0),
        };
        LayerGroups::new(layers, page)
    }

    fn cache_width(&self) -> CacheWidth {
        CacheWidth::new(self.config.kv_heads_by_kind(), self.shard.tp.count)
    }
}
