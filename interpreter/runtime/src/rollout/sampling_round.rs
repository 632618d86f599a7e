//! A sampling round: one execution of a `generate` call. Partial rollouts divide a response into *slices*, one per
//! round. A round advances each open batch by one slice, which completes the oldest batch. Each repetition of `rounds:`
//! is a sampling round too.
//!
//! Without partial rollouts a round has one batch of one slice. A response stays with the replica that began it. A round samples only
//! what its slices lack, so a resumed run may repeat a round whose responses were stored.
//!
//! For example, with two slices a round samples the second slice of batch 0, which the step then uses, and the first
//! slice of batch 1. *Given* tokens are those from `prefix:`.
//!
//! An inference server gets a separate request for each slice, with its own seed, so it need not be able to pause a
//! response.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_kernels::philox;
use rlhf_text::{Message, Tokenizer};
use rlhf_workers::engine::ABSENT;
use tch::Tensor;

use super::beginnings::Beginnings;
use super::cases::SamplingCase;
use super::episode::{self, EpisodeStart};
use super::holders::Assignment;
use super::open_responses::{BatchKey, OpenBatch, OpenBatches, OpenResponse};
use super::prompts::{Prompt, RolloutCall};
use super::sampler::Sampled;
use crate::fault::{Result, unwind_if_lost};
use crate::frame::{Episode, EpisodeEnd, Frame, LazyText, Response, Rollout, TurnOrigin};
use crate::generate::{SampleKey, Sampling, Slice};
use crate::model::{Model, NO_RECORD};
use crate::train;

/// This replica's part of a sampling round.
pub struct SamplingRound<'a> {
    pub id: NodeId,
    pub call: RolloutCall<'a>,
    /// The model that samples now. The models of an agent's roles take turns, and each plays the episodes that wait for it.
    pub model: ModelId,
    /// The open batches, oldest first.
    pub batches: Vec<RoundBatch<'a>>,
    /// The responses of all batches, in that order. During a pass, those of other passes are set aside.
    pub responses: Vec<RoundResponse>,
    /// Consecutive responses that share a prompt.
    pub group: usize,
    /// The times that lost episodes have started again.
    pub restarts: u32,
    /// The [`Response::begun_in`] of the responses that it begins.
    begun_in: usize,
    cases: Vec<SamplingCase<'a>>,
    /// The indices of the cases that the current pass samples.
    in_pass: Vec<usize>,
}

/// The options that all responses of a *pass*, one call of the sampler, have in common. They are the same on all ranks.
#[derive(PartialEq)]
pub struct Pass {
    /// The temperature and the filters.
    rule: Sampling,
    group: usize,
}

/// A batch of a sampling round.
pub struct RoundBatch<'a> {
    pub key: BatchKey,
    /// The frame of its prompts.
    pub frame: &'a Frame,
    /// All its prompts, and their RNG keys.
    pub prompts: Vec<Prompt>,
    pub keys: Vec<u64>,
    /// The case of each prompt.
    pub cases: Vec<usize>,
    /// The start of each prompt's episodes; `None` for a prompt without an environment.
    starts: Vec<Option<EpisodeStart>>,
    pub assignment: Assignment,
    /// The end of its slice, in tokens and in turns.
    token_end: usize,
    pub turn_end: usize,
}

/// A response that this replica samples.
pub struct RoundResponse {
    /// The index of its batch in the round, and its own in that batch.
    pub batch: usize,
    pub index: usize,
    /// The prompt's index in the batch, and the response's index in the group.
    pub prompt_index: usize,
    pub sample: usize,
    /// Its position among all responses of the round.
    pub position: usize,
    /// The limit of its case.
    pub max_tokens: usize,
    pub prompt: Arc<[u32]>,
    pub state: Rc<OpenResponse>,
    /// The response's length before sampling, and the length that it may reach. They are equal if it waits.
    start: usize,
    end: usize,
    /// The given tokens that have no log-probabilities yet.
    unscored: usize,
    /// Whether this round has sampled it.
    pub is_sampled: bool,
    pub text: LazyText,
}

