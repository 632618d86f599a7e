//! The KV cache's page table (vLLM's block table) and page allocator.
//!
//! A *slot* holds the positions of one sequence, in pages that need not be adjacent. This file only hands out page
//! numbers; the caches own the memory.

use std::collections::VecDeque;

/// The page numbers of each slot, and the free list. All pages hold the same number of positions.
#[derive(Clone, Debug)]
pub struct PageTable {
    size: usize,
    of_slot: Vec<SlotPages>,
    released: Vec<usize>,
    count: usize,
}

#[derive(Clone, Debug, Default)]
struct SlotPages {
    /// The number of leading pages that have been released.
    skipped: usize,
    pages: VecDeque<usize>,
}

impl PageTable {
    /// An empty table for pages of `size` positions.
    pub fn new(size: usize) -> PageTable {
        PageTable { size, of_slot: vec![], released: vec![], count: 0 }
    }

    /// Allocates pages for `positions` positions in a slot, from the free list first.
    pub fn reserve(&mut self, slot: usize, positions: usize) {
        if self.of_slot.len() <= slot {
            self.of_slot.resize_with(slot + 1, SlotPages::default);
        }
        while self.capacity(slot) < positions {
            let page = self.released.pop().unwrap_or(self.count);
            self.count = self.count.max(page + 1);
            self.of_slot[slot].pages.push_back(page);
        }
    }

    /// Returns a slot's pages to the free list.
    pub fn release(&mut self, slot: usize) {
        if let Some(entry) = self.of_slot.get_mut(slot) {
            self.released.extend(std::mem::take(entry).pages);
        }
    }

    /// Releases the pages of a slot that lie entirely before `position`, as when a sliding window has passed them.
    /// `position` must have been reserved.
    pub fn release_before(&mut self, slot: usize, position: usize) {
        if let Some(entry) = self.of_slot.get_mut(slot) {
            let count = (position / self.size).saturating_sub(entry.skipped);
            self.released.extend(entry.pages.drain(..count));
            entry.skipped += count;
        }
    }

    /// The first position of a slot whose page has not been released.
    pub fn first_kept(&self, slot: usize) -> usize {
        self.of_slot[slot].skipped * self.size
    }

    /// Positions per page.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Pages that need memory: the peak number in use.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Total capacity of all slots, in positions.
    pub fn held(&self) -> usize {
        (self.count - self.released.len()) * self.size
    }

    /// Capacity of a slot, in positions.
    pub fn capacity(&self, slot: usize) -> usize {
        self.of_slot.get(slot).map_or(0, |entry| entry.skipped + entry.pages.len()) * self.size
    }

    /// The page that holds a reserved position.
    pub fn page(&self, slot: usize, position: usize) -> usize {
        let entry = &self.of_slot[slot];
        entry.pages[position / self.size - entry.skipped]
    }
}
