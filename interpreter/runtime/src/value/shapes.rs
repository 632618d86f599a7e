//! The current size of every axis: a length if dense, offsets (`cu_seqlens`) if ragged.
//!
//! A *part* is a [`Subset`] axis. The *holder* of a response is the one rank that stores its tokens; all ranks know its
//! length.

use std::collections::HashMap;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{AxisId, AxisSize, Graph};
use rlhf_plan::partition::Slot;
use tch::{Device, Kind, Tensor};

use crate::fault::{Fault, Result, unwind_if_lost};

/// The current length of every axis in use.
#[derive(Clone, Debug, Default)]
pub struct Shapes {
    dense: HashMap<AxisId, usize>,
    ragged: HashMap<AxisId, Arc<Ragged>>,
    parts: HashMap<AxisId, Arc<Subset>>,
    /// The ranks that hold the responses and evaluate expressions together; none where this rank evaluates alone.
    group: Option<Arc<dyn Group>>,
}

/// The rows kept by `rows D = B where …` or by a `top` along the rows.
#[derive(Debug, PartialEq)]
pub struct Subset {
    /// The parent axis.
    pub of: AxisId,
    /// The positions that were kept along `of`. An axis of steps repeats a row once per step.
    pub kept: Vec<usize>,
    /// The inverse of `kept`: the positions in the subset of each row.
    of_row: HashMap<usize, Vec<usize>>,
}

/// A ragged axis: one row of its own length for every element of its parents.
#[derive(Debug, PartialEq)]
pub struct Ragged {
    /// The parent axes, outermost first.
    pub parents: Vec<AxisId>,
    /// Start of each row in this rank's packed storage, then the end: `rows + 1` entries. A row of another rank is empty.
    pub offsets: Vec<usize>,
    /// The response of each row, for an axis of tokens; none for an axis that every rank has whole.
    pub responses: Option<Vec<HeldResponse>>,
    /// The row of each token.
    row_of: Vec<i64>,
}

/// A response as the row of a token axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HeldResponse {
    /// The response's id within the iteration. Selecting rows preserves it.
    pub id: u64,
    pub slot: Slot,
    pub tokens: usize,
    /// The member of [`Shapes::group`] that has its tokens.
    pub holder: usize,
}

impl Ragged {
    /// `offsets` has one entry more than the parents have elements.
    pub fn new(parents: Vec<AxisId>, offsets: Vec<usize>) -> Ragged {
        let mut row_of = Vec::with_capacity(offsets.last().copied().unwrap_or(0));
        for (row, bounds) in offsets.windows(2).enumerate() {
            row_of.resize(bounds[1], row as i64);
        }
        Ragged { parents, row_of, offsets, responses: None }
    }

    /// The token axis of these responses, as the member `group_rank` stores it.
    pub fn of_responses(parents: Vec<AxisId>, responses: Vec<HeldResponse>, group_rank: usize) -> Ragged {
        let mut offsets = vec![0];
        for (row, response) in responses.iter().enumerate() {
            offsets.push(offsets[row] + if response.holder == group_rank { response.tokens } else { 0 });
        }
        Ragged { responses: Some(responses), ..Ragged::new(parents, offsets) }
    }

    /// Selects `rows` as a new axis over `parents`. Also returns the old index of each of its tokens.
    pub(crate) fn select(&self, parents: Vec<AxisId>, rows: &[i64]) -> Result<(Ragged, Tensor)> {
        let rows = rows.iter().map(|row| *row as usize);
        let mut offsets = vec![0];
        let mut tokens = vec![];
        for row in rows.clone() {
            tokens.extend(self.offsets[row] as i64..self.offsets[row + 1] as i64);
            offsets.push(tokens.len());
        }

        let selected = Ragged {
            responses: self.responses.as_ref().map(|responses| rows.map(|row| responses[row]).collect()),
            ..Ragged::new(parents, offsets)
        };
        Ok((selected, Tensor::f_from_slice(&tokens)?))
    }

    /// The length of a row, whichever rank holds it.
    pub fn length(&self, row: usize) -> usize {
        match &self.responses {
            Some(responses) => responses[row].tokens,
            None => self.offsets[row + 1] - self.offsets[row],
        }
    }

    /// The number of rows.
    pub fn rows(&self) -> usize {
        self.offsets.len().saturating_sub(1)
    }

    /// The row of each token: i64 `[tokens]`.
    pub(crate) fn row_of(&self) -> Result<Tensor> {
        Ok(Tensor::f_from_slice(&self.row_of)?)
    }

    /// Tokens that this rank stores.
    pub fn tokens(&self) -> usize {
        self.offsets.last().copied().unwrap_or(0)
    }

    /// The tokens that this rank stores of each row.
    pub fn lengths(&self) -> Vec<usize> {
        self.offsets.windows(2).map(|bounds| bounds[1] - bounds[0]).collect()
    }
}

impl Shapes {
    /// The axes whose lengths the program states.
    pub fn fixed(graph: &Graph) -> Self {
        let mut shapes = Self::default();
        for (id, axis) in (0..).map(AxisId).zip(&graph.axes) {
            if let AxisSize::Fixed(n) = axis.size {
                shapes.set(id, n);
            }
        }
        shapes
    }

