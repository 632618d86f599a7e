//! The `generate` call of an evaluation, which also samples [the later evaluations](rlhf_plan::joint_evaluations) of a mixture.

use rlhf_graph::{NodeId, Scope};
use rlhf_plan::joint_evaluations::{LaterEvaluation, later_evaluations};

use super::Rank;
use crate::fault::Result;
use crate::frame::Frame;

impl Rank<'_> {
    /// Runs a `generate` call, with the evaluations that can be sampled with it. Collective over the section.
    pub(super) fn generate(&mut self, call: NodeId, frame: &mut Frame) -> Result<()> {
        let joint = if self.generator.has_sampled(call) { vec![] } else { self.prepare_later(call, frame.iteration)? };
        let later = Vec::from_iter(joint.iter().map(|(eval, other)| (*other, &self.early_frames[eval])));
        self.generator.generate(call, &later, &mut self.copies, self.comm.messages(), &self.rewards, frame)
    }

    /// Makes the prompts of the evaluations that are sampled with `call`. Returns the index and the `generate` call of each.
    fn prepare_later(&mut self, call: NodeId, iteration: usize) -> Result<Vec<(usize, NodeId)>> {
        let setup = self.setup;
        let placement = &setup.job.placement;

        let is_one_batch = |eval: usize| {
            setup.eval_rows(eval).values().all(|rows| setup.rows_per_batch(eval, rows.len()) >= rows.len())
        };
        if !matches!(setup.graph.dag.node(call).scope, Scope::Eval(own) if is_one_batch(own as usize)) {
            return Ok(vec![]);
        }

        let mut joint = vec![];
        for LaterEvaluation { eval, preparation, call: other } in later_evaluations(setup.graph, call) {
            let is_pending = setup.is_due(eval, iteration) && !self.generator.has_sampled(other);
            if !is_pending || !is_one_batch(eval) || placement.mesh(call) != placement.mesh(other) {
                continue;
            }
            if self.copies.id(call)? == self.copies.id(other)? {
                let mut frame = match self.early_frames.remove(&eval) {
                    Some(frame) => frame,
                    None => self.schedule.frame(iteration, setup.eval_rows(eval))?,
                };
                preparation.iter().try_for_each(|id| self.call(*id, &mut frame))?;
                self.early_frames.insert(eval, Frame { prepared: preparation, ..frame });
                joint.push((eval, other));
            }
        }
        Ok(joint)
    }
}
