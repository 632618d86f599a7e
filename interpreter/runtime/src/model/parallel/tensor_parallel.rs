//! Where the work of tensor-parallel ranks parts and meets again.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use tch::Tensor;

use crate::model::parallel::process_groups::{
    ProcessGroups, all_gather_rows, own_rows, reduce_scatter_rows, unwind_if_lost,
};
use crate::model::parallel::zero::length;

/// The way between what tensor-parallel ranks compute alike, the residual stream, and what each computes for
/// its part of a layer.
///
/// Without sequence parallelism the stream is whole on every rank. With it (Korthikanti et al., 2022) each
/// holds some of its lines, and the two ways are a gathering and a scattered sum.
#[derive(Clone, Debug)]
pub struct TensorParallel {
    group: Arc<dyn Group>,
    /// Lines of the whole stream.
    lines: i64,
    /// This rank's lines of it; none where the stream is whole.
    part: Option<Range<i64>>,
}

impl TensorParallel {
    /// For a stream of so many lines.
    pub fn new(groups: &ProcessGroups, lines: i64) -> TensorParallel {
        let (place, count) = (groups.tensor.place(), groups.tensor.members().len());
        TensorParallel {
            group: groups.tensor.clone(),
            lines,
            part: (groups.layout.sp && count > 1)
                .then(|| own_rows(lines, place as i64, count as i64)),
        }
    }

    /// Whether each layer is whole here.
    pub fn is_alone(&self) -> bool {
        self.group.members().len() == 1
    }

    /// This rank's lines of something that every rank has whole.
    pub fn share(&self, whole: &Tensor) -> Tensor {
        match &self.part {
            None => whole.shallow_clone(),
            Some(part) => whole.narrow(0, part.start, length(part)),
        }
    }

    /// Lines of the whole stream.
    pub fn lines(&self) -> i64 {
        self.lines
    }

    /// Lines that this rank has of the stream.
    pub fn held(&self) -> i64 {
        self.part.as_ref().map_or(self.lines, length)
    }

    /// From the stream to the parts of a layer: all lines.
    pub fn enter(&self, own: &Tensor) -> Tensor {
        match self.part {
            None => own.shallow_clone(),
            Some(_) => all_gather_rows(&*self.group, own, self.lines),
        }
    }

    /// From the parts of a layer to the stream: the sum of what each rank has for all lines.
    pub fn leave(&self, partial: Tensor) -> Tensor {
        if self.is_alone() || partial.numel() == 0 {
            return partial;
        }
        if self.part.is_some() {
            return reduce_scatter_rows(&*self.group, &partial);
        }
        let partial = partial.contiguous();
        unwind_if_lost(self.group.all_reduce(&partial, Combine::Sum));
        partial
    }

    /// The sum over all ranks of something small, whatever the stream is.
    pub fn sum(&self, partial: Tensor) -> Tensor {
        if !self.is_alone() && partial.numel() > 0 {
            unwind_if_lost(self.group.all_reduce(&partial, Combine::Sum));
        }
        partial
    }
}