impl<'a> SamplingRound<'a> {
    /// The round of a call in a frame, given the batches that earlier rounds have begun. Collective over the section.
    pub fn new(
        call: RolloutCall<'a>,
        id: NodeId,
        frame: &'a Frame,
        begun_in: usize,
        open: &OpenBatches,
    ) -> Result<Self> {
        let rank = call.setup.rank;
        let stale = call.staleness();
        let mesh = call.setup.job.placement.mesh(id).copied().unwrap_or_default();
        let frames = match call.queue(frame) {
            [] => vec![((frame.iteration, frame.round), frame)],
            queue => queue.iter().map(|(batch, frame)| ((batch.number, 0), frame)).collect(),
        };

        let cases = call.cases()?;
        let mut batches = vec![];
        let mut responses = vec![];
        for (batch_index, (key, frame)) in frames.into_iter().enumerate() {
            let prompts = call.prompts(frame)?;
            let slice = stale.lookahead() - batch_index;
            let mut batch = RoundBatch {
                key,
                frame,
                keys: sample_keys(&call.rows(frame)?),
                cases: call.cases_of_prompts(frame)?,
                starts: vec![],
                assignment: Assignment::new(call, mesh, &prompts, frame)?,
                prompts,
                token_end: stale.slice_end(slice, call.max_tokens),
                turn_end: stale.slice_end(slice, call.max_turns()),
            };
            batch.starts = starts_of_prompts(call, &cases, &batch)?;

            let prompt_tokens =
                call.tokenize(&batch.prompts, batch.assignment.parts(rank).map(|(prompt, _)| prompt), frame)?;
            let checksums = batch.assignment.parts(rank).zip(&prompt_tokens).map(|((prompt, _), tokens)| {
                let start = batch.starts[prompt].as_ref();
                (stale.oldest > 0).then(|| (checksum(tokens), start.map_or(0, EpisodeStart::checksum)))
            });
            let checksums = Vec::from_iter(checksums);
            let group = frame.group_size(call.setup.graph, call.rollout)?;
            let beginnings = Beginnings::new(call, &batch)?;
            for (local_index, index) in batch.assignment.responses(rank).enumerate() {
                let part = local_index / batch.assignment.shares.size;
                let mut fresh = beginnings.response(index, &prompt_tokens[part])?;
                // A checksum of the prompt and the prefix tells whether a stored response had the same beginning.
                let is_plain = fresh.tokens.is_empty() && !fresh.has_ended;
                if let Some((prompt, start)) = checksums[part] {
                    fresh.prompt = Some(if is_plain { prompt } else { prompt ^ checksum(&fresh.tokens) });
                    fresh.start_checksum = Some(start);
                }
                fresh.begun_in = begun_in;

                fresh.top_logprobs = call.node.kind.top_logprobs();
                fresh.likeliest = vec![ABSENT; fresh.top_logprobs * fresh.tokens.len()];

                let begun = open.get(&key).and_then(|batch| batch.responses.get(&index));
                let begun = begun.filter(|state| state.continues(&fresh));
                let unscored = if begun.is_some() { 0 } else { fresh.given };
                let state = begun.cloned().unwrap_or_else(|| Rc::new(fresh));

                let turns = state.episode.as_ref().map_or(0, |(episode, _)| episode.rewards.len());
                let start = state.tokens.len();
                let max_tokens = call.limit_of_case(batch.cases[index / group]);
                let slice_end = batch.token_end.min(max_tokens).max(start);
                responses.push(RoundResponse {
                    batch: batch_index,
                    index,
                    prompt_index: index / group,
                    sample: index % group,
                    position: responses.len(),
                    max_tokens,
                    prompt: prompt_tokens[part].clone(),
                    start,
                    end: if state.has_ended || turns >= batch.turn_end { start } else { slice_end },
                    state,
                    unscored,
                    is_sampled: false,
                    text: LazyText::default(),
                });
            }
            batches.push(batch);
        }

        // The sampler takes one group size: the greatest common divisor over the batches.
        let divides_all = |size: &usize| batches.iter().all(|batch| batch.assignment.shares.size.is_multiple_of(*size));
        let group = (1..=batches[0].assignment.shares.size).rfind(divides_all).unwrap_or(1);
        Ok(SamplingRound {
            id,
            call,
            model: call.model,
            batches,
            responses,
            group,
            restarts: 0,
            begun_in,
            cases,
            in_pass: vec![],
        })
    }

    /// The pass of each case.
    pub fn passes(&self) -> impl Iterator<Item = Pass> {
        self.cases.iter().map(|case| {
            let Sampling { temperature, top_p, min_p, top_k, .. } = case.sampling;
            Pass { rule: Sampling { temperature, top_p, min_p, top_k, ..Sampling::default() }, group: self.group }
        })
    }

