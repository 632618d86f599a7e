//! Slices a rank's shard out of a whole tensor.

use rlhf_checkpoint::layers::{Extent, RowRange};
use tch::Tensor;

/// Tensor operations of an [`Extent`].
pub(crate) trait SliceTensor {
    /// The local rows, with all their columns.
    fn rows_of(&self, whole: &Tensor) -> Tensor;

    /// The local rows and columns.
    fn of(&self, whole: &Tensor) -> Tensor;
}

impl SliceTensor for Extent {
    fn rows_of(&self, whole: &Tensor) -> Tensor {
        let rows = |r: &RowRange| whole.narrow(0, r.range.start, r.range.end - r.range.start);
        match &self.rows[..] {
            [one] => rows(one),
            several => Tensor::cat(&several.iter().map(rows).collect::<Vec<_>>(), 0),
        }
    }

    fn of(&self, whole: &Tensor) -> Tensor {
        let rows = self.rows_of(whole);
        match self.whole.len() {
            1 => rows,
            _ => rows.narrow(1, self.columns.start, self.columns.end - self.columns.start),
        }
    }
}
