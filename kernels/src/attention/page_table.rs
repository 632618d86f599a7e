//! The KV cache's page table (vLLM's block table) and page allocator.

/// The page numbers of each slot, and the free list. All pages hold the same number of positions.
#[derive(Clone, Debug)]
pub struct PageTable {
    size: usize,
    of_slot: Vec<Vec<usize>>,
    released: Vec<usize>,
    count: usize,
}

impl PageTable {
    /// An empty table for pages of `size` positions.
    pub fn new(size: usize) -> PageTable {
        PageTable { size, of_slot: vec![], released: vec![], count: 0 }
    }

    /// Allocates pages for `positions` positions in a slot, from the free list first.
    pub fn reserve(&mut self, slot: usize, positions: usize) {
        if self.of_slot.len() <= slot {
            self.of_slot.resize(slot + 1, vec![]);
        }
        while self.capacity(slot) < positions {
            let page = self.released.pop().unwrap_or(self.count);
            self.count = self.count.max(page + 1);
            self.of_slot[slot].push(page);
        }
    }

    /// Returns a slot's pages to the free list.
    pub fn release(&mut self, slot: usize) {
        if let Some(pages) = self.of_slot.get_mut(slot) {
            self.released.append(pages);
        }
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
        self.of_slot.get(slot).map_or(0, Vec::len) * self.size
    }

    /// The page that holds a reserved position.
    pub fn page(&self, slot: usize, position: usize) -> usize {
        self.of_slot[slot][position / self.size]
    }
}
