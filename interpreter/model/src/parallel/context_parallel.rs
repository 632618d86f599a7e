//! Context-parallel collectives: an all-gather of the members' rows, and its gradient.

use std::sync::Arc;

use rlhf_comm::Group;
use tch::Tensor;

use crate::parallel::process_groups::{all_gather_rows, reduce_scatter_rows};

/// Rows that are sharded over a context-parallel group. Gathered, row `r` of member `m` is row `m · width + r`.
#[derive(Clone, Debug)]
pub struct ContextParallel {
    pub group: Arc<dyn Group>,
    /// The largest number of rows on any member. The others are padded with zeros.
    pub width: i64,
}

impl ContextParallel {
    /// Rows of a gathered tensor.
    pub fn rows(&self) -> i64 {
        self.width * self.group.members().len() as i64
    }

    /// The rows of all members.
    pub fn all_gather(&self, local: &Tensor) -> Tensor {
        all_gather_rows(&*self.group, local, self.rows())
    }

    /// Sums a gathered tensor over the members, and writes this member's rows to `local`.
    pub fn reduce_scatter(&self, gathered: &Tensor, local: &mut Tensor) {
        let sum = reduce_scatter_rows(&*self.group, &gathered.to_kind(local.kind()));
        local.copy_(&sum.narrow(0, 0, local.size()[0]));
    }
}
