//! Builds a layer's description. Parameters enter the flat buffer in the order in which they are declared here.
//!
//! A *value* is an activation that ops read or write. A *section* is a group of output features that is sharded on its
//! own: a fused QKV projection has three, so that each rank gets a part of the queries, of the keys and of the values.

use std::ops::Range;

use super::{
    Block, ExpertStack, Extent, Function, Init, LinearOp, Node, NormOp, Op, Output, Param, ParamId, Replication,
    ResidualOps, Role, RowRange, Scope, StoredParam, UnfoldOp, ValueId,
};
use crate::names::Form;
use crate::shard::{ModelShard, ShardIndex};
use crate::{Config, NormKind};

/// A layer under construction.
pub(crate) struct Builder<'a> {
    pub config: &'a Config,
    pub shard: &'a ModelShard,
    /// The layer's index in the whole model.
    pub index: usize,
    /// Layout in the file of the matrices that are declared next.
    pub form: Form,
    /// Role of the matrices that are declared next.
    pub role: Role,
    params: Vec<Param>,
    ops: Vec<Node>,
    widths: Vec<usize>,
}

/// A dimension of a tensor, or a section of one, with this rank's part of it.
#[derive(Clone, Debug)]
pub(crate) struct Split {
    /// The unsharded size.
    pub total: usize,
    /// The indices that this rank holds.
    pub local: Range<usize>,
    pub replication: Replication,
    /// Whether this is the one replica that counts for gradient norms and for saving.
    pub is_primary: bool,
}

/// The name of a stored linear layer, and the sections of its output features.
pub(crate) type Module<'m> = (&'m str, &'m [Split]);

impl Split {
    /// `count` units of `width` features each, sharded without replication.
    pub fn of(shard: ShardIndex, count: usize, width: usize) -> Split {
        let units = shard.of(count);
        Split {
            total: count * width,
            local: units.start * width..units.end * width,
            replication: Replication::Sharded,
            is_primary: true,
        }
    }

    /// `width` features that all ranks of `shard` hold.
    pub fn replicated(shard: ShardIndex, width: usize, replication: Replication) -> Split {
        Split { total: width, local: 0..width, replication, is_primary: shard.index == 0 }
    }
}

/// The extent of a tensor whose rows concatenate `sections`. Without `columns` it is a vector.
fn extent(sections: &[Split], columns: Option<&Split>) -> Extent {
    let mut total = 0;
    let mut rows = vec![];
    for section in sections {
        rows.push(RowRange {
            range: total + section.local.start as i64..total + section.local.end as i64,
            replication: section.replication,
            is_primary: section.is_primary,
        });
        total += section.total as i64;
    }

    Extent {
        whole: [total].into_iter().chain(columns.map(|c| c.total as i64)).collect(),
        rows,
        columns: columns.map_or(0..1, |c| c.local.start as i64..c.local.end as i64),
    }
}

impl<'a> Builder<'a> {
    pub(super) fn new(config: &'a Config, shard: &'a ModelShard, index: usize) -> Self {
        Builder {
            config,
            shard,
            index,
            form: config.family.names.matrices,
            role: Role::Linear,
            params: vec![],
            ops: vec![],
            widths: vec![],
        }
    }

    /// A residual block with the norms of these names around `body`.
    pub(super) fn block(
        &mut self,
        norm: Option<&str>,
        post_norm: Option<&str>,
        body: impl FnOnce(&mut Self) -> Output,
    ) -> Block {
        let hidden = self.config.hidden;
        let first_param = self.params.len();
        self.widths = vec![hidden];

        let norm = norm.map(|name| self.norm(name, hidden, Replication::OnResidual));
        let output = body(self);

        // `body` may have changed the form and the role for its own matrices.
        self.form = self.config.family.names.matrices;
        self.role = Role::Linear;
        Block {
            streams: None,
            norm,
            output,
            post_norm: post_norm.map(|name| self.norm(name, hidden, Replication::OnResidual)),
            params: first_param..self.params.len(),
            ops: std::mem::take(&mut self.ops),
            widths: std::mem::take(&mut self.widths),
        }
    }

    /// The ops that `body` appends, for a residual of this width. `body` returns their result.
    pub(super) fn residual_ops(&mut self, width: usize, body: impl FnOnce(&mut Self) -> ValueId) -> ResidualOps {
        self.widths = vec![width];
        let result = body(self);
        ResidualOps { ops: std::mem::take(&mut self.ops), widths: std::mem::take(&mut self.widths), result }
    }

    /// Runs `body`, and stores the parameters that it declares under `scope`.
    pub(super) fn in_scope(&mut self, scope: Scope, body: impl FnOnce(&mut Self) -> ValueId) -> ValueId {
        let first = self.params.len();
        let result = body(self);
        self.params[first..].iter_mut().for_each(|param| param.scope = scope);
        result
    }

    /// Runs `body`, and freezes the parameters that it declares.
    pub(super) fn frozen(&mut self, body: impl FnOnce(&mut Self) -> ValueId) -> ValueId {
        let first = self.params.len();
        let result = body(self);
        self.params[first..].iter_mut().for_each(|param| param.is_frozen = true);
        result
    }

    pub(super) fn finish(self) -> Vec<Param> {
        self.params
    }

    /// `count` units of `width` features, such as heads, sharded by tensor parallelism.
    pub fn sharded(&self, count: usize, width: usize) -> Split {
        Split::of(self.shard.tp, count, width)
    }

    /// `width` features on every tensor-parallel rank.
    pub fn replicated(&self, width: usize, replication: Replication) -> Split {
        Split::replicated(self.shard.tp, width, replication)
    }

