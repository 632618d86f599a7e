//! Multi-turn rollouts: the environments of a run, and the episodes that a call runs in them.

pub(super) mod metrics;
pub(super) mod open_roles;
mod players;
mod replica;
mod runner;
pub(super) mod side_calls;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use rlhf_graph::{NodeKind, Reward, RewardId, Scope, With};
use rlhf_kernels::philox;
use rlhf_plan::equal_rewards::first_equals;
use rlhf_plan::job::Job;
use rlhf_workers::episodes::{Environment as Workers, RewardUse};

use super::prompts::{Prompt, RolloutCall};
use super::reward_calls::cells;
use super::sampler::Sampled;
use super::sampling_round::{RoundBatch, SamplingRound, call_key};
use crate::fault::{Fault, Result};
use crate::generate::{Environment, Generated, GenerationRequest};
use crate::model::{Config, ProcessGroups};
use players::{Player, Players};
use replica::ReplicaEnvironment;
use runner::{EpisodeConfig, EpisodeRunner};
pub(super) use runner::{EpisodeStart, OpenEpisode};

/// The workers of the environments that this rank runs.
pub struct Environments {
    /// For each declaration, the one whose workers it uses.
    first_equals: Vec<RewardId>,
    workers: BTreeMap<RewardId, Workers>,
}

/// The episodes of one replica in one pass, before they begin.
pub struct Episodes<'a> {
    request: &'a GenerationRequest<'a>,
    environments: Vec<EnvironmentEpisodes<'a>>,
    has_single_turns: bool,
    /// The fewest positions among the call's models.
    positions: usize,
}

/// The episodes of one environment.
struct EnvironmentEpisodes<'a> {
    /// None on a rank that does not run this environment.
    workers: Option<&'a mut Workers>,
    config: EpisodeConfig<'a>,
    /// Their indices in the pass.
    responses: Vec<usize>,
    max_episodes: Option<usize>,
}

impl Environments {
    /// Starts the environments of the calls in which `rank` is the first of a replica.
    pub fn start(job: &Job, rank: usize) -> Result<Environments> {
        let first_equals = first_equals(&job.graph);
        let mut workers = BTreeMap::new();
        for id in job.graph.dag.order() {
            let kind = &job.graph.dag.node(id).kind;
            let has_engine = matches!(kind, NodeKind::Generate { engine: Some(_), .. });
            let coordinates = job.placement.mesh(id).and_then(|mesh| mesh.coordinates(rank));
            if !coordinates.is_some_and(|at| (at.tp, at.pp) == (0, 0) && (!has_engine || at.dp == 0)) {
                continue;
            }

            for With { env, .. } in kind.environments() {
                let first = first_equals[env.0 as usize];
                if let Entry::Vacant(unstarted) = workers.entry(first) {
                    let own = &job.graph.rewards[env.0 as usize];
                    let is_shared = first_equals.iter().filter(|other| **other == first).count() > 1;
                    let name = if is_shared { job.graph.written_name(&own.name) } else { &own.name };
                    let declared = Reward { name: name.into(), ..own.clone() };
                    let rewards = if job.graph.reads_reward(*env) { RewardUse::Read } else { RewardUse::Unread };
                    unstarted.insert(Workers::start(&declared, rewards, Path::new(&job.base), &super::python(job))?);
                }
            }
        }
        Ok(Environments { first_equals, workers })
    }

