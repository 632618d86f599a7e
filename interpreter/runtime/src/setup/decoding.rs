//! The way in which a run generates with a model, which becomes the default of the saved model.

use rlhf_checkpoint::generation::{Decoding, Sampler};
use rlhf_graph::{ModelId, NodeKind, Sampling, Scope};

use super::Setup;

impl Setup<'_> {
    /// The generation settings to save with a model. The sampler is that of its first `generate` that is not greedy: in
    /// the step, or else in an evaluation.
    pub fn decoding(&self, id: ModelId) -> Decoding {
        let graph = self.graph;
        let mut nodes = Vec::from_iter(graph.dag.order().map(|node| graph.dag.node(node)));
        nodes.sort_by_key(|node| node.scope != Scope::Step);

        let mut decoding = Decoding { eos: self.tokenizer(id).eos().to_vec(), ..Decoding::default() };
        for node in nodes {
            let NodeKind::Generate { model, sampling, rollout, .. } = &node.kind else { continue };
            if *model != id && !node.kind.other_models().contains(&id) {
                continue;
            }

            let Sampling { temperature, top_k, top_p, min_p, .. } = *sampling;
            if temperature > 0.0 {
                decoding.sampler.get_or_insert(Sampler { temperature, top_k, top_p, min_p });
            }
            decoding.max_tokens = decoding.max_tokens.max(graph.most(graph.rollout(*rollout).tokens).unwrap_or(0));
        }
        decoding
    }
}
