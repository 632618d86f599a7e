//! The later evaluations of a mixture whose responses are sampled together with those of an earlier one.
//!
//! Each task has evaluations of its own, which run one after another. Sampled in turn, their batches would be small, and the
//! waiting times of their environments would add up.

use rlhf_graph::{Member, NodeId, NodeKind, Scope};

use super::Rank;
use crate::fault::Result;
use crate::frame::Frame;

impl Rank<'_> {
    /// The `generate` calls that can be sampled with `call`, each with a frame that has its prompts. Collective over the section.
    pub(super) fn joint_evaluations(&mut self, call: NodeId, iteration: usize) -> Result<Vec<(NodeId, Frame)>> {
        let setup = self.setup;
        let graph = setup.graph;
        let (Scope::Eval(own), Some(_)) = (graph.dag.node(call).scope, &graph.mixture) else { return Ok(vec![]) };

        let mut joint = vec![];
        for eval in (own as usize + 1..graph.evals.len()).filter(|eval| setup.is_due(*eval, iteration)) {
            let order = graph.order(Scope::Eval(eval as u32));
            let is_local =
                |id: &&NodeId| matches!(graph.dag.node(**id).kind, NodeKind::Load { .. } | NodeKind::Map { .. });
            let (preparation, rest) = order.split_at(order.iter().take_while(is_local).count());
            let Some(&other) = rest.first() else { continue };
            if self.generator.has_sampled(other) || !self.can_sample_together(call, other)? {
                continue;
            }

            let mut frame = self.schedule.frame(iteration, setup.eval_rows(eval))?;
            preparation.iter().try_for_each(|id| self.call(*id, &mut frame))?;
            joint.push((other, frame));
        }
        Ok(joint)
    }

    /// Whether two calls decode with the same weights on the same ranks.
    fn can_sample_together(&self, first: NodeId, second: NodeId) -> Result<bool> {
        let graph = self.setup.graph;
        let properties = |id: NodeId| match &graph.dag.node(id).kind {
            kind @ NodeKind::Generate { engine: None, model, rollout, .. } if kind.other_models().is_empty() => {
                let roles = Vec::from_iter(kind.environments().into_iter().flat_map(|with| with.roles.keys()));
                Some((*model, self.setup.job.placement.mesh(id), graph.reads(*rollout, Member::Role), roles))
            }
            _ => None,
        };
        let are_alike = properties(first).is_some() && properties(first) == properties(second);
        Ok(are_alike && self.copies.id(first)? == self.copies.id(second)?)
    }
}
