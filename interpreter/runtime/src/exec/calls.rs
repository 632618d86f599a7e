//! What each kind of call does.

use std::collections::HashMap;
use std::time::Instant;

use indexmap::IndexMap;
use rlhf_lang::graph::{AxisId, AxisSize, Forward, ForwardOutput, Node, NodeId, NodeKind};
use rlhf_plan::estimate::memory::SCORING_TOKENS;

use super::context::Context;
use super::lost_ranks::guarded;
use super::micro_batches::{Budget, Split};
use super::pass::{Batches, Pass, missing};
use super::{live_passes, outputs};
use crate::expr::{self, Distributions, Env};
use crate::fault::Result;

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
        if !matches!(node.kind, NodeKind::Load { .. } | NodeKind::Map { .. }) {
            self.begin_instruction(&node.name, pass.iteration)?;
        }
        guarded(|| {
            self.dispatch(id, node, pass)?;
            self.settle()?;
            tch::no_grad(|| pass.env.settle(&job.graph))
        })
        .map_err(|f| self.weighed(&node.name, f).at(node.span))?;
        if !matches!(node.kind, NodeKind::Load { .. } | NodeKind::Map { .. }) {
            pass.seconds
                .insert(node.name.clone(), start.elapsed().as_secs_f64());
        }
        Ok(())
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
            NodeKind::Generate { .. } => self.generate(id, node, pass),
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
            NodeKind::Blend { toward, rate, .. } => self.blend(id, *toward, *rate, pass),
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
        let budget = Budget::of(model, SCORING_TOKENS as usize);
        let split = Split::new(&drawn.rows, &model.peers, budget)?;
        let numbers = live_passes::score(&split, model, forward)?;
        for (output, id) in &forward.outputs {
            let Some(numbers) = numbers.get(*output) else {
                continue;
            };
            if *output == ForwardOutput::Distribution {
                // The head is read later, when the model may have changed or left its device.
                let stays = !graph.changes(forward.model) && model.peers.layout.offload.is_none();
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
