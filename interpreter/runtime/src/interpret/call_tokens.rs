//! The tokens that each model call of the step has computed, beside those of its batch. The ranks sum them in their tallies.

use indexmap::IndexMap;
use rlhf_graph::{Graph, NodeId, NodeKind, Scope};
use rlhf_plan::counts::CallTokens;

use crate::fault::Result;
use crate::frame::Frame;
use crate::setup::Setup;

/// This rank's part of the counts since its last tally.
pub struct TokenTally(IndexMap<NodeId, CallTokens>);

impl TokenTally {
    pub fn new(graph: &Graph) -> TokenTally {
        let runs_model = |id: &NodeId| {
            let kind = &graph.dag.node(*id).kind;
            matches!(kind, NodeKind::Generate { engine: None, .. } | NodeKind::Forward(_) | NodeKind::Train(_))
        };
        TokenTally(
            graph.order(Scope::Step).into_iter().filter(runs_model).map(|id| (id, CallTokens::default())).collect(),
        )
    }

    /// Adds a call that has run, in which this rank has `computed` so many tokens.
    pub fn add(&mut self, setup: &Setup, id: NodeId, computed: u64, frame: &Frame) -> Result<()> {
        let Some((tokens, mesh)) = self.0.get_mut(&id).zip(setup.job.placement.mesh(id)) else { return Ok(()) };

        // The ranks of a replica compute the same tokens.
        if mesh.coordinates(setup.rank).is_some_and(|at| at.tp == 0 && at.pp == 0) {
            tokens.computed += computed;
        }
        if mesh.first == setup.rank {
            tokens.batch += batch_tokens(setup.graph, &setup.graph.dag.node(id).kind, frame)?;
        }
        Ok(())
    }

    /// Returns two numbers per call, and starts again from 0.
    pub fn take(&mut self) -> impl Iterator<Item = i64> {
        self.0.values_mut().map(std::mem::take).flat_map(|tokens| [tokens.batch as i64, tokens.computed as i64])
    }

    /// The counts by name, given the sum of all ranks' numbers.
    pub fn named(&self, graph: &Graph, sums: &[i64]) -> IndexMap<String, CallTokens> {
        let names = self.0.keys().map(|id| graph.dag.node(*id).name.clone());
        names.zip(sums.chunks(2).map(|sum| CallTokens { batch: sum[0] as u64, computed: sum[1] as u64 })).collect()
    }
}

fn batch_tokens(graph: &Graph, kind: &NodeKind, frame: &Frame) -> Result<u64> {
    let sampled = kind.rollout().map(|rollout| frame.rollout(graph, rollout));
    let mut tokens = 0;
    for rollout in kind.forwards().iter().map(|forward| frame.input(graph, forward)).chain(sampled) {
        tokens += rollout?.infos.iter().map(|info| info.prompt_tokens + info.tokens + info.env_tokens).sum::<usize>();
    }
    let epochs = if let NodeKind::Train(train) = kind { train.epochs } else { 1 };
    Ok((epochs * tokens) as u64)
}
