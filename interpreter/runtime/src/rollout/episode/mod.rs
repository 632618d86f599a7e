//! Multi-turn rollouts: the environments of a run, and the episodes that a call runs in them.

pub(super) mod metrics;
mod replica;
mod runner;
pub(super) mod side_calls;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::Path;

use rlhf_graph::{NodeKind, RewardId, Scope, With};
use rlhf_kernels::philox;
use rlhf_plan::job::Job;
use rlhf_workers::episodes::{Environment as Workers, RewardUse};

use super::prompts::{Prompt, RolloutCall};
use super::reward_calls::cells;
use super::sampler::Sampled;
use super::sampling_round::{RoundBatch, call_key};
use crate::fault::Result;
use crate::generate::{Environment, Generated};
use crate::model::{Config, ProcessGroups};
use replica::ReplicaEnvironment;
pub(super) use runner::{EpisodeConfig, OpenEpisode};
use runner::{EpisodeRunner, EpisodeStart};

/// The workers of the environments that this rank runs.
pub struct Environments(HashMap<RewardId, Workers>);

/// The episodes of one replica in one call, before they begin.
pub struct Episodes<'a> {
    /// None on a rank that does not run this environment.
    workers: Option<&'a mut Workers>,
    config: EpisodeConfig<'a>,
    max_episodes: Option<usize>,
    /// The fewest positions among the call's models.
    positions: usize,
}

impl Environments {
    /// Starts the environments of the calls in which `rank` is the first of a replica.
    pub fn start(job: &Job, rank: usize) -> Result<Environments> {
        let mut started = HashMap::new();
        for id in job.graph.dag.order() {
            let kind = &job.graph.dag.node(id).kind;
            let has_engine = matches!(kind, NodeKind::Generate { engine: Some(_), .. });
            let coordinates = job.placement.mesh(id).and_then(|mesh| mesh.coordinates(rank));
            if !coordinates.is_some_and(|at| (at.tp, at.pp) == (0, 0) && (!has_engine || at.dp == 0)) {
                continue;
            }

            for With { env, .. } in kind.environments() {
                if let Entry::Vacant(unstarted) = started.entry(*env) {
                    let declared = &job.graph.rewards[env.0 as usize];
                    let rewards = if job.graph.reads_reward(*env) { RewardUse::Read } else { RewardUse::Unread };
                    unstarted.insert(Workers::start(declared, rewards, Path::new(&job.base), &super::python(job))?);
                }
            }
        }
        Ok(Environments(started))
    }

    /// Prepares the episodes of a call.
    pub fn episodes<'a>(&'a mut self, call: RolloutCall, env: RewardId, config: EpisodeConfig<'a>) -> Episodes<'a> {
        let others = call.node.kind.other_models().into_iter().map(|model| call.setup.config(model).positions);
        Episodes {
            positions: others.fold(call.setup.config(call.model).positions, usize::min),
            workers: self.0.get_mut(&env),
            config,
            max_episodes: call.setup.graph.rewards[env.0 as usize].workers,
        }
    }
}

/// Calls `sample` with the environment of the replica `groups`, if there are episodes to run, and collects their records.
pub fn with_environment(
    episodes: Option<Episodes>,
    model: &Config,
    groups: &ProcessGroups,
    sample: impl FnOnce(Option<&mut dyn Environment>) -> Result<Generated>,
) -> Result<Sampled> {
    let Some(episodes) = episodes else {
        return Ok(Sampled { generated: sample(None)?, ..Sampled::default() });
    };

    let mut model = model.clone();
    model.positions = model.positions.min(episodes.positions);
    let is_first = groups.tensor.group_rank() == 0 && groups.stages.group_rank() == 0;
    let workers = if is_first { episodes.workers } else { None };
    let runner = workers.map(|workers| EpisodeRunner::new(workers, episodes.config, &model));
    let mut environment =
        ReplicaEnvironment { runner: runner.transpose()?, groups, max_episodes: episodes.max_episodes };

    let generated = sample(Some(&mut environment))?;
    let (episodes, warnings) = environment.finish()?;
    Ok(Sampled { generated, episodes, warnings, ..Sampled::default() })
}

/// The start of the episodes of each prompt of a batch.
pub(super) fn starts(call: RolloutCall, with: &With, batch: &RoundBatch) -> Result<Vec<EpisodeStart>> {
    let RoundBatch { frame, prompts, keys, .. } = batch;
    let setup = call.setup;
    let node = call.node;
    let params = &setup.graph.rewards[with.env.0 as usize].params;
    let mut columns = vec![];
    for (arg, (name, elem)) in with.args.iter().zip(params) {
        let value = frame.per_prompt(setup.graph, *arg, call.rollout)?;
        columns.push((name, cells(&value, name, *elem)?));
    }

    let rows = call.rows(frame)?;
    // A group's episodes have one seed, and every evaluation has the same seeds.
    let iteration = match node.scope {
        Scope::Step => batch.key.0,
        Scope::Eval(_) => 0,
    };
    let key = format!("{} {}", setup.job.seed, call_key(node, batch.key));
    let start = |(i, prompt): (usize, &Prompt)| EpisodeStart {
        chat: prompt.chat(),
        arguments: columns.iter().map(|(name, cells)| (*name, cells[i].clone())).collect(),
        // Seeds have 31 bits, so that every random number generator accepts them.
        seed: (philox::hash(&format!("{} {iteration} {key}", keys[i])) >> 33) as u32,
        row: rows[i],
        first_id: philox::hash(&format!("{i} {iteration} {key}")) as usize,
        pause_after: batch.turn_end,
    };
    Ok(prompts.iter().enumerate().map(start).collect())
}
