//! The parameters of a layer: the checkpoint's tensors that each fuses, and how tensor parallelism shards them.

use std::ops::Range;

use crate::names::{Form, Names};

/// A tensor that ops compute with. It concatenates stored tensors along their rows, so that one GEMM computes queries, keys
/// and values, or gate and up.
#[derive(Clone, Debug)]
pub struct Param {
    /// The stored tensors; in an MoE, those of one expert.
    pub parts: Vec<StoredParam>,
    /// In an MoE, the experts whose tensors this parameter stacks.
    pub stack: Option<ExpertStack>,
    pub role: Role,
    pub scope: Scope,
    /// Whether training leaves it unchanged: it gets no gradient and no weight decay.
    pub is_frozen: bool,
}

/// The module under which a checkpoint stores a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Layer,
    /// The backbone. The first or the last layer computes with such a parameter.
    Model,
}

/// The use of a parameter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Role {
    /// The weight of a linear layer, which LoRA can adapt.
    Linear,
    /// The weight of a linear layer that transformers holds as a bare parameter. It stays frozen under LoRA.
    BareLinear,
    /// The weight of a norm, which is used with this offset added.
    Scale(f64),
    /// A bias or another small tensor.
    Other,
}

/// One tensor of a checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredParam {
    /// The name after the prefix of its [`Scope`], or after the expert's.
    pub name: String,
    /// The layout in the file.
    pub form: Form,
    /// This rank's shard.
    pub extent: Extent,
    pub init: Init,
}

/// The experts of a stacked parameter.
#[derive(Clone, Debug)]
pub struct ExpertStack {
    /// Experts on this rank.
    pub local: Range<usize>,
    /// Experts of the layer.
    pub count: usize,
    /// Prefix of an expert's number, such as `mlp.experts.`.
    pub prefix: &'static str,
    /// Name after `prefix` of the one tensor that holds all experts, in checkpoints that stack them.
    pub name: &'static str,
    /// Whether transformers reads the stacked tensor only.
    pub is_required: bool,
}

/// Initial values of a new model's parameter, as in transformers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Init {
    /// Normal, with the configuration's `initializer_range`.
    Normal,
    Constant(f64),
    /// The logarithm of a uniform number in `centre ± radius`.
    LogOfUniform {
        centre: f64,
        radius: f64,
    },
}

/// A rank's shard of a stored tensor, as `[out, in]` or `[out]`. A vector has one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Shape of the unsharded tensor.
    pub whole: Vec<i64>,
    /// Local rows, in their local order.
    pub rows: Vec<RowRange>,
    /// Local columns.
    pub columns: Range<i64>,
}

/// Contiguous rows of a stored tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRange {
    pub range: Range<i64>,
    pub replication: Replication,
    /// Whether this is the one replica that counts for gradient norms and for saving.
    pub is_primary: bool,
}

/// The tensor-parallel ranks that hold the same values, and the relation of their gradients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// Held by one rank.
    Sharded,
    /// Held by several ranks, with equal gradients.
    Replicated,
    /// Held by all ranks and applied to the residual: gradients are equal, or partial sums under sequence parallelism.
    OnResidual,
    /// Held by all ranks, each with a partial sum of the gradient.
    Partial,
    /// This many adjacent ranks replicate a KV head, each with a partial sum of the gradient.
    KvReplicas(usize),
}

impl Param {
    /// The prefix of its parts' names, as a parameter of this layer.
    pub fn prefix(&self, names: &Names, layer: usize) -> String {
        match self.scope {
            Scope::Layer => format!("{}{layer}.", names.layer),
            Scope::Model => names.body.into(),
        }
    }

    /// Experts that it stacks on this rank; 1 outside an MoE.
    pub fn stacked(&self) -> usize {
        self.stack.as_ref().map_or(1, |stack| stack.local.len())
    }

    /// The number of elements on this rank; saturates instead of overflowing.
    pub fn elements(&self) -> u64 {
        let of_part = |part: &StoredParam| {
            let sizes = part.extent.shape().into_iter();
            sizes.fold(self.stacked() as u64, |n, size| n.saturating_mul(size as u64))
        };
        self.parts.iter().map(of_part).fold(0, u64::saturating_add)
    }

    /// Whether it is the weight of a linear layer.
    pub fn is_linear(&self) -> bool {
        matches!(self.role, Role::Linear | Role::BareLinear)
    }
}

impl Extent {
    /// A whole tensor.
    pub fn whole(shape: &[i64], replication: Replication, is_primary: bool) -> Extent {
        Extent {
            whole: shape.to_vec(),
            columns: 0..shape.get(1).copied().unwrap_or(1),
            rows: vec![RowRange { range: 0..shape[0], replication, is_primary }],
        }
    }

    /// Local shape.
    pub fn shape(&self) -> Vec<i64> {
        let rows = self.rows.iter().map(|r| r.range.end - r.range.start).sum();
        match self.whole.len() {
            1 => vec![rows],
            _ => vec![rows, self.columns.end - self.columns.start],
        }
    }
}
