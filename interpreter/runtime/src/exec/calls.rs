//! What each kind of call does.

use std::collections::HashMap;
use std::time::Instant;

use indexmap::IndexMap;
use rlhf_base::progress;
use rlhf_kernels::cuda::nvtx;
use rlhf_lang::graph::{AxisId, AxisSize, Forward, ForwardOutput, Node, NodeId, NodeKind};
use rlhf_plan::layout::Layout;

use super::context::Context;
use super::lost_ranks::guarded;
use super::micro_batches::{Batching, Split};
use super::pass::{Batches, Pass, missing};
use super::{live_passes, outputs};
use crate::device;
use crate::expr::{self, Distributions, Env};
use crate::fault::{Fault, Result};

impl Context<'_> {
    /// A pass with nothing computed yet.
    pub fn begin(&self, iteration: usize, rows: Batches) -> Result<Pass> {
        let mut env = Env {
            iteration: iteration.max(1) as f64,
            iterations: self.scheduled as f64,
            states: self.states_at(&rows)?,
            ..Env::default()
        };
        for (index, axis) in self.job.graph.axes.iter().enumerate() {
            if let AxisSize::Fixed(n) = axis.size {
                env.shapes.set(AxisId(index as u32), n);
            }
        }
        for (axis, rows) in &rows {
            env.shapes.set(*axis, rows.len());
        }
        Ok(Pass {
            iteration,
            round: 0,
            rows,
            env,
            next: HashMap::new(),
            rollouts: HashMap::new(),
            scored: HashMap::new(),
            remarks: HashMap::new(),
            metrics: IndexMap::new(),
            late_metrics: IndexMap::new(),
            seconds: IndexMap::new(),
            sampled_tokens: 0,
        })
    }

    /// Runs one node. Failures point at its statement.
    pub fn call(&mut self, id: NodeId, pass: &mut Pass) -> Result<()> {
        let job = self.job;
        let node = job.graph.dag.node(id);
        let start = Instant::now();
        // These two need no other rank, and serve the last report after the run's calls were given up.
        let is_local = matches!(node.kind, NodeKind::Load { .. } | NodeKind::Map { .. });
        if !is_local {
            if progress::is_given_up() {
                return Err(Fault::given_up());
            }
            self.begin_instruction(&node.name, pass.iteration);
        }
        let _range = nvtx::range(&format!("call {}", node.name));
        guarded(|| {
            self.dispatch(id, node, pass)?;
            self.compare_collectives(id, node)?;
            if is_local {
                device::settle(self.device)?
            } else {
                self.settle()?
            }
            self.changes.end_call();
            tch::no_grad(|| pass.env.settle(&job.graph))
        })
        .map_err(|f| self.weighed(&node.name, f).at(node.span))?;
        if !is_local {
            pass.seconds
                .insert(node.name.clone(), start.elapsed().as_secs_f64());
        }
        Ok(())
    }

    /// The layout that the plan gives a call. Its copy of the weights may have the `micro` and `decode` of another call.
    pub fn layout(&self, id: NodeId) -> Layout {
        self.job
            .placement
            .mesh(id)
            .map(|mesh| mesh.layout)
            .unwrap_or_default()
    }

    /// Fails unless the ranks that ran a model's call together have issued the same collectives.
    fn compare_collectives(&self, id: NodeId, node: &Node) -> Result<()> {
        if !matches!(
            node.kind,
            NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Train(_)
        ) {
            return Ok(());
        }
        match self.copies.model(id)?.groups.mismatched_group()? {
            Some(ranks) => Err(Fault::mismatch(&format!(
                "in `{}`, among ranks {ranks:?}",
                node.name
            ))),
            None => Ok(()),
        }
    }

    fn dispatch(&mut self, id: NodeId, node: &Node, pass: &mut Pass) -> Result<()> {
        let graph = &self.job.graph;
        match &node.kind {
            NodeKind::Load {
                data,
                axis,
                columns,
                ..
            } => pass.load(&self.tables[data.0 as usize], *axis, columns),
            NodeKind::Map { expr, value } => {
                let computed = tch::no_grad(|| expr::eval_kept(graph, *expr, &mut pass.env))?;
                pass.env.values.insert(*value, computed);
                Ok(())
            }
            NodeKind::Generate { .. } => match self.stored_rollout(pass.iteration, id) {
                Some(parcel) => self.unpack(node, parcel, pass),
                None => self.generate(id, node, pass),
            },
            NodeKind::Answer { .. } => self.answer(node, pass),
            NodeKind::Forward(forward) => self.forward(id, forward, pass),
            NodeKind::Reward { .. } => {
                if let Some(warning) = self.score(id, pass)? {
                    self.tell(warning.at(node.span));
                }
                Ok(())
            }
            NodeKind::Train(train) => self.train((id, node), train, pass),
            NodeKind::Select {
                from,
                by,
                rollout,
                members,
            } => {
                let drawn = self.select(*from, by, *rollout, pass)?;
                self.bind_rollout(drawn, members, pass)
            }
            NodeKind::Next { state, expr } => self.next_state(node, *state, *expr, pass),
            NodeKind::Blend {
                model,
                toward,
                rate,
                ..
            } => self.blend((id, *model), *toward, *rate, pass),
        }
    }

    fn forward(&mut self, id: NodeId, forward: &Forward, pass: &mut Pass) -> Result<()> {
        let graph = &self.job.graph;
        let drawn = pass
            .rollouts
            .get(&forward.rollout)
            .ok_or_else(|| missing(graph, forward.rollout))?;
        self.check_readable(forward, drawn)?;
        let model = self.copies.model(id)?;
        let batching = Batching::scoring(model, &self.layout(id), &drawn.rows);
        let split = Split::new(&drawn.rows, forward, &model.groups, batching)?;
        let numbers = live_passes::score(&split, model, forward)?;
        for (output, id) in &forward.outputs {
            let Some(numbers) = numbers.get(*output) else {
                continue;
            };
            if *output == ForwardOutput::Distribution {
                // The head is read later, when the model may have changed or left its device.
                let stays = !graph.changes(forward.model) && model.groups.layout.offload.is_none();
                let head = if stays {
                    model.whole_head()
                } else {
                    model.whole_head().copy()
                };
                pass.env.insert_distributions(
                    graph,
                    *id,
                    Distributions::new(numbers, &head, &model.config, forward),
                )?;
            } else {
                let value = outputs::value(graph, *id, numbers, &pass.env.shapes)?;
                pass.env.values.insert(*id, value);
            }
        }
        Ok(())
    }
}
