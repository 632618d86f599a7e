//! `rounds:`: the beginning of the step runs for one batch after another until enough rows meet a condition.
//!
//! Then it is gone through once more for all these rows together. What models and rewards gave is put end to end, as if
//! another rank had sent it; all else is computed anew. The rest of the step sees one large batch.

use rlhf_lang::graph::{NodeId, Refill, Scope};
use rlhf_plan::program::Instruction;
use tch::Tensor;

use super::context::Context;
use super::pass::Pass;
use super::schedule::Cursors;
use crate::fault::Result;

impl Context<'_> {
    /// Runs the step up to the condition of its `rounds:`, if it has one. Gives how many instructions that were.
    pub fn refill(&mut self, pass: &mut Pass, cursors: &mut Cursors) -> Result<usize> {
        let graph = &self.job.graph;
        let Some((refill, node)) = graph
            .refill
            .and_then(|refill| Some((refill, graph.node_of(refill.condition)?)))
        else {
            return Ok(0);
        };
        let last = self
            .program
            .step
            .iter()
            .take_while(|i| **i != Instruction::Call(node))
            .count();
        let list = self.program.step[..=last].to_vec();
        let rounds = self.rounds(refill, &list, pass, cursors)?;

        let mut rows = pass.rows.clone();
        rows.insert(
            refill.rows,
            rounds
                .iter()
                .flat_map(|round| round.rows[&refill.rows].clone())
                .collect(),
        );
        *pass = self.begin(pass.iteration, rows)?;
        for &instruction in &list {
            match instruction {
                Instruction::Call(id) if self.job.placement.mesh(id).is_none() => {
                    self.call(id, pass)?
                }
                Instruction::Call(id) | Instruction::Receive { node: id, .. } => {
                    self.join(id, &rounds, pass)?
                }

                _ => {}
            }
        }
        for round in &rounds {
            for (name, seconds) in &round.seconds {
                *pass.seconds.entry(name.clone()).or_default() += seconds;
            }
        }
        let count = Some(rounds.len() as f64);
        pass.hear_rounds(rounds);
        let name = format!("{}.rounds", graph.dag.node(node).name);
        pass.late_metrics.insert(name, count);
        Ok(list.len())
    }

    /// At least one.
    fn rounds(
        &mut self,
        refill: Refill,
        list: &[Instruction],
        first: &Pass,
        cursors: &mut Cursors,
    ) -> Result<Vec<Pass>> {
        let (mut rounds, mut kept, mut rows) = (vec![], 0, first.rows.clone());
        loop {
            let mut pass = Pass {
                round: rounds.len(),
                ..self.begin(first.iteration, rows.clone())?
            };
            for instruction in list {
                self.execute(*instruction, Scope::Step, &mut pass)?;
            }
            kept += pass.env.values[&refill.condition]
                .numbers()?
                .iter()
                .sum::<f64>() as usize;
            rounds.push(pass);
            if kept >= refill.limit || rounds.len() == refill.rounds {
                return Ok(rounds);
            }
            rows.extend(self.step_rows(first.iteration, cursors, |axis| axis == refill.rows)?);
        }
    }

    fn join(&mut self, id: NodeId, rounds: &[Pass], pass: &mut Pass) -> Result<()> {
        let node = self.job.graph.dag.node(id);
        let parcels = rounds
            .iter()
            .map(|round| self.parcel(node, round))
            .collect::<Result<Vec<_>>>()?;
        let joined = |i: usize| {
            Ok(Tensor::f_cat(
                &parcels.iter().map(|parcel| &parcel[i]).collect::<Vec<_>>(),
                0,
            )?)
        };
        let parcel = (0..parcels[0].len()).map(joined).collect::<Result<_>>()?;
        self.unpack(node, parcel, pass).map_err(|f| f.at(node.span))
    }
}
