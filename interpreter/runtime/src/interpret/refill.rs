//! Dynamic sampling (`rounds:`): the beginning of the step runs for one batch after another until enough rows meet a condition.
//!
//! Then it runs once more for all these rows together. The results of models and rewards are concatenated, as if another rank had
//! sent them; all else is computed anew. The rest of the step sees one large batch.

use rlhf_lang::graph::{NodeId, Refill, Scope};
use rlhf_plan::program::Instruction;
use tch::Tensor;

use super::Rank;
use super::transfer::{parcel, unpack};
use crate::fault::Result;
use crate::frame::Frame;
use crate::save::Cursors;

impl Rank<'_> {
    /// Runs the step up to the condition of its `rounds:`, if it has one. Returns the number of instructions that it ran.
    pub fn refill(&mut self, frame: &mut Frame, cursors: &mut Cursors) -> Result<usize> {
        let (graph, step) = (self.setup.graph, &self.setup.program.step);
        let condition = graph.refill.and_then(|r| graph.node_of(r.condition));
        let Some((refill, node)) = graph.refill.zip(condition) else {
            return Ok(0);
        };
        let before = step.iter().take_while(|i| **i != Instruction::Call(node));
        let list = &step[..=before.count()];
        let rounds = self.rounds(refill, list, frame, cursors)?;

        let mut rows = frame.rows.clone();
        let all = rounds.iter().flat_map(|round| &round.rows[&refill.rows]);
        rows.insert(refill.rows, all.copied().collect());
        *frame = self.schedule.frame(frame.iteration, rows)?;
        for &instruction in list {
            match instruction {
                Instruction::Call(id) if self.setup.job.placement.mesh(id).is_none() => {
                    self.call(id, frame)?
                }
                Instruction::Call(id) | Instruction::Receive { node: id, .. } => {
                    self.join(id, &rounds, frame)?
                }

                _ => {}
            }
        }
        for (name, seconds) in rounds.iter().flat_map(|round| &round.seconds) {
            *frame.seconds.entry(name.clone()).or_default() += seconds;
        }
        let count = Some(rounds.len() as f64);
        frame.merge_reward_info(rounds);
        let name = format!("{}.rounds", graph.dag.node(node).name);
        frame.late_metrics.insert(name, count);
        Ok(list.len())
    }

    /// Runs the rounds, at least one, and returns their frames.
    fn rounds(
        &mut self,
        refill: Refill,
        list: &[Instruction],
        first: &Frame,
        cursors: &mut Cursors,
    ) -> Result<Vec<Frame>> {
        let (mut rounds, mut kept, mut rows) = (vec![], 0, first.rows.clone());
        loop {
            let mut frame = Frame {
                round: rounds.len(),
                ..self.schedule.frame(first.iteration, rows.clone())?
            };
            self.run_list(list, Scope::Step, &mut frame)?;
            let holds = frame.env.values[&refill.condition].numbers()?;
            kept += holds.iter().sum::<f64>() as usize;
            rounds.push(frame);
            if kept >= refill.limit || rounds.len() == refill.rounds {
                return Ok(rounds);
            }
            let wanted = |axis| axis == refill.rows;
            rows.extend(self.schedule.step_rows(first.iteration, cursors, wanted)?);
        }
    }

    fn join(&self, id: NodeId, rounds: &[Frame], frame: &mut Frame) -> Result<()> {
        let node = self.setup.graph.dag.node(id);
        let parcels = rounds.iter().map(|round| parcel(self.setup, node, round));
        let parcels = parcels.collect::<Result<Vec<_>>>()?;
        let joined = |i: usize| {
            let parts: Vec<_> = parcels.iter().map(|parcel| &parcel[i]).collect();
            Ok(Tensor::f_cat(&parts, 0)?)
        };
        let parcel = (0..parcels[0].len()).map(joined).collect::<Result<_>>()?;
        unpack(self.setup, node, parcel, frame).map_err(|f| f.at(node.span))
    }
}
