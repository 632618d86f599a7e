//! What every engine asks of its arguments, so that a mistake is an error and not a wait without end.

use tch::Tensor;

use crate::{Broken, Result};

/// Operations read and write memory from a tensor's first element on.
pub(crate) fn contiguous(tensor: &Tensor) -> Result<()> {
    if tensor.is_contiguous() {
        Ok(())
    } else {
        Err(Broken::because(format!(
            "a tensor of shape {:?} is not contiguous",
            tensor.size()
        )))
    }
}

/// `whole` holds a part of each member.
pub(crate) fn parts(part: &Tensor, whole: &Tensor, members: usize) -> Result<()> {
    contiguous(part)?;
    contiguous(whole)?;
    let (one, all) = (part.numel(), whole.numel());
    if part.kind() != whole.kind() || one * members != all {
        return Err(Broken::because(format!(
            "{members} parts of {one} {:?} are not a whole of {all} {:?}",
            part.kind(),
            whole.kind()
        )));
    }
    Ok(())
}

/// `place` is that of a member.
pub(crate) fn member(place: usize, members: &[usize]) -> Result<()> {
    if place < members.len() {
        Ok(())
    } else {
        Err(Broken::because(format!(
            "there is no place {place} in a group of {}",
            members.len()
        )))
    }
}

/// `place` is that of another member: no rank sends to itself.
pub(crate) fn peer(place: usize, own: usize, members: &[usize]) -> Result<()> {
    member(place, members)?;
    if place != own {
        Ok(())
    } else {
        Err(Broken::because(format!(
            "rank {} cannot send to or receive from itself",
            members[own]
        )))
    }
}

/// The members are ranks of a run, ascending.
pub(crate) fn members(members: &[usize], ranks: usize) -> Result<()> {
    let ascending = members.windows(2).all(|pair| pair[0] < pair[1]);
    match members.last() {
        Some(&last) if ascending && last < ranks => Ok(()),
        _ => Err(Broken::because(format!(
            "{members:?} is not an ascending list of some of the {ranks} ranks"
        ))),
    }
}
