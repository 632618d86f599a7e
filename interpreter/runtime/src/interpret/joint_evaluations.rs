//! The `generate` call of an evaluation, which also samples [the later evaluations](rlhf_plan::joint_evaluations) of a mixture.

use rlhf_graph::NodeId;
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

    /// The frame in which an evaluation runs. It may have its prompts already.
    pub(super) fn evaluation_frame(&mut self, eval: usize, iteration: usize) -> Result<Frame> {
        match self.early_frames.remove(&eval) {
            Some(frame) => Ok(frame),
            None => self.schedule.frame(iteration, self.setup.eval_rows(eval)),
        }
    }

    /// Makes the prompts of the evaluations that are sampled with `call`. Returns the index and the `generate` call of each.
    fn prepare_later(&mut self, call: NodeId, iteration: usize) -> Result<Vec<(usize, NodeId)>> {
        let setup = self.setup;
        let placement = &setup.job.placement;

        let mut joint = vec![];
        for LaterEvaluation { eval, preparation, call: other } in later_evaluations(setup.graph, call) {
            let is_pending = setup.is_due(eval, iteration) && !self.generator.has_sampled(other);
            if !is_pending || placement.mesh(call) != placement.mesh(other) {
                continue;
            }
            if self.copies.id(call)? == self.copies.id(other)? {
                let mut frame = self.evaluation_frame(eval, iteration)?;
                preparation.iter().try_for_each(|id| self.call(*id, &mut frame))?;
                self.early_frames.insert(eval, Frame { prepared: preparation, ..frame });
                joint.push((eval, other));
            }
        }
        Ok(joint)
    }
}
