//! A work item's matrices, padded and aligned for [`crate::product::small`].

use std::ops::{Deref, DerefMut, Range};

use super::Columns;
use crate::panel::{LANES, Lanes};
use crate::product::small::COLUMN_MULTIPLE;
use crate::simd::prefetch;

/// Tokens by which gathering prefetches ahead. Their vectors are too far apart for the hardware prefetcher.
const PREFETCH_TOKENS: usize = 6;

/// A row-major matrix whose rows start on cache lines. It dereferences to all its elements.
pub(super) struct PaddedMatrix {
    lanes: Vec<Lanes>,
    /// Elements per row, with the padding.
    pub width: usize,
}

impl PaddedMatrix {
    pub fn zeros(rows: usize, columns: usize) -> Self {
        let width = columns.next_multiple_of(COLUMN_MULTIPLE);
        PaddedMatrix { lanes: vec![Lanes::ZERO; rows * width / LANES], width }
    }

    /// Some `vectors` of a matrix, followed by zeros up to `rows` rows.
    pub fn gather(matrix: &[f32], columns: Columns, vectors: impl Iterator<Item = usize>, rows: usize) -> Self {
        let mut gathered = PaddedMatrix::zeros(rows, columns.dim);
        for (row, vector) in vectors.enumerate() {
            let vector = columns.read(matrix, vector);
            prefetch(vector.as_ptr().wrapping_add(PREFETCH_TOKENS * columns.pitch), vector.len());
            gathered.row_mut(row)[..vector.len()].copy_from_slice(vector);
        }
        gathered
    }

    pub fn transposed(&self) -> Self {
        let mut transposed = PaddedMatrix::zeros(self.width, self.len() / self.width);
        for column in 0..self.width {
            for (to, row) in transposed.row_mut(column).iter_mut().zip(self.chunks_exact(self.width)) {
                *to = row[column];
            }
        }
        transposed
    }

    pub fn row(&self, row: usize) -> &[f32] {
        self.rows(&(row..row + 1))
    }

    pub fn row_mut(&mut self, row: usize) -> &mut [f32] {
        self.rows_mut(&(row..row + 1))
    }

    pub fn rows(&self, rows: &Range<usize>) -> &[f32] {
        &self[rows.start * self.width..rows.end * self.width]
    }

    pub fn rows_mut(&mut self, rows: &Range<usize>) -> &mut [f32] {
        let width = self.width;
        &mut self[rows.start * width..rows.end * width]
    }
}

impl Deref for PaddedMatrix {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        Lanes::floats(&self.lanes)
    }
}

impl DerefMut for PaddedMatrix {
    fn deref_mut(&mut self) -> &mut [f32] {
        Lanes::floats_mut(&mut self.lanes)
    }
}
