//! A layer's parameters as the CPU decoding kernels read them: matrices in place, vectors in f32.

use std::ops::Range;

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::config::Norm;
use rlhf_checkpoint::layers::{Layer, LinearOp, NormOp, ParamId, Role};
use rlhf_kernels::linear::{Linear, LowRank};
use rlhf_kernels::norm::{layer_norm, rms_norm};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::{Elements, Matrix};
use tch::Tensor;

use super::latent;
use crate::fault::{Fault, Result};
use crate::ops::linear::{self, Weight};

/// The parameters of one layer, by their `ParamId`.
pub(super) struct CpuParams<'m> {
    by_id: Vec<CpuParam<'m>>,
    /// See [`latent::absorption`]; empty without MLA.
    pub absorption: Vec<f32>,
}

enum CpuParam<'m> {
    /// A linear layer's weight, with LoRA's A and B.
    Linear(Matrix<'m>, Option<[Matrix<'m>; 2]>),
    Vector(Vec<f32>),
}

impl<'m> CpuParams<'m> {
    pub fn new(layer: &Layer, weights: &'m [Weight]) -> Result<Self> {
        let read = |(role, weight): (Role, &'m Weight)| {
            let base = match (role, &weight.matrix) {
                (Role::Scale(offset), _) => {
                    return Ok(CpuParam::Vector(vector(weight.tensor(), offset)?));
                }
                (Role::Other, _) => return Ok(CpuParam::Vector(vector(weight.tensor(), 0.0)?)),
                (_, linear::Matrix::Dense(dense)) => matrix(dense)?,
                (_, linear::Matrix::F32InBf16(stored)) => matrix(stored)?.with_f32_inputs(),
                (_, linear::Matrix::Nf4(weights, _)) => weights.matrix(),
            };
            let term = match &weight.term {
                Some(term) => Some([matrix(&term.a)?, matrix(&term.b)?]),
                None => None,
            };
            Ok(CpuParam::Linear(base, term))
        };

        let roles = layer.params.iter().map(|param| param.role);
        Ok(CpuParams {
            by_id: roles.zip(weights).map(read).collect::<Result<_>>()?,
            absorption: layer.blocks[0]
                .latent_attention()
                .map_or(Ok(vec![]), |(_, op)| latent::absorption(op, weights))?,
        })
    }

    pub fn vector(&self, id: ParamId) -> &[f32] {
        match &self.by_id[id] {
            CpuParam::Vector(vector) => vector,
            CpuParam::Linear(..) => {
                unreachable!("ops read parameters in the role that they declared")
            }
        }
    }

    pub fn linear(&self, op: &LinearOp) -> Linear<'_> {
        self.features(op, 0, 0..op.outputs)
    }

    /// The linear layer for a range of output features of one stacked expert. Outside an MoE, `expert` is 0.
    pub fn features(&self, op: &LinearOp, expert: usize, features: Range<usize>) -> Linear<'_> {
        let CpuParam::Linear(weight, term) = &self.by_id[op.weight] else {
            unreachable!("ops read parameters in the role that they declared");
        };
        let first = expert * op.outputs + features.start;
        let count = features.len();
        Linear {
            weight: weight.part(first, count),
            bias: op.bias.filter(|_| op.owns_bias).map(|id| &self.vector(id)[first..first + count]),
            low_rank: term.map(|[a, b]| LowRank { a: a.part(expert * b.columns, b.columns), b: b.part(first, count) }),
        }
    }

    /// `y = norm(x)`; without a norm, a copy.
    pub fn norm(&self, op: Option<&NormOp>, x: &Panels, y: &mut Panels) {
        let Some(op) = op else {
            return y.clone_from(x);
        };
        let bias = op.bias.map_or(&[][..], |id| self.vector(id));
        norm(&op.rule, self.vector(op.weight), bias, x, y);
    }
}

/// RMSNorm, or LayerNorm with its `bias`.
pub(super) fn norm(rule: &Norm, weight: &[f32], bias: &[f32], x: &Panels, y: &mut Panels) {
    match rule.kind {
        NormKind::Rms => rms_norm(x, weight, rule.eps as f32, y),
        NormKind::Layer => layer_norm(x, weight, bias, rule.eps as f32, y),
    }
}

pub(super) fn matrix(tensor: &Tensor) -> Result<Matrix<'_>> {
    Matrix::of(tensor).map_err(Fault::from)
}

/// A tensor's elements in f32, plus `offset`.
pub(super) fn vector(tensor: &Tensor, offset: f64) -> Result<Vec<f32>> {
    let elements = Elements::of(tensor)?.to_f32();
    Ok(elements.into_iter().map(|x| x + offset as f32).collect())
}
