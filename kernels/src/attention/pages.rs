//! Which pages of a cache belong to which sequence.

/// Pages by their numbers, each for the same number of positions.
#[derive(Clone, Debug)]
pub struct Pages {
    size: usize,
    of_slot: Vec<Vec<usize>>,
    released: Vec<usize>,
    count: usize,
}

impl Pages {
    /// No pages yet; each will have `size` positions.
    pub fn new(size: usize) -> Pages {
        Pages {
            size,
            of_slot: vec![],
            released: vec![],
            count: 0,
        }
    }

    /// Gives a slot pages for so many positions: released ones first.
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

    /// Takes all pages from a slot.
    pub fn release(&mut self, slot: usize) {
        if let Some(pages) = self.of_slot.get_mut(slot) {
            self.released.append(pages);
        }
    }

    /// Positions of a page.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Pages that need memory: the most that were in use at a time.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Positions that all slots together have room for.
    pub fn held(&self) -> usize {
        (self.count - self.released.len()) * self.size
    }

    /// Positions that a slot has room for.
    pub fn capacity(&self, slot: usize) -> usize {
        self.of_slot.get(slot).map_or(0, Vec::len) * self.size
    }

    /// The page with a position that was reserved.
    pub fn page(&self, slot: usize, position: usize) -> usize {
        self.of_slot[slot][position / self.size]
    }
}
