//! Describes a gated DeltaNet layer, sharded by heads.

use std::slice::from_ref;

use super::{Builder, DeltaOp, INPUT, Init, Op, Output, Replication};
use crate::config::delta::Delta;
use crate::names::DeltaNames;

/// Decay rates of a new model are uniform between 0.01 and 16.
const LOG_RATE: Init = Init::LogOfUniform { centre: 8.005, radius: 7.995 };

pub(super) fn describe(b: &mut Builder, unsharded: &Delta, names: &DeltaNames) -> Output {
    let keys = b.sharded(unsharded.key_heads, unsharded.key_dim);
    let values = b.sharded(unsharded.heads, unsharded.value_dim);
    let heads = b.sharded(unsharded.heads, 1);
    // The convolution runs over queries, keys and values. Queries have the shape of keys.
    let channels = [keys.clone(), keys, values.clone()];

    // The outputs of the four input projections: those channels, the output gate, and each head's write strength and
    // decay.
    let sections = [&channels[..], from_ref(&values), from_ref(&heads), from_ref(&heads)];
    let modules: Vec<_> = names.inputs.into_iter().zip(sections).collect();
    let projected = b.project(INPUT, &modules, false);

    let norm = b.replicated(unsharded.value_dim, Replication::Partial);
    let delta = DeltaOp {
        shape: Delta { key_heads: b.shard.tp.of(unsharded.key_heads).len(), heads: heads.local.len(), ..*unsharded },
        params: [
            b.convolution(names.conv1d, &channels, unsharded.taps),
            b.vector(names.a_log, heads.clone(), LOG_RATE),
            b.vector(names.dt_bias, heads, Init::Constant(1.0)),
            b.vector(&format!("{}.weight", names.norm), norm, Init::Constant(1.0)),
        ],
    };
    b.op(Op::GatedDelta(delta), &[projected], values.local.len());
    Output::Linear(b.row_parallel(names.out, b.shard.tp, &values, false))
}
