//! The environments of a run: where they start, and what their episodes begin with.

use std::collections::HashMap;
use std::path::Path;

use rlhf_kernels::philox;
use rlhf_lang::graph::{Node, NodeKind, RewardId, RolloutId, Scope, With};
use rlhf_plan::job::Job;
use rlhf_workers::episodes::{Environment, Rewards};
use rlhf_workers::reward::Python;

use super::context::Context;
use super::pass::Pass;
use super::rollout::{Asked, stream};
use crate::episode::Start;
use crate::fault::Result;
use crate::reward::cells;

/// Starts the environments of the calls in which `rank` is the first of a replica.
pub(super) fn start(
    job: &Job,
    rank: usize,
    python: &Python,
) -> Result<HashMap<RewardId, Environment>> {
    let mut started = HashMap::new();
    for id in job.graph.dag.order() {
        if let NodeKind::Generate {
            with: Some(With { env, .. }),
            engine,
            ..
        } = &job.graph.dag.node(id).kind
            && let Some(seat) = job
                .placement
                .mesh(id)
                .and_then(|mesh| mesh.coordinates(rank))
            && (seat.tp, seat.pp) == (0, 0)
            && (engine.is_none() || seat.dp == 0)
            && !started.contains_key(env)
        {
            let declared = &job.graph.rewards[env.0 as usize];
            let rewards = if job.graph.reads_reward(*env) {
                Rewards::Read
            } else {
                Rewards::Unread
            };
            started.insert(
                *env,
                Environment::start(declared, rewards, Path::new(&job.base), python)?,
            );
        }
    }
    Ok(started)
}

impl Context<'_> {
    /// One for each prompt, whose part of the random numbers' key is in `keys`.
    pub(super) fn starts(
        &self,
        (node, rollout): (&Node, RolloutId),
        with: &With,
        asked: &[Asked],
        keys: &[u64],
        pass: &Pass,
    ) -> Result<Vec<Start>> {
        let params = &self.job.graph.rewards[with.env.0 as usize].params;
        let mut columns = vec![];
        for (arg, (name, elem)) in with.args.iter().zip(params) {
            columns.push((
                name,
                cells(&self.per_prompt(*arg, rollout, pass)?, name, *elem)?,
            ));
        }
        let rows = pass.prompt_rows(&self.job.graph, rollout)?;
        // A group plays one game, and every evaluation the same ones.
        let iteration = if node.scope == Scope::Step {
            pass.iteration
        } else {
            0
        };
        let start = |(i, asked): (usize, &Asked)| Start {
            chat: asked.chat(),
            arguments: columns
                .iter()
                .map(|(name, cells)| (*name, cells[i].clone()))
                .collect(),
            // 31 bits, which every generator takes.
            seed: (philox::hash(&format!(
                "{} {iteration} {} {}",
                keys[i],
                self.job.seed,
                stream(node, pass)
            )) >> 33) as u32,
            row: rows[i],
        };
        Ok(asked.iter().enumerate().map(start).collect())
    }
}