    /// Declares a value of `width` local columns.
    pub fn value(&mut self, width: usize) -> ValueId {
        self.widths.push(width);
        self.widths.len() - 1
    }

    /// Appends an op whose output has `width` local columns.
    pub fn op(&mut self, op: Op, inputs: &[ValueId], width: usize) -> ValueId {
        let output = self.value(width);
        self.ops.push(Node { op, inputs: inputs.to_vec(), output });
        output
    }

    /// Appends a function of `inputs` and `params`, whose output has `width` local columns.
    pub fn function(
        &mut self,
        function: impl Into<Function>,
        inputs: &[ValueId],
        params: &[ParamId],
        width: usize,
    ) -> ValueId {
        self.op(Op::Function(function.into(), params.to_vec()), inputs, width)
    }

    pub fn unfold(&mut self, op: UnfoldOp, x: ValueId) -> ValueId {
        self.op(Op::Unfold(op), &[x], op.count * self.widths[x])
    }

    /// Appends a replicated linear layer without a bias, among [`ResidualOps`].
    pub fn project_residual(&mut self, name: &str, x: ValueId, outputs: usize) -> ValueId {
        let rows = [self.replicated(outputs, Replication::OnResidual)];
        self.project(x, &[(name, &rows)], false)
    }

    /// Appends a linear layer that fuses `modules`. Every rank has all of `x`.
    pub fn project(&mut self, x: ValueId, modules: &[Module], has_bias: bool) -> ValueId {
        let linear = self.column_parallel(modules, self.widths[x], has_bias);
        self.op(Op::Linear(linear), &[x], linear.outputs)
    }

    /// Declares a linear layer that fuses `modules`, each with all its `inputs`.
    pub fn column_parallel(&mut self, modules: &[Module], inputs: usize, has_bias: bool) -> LinearOp {
        let inputs = Split::of(ShardIndex::WHOLE, inputs, 1);
        let parts = |suffix: &str, columns, init| {
            let part = |(name, rows): &Module| StoredParam {
                name: format!("{name}.{suffix}"),
                form: self.form,
                extent: extent(rows, columns),
                init,
            };
            modules.iter().map(part).collect()
        };
        let weights = parts("weight", Some(&inputs), Init::Normal);
        let biases = has_bias.then(|| parts("bias", None, Init::Constant(0.0)));

        let sections = modules.iter().flat_map(|(_, sections)| *sections);
        LinearOp {
            weight: self.param(weights, self.role),
            bias: biases.map(|parts| self.param(parts, Role::Other)),
            outputs: sections.map(|section| section.local.len()).sum(),
            owns_bias: true,
        }
    }

    /// Declares a linear layer back to the residual. The ranks of `shard` divide its `inputs`.
    pub fn row_parallel(&mut self, name: &str, shard: ShardIndex, inputs: &Split, has_bias: bool) -> LinearOp {
        let outputs = self.config.hidden;
        let weight = StoredParam {
            name: format!("{name}.weight"),
            form: self.form,
            extent: extent(&[Split::of(ShardIndex::WHOLE, outputs, 1)], Some(inputs)),
            init: Init::Normal,
        };
        let rows = Split::replicated(shard, outputs, Replication::Replicated);
        LinearOp {
            weight: self.param(vec![weight], self.role),
            bias: has_bias.then(|| self.vector(&format!("{name}.bias"), rows, Init::Constant(0.0))),
            outputs,
            owns_bias: shard.index == 0,
        }
    }

    /// Declares the weight of the model's kind of norm, and the bias of a LayerNorm.
    pub fn norm(&mut self, name: &str, width: usize, replication: Replication) -> NormOp {
        let rule = self.config.norm;
        let weight = self.norm_weight(name, width, replication);
        self.params[weight].role = Role::Scale(rule.offset);

        let rows = self.replicated(width, replication);
        let bias = || self.vector(&format!("{name}.bias"), rows, Init::Constant(0.0));
        NormOp { rule, width, weight, bias: (rule.kind == NormKind::Layer).then(bias) }
    }

    /// Declares the weight of a norm inside a [`Function`], which reads it as it is stored.
    pub fn norm_weight(&mut self, name: &str, width: usize, replication: Replication) -> ParamId {
        let identity = Init::Constant(1.0 - self.config.norm.offset);
        self.vector(&format!("{name}.weight"), self.replicated(width, replication), identity)
    }

    /// Declares a vector by its full name within the layer.
    pub fn vector(&mut self, name: &str, rows: Split, init: Init) -> ParamId {
        let part = StoredParam { name: name.into(), form: Form::Plain, extent: extent(&[rows], None), init };
        self.param(vec![part], Role::Other)
    }

    /// Declares the weight of a depthwise convolution over these channels.
    pub fn convolution(&mut self, name: &str, channels: &[Split], taps: usize) -> ParamId {
        let part = StoredParam {
            name: format!("{name}.weight"),
            form: Form::Conv1d,
            extent: extent(channels, Some(&Split::of(ShardIndex::WHOLE, taps, 1))),
            init: Init::Normal,
        };
        self.param(vec![part], Role::Other)
    }

    /// Repeats a parameter that was declared for one expert for all experts of `stack`.
    pub fn stack(&mut self, param: ParamId, stack: ExpertStack) {
        self.params[param].stack = Some(stack);
    }

    fn param(&mut self, parts: Vec<StoredParam>, role: Role) -> ParamId {
        self.params.push(Param { parts, stack: None, role, scope: Scope::Layer, is_frozen: false });
        self.params.len() - 1
    }
}
