//! The trained models whose adapters lie on one frozen base.
//!
//! For example, PPO's policy and critic share one base with `lora=`. Two models must load the same checkpoint with the
//! same `bits` and dtype, and be sharded alike on the same devices. If that checkpoint is a saved adapter, they share
//! no base.

use rlhf_graph::{Graph, Init, ModelId, ModelKind};

/// The other model whose frozen base a model can read where both are sharded alike, unless their checkpoint is an adapter.
pub fn lender(graph: &Graph, id: ModelId) -> Option<ModelId> {
    let base_of = |id: ModelId| {
        let model = graph.model(id);
        let base = (model.lora.as_ref()?.base, model.kind.checkpoint()?, model.dtype, graph.rounding(id));
        (model.init == Init::Checkpoint && graph.changes(id)).then_some(base)
    };
    let base = base_of(id)?;

    // A language model has all that a scalar one needs, and its LM head besides.
    let alike = (0..graph.models.len() as u32).map(ModelId).filter(|other| base_of(*other) == Some(base));
    alike.min_by_key(|other| !matches!(graph.model(*other).kind, ModelKind::Causal { .. })).filter(|first| *first != id)
}
