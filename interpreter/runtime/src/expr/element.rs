//! One element of a value, identified in a way that does not depend on which rank holds it.
//!
//! An element is identified by its *number*: its row-major index if all sequences were padded to the longest. With a
//! longest sequence of 10 tokens, token 3 of sequence 2 has the number 23 on every rank.

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, Graph};
use tch::{Kind, Tensor};

use crate::fault::Result;
use crate::value::{Shapes, Value, align};

/// A position along some axes.
#[derive(Clone, Debug)]
pub struct Element {
    pub(super) grid: PaddedAxes,
    /// The position's number in the grid.
    pub(super) number: usize,
}

/// Axes whose positions are numbered in row-major order, as if sequences were padded to one length.
#[derive(Clone, Debug)]
pub(super) struct PaddedAxes {
    axes: Vec<AxisId>,
    lengths: Vec<usize>,
    shapes: Shapes,
}

impl Element {
    /// The first position at which `flags` is true on any rank. Collective.
    pub fn first(flags: &Tensor, axes: &[AxisId], shapes: &Shapes) -> Result<Option<Element>> {
        if !any(flags, shapes)? {
            return Ok(None);
        }
        let grid = PaddedAxes::new(axes, shapes)?;
        let number = least(&grid.numbers()?.f_masked_fill(&flags.f_logical_not()?, f64::INFINITY)?, shapes)?;
        Ok(Some(Element { grid, number: number as usize }))
    }

    /// The index along each axis, innermost first.
    pub fn indices(&self) -> impl Iterator<Item = (AxisId, usize)> {
        self.grid.axes.iter().zip(&self.grid.lengths).rev().scan(self.number, |rest, (axis, length)| {
            let index = *rest % length;
            *rest /= length;
            Some((*axis, index))
        })
    }

    /// Translates an index along a subset to the index along the full axis. If `axis` keeps the rows 2 and 5, index 1
    /// becomes 5.
    pub(crate) fn index_in_origin(&self, graph: &Graph, (axis, index): (AxisId, usize)) -> Option<usize> {
        self.grid.shapes.positions(axis, graph.origin(axis)).ok()?.get(index).copied()
    }

    /// The entry of `value` at this position, after broadcasting. Collective.
    pub(crate) fn of(&self, value: &Value) -> Result<f64> {
        let PaddedAxes { axes, shapes, .. } = &self.grid;
        let is_here = self.grid.numbers()?.f_eq(self.number as f64)?;
        let mut number = align(value, axes, shapes)?.tensor()?.f_masked_select(&is_here)?.f_sum(Kind::Double)?;
        if shapes.sharded(axes).is_some() {
            number = shapes.all_reduce(&number, Combine::Sum);
        }
        Ok(number.f_double_value(&[])?)
    }
}

impl PaddedAxes {
    pub fn new(axes: &[AxisId], shapes: &Shapes) -> Result<PaddedAxes> {
        let length = |axis: &AxisId| match shapes.ragged(*axis) {
            Some(ragged) => Ok((0..ragged.rows()).map(|row| ragged.length(row)).max().unwrap_or(0)),
            None => shapes.length(*axis),
        };
        Ok(PaddedAxes {
            axes: axes.to_vec(),
            lengths: axes.iter().map(length).collect::<Result<_>>()?,
            shapes: shapes.clone(),
        })
    }

    /// The number of positions.
    pub fn size(&self) -> usize {
        self.lengths.iter().product()
    }

    /// The number of each position that this rank holds: f64, in storage form.
    pub fn numbers(&self) -> Result<Tensor> {
        let mut numbers = Tensor::from(0.0);
        for (axis, length) in self.axes.iter().zip(&self.lengths) {
            let parents = self.shapes.ragged(*axis).map_or(&[][..], |ragged| &ragged.parents);
            let index = super::sequence::index(*axis, &[parents, &[*axis]].concat(), &self.shapes)?;
            numbers = numbers * *length as f64 + align(&index, &self.axes, &self.shapes)?.tensor()?;
        }
        Ok(numbers)
    }
}

/// Whether any rank has a true element.
pub(super) fn any(flags: &Tensor, shapes: &Shapes) -> Result<bool> {
    Ok(shapes.all_reduce(&flags.f_any()?.f_to_kind(Kind::Double)?, Combine::Max).f_double_value(&[])? > 0.0)
}

/// The least element on any rank; infinity if there is none.
pub(super) fn least(numbers: &Tensor, shapes: &Shapes) -> Result<f64> {
    let local = if numbers.numel() == 0 { Tensor::from(f64::INFINITY) } else { numbers.f_min()? };
    Ok(-shapes.all_reduce(&local.f_neg()?, Combine::Max).f_double_value(&[])?)
}
