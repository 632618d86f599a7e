//! Argument checks for all backends, so that a mistake is an error and not a hang.

use tch::Tensor;

use crate::{CommError, Result};

/// Checks that a tensor is contiguous: operations access its memory from the first element on.
pub(crate) fn contiguous(tensor: &Tensor) -> Result<()> {
    if tensor.is_contiguous() {
        Ok(())
    } else {
        Err(CommError::invalid(format!("a tensor of shape {:?} is not contiguous", tensor.size())))
    }
}

/// Checks that `whole` holds one shard per member.
pub(crate) fn parts(part: &Tensor, whole: &Tensor, members: usize) -> Result<()> {
    contiguous(part)?;
    contiguous(whole)?;

    let part_len = part.numel();
    let whole_len = whole.numel();
    if part.kind() != whole.kind() || part_len * members != whole_len {
        return Err(CommError::invalid(format!(
            "{members} parts of {part_len} {:?} do not add up to {whole_len} {:?}",
            part.kind(),
            whole.kind()
        )));
    }
    Ok(())
}

/// Checks the arguments of an all-to-all on group rank `own_rank`.
///
/// `sides` has the tensor to send and then the tensor to receive into, each with its number of rows per member. Returns
/// both tensors split into one view per member.
pub(crate) fn splits(sides: [(&Tensor, &[i64]); 2], own_rank: usize, members: usize) -> Result<[Vec<Tensor>; 2]> {
    for (tensor, rows) in sides {
        contiguous(tensor)?;
        let shape = tensor.size();
        let total = rows.iter().sum();
        if rows.len() != members || rows.iter().any(|n| *n < 0) || shape.first() != Some(&total) {
            return Err(CommError::invalid(format!(
                "{rows:?} does not split a tensor of shape {shape:?} among {members} members"
            )));
        }
    }

    let split = sides.map(|(tensor, rows)| tensor.detach().split_with_sizes(rows, 0));
    own_rows(&split[0][own_rank], &split[1][own_rank])?;
    Ok(split)
}

/// Checks that the rows that a member of an all-to-all sends itself fit where it receives them.
pub(crate) fn own_rows(sent: &Tensor, received: &Tensor) -> Result<()> {
    let [sent, received] = [sent, received].map(|rows| (rows.size(), rows.kind()));
    if sent != received {
        return Err(CommError::invalid(format!("a member sends itself {sent:?}, but expects {received:?}")));
    }
    Ok(())
}

/// Checks that `group_rank` belongs to a member.
pub(crate) fn member(group_rank: usize, members: &[usize]) -> Result<()> {
    if group_rank < members.len() {
        Ok(())
    } else {
        Err(CommError::invalid(format!("there is no index {group_rank} in a group of {}", members.len())))
    }
}

/// Checks that `group_rank` belongs to another member: no rank sends to itself.
pub(crate) fn peer(group_rank: usize, own_rank: usize, members: &[usize]) -> Result<()> {
    member(group_rank, members)?;
    if group_rank != own_rank {
        Ok(())
    } else {
        Err(CommError::invalid(format!("rank {} cannot send to or receive from itself", members[own_rank])))
    }
}

/// Checks that the members are ascending global ranks.
pub(crate) fn members(members: &[usize], ranks: usize) -> Result<()> {
    let ascending = members.windows(2).all(|pair| pair[0] < pair[1]);
    match members.last() {
        Some(&last) if ascending && last < ranks => Ok(()),
        _ => Err(CommError::invalid(format!("{members:?} is not an ascending list of some of the {ranks} ranks"))),
    }
}
