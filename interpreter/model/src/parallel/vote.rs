//! Consensus among the ranks of a group.

use rlhf_comm::{Combine, Group};
use tch::Tensor;

use crate::counts::{self, Payload};
use crate::fault::Result;

/// Whether any rank of the group says yes. The votes travel on the host, so it does not wait for a GPU.
pub fn any(group: &dyn Group, vote: bool) -> Result<bool> {
    if group.members().len() == 1 {
        return Ok(vote);
    }

    let _payload = counts::sending(Payload::Values);
    let votes = Tensor::from_slice(&[i64::from(vote)]);
    group.all_reduce(&votes, Combine::Max)?;
    Ok(votes.int64_value(&[0]) > 0)
}

/// Returns when every rank of the group has called it.
pub fn barrier(group: &dyn Group) -> Result<()> {
    any(group, false).map(drop)
}

/// Each rank's own value if every rank of the group has one, and otherwise `None` on all.
pub(crate) fn if_all_have<T>(group: &dyn Group, value: Option<T>) -> Result<Option<T>> {
    Ok(if any(group, value.is_none())? { None } else { value })
}