    /// Begins a pass: takes out the responses of other passes, and returns them.
    pub fn set_aside_others(&mut self, pass: &Pass) -> Vec<RoundResponse> {
        self.restarts = 0;
        self.in_pass = self.passes().enumerate().filter(|(_, own)| own == pass).map(|(case, _)| case).collect();
        let case = |response: &RoundResponse| self.batches[response.batch].cases[response.prompt_index];
        self.responses.extract_if(.., |response| !self.in_pass.contains(&case(response))).collect()
    }

    pub fn case_of(&self, response: &RoundResponse) -> &SamplingCase<'a> {
        &self.cases[self.batches[response.batch].cases[response.prompt_index]]
    }

    /// The cases of the current pass.
    pub fn cases_in_pass(&self) -> impl Iterator<Item = &SamplingCase<'a>> {
        self.in_pass.iter().map(|case| &self.cases[*case])
    }

    /// Ends a pass, and puts back the responses that it has set aside.
    pub fn put_back(&mut self, others: Vec<RoundResponse>) {
        self.responses.extend(others);
        self.responses.sort_by_key(|response| response.position);
    }

    /// A value for each group of responses that share a prompt, from its first response.
    pub fn per_group<T>(&self, of: impl Fn(&RoundResponse) -> T) -> Vec<T> {
        self.responses.iter().step_by(self.group).map(of).collect()
    }

    pub fn slices(&self) -> impl Iterator<Item = Slice<'_>> {
        let call = call_key(self.call.node, self.batches[0].key);
        self.responses.iter().map(move |response| {
            let batch = &self.batches[response.batch];
            Slice {
                prefix: &response.state.tokens,
                given: response.state.given,
                end: if response.is_due(self.call, self.model) { response.end } else { response.state.tokens.len() },
                key: SampleKey { seed: self.call.setup.job.seed, call, iteration: batch.key.0 as u64 },
                sampling: &self.case_of(response).sampling,
            }
        })
    }

    /// The start of each group's episodes; `None` for a group of single turns.
    pub fn episode_starts(&self) -> Vec<Option<EpisodeStart>> {
        self.per_group(|response| self.batches[response.batch].starts[response.prompt_index].clone())
    }

    /// Appends the sampler's tokens to the responses.
    pub fn extend(&mut self, Sampled { generated, likeliest, episodes, .. }: Sampled) {
        let mut logp = generated.logp.into_iter();
        // Rescoring fills in those that the sampler does not give.
        let mut likeliest = likeliest.into_iter().chain(std::iter::repeat(ABSENT));
        let mut episodes = episodes.into_iter();
        let mut routing = generated.routing.into_iter();
        for (response, (tokens, finished)) in
            self.responses.iter_mut().zip(generated.responses.into_iter().zip(generated.finished))
        {
            let episode = episodes.next().flatten();
            let records = routing.next().filter(|records| !records.is_empty());
            if response.state.has_ended && (response.is_sampled || response.state.tokens.is_empty()) {
                // An episode that never began gets its prompt only when its group is whole.
                Rc::make_mut(&mut response.state).episode = episode;
            } else if response.is_due(self.call, self.model) && response.end > response.start {
                let state = Rc::make_mut(&mut response.state);
                state.logp.extend(logp.by_ref().take(tokens.len()));
                state.likeliest.extend(likeliest.by_ref().take(state.top_logprobs * tokens.len()));
                if let Some(records) = records {
                    // Given tokens have no records, nor have those that an earlier version of rlhf has stored.
                    let missing =
                        vec![NO_RECORD; response.start * (records.len() / tokens.len()) - state.routing.len()];
                    state.routing = [&state.routing[..], &missing, &records].concat().into();
                }
                state.tokens.extend(tokens);
                state.has_ended = match &episode {
                    Some((_, progress)) => progress.paused.is_none(),
                    None => finished || state.tokens.len() == response.max_tokens,
                };
                state.finished = finished;
                state.episode = episode;
            }
        }

        for response in &mut self.responses {
            let turns = response.state.episode.as_ref().map_or(0, |(episode, _)| episode.rewards.len());
            let has_room = response.state.tokens.len() < response.end && turns < self.batches[response.batch].turn_end;
            response.is_sampled = !has_room || response.next_model(self.call).is_none();
        }
    }

    /// Whether an episode of any replica waits for the model of another role. Collective over the call's `mesh`.
    pub fn awaits_other_model(&self, mesh: &dyn Group) -> Result<bool> {
        Ok(!self.call.node.kind.other_models().is_empty() && self.has_unsampled(mesh)?)
    }

    /// Empties the responses whose episodes were lost. Returns whether any replica has one. Collective over the call's `mesh`.
    pub fn restart_lost(&mut self, mesh: &dyn Group) -> Result<bool> {
        for response in &mut self.responses {
            if let Some((lost, _)) = response.state.episode.as_ref().filter(|(_, progress)| progress.is_lost) {
                let episode =
                    Episode { retried: lost.retried.clone(), restarted_in: Some(self.begun_in), ..Episode::default() };
                let episode = Some((episode, Default::default()));
                let OpenResponse { prompt, start_checksum, top_logprobs, .. } = *response.state;
                response.state =
                    Rc::new(OpenResponse { prompt, start_checksum, top_logprobs, episode, ..OpenResponse::default() });
                response.start = 0;
                response.is_sampled = false;
            }
        }

        self.restarts += 1;
        self.has_unsampled(mesh)
    }

    fn has_unsampled(&self, mesh: &dyn Group) -> Result<bool> {
        let unsampled =
            Tensor::f_from_slice(&[self.responses.iter().filter(|response| !response.is_sampled).count() as i64])?;
        unwind_if_lost(mesh.all_reduce(&unsampled, Combine::Sum));
        Ok(unsampled.int64_value(&[0]) > 0)
    }

    /// Prepares the ended episodes of the oldest batch for the program. Side calls are left out, and an episode without a turn gets
    /// the mean reward of the others in its group, which leaves their baseline as it is.
    pub fn settle_episodes(&mut self) {
        let groups = self.responses.chunk_by_mut(|a, b| (a.batch, a.prompt_index) == (b.batch, b.prompt_index));
        for group in groups.filter(|group| group[0].batch == 0) {
            let episodes = group.iter().filter_map(|response| Some(&response.state.episode.as_ref()?.0));
            let rewards = Vec::from_iter(
                episodes
                    .filter(|episode| !matches!(episode.end, EpisodeEnd::Unasked | EpisodeEnd::Skipped))
                    .map(|episode| episode.reward),
            );

            for response in group {
                if let Some(trained) = episode::side_calls::omit(&response.state) {
                    response.state = Rc::new(trained);
                }
                if response.state.tokens.is_empty()
                    && let Some((episode @ Episode { end: EpisodeEnd::Unasked, .. }, _)) =
                        &mut Rc::make_mut(&mut response.state).episode
                {
                    // A running mean, which is exact if all rewards are equal, and 0 if there are none.
                    episode.reward = (1..)
                        .zip(&rewards)
                        .fold(0.0, |mean, (count, reward)| mean + (reward - mean) / f64::from(count));
                }
            }
        }
    }

    /// Computes log-probabilities by a forward pass with `model`, the weights that sampled. Two kinds of tokens need
    /// that: the given tokens of new responses, and this round's tokens in responses that are `inexact`. `inexact`
    /// takes an index into `self.responses`. The same pass gives the likeliest tokens that the sampler has not. Collective over the call's mesh.
    pub fn rescore(&mut self, model: &Model, inexact: impl Fn(usize) -> bool) -> Result<()> {
        let setup = self.call.setup;
        let mesh = &*model.groups.all;
        let lacks_likeliest = self.call.node.kind.rescores_likeliest();
        for (batch_index, batch) in self.batches.iter().enumerate() {
            // All replicas agree on the responses to rescore.
            let mut flags = vec![i64::from(mesh.is_fake()); batch.assignment.slots.len()];
            for (position, response) in self.responses.iter().enumerate() {
                if response.batch != batch_index {
                    continue;
                }
                flags[response.index] = i64::from(
                    response.unscored > 0 || response.end > response.start && (lacks_likeliest || inexact(position)),
                );
            }
            let flags = Tensor::f_from_slice(&flags)?;
            unwind_if_lost(mesh.all_reduce(&flags, Combine::Sum));
            let flags = Vec::<i64>::try_from(flags)?;
            let chosen = Vec::from_iter((0..flags.len()).filter(|r| flags[*r] > 0));
            if chosen.is_empty() {
                continue;
            }

            let mut rollout = self.rollout(batch_index, model)?;
            train::rescore((setup, self.id), model, &mut rollout, &chosen, &batch.frame.env.shapes)?;
            let scored = batch.assignment.recall(setup, &rollout, &chosen, mesh)?;

            for (position, response) in self.responses.iter_mut().enumerate() {
                if response.batch != batch_index || flags[response.index] <= 0 {
                    continue;
                }
                let is_foreign = response.tokens_of_others(self.call, self.model);
                let OpenResponse { logp, likeliest, top_logprobs: k, .. } = Rc::make_mut(&mut response.state);
                let scored = scored.held(response.index)?;
                let is_inexact = inexact(position);
                let tokens = response.start - response.unscored..logp.len();
                for token in tokens.filter(|token| is_foreign.get(*token) != Some(&true)) {
                    let is_replaced = is_inexact || token < response.start;
                    if is_replaced {
                        logp[token] = scored.logp[token];
                    }
                    if is_replaced || lacks_likeliest {
                        let candidates = *k * token..*k * (token + 1);
                        likeliest[candidates.clone()].copy_from_slice(&scored.likeliest[candidates]);
                    }
                }
            }
        }
        Ok(())
    }

    /// Records the responses for later rounds and for saves. `iteration` uses the oldest batch.
    pub fn record(&self, iteration: usize, open: &mut OpenBatches) {
        for (batch_index, batch) in self.batches.iter().enumerate() {
            let in_batch = self.responses.iter().filter(|response| response.batch == batch_index);
            let recorded = OpenBatch {
                responses: in_batch.map(|response| (response.index, response.state.clone())).collect(),
                used_in: (batch_index == 0).then_some(iteration),
                is_saved_here: batch.assignment.leads_replica(self.call.setup.rank),
            };
            open.insert(batch.key, recorded);
        }
    }

    /// The responses of a batch so far, on their holders. Collective over the mesh of `model`.
    pub fn rollout(&self, batch_index: usize, model: &Model) -> Result<Rollout> {
        let has_episodes = self.call.setup.graph.environment(self.call.rollout).is_some();
        let response = |sampled: &RoundResponse| {
            let state = &sampled.state;
            let mut episode = state.episode.as_ref().map(|(episode, _)| episode.clone());
            if let Some(paused) = episode.as_mut().filter(|_| !state.has_ended) {
                paused.env_tokens.retain(|reply| reply.before < state.tokens.len());
            }
            // If other rows have an environment, a response of a single turn is an episode too.
            if episode.is_none() && has_episodes {
                episode = Some(sampled.as_episode(self.call.setup.tokenizer(self.call.model)));
            }
            let response =
                Response::sampled(sampled.prompt.clone(), (state.tokens.clone(), state.logp.clone()), episode);
            (
                sampled.index,
                Response {
                    text: sampled.text.clone(),
                    given: state.given,
                    begun_in: state.begun_in,
                    likeliest: state.likeliest.clone(),
                    routing: state.routing.clone(),
                    ..response
                },
                state.finished,
            )
        };

        let batch = &self.batches[batch_index];
        let in_batch = self.responses.iter().filter(|sampled| sampled.batch == batch_index);
        batch.assignment.distribute(
            self.call,
            &batch.prompts,
            in_batch.map(response).collect(),
            &*model.groups.all,
            batch.frame,
        )
    }
}

