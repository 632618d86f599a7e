//! Runs one call of the program, by handing it to the part of the rank that owns its state.

use std::time::Instant;

use rlhf_base::progress;
use rlhf_graph::{Node, NodeId, NodeKind};
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::job::Event;
use rlhf_plan::merged_calls;

use super::Rank;
use super::transfer::bind_outputs;
use crate::fault::{Fault, Result, guarded};
use crate::frame::Frame;
use crate::sizes::SIZES;
use crate::{counts, device, events, expr, rollout, train};

impl Rank<'_> {
    /// Runs one node. Failures point at its statement.
    pub fn call(&mut self, id: NodeId, frame: &mut Frame) -> Result<()> {
        if frame.prepared.contains(&id) {
            return Ok(());
        }
        let job = self.setup.job;
        let node = job.graph.dag.node(id);
        let start = Instant::now();

        // These nodes are too quick to be announced or timed.
        let is_local = node.kind.is_local();
        if !is_local {
            if progress::is_cancelled() {
                return Err(Fault::cancelled());
            }
            self.begin_instruction(&node.name, frame.iteration);
        }

        let _range = nvtx::range(&format!("call {}", node.name));
        guarded(|| {
            let earlier_passes = counts::pass_sizes();
            self.dispatch(id, node, frame)?;
            self.compare_collectives(id, node)?;
            if is_local {
                device::settle(self.setup.device)?
            } else {
                self.comm.synchronize()?
            }
            self.tokens.add(self.setup, id, counts::pass_sizes() - earlier_passes, start.elapsed(), frame)?;
            self.trainer.changes.end_call();
            tch::no_grad(|| frame.env.settle(&job.graph))
        })
        .map_err(|fault| self.explain_out_of_memory(id, frame, fault).at(node.span))?;

        // Weight sync to an engine is reported apart from the call's time.
        if !is_local {
            let sync_seconds = frame.weight_sync(&node.name).unwrap_or_default().seconds();
            let seconds = start.elapsed().as_secs_f64() + self.generator.take_shifted_seconds(id) - sync_seconds;
            frame.seconds.insert(node.name.clone(), seconds.max(0.0));
        }
        Ok(())
    }

    /// Fails unless the ranks that ran a model's call together have issued the same collectives.
    fn compare_collectives(&self, id: NodeId, node: &Node) -> Result<()> {
        if !matches!(node.kind, NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Train(_)) {
            return Ok(());
        }
        match self.copies.groups(id)?.mismatched_group()? {
            Some(ranks) => Err(Fault::mismatch(&format!("in `{}`, among ranks {ranks:?}", node.name))),
            None => Ok(()),
        }
    }

    fn dispatch(&mut self, id: NodeId, node: &Node, frame: &mut Frame) -> Result<()> {
        let setup = self.setup;
        let computed = if SIZES.is_exhaustive {
            vec![id]
        } else {
            merged_calls::computed_by(setup.graph, &setup.job.placement, id)
        };
        for forward in computed.iter().flat_map(|call| setup.graph.dag.node(*call).kind.forwards()) {
            rollout::render_for_score(setup, forward, frame).map_err(|fault| fault.at(forward.span))?;
        }

        self.guards.check(id, frame);

        if let Some(model) = node.kind.changes() {
            self.check_assertions(id, model, frame)?;
        }

        let copies = &mut self.copies;
        match &node.kind {
            NodeKind::Load { data, axis, columns, .. } => {
                let table = &setup.tables[data.0 as usize];
                frame.load((setup.graph, table), *axis, columns)?;
                if setup.rank == 0
                    && let Some(unseen) = table.unseen_media(&frame.rows[axis])
                    && let Some(warning) = setup.refuse_or_warn(Box::new(unseen).into())?
                {
                    setup.warn_once_on_rank(format!("D326 {}", data.0), warning);
                }
                Ok(())
            }
            NodeKind::Map { expr, value } => {
                let computed = tch::no_grad(|| expr::eval_kept(setup.graph, *expr, &mut frame.env))?;
                frame.env.values.insert(*value, frame.read_ahead.get(value).cloned().unwrap_or(computed));
                Ok(())
            }
            NodeKind::Generate { .. } => self.generate(id, frame),
            NodeKind::Answer { .. } => rollout::answer(setup, node, frame),
            NodeKind::Select { .. } => rollout::select(setup, node, &self.schedule.position().pools, frame),
            NodeKind::Latest { of, otherwise, value } => {
                frame.load_latest(setup.graph, &self.schedule.position().pools, *of, *otherwise, *value)
            }
            NodeKind::Reward { .. } => self.rewards.score(id, &**self.comm.group(&setup.program.callers[&id.0]), frame),
            NodeKind::Forward(_) => {
                let model = copies.model(id)?.view_in(copies.groups(id)?);
                train::forward(setup, &computed, &model, frame)
            }
            NodeKind::Served(_) => {
                let outputs = self.served.score(setup, id, &**self.comm.group(&setup.program.callers[&id.0]), frame)?;
                bind_outputs(setup, node, outputs, None, frame)
            }
            NodeKind::Train(train) => self.trainer.train(node, train, copies.get_mut(copies.id(id)?)?, frame),
            NodeKind::EmaUpdate { model, toward, rate, .. } => {
                self.trainer.update_ema((id, *model), *toward, *rate, copies, frame)
            }
            NodeKind::Append(_) | NodeKind::Next { .. } if frame.reads_unranked_failures(setup.graph, node) => Ok(()),
            NodeKind::Append(append) => frame.append(setup.graph, append),
            NodeKind::Next { state, expr } => self
                .schedule
                .next_state(node, *state, *expr, frame)
                .map_err(|fault| self.with_evidence(fault, *expr, frame)),
        }
    }

    /// Announces this rank's next instruction, so that it can be named if the rank stalls or dies.
    pub fn begin_instruction(&self, call: &str, iteration: usize) {
        self.watchdog.note(format!("`{call}` of iteration {iteration}"));
        events::emit(Event::Progress { iteration, call: call.to_string(), done: 0, total: 1 });
    }
}
