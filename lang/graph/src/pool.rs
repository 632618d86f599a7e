//! Pools: datasets that the run writes, such as replay buffers.

use serde::{Deserialize, Serialize};

use super::{AxisId, DataId, ExprRef, RolloutId};

/// `pool(size: 512, per: sums)`
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pool {
    /// Capacity in rows; with `per`, per row of that dataset. The oldest rows are evicted.
    pub size: usize,
    /// A dataset that keys the pool: only entries for its current rows are sampled.
    pub per: Option<DataId>,
}

/// A column of a pool with `per:`, as `latest` reads it: in the newest entry for each row of the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolColumn {
    pub data: DataId,
    pub column: usize,
}

/// `next kept = append([B, G], said: roll, where: r > 0)`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Append {
    pub data: DataId,
    /// The axes whose elements each add a row; the first is a row axis.
    pub axes: Vec<AxisId>,
    /// A boolean over some of `axes`.
    pub condition: ExprRef,
    /// The cells of value columns: the column index, the value, and its axes in addition to `axes`.
    pub values: Vec<(usize, ExprRef, Vec<AxisId>)>,
    /// The cells of rollout columns, by column index.
    pub rollouts: Vec<(usize, RolloutId)>,
}

/// Prioritised choice of a batch among all rows of a dataset. Each variant holds a number per row.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Priority {
    /// `by score`: the largest, with ties in random order.
    Score(ExprRef),
    /// `weight w`: weighted sampling without replacement.
    Weight(ExprRef),
}

impl Priority {
    pub fn expr(self) -> ExprRef {
        let (Priority::Score(expr) | Priority::Weight(expr)) = self;
        expr
    }
}
