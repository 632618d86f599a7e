//! The norms of a decode step, alone or fused with an addition to the residual, each with its fallback.

use rlhf_checkpoint::config;
use rlhf_checkpoint::layers::NormOp;
use rlhf_kernels::cuda::{Gpu, Out, Span};
use rlhf_kernels::norm::gpu::Norm;
use rlhf_kernels::{FastPath, Variant};
use tch::Tensor;

use super::Launched;
use crate::ops::linear::Weight;

/// A norm bound to its parameters.
#[derive(Clone, Copy)]
pub struct BoundNorm<'w> {
    pub rule: &'w config::Norm,
    pub weight: &'w Tensor,
    pub bias: Option<&'w Tensor>,
}

impl<'w> BoundNorm<'w> {
    pub(super) fn new(op: &'w NormOp, params: &'w [Weight]) -> Self {
        BoundNorm { rule: &op.rule, weight: params[op.weight].tensor(), bias: op.bias.map(|id| params[id].tensor()) }
    }

    /// `residual += branch`, then `y = norm(residual)`.
    pub fn write_sum(&self, gpu: &Gpu, branch: &Tensor, residual: &mut Tensor, y: &mut Tensor) -> Launched {
        if FastPath::Norm.is_enabled() && FastPath::ResidualNorm.is_enabled() {
            return self.kernel()?.write_sum(gpu, Span::of(branch)?, Out::of(residual)?, Out::of(y)?);
        }
        *residual += branch;
        self.write(gpu, residual, y)
    }

    /// `y = norm(x)`.
    pub(super) fn write(&self, gpu: &Gpu, x: &Tensor, y: &mut Tensor) -> Launched {
        if FastPath::Norm.is_enabled() {
            return self.kernel()?.write(gpu, Span::of(x)?, Out::of(y)?);
        }
        y.copy_(&Variant::Reference.norm(self.rule, x, self.weight, self.bias)?);
        Ok(())
    }

    /// `y += norm(x)`.
    pub(super) fn add(&self, gpu: &Gpu, x: &Tensor, y: &mut Tensor) -> Launched {
        if FastPath::Norm.is_enabled() {
            return self.kernel()?.add(gpu, Span::of(x)?, Out::of(y)?);
        }
        *y += Variant::Reference.norm(self.rule, x, self.weight, self.bias)?;
        Ok(())
    }

    fn kernel(&self) -> Launched<Norm<'w>> {
        Norm::of(self.rule, self.weight, self.bias)
    }
}

/// The residual stream. A block's output is added only when the stream is next read, so that a norm's kernel can do it.
pub(super) struct Residual {
    sum: Tensor,
    pending: Option<Tensor>,
}

impl Residual {
    pub fn new(buffer: &Tensor) -> Residual {
        Residual { sum: buffer.shallow_clone(), pending: None }
    }

    /// Adds a block's output, whose buffer must not change until the stream is next read.
    pub fn add_later(&mut self, branch: Tensor) {
        self.flush();
        self.pending = Some(branch);
    }

    /// Adds the pending output, and returns the stream's buffer.
    pub fn flush(&mut self) -> &Tensor {
        if let Some(branch) = self.pending.take() {
            self.sum += branch;
        }
        &self.sum
    }

    /// `y = norm(residual)`; without a norm, a copy.
    pub fn norm_into(&mut self, gpu: &Gpu, norm: Option<BoundNorm>, y: &mut Tensor) -> Launched {
        let Some(norm) = norm else {
            y.copy_(self.flush());
            return Ok(());
        };
        match self.pending.take() {
            Some(branch) => norm.write_sum(gpu, &branch, &mut self.sum, y),
            None => norm.write(gpu, &self.sum, y),
        }
    }
}
