//! The rows of one dataset, epoch after epoch.
//!
//! The *cursor* counts the rows that have been read in all epochs, whether the step took or skipped them. The *tail* of
//! an epoch is its last rows, which are too few for a batch.

use std::cell::RefCell;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::{Order, TaskShares, batches, permutation};

/// The order in which the step reads a dataset.
pub struct Epochs {
    order: Order,
    rows: usize,
    kept_rows: usize,
    batch: usize,
    pub filter: RowFilter,
    pub edited: Option<EditedEpoch>,
    /// The shares of a mixture's tasks. An epoch then is as many positions of their sequence as the dataset has rows.
    pub shares: Option<TaskShares>,
    /// The epoch that was asked for last, with its rows.
    latest: RefCell<Option<(usize, Rc<Vec<usize>>)>>,
}

/// The `where` of a dataset.
pub enum RowFilter {
    None,
    /// A condition that is known for each row before the run.
    Prepared(Vec<bool>),
    /// A condition that is evaluated as rows are read. It is known to fail where the list has false.
    AtRunTime(Vec<bool>),
}

/// The rest of an epoch during which the dataset was edited.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EditedEpoch {
    epoch: usize,
    /// The iteration and the cursor after which it begins.
    iteration: usize,
    cursor: usize,
    unused: Vec<usize>,
    /// The rows that the cursor has passed beyond one batch per iteration.
    #[serde(default)]
    extra_rows: usize,
}

impl RowFilter {
    /// For each row, whether the step may take it; empty if that holds for all.
    pub fn mask(&self) -> &[bool] {
        match self {
            RowFilter::None => &[],
            RowFilter::Prepared(mask) | RowFilter::AtRunTime(mask) => mask,
        }
    }

    pub fn keeps(&self, row: usize) -> bool {
        self.mask().get(row) != Some(&false)
    }
}

impl Epochs {
    pub fn new(order: Order, rows: usize, batch: usize, filter: RowFilter) -> Epochs {
        let kept_rows = rows - filter.mask().iter().filter(|is_kept| !**is_kept).count();
        Epochs { order, rows, kept_rows, batch, filter, edited: None, shares: None, latest: RefCell::default() }
    }

    /// The number of rows that the filter may keep.
    pub fn kept_rows(&self) -> usize {
        self.kept_rows
    }

    /// The number of those rows in the rest of the edited epoch.
    pub fn unused_rows(&self) -> Option<usize> {
        Some(self.edited.as_ref()?.unused.iter().filter(|row| self.filter.keeps(**row)).count())
    }

    /// The batches of a whole epoch. Its tail is dropped, unless it has no full batch.
    pub fn batches_per_epoch(&self) -> usize {
        batches(self.kept_rows(), self.batch).max(1)
    }

    /// The length of a run of these `epochs` that reads one batch per iteration.
    pub fn iterations(&self, epochs: usize) -> usize {
        let Some((edited, unused)) = self.edited.as_ref().zip(self.unused_rows()) else {
            return epochs * self.batches_per_epoch();
        };
        let later_epochs = epochs.checked_sub(edited.epoch + 1);
        edited.iteration
            + later_epochs.map_or(0, |later| batches(unused, self.batch) + later * self.batches_per_epoch())
    }

    /// The batches in these `epochs`, however fast the cursor has passed them. Added rows count from their edit on.
    pub fn batches(&self, epochs: usize) -> usize {
        let Some(edited) = self.edited.as_ref().filter(|edited| edited.epoch < epochs) else {
            return epochs * self.batches_per_epoch();
        };
        self.iterations(epochs) + batches(edited.extra_rows, self.batch)
    }

    /// The rows of the epoch at a cursor, and how many of them have been read.
    pub fn at(&self, cursor: usize) -> (Rc<Vec<usize>>, usize) {
        let (epoch, read) = self.locate(cursor);
        (self.rows_of(epoch), read)
    }

    /// The batch at a cursor, and the number of rows read for it. `None` if the filter must be evaluated, or fills no batch.
    pub fn batch_at(&self, cursor: usize) -> Option<(Vec<usize>, usize)> {
        let (rows, start) = self.at(cursor);
        let take = |rows: &[usize]| {
            let kept = rows.iter().enumerate().filter(|(_, row)| self.filter.keeps(**row));
            let (positions, batch): (Vec<usize>, Vec<usize>) = kept.take(self.batch).unzip();
            Some((batch, positions.get(self.batch - 1)? + 1))
        };

        match self.filter {
            // A dataset that is smaller than a batch is repeated.
            RowFilter::None => Some((rows[start..].iter().copied().cycle().take(self.batch).collect(), self.batch)),
            RowFilter::Prepared(_) => take(&rows[start..]).or_else(|| {
                let tail = rows.len() - start;
                take(&self.at(cursor + tail).0).map(|(batch, read)| (batch, tail + read))
            }),
            RowFilter::AtRunTime(_) => None,
        }
    }