impl RoundResponse {
    /// The episode of a response that was sampled without an environment. It has one turn, and no reward.
    fn as_episode(&self, tokenizer: &Tokenizer) -> Episode {
        let prompt = self.prompt.to_vec();
        if self.state.tokens.is_empty() {
            return Episode { prompt, ..Episode::skipped() };
        }
        Episode {
            prompt,
            messages: vec![Message::new("assistant", tokenizer.decode(&self.state.tokens))],
            rewards: vec![0.0],
            end: if self.state.finished { EpisodeEnd::Done } else { EpisodeEnd::Tokens },
            ..Episode::default()
        }
    }

    /// Whether `model` has yet to sample it in this round.
    pub fn is_due(&self, call: RolloutCall, model: ModelId) -> bool {
        !self.is_sampled && (self.end == self.start || self.next_model(call).is_none_or(|next| next == model))
    }

    /// The model of the role whose request a paused episode has to answer, if the call has a model per role.
    fn next_model(&self, call: RolloutCall) -> Option<ModelId> {
        model_of(call, self.state.episode.as_ref()?.1.pending_role()?)
    }

    /// For each token, whether another model than `model` has sampled it; empty without an episode.
    fn tokens_of_others(&self, call: RolloutCall, model: ModelId) -> Vec<bool> {
        let Some((episode, progress)) = &self.state.episode else {
            return vec![];
        };
        let roles = Vec::from_iter(episode.roles().chain(progress.pending_role()));
        let sampler =
            |at: usize| model_of(call, roles.get(episode.env_tokens.partition_point(|reply| reply.before <= at))?);
        (0..self.state.tokens.len()).map(|at| sampler(at).is_some_and(|sampler| sampler != model)).collect()
    }
}

