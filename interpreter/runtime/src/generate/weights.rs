//! A model's weights as the kernels read them: matrices in place, vectors in f32.

use rlhf_checkpoint::NormKind;
use rlhf_kernels::linear::{Linear, LowRank};
use rlhf_kernels::norm::layer_norm;
use rlhf_kernels::norm::rms_norm;
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::{Elements, Matrix};
use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::model::ModelShard;
use crate::model::config::Config;
use crate::model::ops::linear::{self, Projection};
use crate::model::params::weights::NormWeights;

/// A norm with its weights.
pub(super) struct Norm {
    kind: NormKind,
    pub(super) eps: f32,
    /// What the normed line is multiplied by.
    pub(super) weight: Vec<f32>,
    bias: Vec<f32>,
}

impl Norm {
    pub(super) fn new(config: &Config, weights: &NormWeights<Tensor>) -> Result<Norm> {
        let mut weight = vector(&weights.weight)?;
        if config.norm.offset != 0.0 {
            let offset = config.norm.offset as f32;
            weight.iter_mut().for_each(|w| *w += offset);
        }
        Ok(Norm {
            kind: config.norm.kind,
            eps: config.norm.eps as f32,
            bias: match &weights.bias {
                Some(bias) => vector(bias)?,
                None => vec![0.0; weight.len()],
            },
            weight,
        })
    }

    pub(super) fn apply(&self, x: &Panels, y: &mut Panels) {
        match self.kind {
            NormKind::Rms => rms_norm(x, &self.weight, self.eps, y),
            NormKind::Layer => layer_norm(x, &self.weight, &self.bias, self.eps, y),
        }
    }
}

/// What a branch reads of the stream.
pub(super) fn normed(norm: &Option<Norm>, x: &Panels, y: &mut Panels) {
    match norm {
        Some(norm) => norm.apply(x, y),
        None => y.clone_from(x),
    }
}

/// A linear layer.
pub(super) struct Affine<'m> {
    weight: Matrix<'m>,
    /// A and B of its adapters.
    term: Option<[Matrix<'m>; 2]>,
    bias: Option<Vec<f32>>,
}

impl<'m> Affine<'m> {
    pub(super) fn new(weight: &'m Projection, bias: &Option<Tensor>) -> Result<Affine<'m>> {
        Ok(Affine {
            weight: match &weight.matrix {
                linear::Matrix::Dense(dense) => matrix(dense)?,
                linear::Matrix::Nf4(weights, _) => weights.matrix(),
            },
            term: match &weight.term {
                Some(term) => Some([matrix(&term.a)?, matrix(&term.b)?]),
                None => None,
            },
            bias: bias.as_ref().map(vector).transpose()?,
        })
    }

    /// A layer whose outputs are added up among ranks with parts of its inputs: the first rank adds the bias.
    pub(super) fn summed(
        weight: &'m Projection,
        bias: &Option<Tensor>,
        shard: &ModelShard,
    ) -> Result<Affine<'m>> {
        match shard.tp.index {
            0 => Affine::new(weight, bias),
            _ => Affine::new(weight, &None),
        }
    }

    /// Output features.
    pub(super) fn rows(&self) -> usize {
        self.weight.rows
    }

    pub(super) fn linear(&self) -> Linear<'_> {
        self.part(0, self.weight.rows)
    }

    /// `count` output features from `first` on, which are of one expert where several are stacked.
    pub(super) fn part(&self, first: usize, count: usize) -> Linear<'_> {
        let low_rank = self.term.map(|[a, b]| {
            let expert = first * (a.rows / b.columns) / b.rows;
            LowRank {
                a: a.part(expert * b.columns, b.columns),
                b: b.part(first, count),
            }
        });
        Linear {
            weight: self.weight.part(first, count),
            bias: self.bias.as_ref().map(|b| &b[first..first + count]),
            low_rank,
        }
    }
}

pub(super) fn matrix(tensor: &Tensor) -> Result<Matrix<'_>> {
    Matrix::of(tensor).map_err(unreadable)
}

pub(super) fn vector(tensor: &Tensor) -> Result<Vec<f32>> {
    Ok(Elements::of(tensor).map_err(unreadable)?.to_f32())
}

fn unreadable(why: String) -> Fault {
    Fault::new(format!("a weight cannot be read for generation: {why}"))
}