    /// The number of distinct rows in the first batches of a dataset that was not edited.
    pub fn distinct_rows(&self, iterations: usize) -> usize {
        if let Some(shares) = &self.shares {
            return shares.distinct_rows(iterations * self.batch).sum();
        }
        let per_epoch = self.batches_per_epoch();
        let kept = self.kept_rows();
        if iterations <= per_epoch || self.order == Order::Data {
            return kept.min(iterations.min(per_epoch) * self.batch);
        }

        // Later epochs are shuffled anew, and soon reach the tail of the first.
        let mut is_used = vec![false; self.rows];
        let mut used = 0;
        for epoch in 0..iterations.div_ceil(per_epoch) {
            let taken = per_epoch.min(iterations - epoch * per_epoch) * self.batch;
            for row in self.rows_of(epoch).iter().filter(|row| self.filter.keeps(**row)).take(taken) {
                used += usize::from(!std::mem::replace(&mut is_used[*row], true));
            }
            if used == kept {
                break;
            }
        }
        used
    }

    /// Continues an epoch of the `former` rows with those that are unused, and with the new ones. `moved` has the position
    /// of each former row among today's, and `self.edited` is still that of the former rows.
    pub fn follow_edit(&mut self, mut former: Epochs, moved: &[Option<u32>], iteration: usize, cursor: usize) {
        former.edited = self.edited.take();
        let (epoch, read) = former.locate(cursor);
        let extra_rows = former.extra_rows(iteration, cursor, self.kept_rows as f64 / self.rows as f64);
        let former = former.rows_of(epoch);
        let rows = self.rows;

        let mut unused = Vec::from_iter(former[read..].iter().filter_map(|row| Some((*moved.get(*row)?)? as usize)));
        let mut is_new = vec![true; rows];
        moved.iter().flatten().for_each(|row| is_new[*row as usize] = false);
        unused.extend((0..rows).filter(|row| is_new[*row]));

        match self.order {
            Order::Data => unused.sort_unstable(),
            Order::Seeded(seed) if is_new.contains(&true) => {
                let shuffled = permutation(&[seed, epoch as u64, cursor as u64], unused.len());
                unused = shuffled.into_iter().map(|position| unused[position]).collect();
            }
            Order::Seeded(_) => {}
        }
        self.edited = Some(EditedEpoch { epoch, iteration, cursor, unused, extra_rows });
    }

    /// [`EditedEpoch::extra_rows`] at a position, given the share of the rows that the filter may keep.
    fn extra_rows(&self, iteration: usize, cursor: usize, kept_share: f64) -> usize {
        let start = EditedEpoch::default();
        let since = self.edited.as_ref().unwrap_or(&start);
        let passed = (cursor.saturating_sub(since.cursor) as f64 * kept_share) as usize;
        since.extra_rows + passed.saturating_sub(iteration.saturating_sub(since.iteration) * self.batch)
    }

    /// The epoch at a cursor, and the rows that have been read of it.
    fn locate(&self, mut cursor: usize) -> (usize, usize) {
        let stride = self.stride();
        let counted = |rows: usize| rows - rows % stride;

        let mut first_epoch = 0;
        if let Some(edited) = &self.edited {
            let read = cursor.saturating_sub(edited.cursor);
            let Some(beyond) = read.checked_sub(counted(edited.unused.len())) else { return (edited.epoch, read) };
            first_epoch = edited.epoch + 1;
            cursor = beyond;
        }
        let per_epoch = self.counted_rows();
        (first_epoch + cursor / per_epoch, counted(cursor % per_epoch))
    }

    /// The number of which the counted rows of an epoch are a multiple. Without a filter, the cursor does not count a tail.
    fn stride(&self) -> usize {
        if matches!(self.filter, RowFilter::None) { self.batch } else { 1 }
    }

    /// The rows of a whole epoch that the cursor counts.
    fn counted_rows(&self) -> usize {
        (self.rows - self.rows % self.stride()).max(self.stride())
    }

    fn rows_of(&self, epoch: usize) -> Rc<Vec<usize>> {
        let mut latest = self.latest.borrow_mut();
        latest.take_if(|(known, _)| *known != epoch);
        let positions = epoch * self.counted_rows()..(epoch + 1) * self.counted_rows();
        let arrange = || match (&self.shares, &self.edited, self.order) {
            (Some(shares), ..) => shares.rows_at(positions, self.order),
            (_, Some(edited), _) if edited.epoch == epoch => edited.unused.clone(),
            (.., Order::Seeded(seed)) => permutation(&[seed, epoch as u64], self.rows),
            (.., Order::Data) => (0..self.rows).collect(),
        };
        latest.get_or_insert_with(|| (epoch, Rc::new(arrange()))).1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_count_added_rows_from_their_epoch_on() {
        // Forty rows became sixty in the middle of the second of three epochs.
        let of = |rows| Epochs::new(Order::Data, rows, 4, RowFilter::AtRunTime(vec![]));
        for iteration in [15, 10] {
            let mut epochs = of(60);
            epochs.follow_edit(of(40), &Vec::from_iter((0..40).map(Some)), iteration, 60);
            assert_eq!(epochs.batches(3), (40 + 60 + 60) / 4);
        }
    }
}
