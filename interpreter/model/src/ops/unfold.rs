//! The predecessors of packed tokens in their sequences, and the op that reads a value at them, with its gradient.

use rlhf_checkpoint::layers::UnfoldOp;
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Tensor};

use crate::ops::wide;

/// For each packed token, the row of the token before it in its sequence.
#[derive(Debug)]
pub(crate) struct Predecessors(Vec<Option<usize>>);

/// The rows that an [`UnfoldOp`] reads in a packed batch.
#[derive(Debug)]
pub(crate) struct PackedUnfold {
    count: i64,
    /// i64 `[tokens · count]`. The row after the last token's stands for zeros.
    rows: Tensor,
}

impl Predecessors {
    /// `branches` must cover all tokens in order, as they do without context parallelism.
    pub fn new(branches: &[Branch]) -> Predecessors {
        let of_branch = |branch: &Branch| {
            let before_first = branch.before.iter().cloned().flatten().next_back();
            [before_first].into_iter().chain((branch.tokens.start..branch.tokens.end - 1).map(Some))
        };
        Predecessors(branches.iter().flat_map(of_branch).collect())
    }

    /// A token's row, then those of its predecessors, newest first.
    pub fn back_from(&self, row: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(row), |row| self.0[*row])
    }
}

impl PackedUnfold {
    pub fn new(op: UnfoldOp, predecessors: &Predecessors, device: Device) -> PackedUnfold {
        let tokens = predecessors.0.len();
        let mut rows = vec![tokens as i64; tokens * op.count];
        for (token, rows) in rows.chunks_mut(op.count).enumerate() {
            for (row, earlier) in rows.iter_mut().rev().zip(predecessors.back_from(token).step_by(op.stride)) {
                *row = earlier as i64;
            }
        }
        PackedUnfold { count: op.count as i64, rows: Tensor::from_slice(&rows).to_device(device) }
    }

    /// `[tokens, width]` to `[tokens, count · width]`.
    pub fn forward(&self, x: &Tensor) -> Tensor {
        x.constant_pad_nd([0, 0, 0, 1]).index_select(0, &self.rows).view([-1, self.count * x.size()[1]])
    }

    /// The gradient of the input, given that of the output.
    pub fn backward(&self, d_y: &Tensor) -> Tensor {
        let tokens = d_y.size()[0];
        let kind = wide(d_y.kind());
        let mut d_x = Tensor::zeros([tokens + 1, d_y.size()[1] / self.count], (kind, d_y.device()));
        for (rows, d_part) in self.rows.view([-1, self.count]).unbind(1).iter().zip(d_y.chunk(self.count, 1)) {
            let _ = d_x.index_add_(0, rows, &d_part.to_kind(kind));
        }
        d_x.narrow(0, 0, tokens).to_kind(d_y.kind())
    }
}
