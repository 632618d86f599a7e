//! Runs one call of the program, by handing it to the part of the rank that owns its state.

use std::time::Instant;

use rlhf_base::progress;
use rlhf_graph::display::number;
use rlhf_graph::{Node, NodeId, NodeKind};
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::job::{Event, Job};
use tch::Device;

use super::Rank;
use crate::fault::{Fault, FaultKind, Result, guarded};
use crate::frame::Frame;
use crate::{device, events, expr, rollout, train};

impl Rank<'_> {
    /// Runs one node. Failures point at its statement.
    pub fn call(&mut self, id: NodeId, frame: &mut Frame) -> Result<()> {
        let job = self.setup.job;
        let node = job.graph.dag.node(id);
        let start = Instant::now();

        // These nodes are too quick to be announced or timed.
        let is_local = matches!(node.kind, NodeKind::Load { .. } | NodeKind::Map { .. } | NodeKind::Latest { .. });
        if !is_local {
            if progress::is_cancelled() {
                return Err(Fault::cancelled());
            }
            self.begin_instruction(&node.name, frame.iteration);
        }

        let _range = nvtx::range(&format!("call {}", node.name));
        guarded(|| {
            self.dispatch(id, node, frame)?;
            self.compare_collectives(id, node)?;
            if is_local {
                device::settle(self.setup.device)?
            } else {
                self.comm.synchronize()?
            }
            self.trainer.changes.end_call();
            tch::no_grad(|| frame.env.settle(&job.graph))
        })
        .map_err(|fault| self.with_memory_forecast(id, fault).at(node.span))?;

        // Weight sync to an engine is reported apart from the call's time.
        if !is_local {
            let sync_seconds = frame.weight_sync(&node.name).unwrap_or_default().seconds();
            frame.seconds.insert(node.name.clone(), (start.elapsed().as_secs_f64() - sync_seconds).max(0.0));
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
        for forward in node.kind.forwards() {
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
                    && let Some(warning) = table.unseen_media(&frame.rows[axis])
                {
                    setup.warn_once_on_rank(format!("D326 {}", data.0), Box::new(warning).into());
                }
                Ok(())
            }
            NodeKind::Map { expr, value } => {
                let computed = tch::no_grad(|| expr::eval_kept(setup.graph, *expr, &mut frame.env))?;
                frame.env.values.insert(*value, frame.read_ahead.get(value).cloned().unwrap_or(computed));
                Ok(())
            }
            NodeKind::Generate { .. } => {
                self.generator.generate(id, copies, self.comm.messages(), &self.rewards, frame)
            }
            NodeKind::Answer { .. } => rollout::answer(setup, node, frame),
            NodeKind::Select { .. } => rollout::select(setup, node, &self.schedule.position().pools, frame),
            NodeKind::Latest { of, otherwise, value } => {
                frame.load_latest(setup.graph, &self.schedule.position().pools, *of, *otherwise, *value)
            }
            NodeKind::Reward { .. } => self.rewards.score(id, &**self.comm.group(&setup.program.callers[&id.0]), frame),
            NodeKind::Forward(forward) => {
                let model = copies.model(id)?.view_in(copies.groups(id)?);
                train::forward(setup, id, forward, &model, frame)
            }
            NodeKind::Train(train) => self.trainer.train(node, train, copies.get_mut(copies.id(id)?)?, frame),
            NodeKind::EmaUpdate { model, toward, rate, .. } => {
                self.trainer.update_ema((id, *model), *toward, *rate, copies, frame)
            }
            NodeKind::Append(append) => frame.append(setup.graph, append),
            NodeKind::Next { state, expr } => self
                .schedule
                .next_state(node, *state, *expr, frame)
                .map_err(|fault| self.with_evidence(fault, *expr, frame)),
        }
    }

    /// Adds the plan's memory forecast and the remedies that apply to an out-of-memory failure.
    fn with_memory_forecast(&self, id: NodeId, mut fault: Fault) -> Fault {
        let FaultKind::OutOfMemory { detail } = &fault.kind else {
            return fault;
        };

        let rank = self.setup.rank;
        let call = &self.setup.job.graph.dag.node(id).name;
        let forecast = self.setup.job.counted.get(rank).copied().unwrap_or(0);
        let capacity = match self.setup.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map(|(_, capacity)| capacity),
            _ => None,
        };

        let of_capacity = capacity.map_or(String::new(), |capacity| format!(" of {}", number::bytes(capacity)));
        fault.diagnostic.message = format!(
            "`{call}` on rank {rank} ran out of memory; the plan expected {}{of_capacity}: {detail}",
            number::bytes(forecast)
        );
        fault.help(format!(
            "to use less memory, try {}; `rlhf plan` forecasts the effect",
            self.memory_remedies(id).join(", ")
        ))
    }

    /// The changes that would lower a call's memory, without the settings that its plan already has.
    fn memory_remedies(&self, id: NodeId) -> Vec<&'static str> {
        let Job { graph, placement, .. } = self.setup.job;
        let layout = |id| placement.mesh(id).map(|mesh| mesh.layout).unwrap_or_default();
        let trains = |id| matches!(graph.dag.node(id).kind, NodeKind::Train(_));
        let samples = matches!(graph.dag.node(id).kind, NodeKind::Generate { .. });
        let keeps_optimizer = |id| trains(id) && layout(id).offload.is_none();

        [
            (trains(id) && !layout(id).recompute, "`recompute: true` in `place`"),
            (graph.dag.order().any(keeps_optimizer), "`offload: optimizer` on `train` in `place`"),
            (samples, "a smaller `decode` in `place`"),
            (true, "shorter prompts or responses"),
            (true, "or more ranks"),
        ]
        .into_iter()
        .filter_map(|(applies, remedy)| applies.then_some(remedy))
        .collect()
    }

    /// Announces this rank's next instruction, so that it can be named if the rank stalls or dies.
    pub fn begin_instruction(&self, call: &str, iteration: usize) {
        self.watchdog.note(format!("`{call}` of iteration {iteration}"));
        events::emit(Event::Progress { iteration, call: call.to_string(), done: 0, total: 1 });
    }
}