    /// Sets the length of a dense axis.
    pub fn set(&mut self, axis: AxisId, length: usize) {
        self.dense.insert(axis, length);
    }

    /// Sets the rows of a ragged axis. `offsets` has one entry more than its parents have elements.
    pub fn set_ragged(&mut self, axis: AxisId, parents: Vec<AxisId>, offsets: Vec<usize>) {
        self.insert_ragged(axis, Ragged::new(parents, offsets));
    }

    /// Sets a ragged axis.
    pub fn insert_ragged(&mut self, axis: AxisId, ragged: Ragged) {
        self.ragged.insert(axis, Arc::new(ragged));
    }

    /// These shapes among other ranks, or on this rank alone. The holders of token axes must be members.
    pub fn among(self, group: Option<Arc<dyn Group>>) -> Shapes {
        Shapes { group, ..self }
    }

    /// The ranks that hold the responses, even if that is this one alone.
    pub fn group(&self) -> Option<&dyn Group> {
        self.group.as_deref()
    }

    /// This rank's index in [`Shapes::group`], and the number of its members.
    pub fn place(&self) -> (usize, usize) {
        self.group().map_or((0, 1), |group| (group.group_rank(), group.members().len()))
    }

    /// [`Shapes::group`], if it has several members.
    pub fn ranks(&self) -> Option<&dyn Group> {
        self.group().filter(|group| group.members().len() > 1)
    }

    /// The token axis that ends `axes`, if several ranks share it.
    pub fn sharded(&self, axes: &[AxisId]) -> Option<&Arc<Ragged>> {
        let ragged = self.ranks().and(self.ragged(*axes.last()?))?;
        ragged.responses.as_ref().and(Some(ragged))
    }

    /// The reduction of a tensor over the ranks, detached.
    pub fn all_reduce(&self, local: &Tensor, combine: Combine) -> Tensor {
        let reduced = local.detach().contiguous().copy();
        if let Some(group) = self.ranks()
            && reduced.numel() > 0
        {
            unwind_if_lost(group.all_reduce(&reduced, combine));
        }
        reduced
    }

    /// Sets the positions that a subset of `of` keeps.
    pub fn set_part(&mut self, axis: AxisId, of: AxisId, kept: Vec<usize>) {
        self.dense.insert(axis, kept.len());
        let mut of_row: HashMap<usize, Vec<usize>> = HashMap::new();
        for (position, row) in kept.iter().enumerate() {
            of_row.entry(*row).or_default().push(position);
        }
        self.parts.insert(axis, Arc::new(Subset { of, kept, of_row }));
    }

    /// The rows of a subset axis; `None` for other axes.
    pub fn part(&self, axis: AxisId) -> Option<&Arc<Subset>> {
        self.parts.get(&axis)
    }

    /// The positions that remain along `axis` and along each of its nested subsets when `rows` are selected, in the
    /// order of `rows`. If a subset keeps the rows `[1, 4, 5]`, selecting `[5, 0, 1]` leaves its positions `[2, 0]`.
    pub fn within(&self, axis: AxisId, rows: &[usize]) -> HashMap<AxisId, Vec<usize>> {
        let mut by_axis = HashMap::from([(axis, rows.to_vec())]);
        let mut parts: Vec<(&AxisId, &Arc<Subset>)> = self.parts.iter().collect();
        // A subset is declared after its parent.
        parts.sort_unstable_by_key(|(axis, _)| **axis);
        for (axis, part) in parts {
            if let Some(rows) = by_axis.get(&part.of) {
                let positions = rows.iter().filter_map(|row| part.of_row.get(row)).flatten().copied().collect();
                by_axis.insert(*axis, positions);
            }
        }
        by_axis
    }

    /// The positions of an axis in terms of `origin`, which is the axis itself or an ancestor.
    pub fn positions(&self, axis: AxisId, origin: AxisId) -> Result<Vec<usize>> {
        if axis == origin {
            return Ok((0..self.length(axis)?).collect());
        }

        let part = self
            .part(axis)
            .ok_or_else(|| Fault::internal(format!("axis {} is not a subset of another axis", axis.0)))?;
        let parent_positions = self.positions(part.of, origin)?;
        Ok(part.kept.iter().map(|row| parent_positions[*row]).collect())
    }

    /// The length of a dense axis.
    pub fn length(&self, axis: AxisId) -> Result<usize> {
        self.dense.get(&axis).copied().ok_or_else(|| Fault::internal(format!("axis {} has no length yet", axis.0)))
    }

    /// The rows of a ragged axis; `None` for the others.
    pub fn ragged(&self, axis: AxisId) -> Option<&Arc<Ragged>> {
        self.ragged.get(&axis)
    }

    /// Whether the axis is known at all.
    pub fn contains(&self, axis: AxisId) -> bool {
        self.dense.contains_key(&axis) || self.ragged.contains_key(&axis)
    }

    /// All ragged axes.
    pub fn ragged_axes(&self) -> impl Iterator<Item = (AxisId, &Arc<Ragged>)> {
        self.ragged.iter().map(|(a, r)| (*a, r))
    }
}

/// 0, 1, …, n−1 as i64.
pub(crate) fn arange(n: usize) -> Result<Tensor> {
    Ok(Tensor::f_arange(n as i64, (Kind::Int64, Device::Cpu))?)
}
