//! Pools: data sets that the run writes, such as replay buffers.

use serde::{Deserialize, Serialize};

use super::{AxisId, DataId, ExprRef, RolloutId};

/// `pool(size: 512, per: sums)`
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pool {
    /// The most rows; with `per`, the most from one of its rows. The oldest are dropped.
    pub size: usize,
    /// A data set whose current rows alone are drawn for.
    pub per: Option<DataId>,
}

/// `next kept = append([B, G], said: roll, where: r > 0)`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Append {
    pub data: DataId,
    /// A new row for each element of these axes, the first of which is one of rows.
    pub axes: Vec<AxisId>,
    /// A boolean over some of `axes`.
    pub condition: ExprRef,
    /// Cells by column, each with its axes beside `axes`.
    pub values: Vec<(usize, ExprRef, Vec<AxisId>)>,
    pub rollouts: Vec<(usize, RolloutId)>,
}

/// The choice of a batch among all rows of its data set. Each holds a number per row.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Priority {
    /// `by score`: the largest, with ties in random order.
    Score(ExprRef),
    /// `weight w`: drawn in proportion, without replacement.
    Weight(ExprRef),
}

impl Priority {
    pub fn expr(self) -> ExprRef {
        let (Priority::Score(e) | Priority::Weight(e)) = self;
        e
    }
}
