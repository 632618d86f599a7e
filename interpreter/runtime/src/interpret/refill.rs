//! Dynamic sampling (`rounds:`): the beginning of the step runs for one batch after another until enough rows meet a condition.
//!
//! The rounds are then joined into one large batch for the rest of the step. Results of models and rewards are
//! concatenated on the ranks that hold them, and their inputs keep the values of their round. All other values are
//! recomputed.

use rlhf_graph::{Graph, Refill, Scope};
use rlhf_plan::program::Instruction;

use super::Rank;
use super::transfer::join_rounds;
use crate::expr;
use crate::fault::Result;
use crate::frame::Frame;
use crate::save::Position;
use crate::value::concat;

impl Rank<'_> {
    /// Runs the step up to the condition of its `rounds:`, if it has one. Returns the number of instructions that it ran.
    pub fn refill(&mut self, frame: &mut Frame, position: &mut Position) -> Result<usize> {
        let (graph, step) = (self.setup.graph, &self.setup.program.step);
        let condition = graph.refill.and_then(|r| graph.node_of(r.condition));
        let Some((refill, node)) = graph.refill.zip(condition) else {
            return Ok(0);
        };

        let condition_index = step.iter().take_while(|instruction| **instruction != Instruction::Call(node)).count();
        let list = &step[..=condition_index];
        let mut rounds = self.run_rounds(refill, list, frame, position)?;

        // Make one frame over the rows of all rounds.
        let mut rows = frame.rows.clone();
        let drawn_rows = rounds.iter().flat_map(|round| &round.rows[&refill.rows]);
        rows.insert(refill.rows, drawn_rows.copied().collect());
        *frame = Frame { lookahead: frame.lookahead.clone(), ..self.schedule.frame(frame.iteration, rows)? };
        for (id, rollout) in rounds.iter().flat_map(|round| &round.rollouts) {
            frame.joined_slots.entry(*id).or_default().extend(rollout.infos.iter().map(|info| info.slot));
        }
        frame.env.has_unscored = rounds.iter().any(|round| round.env.has_unscored);
        pin_inputs(graph, &mut rounds, frame)?;

        // Recompute local values, and concatenate the results of models and rewards.
        for &instruction in list {
            match instruction {
                Instruction::Call(id) if self.setup.job.placement.mesh(id).is_none() => self.call(id, frame)?,
                // A node has one `Receive` per sender, but its results are joined only once.
                Instruction::Receive { node, from } if self.setup.program.senders(node)[0] != from => {}
                Instruction::Call(id) | Instruction::Receive { node: id, .. } => {
                    let node = graph.dag.node(id);
                    join_rounds(self.setup, node, &rounds, frame).map_err(|fault| fault.at(node.span))?
                }
                _ => {}
            }
        }
        frame.env.pinned.clear();

        for (name, seconds) in rounds.iter().flat_map(|round| &round.seconds) {
            *frame.seconds.entry(name.clone()).or_default() += seconds;
        }
        frame.weight_syncs.extend(rounds.iter().flat_map(|round| round.weight_syncs.clone()));
        let count = Some(rounds.len() as f64);
        frame.merge_reward_info(rounds);
        let name = format!("{}.rounds", graph.dag.node(node).name);
        frame.late_metrics.insert(name, count);
        Ok(list.len())
    }

    /// Runs the rounds, at least one, and returns their frames.
    fn run_rounds(
        &mut self,
        refill: Refill,
        list: &[Instruction],
        first: &Frame,
        position: &mut Position,
    ) -> Result<Vec<Frame>> {
        let mut rounds = vec![];
        let mut kept = 0;
        loop {
            let mut frame = match rounds.last() {
                None => Frame {
                    lookahead: first.lookahead.clone(),
                    read_ahead: first.read_ahead.clone(),
                    ..self.schedule.frame(first.iteration, first.rows.clone())?
                },
                before => self.schedule.step_frame(first.iteration, position, before)?,
            };
            rounds.iter().for_each(|round| frame.earlier_worst.record(self.setup.graph, round));
            self.run_list(list, Scope::Step, &mut frame)?;

            let holds = frame.env.values[&refill.condition].numbers()?;
            kept += holds.iter().sum::<f64>() as usize;
            rounds.push(frame);
            if kept >= refill.limit || rounds.len() == refill.rounds {
                return Ok(rounds);
            }
        }
    }
}

/// Pins the inputs of calls in the `joined` frame to the values that they had in their rounds, where recomputing would
/// change them. Collective over the section.
fn pin_inputs(graph: &Graph, rounds: &mut [Frame], joined: &mut Frame) -> Result<()> {
    for (id, first) in &rounds[0].read_ahead {
        let parts = Vec::from_iter(rounds.iter().map(|round| (round.read_ahead[id].clone(), &round.env.shapes)));
        let value = match graph.refilled_axis(&first.axes) {
            Some(position) => concat(&parts, position, graph.value(*id).ty.elem)?,
            None => first.clone(),
        };
        joined.read_ahead.insert(*id, value);
    }

    for input in graph.per_round_exprs() {
        let ty = &graph.expr(input).ty;
        // A section has only the values that its own calls need.
        let Some(position) = graph.refilled_axis(&ty.axes).filter(|_| rounds[0].env.knows(graph, input)) else {
            continue;
        };
        let mut parts = vec![];
        for Frame { env, .. } in rounds.iter_mut() {
            let value = tch::no_grad(|| expr::eval_kept(graph, input, env))?;
            parts.push((value.gathered(&env.shapes)?, &env.shapes));
        }
        joined.env.pinned.insert(input, concat(&parts, position, ty.elem)?);
    }
    Ok(())
}
