//! The CPU's paged KV cache, laid out so that both products of attention use one microkernel.

use super::PageTable;
use crate::panel::{LANES, Lanes};

/// Positions per page.
pub const PAGE: usize = 2 * LANES;

/// The KV cache of many sequences ("slots"), for all layers and KV heads.
///
/// A page holds, for each layer and head, keys as panels of sixteen positions, `[PAGE/16][dim]` lanes, and then values
/// as panels of sixteen elements, `[dim/16][PAGE]` lanes. A page is allocated when no released one is left.
#[derive(Debug)]
pub struct KvCache {
    pub(super) shape: AttentionShape,
    /// The size of a page, in [`Lanes`].
    page_len: usize,
    pub(super) table: PageTable,
    pub(super) pages: Vec<Vec<Lanes>>,
}

/// A model's attention dimensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttentionShape {
    /// Decoder layers.
    pub layers: usize,
    /// Query heads.
    pub heads: usize,
    /// KV heads; `heads` is a multiple.
    pub kv_heads: usize,
    /// Head size.
    pub dim: usize,
}

impl AttentionShape {
    /// Query heads per KV head (GQA).
    pub fn group_size(&self) -> usize {
        self.heads / self.kv_heads
    }

    pub(super) fn value_panel_count(&self) -> usize {
        self.dim.div_ceil(LANES)
    }

    fn page_len(&self) -> usize {
        let (after_last_layer, _) = self.within_page(self.layers, 0);
        after_last_layer
    }

    /// Offsets of a head's keys and of its values within a page, in [`Lanes`].
    pub(super) fn within_page(&self, layer: usize, head: usize) -> (usize, usize) {
        let keys = PAGE / LANES * self.dim;
        let first = (layer * self.kv_heads + head) * (keys + PAGE * self.value_panel_count());
        (first, first + keys)
    }
}

impl KvCache {
    /// Reserves `capacities[i]` positions in slot `i`; other slots are empty.
    pub fn new(shape: AttentionShape, capacities: impl IntoIterator<Item = usize>) -> Self {
        let mut cache = KvCache { shape, page_len: shape.page_len(), table: PageTable::new(PAGE), pages: vec![] };
        for (slot, positions) in capacities.into_iter().enumerate() {
            cache.reserve(slot, positions);
        }
        cache
    }

    /// The cache as one of layers with this shape. Slots of different shapes can share it, if each is always read with its own.
    pub fn reshaped(&mut self, shape: AttentionShape) -> &mut KvCache {
        if shape.page_len() > self.page_len {
            self.page_len = shape.page_len();
            self.pages.iter_mut().for_each(|page| page.resize(self.page_len, Lanes::ZERO));
        }
        self.shape = shape;
        self
    }

    /// Allocates pages for `positions` positions in a slot.
    pub fn reserve(&mut self, slot: usize, positions: usize) {
        self.update(|table| table.reserve(slot, positions));
    }

    /// Changes the page table, and allocates the pages that it then needs.
    pub fn update(&mut self, change: impl FnOnce(&mut PageTable)) {
        change(&mut self.table);
        self.pages.resize_with(self.table.count(), || vec![Lanes::ZERO; self.page_len]);
    }

    /// Copies the keys and values of the first `positions` of slot `from` to the empty slot `to`.
    pub fn copy(&mut self, from: usize, to: usize, positions: usize) {
        self.reserve(to, positions);
        for position in (0..positions).step_by(PAGE) {
            let pages = [from, to].map(|slot| self.table.page(slot, position));
            let [from, to] = self.pages.get_disjoint_mut(pages).expect("two slots share a page");
            to.copy_from_slice(from);
        }
    }

    /// Returns a slot's pages to the free list.
    pub fn release(&mut self, slot: usize) {
        self.table.release(slot);
    }

    /// The page table.
    pub fn table(&self) -> &PageTable {
        &self.table
    }

    /// The page that holds a position of a slot.
    #[inline]
    pub(super) fn page(&self, slot: usize, position: usize) -> &[Lanes] {
        &self.pages[self.table.page(slot, position)]
    }
}
