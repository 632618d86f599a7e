//! Tensor-parallel collectives around a block: all-reduce, or all-gather and reduce-scatter with sequence parallelism.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use tch::{Device, Tensor};

use crate::parallel::process_groups::{
    PendingTensor, ProcessGroups, all_gather_rows, begin_all_gather_rows, begin_reduce_scatter_rows, own_rows,
    reduce_scatter_rows, unwind_if_lost,
};
use crate::parallel::zero::length;

/// Megatron's f and g operators for one pass (Shoeybi et al., 2019).
///
/// Without sequence parallelism every rank holds the whole residual. With it (Korthikanti et al., 2022) each holds some tokens.
#[derive(Clone, Debug)]
pub struct TensorParallel {
    group: Arc<dyn Group>,
    /// Tokens of the pass.
    tokens: i64,
    /// This rank's tokens under sequence parallelism.
    local: Option<Range<i64>>,
}

impl TensorParallel {
    pub fn new(groups: &ProcessGroups, tokens: i64) -> TensorParallel {
        let group_rank = groups.tensor.group_rank();
        let count = groups.tensor.members().len();
        TensorParallel {
            group: groups.tensor.clone(),
            tokens,
            local: (groups.layout.sp && count > 1).then(|| own_rows(tokens, group_rank as i64, count as i64)),
        }
    }

    /// Whether layers are unsharded.
    pub fn is_alone(&self) -> bool {
        self.group.members().len() == 1
    }

    /// This rank's rows of the residual, of a tensor that every rank has whole.
    pub fn local_rows(&self, whole: &Tensor) -> Tensor {
        match &self.local {
            None => whole.shallow_clone(),
            Some(local) => whole.narrow(0, local.start, length(local)),
        }
    }

    /// Tokens of the pass.
    pub fn tokens(&self) -> i64 {
        self.tokens
    }

    /// The tokens of the pass that this rank's residual has.
    pub fn local_range(&self) -> Range<i64> {
        self.local.clone().unwrap_or(0..self.tokens)
    }

    /// Tokens of this rank's residual.
    pub fn local_tokens(&self) -> i64 {
        self.local.as_ref().map_or(self.tokens, length)
    }

    /// Enters a tensor-parallel region: all-gathers the tokens under sequence parallelism.
    pub fn gather(&self, local: &Tensor) -> Tensor {
        match self.local {
            None => local.shallow_clone(),
            Some(_) => all_gather_rows(&*self.group, local, self.tokens),
        }
    }

    /// Leaves a tensor-parallel region: sums the ranks' partial results into this rank's rows of the residual.
    pub fn reduce(&self, partial: Tensor) -> Tensor {
        if self.local.is_some() && partial.numel() > 0 {
            return reduce_scatter_rows(&*self.group, &partial);
        }
        self.all_reduce(partial)
    }

    /// [`TensorParallel::reduce`] that overlaps with the computation up to the wait, on GPUs.
    pub(crate) fn begin_reduce(&self, partial: Tensor) -> PendingTensor {
        if !self.overlaps(partial.device()) || partial.numel() == 0 {
            return PendingTensor::done(self.reduce(partial));
        }
        if self.local.is_some() {
            return begin_reduce_scatter_rows(&*self.group, &partial);
        }
        let sum = partial.contiguous();
        PendingTensor::new(self.group.begin_all_reduce(&sum, Combine::Sum), sum)
    }

    /// Returns a closure that yields [`TensorParallel::gather`] of `local()`. If the all-gather can overlap with
    /// computation on `device`, it starts now. Otherwise nothing is computed until the closure is called.
    pub(crate) fn prefetch(&self, device: Device, local: impl Fn() -> Tensor) -> impl FnOnce() -> Tensor {
        let is_overlapped = self.local.is_some() && self.overlaps(device);
        let pending = is_overlapped.then(|| begin_all_gather_rows(&*self.group, &local(), self.tokens));
        move || pending.map_or_else(|| self.gather(&local()), PendingTensor::wait)
    }

    /// Sums a tensor over the ranks, with or without sequence parallelism.
    pub fn all_reduce(&self, partial: Tensor) -> Tensor {
        if self.is_alone() || partial.numel() == 0 {
            return partial;
        }
        let sum = partial.contiguous();
        unwind_if_lost(self.group.all_reduce(&sum, Combine::Sum));
        sum
    }

    /// Whether collectives run beside computation. A CPU would do both on the same cores.
    fn overlaps(&self, device: Device) -> bool {
        device.is_cuda() && !self.is_alone() && self.tokens > 0
    }
}
