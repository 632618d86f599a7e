//! The plain MoE dispatch: libtorch's ops and one GEMM per expert, with the experts' token counts on the host.
//!
//! A token has one *copy* for each of the k experts that it selects: copy `token · k + choice`. The copies that go to
//! this rank's (*local*) experts are sorted by expert, and a copy's index in that order is its *row*. The methods
//! implement those of [`Dispatch`](super::Dispatch) with the same names.

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use super::{Direction, StackedMatrices, accumulator_kind};
use crate::product::{add_product, product};

/// The copies of the local experts in expert order. Tensors have exactly one row for each.
#[derive(Debug)]
pub(super) struct HostOrder {
    /// The copy in each row.
    copies: Tensor,
    /// The row of each copy, `[tokens, k]`; one past the last for the experts of other ranks.
    rows: Tensor,
    /// Rows of each local expert.
    counts: Vec<i64>,
}

impl HostOrder {
    pub fn new(selected: &Tensor, local: Range<usize>) -> HostOrder {
        let flat = selected.view(-1);
        let histogram = flat.bincount(None::<Tensor>, local.end as i64);
        let histogram = histogram.to_device(Device::Cpu);
        let count = |expert| histogram.int64_value(&[expert as i64]);
        let first_local = (0..local.start).map(count).sum();
        let counts: Vec<i64> = local.map(count).collect();
        let total = counts.iter().sum();

        let copies = flat.argsort_stable(true, 0, false).narrow(0, first_local, total);
        let row_indices = Tensor::arange(total, (flat.kind(), flat.device()));
        let rows = flat.full_like(total).index_copy_(0, &copies, &row_indices);
        HostOrder { rows: rows.view_as(selected), copies, counts }
    }

    pub fn ends(&self) -> Tensor {
        Tensor::from_slice(&self.counts).cumsum(0, Kind::Int)
    }

    pub fn permute(&self, x: &Tensor) -> Tensor {
        x.index_select(0, &self.copies.floor_divide_scalar(self.rows.size()[1]))
    }

    pub fn combine(&self, rows: &Tensor, weights: Option<&Tensor>) -> Tensor {
        let padded = self.padded(rows);
        let size = self.rows.size();
        let options = (accumulator_kind(rows.kind()), rows.device());

        let mut sum = Tensor::zeros([size[0], rows.size()[1]], options);
        for choice in 0..size[1] {
            let chosen = padded.index_select(0, &self.rows.select(1, choice));
            sum += match weights {
                Some(weights) => chosen * weights.narrow(1, choice, 1),
                None => chosen,
            };
        }
        sum.to_kind(rows.kind())
    }

    pub fn scale(&self, rows: &Tensor, weights: &Tensor) -> Tensor {
        let weights = weights.view(-1).index_select(0, &self.copies);
        (rows * weights.unsqueeze(1)).to_kind(rows.kind())
    }

    pub fn dots(&self, left: &Tensor, right: &Tensor) -> Tensor {
        let kind = accumulator_kind(left.kind());
        let dots = (left.to_kind(kind) * right).sum_dim_intlist(1, true, kind);
        let per_copy = self.padded(&dots).index_select(0, &self.rows.view(-1));
        per_copy.view_as(&self.rows)
    }

    pub fn product(
        &self,
        direction: Direction,
        x: &Tensor,
        weights: &dyn StackedMatrices,
        onto: Option<Tensor>,
    ) -> Tensor {
        let right = |expert| direction.right(&self.matrix(weights, expert));
        if let Some(sum) = onto {
            for (expert, first, count) in self.segments() {
                let [mut sum, x] = [&sum, x].map(|tensor| tensor.narrow(0, first, count));
                add_product(&mut sum, &x, &right(expert));
            }
            return sum;
        }

        let expert_product = |(expert, first, count)| product(&x.narrow(0, first, count), &right(expert), x.kind());
        match &self.segments().map(expert_product).collect::<Vec<_>>()[..] {
            // No local expert has rows. An empty product gives a result of the right width.
            [] => expert_product((0, 0, 0)),
            parts => Tensor::cat(parts, 0),
        }
    }

    pub fn backward_weights(&self, d_weights: &Tensor, x: &Tensor, d_y: &Tensor) {
        for (expert, first, count) in self.segments() {
            let [x, d_y] = [x, d_y].map(|tensor| tensor.narrow(0, first, count));
            add_product(&mut self.matrix(d_weights, expert), &d_y.tr(), &x);
        }
    }

    /// The expert, first row and row count of each expert that has rows.
    fn segments(&self) -> impl Iterator<Item = (i64, i64, i64)> {
        let mut end = 0;
        (0..).zip(&self.counts).filter_map(move |(expert, &count)| {
            end += count;
            (count > 0).then_some((expert, end - count, count))
        })
    }

    fn matrix(&self, stacked: &dyn StackedMatrices, expert: i64) -> Tensor {
        stacked.experts(expert..expert + 1, self.counts.len() as i64)
    }

    /// `rows`, and a row of zeros if any copy belongs to another rank.
    fn padded(&self, rows: &Tensor) -> Tensor {
        if self.copies.numel() == self.rows.numel() {
            return rows.shallow_clone();
        }
        let zeros = Tensor::zeros([1, rows.size()[1]], (rows.kind(), rows.device()));
        Tensor::cat(&[rows, &zeros], 0)
    }
}
