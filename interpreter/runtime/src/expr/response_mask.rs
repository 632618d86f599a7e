//! Sets of responses, as booleans over row and group axes. Every rank has a whole mask.

use rlhf_graph::{AxisId, Binary, Op, Reduce};
use tch::{Device, Kind, Tensor};

use super::elementwise;
use super::reduce::{Nones, along_sequence, reduce};
use crate::fault::Result;
use crate::value::{Shapes, Value, align, storage, to_bools};

/// A set of elements. It is constant along the axes that it lacks, and has no token axis.
#[derive(Clone, Debug)]
pub enum ResponseMask {
    All,
    Nothing,
    Some(Value),
}

impl ResponseMask {
    /// The responses with any true flag. Collective if the flags are per token.
    pub(super) fn of(flags: Value, shapes: &Shapes) -> Result<ResponseMask> {
        let flags = along_sequence(&flags, Reduce::Any, shapes)?.unwrap_or(flags);
        let listed = to_bools(flags.flags()?)?;
        Ok(match (listed.contains(&true), listed.contains(&false)) {
            (false, _) => ResponseMask::Nothing,
            (true, false) => ResponseMask::All,
            (true, true) => ResponseMask::Some(flags),
        })
    }

    /// One flag for each element over `axes`, in storage order.
    pub fn flags(&self, axes: &[AxisId], shapes: &Shapes) -> Result<Vec<bool>> {
        let within = self.any_along(|axis| !axes.contains(&axis), shapes)?;
        to_bools(align(&within.value(), axes, shapes)?.flags()?)
    }

    pub(super) fn and(&self, other: &ResponseMask, shapes: &Shapes) -> Result<ResponseMask> {
        match (self, other) {
            (ResponseMask::All, mask) | (mask, ResponseMask::All) => Ok(mask.clone()),
            _ => self.combined(Binary::And, other, shapes),
        }
    }

    pub fn or(&self, other: &ResponseMask, shapes: &Shapes) -> Result<ResponseMask> {
        match (self, other) {
            (ResponseMask::Nothing, mask) | (mask, ResponseMask::Nothing) => Ok(mask.clone()),
            _ => self.combined(Binary::Or, other, shapes),
        }
    }

    /// Removes some axes. An element is in the result if any along them is.
    pub(super) fn any_along(&self, is_removed: impl Fn(AxisId) -> bool, shapes: &Shapes) -> Result<ResponseMask> {
        let ResponseMask::Some(flags) = self else { return Ok(self.clone()) };
        let (removed, kept): (Vec<_>, Vec<_>) = flags.axes.iter().partition(|axis| is_removed(**axis));
        if removed.is_empty() {
            return Ok(self.clone());
        }
        let any = reduce(flags, Reduce::Any, &removed, (false, 0.0), &kept, (shapes, None), Nones::Propagated)?;
        ResponseMask::of(any, shapes)
    }

    /// This mask over a `subset` of rows, as one over the rows of its `parent`.
    pub fn in_parent(&self, subset: AxisId, parent: AxisId, shapes: &Shapes) -> Result<ResponseMask> {
        let flags = self.value();
        let others = flags.axes.iter().copied().filter(|axis| *axis != subset);
        let [from, to] = [subset, parent].map(|rows| Vec::from_iter([rows].into_iter().chain(others.clone())));

        let positions = Vec::from_iter(shapes.positions(subset, parent)?.into_iter().map(|row| row as i64));
        let zeros = Tensor::f_zeros(storage(&to, shapes)?, (Kind::Double, Device::Cpu))?;
        let counts = zeros.f_index_add(0, &Tensor::from_slice(&positions), &align(&flags, &from, shapes)?.tensor()?)?;
        ResponseMask::of(Value::bool(to, &counts.f_gt(0.0)?), shapes)
    }

    fn combined(&self, op: Binary, other: &ResponseMask, shapes: &Shapes) -> Result<ResponseMask> {
        let [a, b] = [self, other].map(ResponseMask::value);
        let axes = Vec::from_iter(a.axes.iter().chain(b.axes.iter().filter(|axis| !a.axes.contains(axis))).copied());
        ResponseMask::of(elementwise::apply(&Op::Binary(op), &[&a, &b], &axes, shapes)?, shapes)
    }

    fn value(&self) -> Value {
        match self {
            ResponseMask::Some(flags) => flags.clone(),
            constant => Value::bool(vec![], &Tensor::from(matches!(constant, ResponseMask::All))),
        }
    }
}
