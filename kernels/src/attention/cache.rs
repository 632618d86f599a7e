//! Keys and values of past positions, laid out so that attention is two uses of the linear layers' inner loop.

use super::Pages;
use crate::panel::{LANES, Lanes};

/// Positions of a page.
pub const PAGE: usize = 2 * LANES;

/// Keys and values of many sequences ("slots"), all layers and key-value heads.
///
/// A page holds, for each layer and head, keys as panels of sixteen positions, `[PAGE/16][dim]` lanes, and then values
/// as panels of sixteen elements, `[dim/16][PAGE]` lanes. A page is allocated when no released one is left.
#[derive(Debug)]
pub struct Cache {
    pub(super) shape: Shape,
    pub(super) table: Pages,
    pub(super) pages: Vec<Vec<Lanes>>,
}

/// Sizes of attention that all slots share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Decoder layers.
    pub layers: usize,
    /// Query heads.
    pub heads: usize,
    /// Key and value heads; `heads` is a multiple.
    pub kv_heads: usize,
    /// Elements of a head.
    pub dim: usize,
}

impl Shape {
    /// Query heads to a key-value head.
    pub fn shared(&self) -> usize {
        self.heads / self.kv_heads
    }

    pub(super) fn value_panels(&self) -> usize {
        self.dim.div_ceil(LANES)
    }

    /// The lanes of a page at which the keys of a head begin, and its values.
    pub(super) fn within_page(&self, layer: usize, head: usize) -> (usize, usize) {
        let keys = PAGE / LANES * self.dim;
        let first = (layer * self.kv_heads + head) * (keys + PAGE * self.value_panels());
        (first, first + keys)
    }
}

impl Cache {
    /// One slot for each of `capacities` positions; others are empty.
    pub fn new(shape: Shape, capacities: impl IntoIterator<Item = usize>) -> Self {
        let mut cache = Cache {
            shape,
            table: Pages::new(PAGE),
            pages: vec![],
        };
        for (slot, positions) in capacities.into_iter().enumerate() {
            cache.reserve(slot, positions);
        }
        cache
    }

    /// Makes room for so many positions in a slot.
    pub fn reserve(&mut self, slot: usize, positions: usize) {
        self.table.reserve(slot, positions);
        let (lanes, _) = self.shape.within_page(self.shape.layers, 0);
        self.pages
            .resize_with(self.table.count(), || vec![Lanes::ZERO; lanes]);
    }

    /// Gives the empty slot `to` the keys and values of the first positions of `from`.
    pub fn copy(&mut self, from: usize, to: usize, positions: usize) {
        self.reserve(to, positions);
        for position in (0..positions).step_by(PAGE) {
            let pages = [from, to].map(|slot| self.table.page(slot, position));
            let [from, to] = self
                .pages
                .get_disjoint_mut(pages)
                .expect("slots share no page");
            to.copy_from_slice(from);
        }
    }

    /// Leaves the pages of a slot to others.
    pub fn release(&mut self, slot: usize) {
        self.table.release(slot);
    }

    /// Which slot has which pages.
    pub fn table(&self) -> &Pages {
        &self.table
    }

    /// The page with a position of a slot.
    pub(super) fn page(&self, slot: usize, position: usize) -> &[Lanes] {
        &self.pages[self.table.page(slot, position)]
    }
}
