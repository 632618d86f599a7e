//! The rows of one dataset, epoch after epoch.
//!
//! The *cursor* counts the rows that have been read in all epochs, whether the step took or skipped them. The *tail* of
//! an epoch is its last rows, which are too few for a batch. Their batch is filled with the first rows of the next epoch,
//! which the cursor does not count, so that epoch still has all its rows.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::{LeftOut, Order, TaskShares, batches, permutation};
use crate::fault::Result;

/// The order in which the step reads a dataset.
pub struct Epochs {
    order: Order,
    rows: usize,
    kept_rows: usize,
    batch: usize,
    /// The cursor counts the rows of an epoch up to a multiple of this number.
    stride: usize,
    pub filter: RowFilter,
    pub screening: Screening,
    pub edited: Option<EditedEpoch>,
    /// The shares of a mixture's tasks. An epoch then is as many positions of their sequence as the dataset has rows.
    pub shares: Option<TaskShares>,
    /// The epoch that was asked for last, with its rows.
    latest: RefCell<Option<(usize, Rc<Vec<usize>>)>>,
}

/// The `where` of a dataset, together with the rows that are known to be unusable.
pub enum RowFilter {
    None,
    /// A condition that is known for each row before the run.
    Prepared(Vec<bool>),
    /// A condition that is evaluated as rows are read. It is known to fail where the list has false.
    AtRunTime(Vec<bool>),
}

/// The state of the search for rows whose answers are blank or too long.
#[derive(Clone, Copy)]
pub enum Screening {
    /// The filter leaves out all such rows.
    Done(LeftOut),
    /// The step finds them as it reads the rows.
    AsRead,
}

