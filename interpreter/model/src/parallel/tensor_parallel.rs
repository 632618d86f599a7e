//! Tensor-parallel collectives around a block: all-reduce, or all-gather and reduce-scatter with sequence parallelism.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use tch::Tensor;

use crate::parallel::process_groups::{ProcessGroups, all_gather_rows, own_rows, reduce_scatter_rows, unwind_if_lost};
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
        let (place, count) = (groups.tensor.place(), groups.tensor.members().len());
        TensorParallel {
            group: groups.tensor.clone(),
            tokens,
            local: (groups.layout.sp && count > 1).then(|| own_rows(tokens, place as i64, count as i64)),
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

    /// Sums a tensor over the ranks, with or without sequence parallelism.
    pub fn all_reduce(&self, partial: Tensor) -> Tensor {
        if self.is_alone() || partial.numel() == 0 {
            return partial;
        }
        let sum = partial.contiguous();
        unwind_if_lost(self.group.all_reduce(&sum, Combine::Sum));
        sum
    }
}