    /// Prepares the episodes of a pass over some rounds; `None` if it has no environment. Collective over the section.
    pub fn episodes<'a>(
        &'a mut self,
        rounds: &'a [&'a SamplingRound<'a>],
        request: &'a GenerationRequest<'a>,
    ) -> Result<Option<Episodes<'a>>> {
        let SamplingRound { call, model, restarts, .. } = *rounds[0];
        let setup = call.setup;
        let cases = || rounds.iter().flat_map(|round| round.cases_in_pass());
        let workers_of = |env: RewardId| self.first_equals[env.0 as usize];
        let distinct =
            BTreeMap::from_iter(cases().filter_map(|case| case.with).map(|with| (workers_of(with.env), with)));
        if distinct.is_empty() {
            return Ok(None);
        }

        let starts = Vec::from_iter(rounds.iter().flat_map(|round| round.episode_starts()));
        let all = Vec::from_iter(
            rounds.iter().flat_map(|round| round.responses.iter().map(|response| (round.call, response))),
        );
        let mut workers = BTreeMap::from_iter(&mut self.workers);
        let mut environments = vec![];
        for (first, with) in distinct {
            let is_own = |start: &&EpisodeStart| workers_of(start.env) == first;
            let is_played = |response: &usize| starts[response / request.group].as_ref().filter(is_own).is_some();
            let responses = Vec::from_iter((0..all.len()).filter(is_played));
            let own = || responses.iter().map(|response| all[*response]);
            // The episodes of the oldest batch are due. But if this replica has sampled everything, and only repeats the
            // pass because another replica or environment needs it, their failures were counted already.
            let is_counted = own().all(|(_, response)| response.is_sampled);

            let config = EpisodeConfig {
                starts: starts.iter().flatten().filter(is_own).cloned().collect(),
                group: request.group,
                open: own().map(|(_, response)| response.state.episode.clone().unwrap_or_default()).collect(),
                slices: responses.iter().map(|response| request.slices[*response]).collect(),
                sampling: request.sampling,
                due: own().take_while(|(_, response)| response.batch == 0 && !is_counted).count(),
                restarts,
                roles: &with.roles,
                model,
                has_waiting: own().any(|(call, response)| !response.is_sampled && !response.is_due(call, model)),
                leaves_roles_open: open_roles::leaves_roles_open(call, with),
                has_engine: matches!(call.node.kind, NodeKind::Generate { engine: Some(_), .. }),
                tokenizer: setup.tokenizer(call.model),
                is_scored: setup.graph.reads_reward(with.env),
            };
            let max_episodes = setup.graph.rewards[first.0 as usize].workers;
            environments.push(EnvironmentEpisodes { workers: workers.remove(&first), config, responses, max_episodes });
        }

        let others = call.node.kind.other_models().into_iter().map(|model| setup.config(model).positions);
        Ok(Some(Episodes {
            request,
            environments,
            has_single_turns: cases().any(|case| case.with.is_none()),
            positions: others.fold(setup.config(call.model).positions, usize::min),
        }))
    }
}

/// Calls `sample` with the environment of the replica `groups`, if there are episodes to run, and collects their records.
/// `max_rows` is the sampler's own limit on open responses.
pub fn with_environment(
    episodes: Option<Episodes>,
    model: &Config,
    groups: &ProcessGroups,
    max_rows: usize,
    sample: impl FnOnce(Option<&mut dyn Environment>) -> Result<Generated>,
) -> Result<Sampled> {
    let Some(Episodes { request, environments, has_single_turns, positions }) = episodes else {
        return Ok(Sampled { generated: sample(None)?, ..Sampled::default() });
    };

    // The sampler keeps one limit. Several are kept by the players, so that one environment's queue holds up no other.
    // An engine still counts the queued episodes among the requests of its servers.
    let max_episodes = match &environments[..] {
        [only] if !has_single_turns => only.max_episodes,
        all if all.iter().all(|own| own.max_episodes.is_none()) => None,
        _ => Some(usize::MAX),
    };

    let mut model = model.clone();
    model.positions = model.positions.min(positions);
    let mut players = None;
    if groups.tensor.group_rank() == 0 && groups.stages.group_rank() == 0 {
        let mut running = vec![];
        for EnvironmentEpisodes { workers, config, responses, max_episodes } in environments {
            let workers = workers.ok_or_else(|| Fault::internal("the first rank of a replica lacks an environment"))?;
            running.push(Player { runner: EpisodeRunner::new(workers, config, &model)?, responses, max_episodes });
        }
        players = Some(Players::new(request, running, max_rows));
    }
    let mut environment = ReplicaEnvironment { players, groups, max_episodes };

    let generated = sample(Some(&mut environment))?;
    let (episodes, warnings) = environment.finish()?;
    Ok(Sampled { generated, episodes, warnings, ..Sampled::default() })
}

/// The start of the episodes of each prompt of a batch.
pub(super) fn starts(call: RolloutCall, with: &With, batch: &RoundBatch) -> Result<Vec<EpisodeStart>> {
    let RoundBatch { frame, prompts, keys, .. } = batch;
    let setup = call.setup;
    let node = call.node;
    let Reward { name: env_name, params, .. } = &setup.graph.rewards[with.env.0 as usize];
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
        env: with.env,
        env_name: env_name.clone(),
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
