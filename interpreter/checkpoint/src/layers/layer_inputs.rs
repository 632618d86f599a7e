//! Describes Gemma 4's per-layer embeddings. The first layer computes the inputs of all layers, and each adds its own.

use super::{Builder, LayerInputFunction, Op, PassInput, Replication, Scope, SharedValue, ValueId};
use crate::config::tables::LayerEmbeddings;

/// Appends the inputs of all layers: a token's row of the table, combined with a projection of its embedding.
pub(super) fn compute(b: &mut Builder, embeddings: LayerEmbeddings, embedding: ValueId) {
    let config = b.config;
    let width = config.layers * embeddings.width;
    let inputs = b.in_scope(Scope::Model, |b| {
        let projected = b.project_residual("per_layer_model_projection", embedding, width);
        let rows = b.op(Op::Input(PassInput::TableRows(0)), &[], width);
        let weight = b.norm_weight("per_layer_projection_norm", embeddings.width, Replication::OnResidual);
        let combine = LayerInputFunction::Combine { hidden: config.hidden, eps: config.norm.eps };
        b.function(combine, &[projected, rows], &[weight], width)
    });
    b.op(Op::Share(SharedValue::LayerInputs), &[inputs], width);
}

/// Appends the addition of this layer's input, gated by the residual.
pub(super) fn add(b: &mut Builder, embeddings: LayerEmbeddings, residual: ValueId) -> ValueId {
    let config = b.config;
    let width = embeddings.width;
    let input = b.op(Op::ReadShared { value: SharedValue::LayerInputs, first_column: b.index * width }, &[], width);
    let gate = b.project_residual("per_layer_input_gate", residual, width);
    let gated = b.function(LayerInputFunction::Gate(config.gate.activation()), &[gate, input], &[], width);

    let projected = b.project_residual("per_layer_projection", gated, config.hidden);
    let weight = b.norm_weight("post_per_layer_input_norm", config.hidden, Replication::OnResidual);
    b.function(LayerInputFunction::AddNormed { eps: config.norm.eps }, &[residual, projected], &[weight], config.hidden)
}