/// The start of each prompt's episodes, by the environment of its case.
fn starts_of_prompts(
    call: RolloutCall,
    cases: &[SamplingCase],
    batch: &RoundBatch,
) -> Result<Vec<Option<EpisodeStart>>> {
    let mut by_prompt = vec![None; batch.prompts.len()];
    for (case, with) in cases.iter().enumerate().filter_map(|(case, own)| Some((case, own.with?))) {
        let starts = episode::starts(call, with, batch)?.into_iter().enumerate();
        for (prompt, start) in starts.filter(|(prompt, _)| batch.cases[*prompt] == case) {
            by_prompt[prompt] = Some(start);
        }
    }
    Ok(by_prompt)
}

fn model_of(call: RolloutCall, role: &str) -> Option<ModelId> {
    match &call.node.kind {
        NodeKind::Generate { with, .. } => with.as_ref()?.roles.get(role).copied(),
        _ => None,
    }
}

/// The age of each token of a response: the iterations of training between the weights that sampled it and those at the
/// start of the frame's iteration.
///
/// Ages are not recorded while sampling. A token's position and turn determine its slice, and the queue says in which
/// iteration that slice was sampled.
pub fn ages(call: RolloutCall, response: &Response, frame: &Frame) -> Vec<u32> {
    let stale = call.staleness();
    let turns = call.max_turns();
    let queued = call.queue(frame).first();
    let episode = response.episode.as_ref();

    let age = |position: usize| {
        let turn = response.env_tokens.partition_point(|reply| reply.before <= position);
        let origin = episode.and_then(|episode| episode.origins.get(turn).copied());
        let TurnOrigin { turn, omitted_tokens } = origin.unwrap_or(TurnOrigin { turn, omitted_tokens: 0 });
        let slice = stale.slice_of(position + omitted_tokens, call.max_tokens).max(stale.slice_of(turn, turns));
        // A prefix is scored when its batch begins.
        let slice = if position < response.given { 0 } else { slice };
        let sampled_in = queued.map_or(frame.iteration, |(batch, _)| batch.reached[stale.lookahead() - slice]);
        let sampled_in = sampled_in.max(episode.and_then(|episode| episode.restarted_in).unwrap_or(response.begun_in));
        let current_version = frame.iteration.saturating_sub(1);
        let sampling_version = sampled_in.saturating_sub(1 + stale.lag());
        (current_version - sampling_version) as u32
    };
    (0..response.tokens.len()).map(age).collect()
}

/// The RNG key of each prompt: its row in the dataset, and above those 32 bits how many prompts of that row came before. With the
/// call's name, the iteration, the seed, the sample and the position, no two tokens of a run share a random number.
fn sample_keys(rows: &[usize]) -> Vec<u64> {
    let mut occurrences: HashMap<usize, u64> = HashMap::new();
    let mut keys = Vec::with_capacity(rows.len());
    for &row in rows {
        let earlier = occurrences.entry(row).or_default();
        keys.push(row as u64 | *earlier << 32);
        *earlier += 1;
    }
    keys
}

/// The RNG key of a call: evaluations and the repetitions of `rounds:` have other keys than the step.
pub fn call_key(node: &Node, (_, round): BatchKey) -> u64 {
    match node.scope {
        Scope::Step if round > 0 => philox::hash(&format!("round {round} {}", node.name)),
        Scope::Step => philox::hash(&node.name),
        Scope::Eval(index) => philox::hash(&format!("eval {index} {}", node.name)),
    }
}

/// A hash of tokens that is the same in every build.
fn checksum(tokens: &[u32]) -> u64 {
    philox::hash(&format!("{tokens:?}"))
}