/// The rest of an epoch during which the dataset, or the way of reading it, has changed.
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
        Epochs {
            order,
            rows,
            kept_rows,
            batch,
            stride: 1,
            filter,
            screening: Screening::Done(LeftOut::default()),
            edited: None,
            shares: None,
            latest: RefCell::default(),
        }
    }

    /// These epochs as a resume state before format 9 counts them: without a filter, its cursor leaves out every tail.
    pub fn without_tails(self) -> Epochs {
        Epochs { stride: if matches!(self.filter, RowFilter::None) { self.batch } else { 1 }, ..self }
    }

    /// Whether every epoch consists of whole batches of all rows, however tails and unusable rows are treated.
    pub fn fills_batches(&self) -> bool {
        let has_tail = |rows: usize| !rows.is_multiple_of(self.batch);
        self.left_out().total() == 0 && !has_tail(self.kept_rows) && !self.unused_rows().is_some_and(has_tail)
    }

    /// The unusable rows that the filter leaves out.
    pub fn left_out(&self) -> LeftOut {
        match self.screening {
            Screening::Done(left_out) => left_out,
            Screening::AsRead => LeftOut::default(),
        }
    }

    /// The number of rows that the filter may keep.
    pub fn kept_rows(&self) -> usize {
        self.kept_rows
    }

    /// The number of those rows in the rest of the edited epoch.
    pub fn unused_rows(&self) -> Option<usize> {
        Some(self.edited.as_ref()?.unused.iter().filter(|row| self.filter.keeps(**row)).count())
    }

    /// The batches of a whole epoch.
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
        self.iterations(epochs) + edited.extra_rows / self.batch
    }

    /// The rows of the epoch at a cursor, and how many of them have been read.
    pub fn at(&self, cursor: usize) -> (Rc<Vec<usize>>, usize) {
        let (epoch, read) = self.locate(cursor);
        (self.rows_of(epoch), read)
    }

    /// The number of epochs that a cursor has passed.
    pub fn finished(&self, cursor: usize) -> usize {
        self.locate(cursor).0
    }

    /// Whether a cursor is in the first epoch over the rows as they are now, which reads each of them at most once.
    pub fn is_first_pass(&self, cursor: usize) -> bool {
        self.finished(cursor) == self.edited.as_ref().map_or(0, |edited| edited.epoch)
    }

    /// The batch at a cursor, and the number of rows by which the cursor advances. It is short if the dataset has too few rows.
    ///
    /// `usable` gets the next rows that the filter keeps, with a cursor in their epoch, and returns those that the batch takes.
    pub fn batch_at(
        &self,
        cursor: usize,
        mut usable: impl FnMut(Vec<usize>, usize) -> Result<Vec<usize>>,
    ) -> Result<(Vec<usize>, usize)> {
        let mut taken = vec![];
        let mut read = 0;
        let mut read_before_filling = None;
        loop {
            let (rows, start) = self.at(cursor + read);
            let earlier = taken.len();
            let tail = BTreeSet::from_iter(taken.iter().copied().filter(|_| read_before_filling.is_some()));

            let unread = rows[start..].iter().copied().enumerate();
            let mut candidates = unread.filter(|(_, row)| self.filter.keeps(*row) && !tail.contains(row));
            loop {
                let (places, block): (Vec<usize>, _) = candidates.by_ref().take(self.batch - taken.len()).unzip();
                let Some(last) = places.last() else { break };
                taken.extend(usable(block, cursor + read)?);
                if taken.len() == self.batch {
                    return Ok((taken, read_before_filling.unwrap_or(read + last + 1)));
                }
            }
            read += rows.len() - start;

            // Under shares the rows are one endless sequence, which has no tails.
            let is_endless = self.shares.is_some() && taken.len() > earlier;
            if !taken.is_empty() && self.shares.is_none() {
                read_before_filling.get_or_insert(read);
            }
            if rows.len() - start == self.rows && !is_endless {
                return Ok((taken, read_before_filling.unwrap_or(read)));
            }
        }
    }

    /// Whether the rows, or the way of reading them, have changed during the run.
    pub fn is_edited(&self) -> bool {
        self.edited.is_some() || self.shares.as_ref().is_some_and(TaskShares::is_restarted)
    }

    /// The number of distinct rows in the first batches of a dataset that was not edited.
    pub fn distinct_rows(&self, iterations: usize) -> usize {
        let rows = iterations.saturating_mul(self.batch);
        self.shares.as_ref().map_or(self.kept_rows.min(rows), |shares| shares.distinct_rows(rows).sum())
    }

    /// Continues an epoch of the `former` rows with those that are unused, and with the new ones. `moved` has the position
    /// of each former row among today's, and `self.edited` is still that of the former rows. Under shares, each task continues
    /// its own pass.
    pub fn follow_edit(&mut self, mut former: Epochs, moved: &[Option<u32>], iteration: usize, cursor: usize) {
        former.edited = self.edited.take();
        let (epoch, read) = former.locate(cursor);
        let extra_rows = former.extra_rows(iteration, cursor, self.kept_rows as f64 / self.rows as f64);
        let remaining = match &former.shares {
            Some(shares) => {
                let used = shares.used_rows(cursor, former.order);
                (0..former.rows).filter(|row| !used.contains(row)).collect()
            }
            None => former.rows_of(epoch)[read..].to_vec(),
        };
        let rows = self.rows;

        let mut unused = Vec::from_iter(remaining.iter().filter_map(|row| Some((*moved.get(*row)?)? as usize)));
        let mut is_new = vec![true; rows];
        moved.iter().flatten().for_each(|row| is_new[*row as usize] = false);
        unused.extend((0..rows).filter(|row| is_new[*row]));

        if let Some(shares) = &mut self.shares {
            let mut is_unused = vec![false; rows];
            unused.iter().for_each(|row| is_unused[*row] = true);
            return shares.restart(cursor, &is_unused);
        }

        match self.order {
            Order::Data => unused.sort_unstable(),
            Order::Seeded(seed) if is_new.contains(&true) || former.shares.is_some() => {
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
        let counted = |rows: usize| rows - rows % self.stride;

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

    /// The rows of a whole epoch that the cursor counts.
    fn counted_rows(&self) -> usize {
        (self.rows - self.rows % self.stride).max(self.stride)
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
