//! The `generate` call, in three steps: prepare a sampling round, sample its tokens, and finish its oldest batch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use rlhf_graph::diag::Code;
use rlhf_graph::{DataId, Member, ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_plan::job::Event;
use rlhf_plan::kv_cache::CacheBudget;
use tch::Tensor;

use super::early_rewards::EarlyCalls;
use super::engines::{Engines, RemoteSampler};
use super::episode::{Environments, open_roles};
use super::holders;
use super::open_responses::{OpenBatch, OpenBatches, OpenResponses};
use super::prompts::RolloutCall;
use super::rewards::Rewards;
use super::sampler::{LocalSampler, SampleCall, Sampled, Sampler};
use super::sampling_round::{Pass, RoundResponse, SamplingRound, call_key};
use crate::events;
use crate::fault::{Fault, Result, heartbeat};
use crate::frame::{Frame, Rollout};
use crate::generate::{
    self, CacheSize, GenerationProgress, GenerationRequest, KEYS_PER_TOKEN, NewToken, SampleKey, Slice, TokenizerInfo,
};
use crate::model::{RoutingDetail, vote};
use crate::ranks::{Messages, WeightCopies};
use crate::save::StoredResponses;
use crate::save::live_export::LiveExport;
use crate::setup::Setup;
use crate::sizes::SIZES;

/// Runs the `generate` calls of this rank.
pub(crate) struct Generator<'a> {
    setup: &'a Setup<'a>,
    environments: Environments,
    engines: Engines,
    /// The KV cache of each call, by node.
    kv_caches: BTreeMap<u32, CacheBudget>,
    /// Token ids of each model's LM head that its tokenizer does not have; computed on first use.
    padding_ids: HashMap<ModelId, Vec<u32>>,
    /// The responses of the calls with `stale`.
    open: BTreeMap<NodeId, OpenResponses>,
    /// For each call whose late copy has resumed with the current weights: the iteration in which it does not lag.
    unlagged_in: BTreeMap<NodeId, usize>,
    /// The rollouts of calls that were sampled together with an earlier call, and have not run yet.
    sampled_early: BTreeMap<NodeId, Rollout>,
    /// For each call of such a joint round, the seconds to add to its own time. They are negative for the call that sampled.
    shifted_seconds: BTreeMap<NodeId, f64>,
}

impl<'a> Generator<'a> {
    pub fn new(
        setup: &'a Setup,
        environments: Environments,
        engines: Engines,
        kv_caches: BTreeMap<u32, CacheBudget>,
    ) -> Self {
        Generator {
            setup,
            environments,
            engines,
            kv_caches,
            padding_ids: HashMap::new(),
            open: BTreeMap::new(),
            unlagged_in: BTreeMap::new(),
            sampled_early: BTreeMap::new(),
            shifted_seconds: BTreeMap::new(),
        }
    }

    /// Takes the responses of the resume state after `iteration`. The files of the `changed` datasets differ since then.
    pub fn resume(
        &mut self,
        iteration: usize,
        stored: Vec<(NodeId, StoredResponses)>,
        changed: &[DataId],
    ) -> Result<()> {
        let setup = self.setup;
        // An image file may be replaced without a change of its row.
        let may_differ = |data: DataId| !setup.has_same_rows(data) || setup.tables[data.0 as usize].has_images();
        let is_edited = setup.graph.loads(Scope::Step).any(|(data, ..)| changed.contains(&data) && may_differ(data));

        for (id, responses) in stored {
            let first = self.setup.job.placement.mesh(id).map_or(0, |mesh| mesh.first);
            let template = OpenBatch { is_saved_here: self.setup.rank == first, ..OpenBatch::default() };
            let mut open = OpenResponses::restore(iteration, &responses, &template)?;
            if is_edited {
                open.drop_unchecked_episodes();
            }
            self.open.insert(id, open);
        }
        Ok(())
    }

    /// Records which lagging calls sample `iteration` with the current weights, because the resume state had no late ones.
    pub fn record_missing_lag(&mut self, iteration: usize, has_late_weights: impl Fn(ModelId) -> bool) {
        let graph = self.setup.graph;
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            if let NodeKind::Generate { model, .. } = node.kind
                && graph.staleness(node).lag() > 0
                && !has_late_weights(model)
            {
                self.unlagged_in.insert(id, iteration);
            }
        }
    }

    /// This rank's part of the open responses, for a save after `iteration`.
    pub fn stored_responses(&self, iteration: usize) -> Result<Vec<(NodeId, [Tensor; 3])>> {
        self.open.iter().map(|(id, open)| Ok((*id, open.stored(iteration)?))).collect()
    }

    /// Whether a call's responses were sampled together with those of an earlier call.
    pub fn has_sampled(&self, id: NodeId) -> bool {
        self.sampled_early.contains_key(&id)
    }

    /// The correction to the time of a call that has just run. Calls that are sampled together share their time by their tokens.
    pub fn take_shifted_seconds(&mut self, id: NodeId) -> f64 {
        self.shifted_seconds.remove(&id).unwrap_or_default()
    }

    /// Runs a [`SamplingRound`], and binds the responses to the frame's prompts. The `later` calls, which decode with the same
    /// weights, are sampled with it and only bind their responses when they run. Collective over the call's mesh.
    pub fn generate(
        &mut self,
        id: NodeId,
        later: &[(NodeId, &Frame)],
        copies: &mut WeightCopies,
        messages: &mut Messages,
        rewards: &Rewards,
        frame: &mut Frame,
    ) -> Result<()> {
        let node = self.setup.graph.dag.node(id);
        let call = RolloutCall::of(self.setup, node)?.within(self.engines.context(id));
        if let Some(rollout) = self.sampled_early.remove(&id) {
            return holders::bind(call, rollout, frame);
        }

        let start = Instant::now();
        let mut rounds = vec![self.prepare(id, call, frame)?];
        for (other, frame) in later {
            let node = self.setup.graph.dag.node(*other);
            let call = RolloutCall::of(self.setup, node)?.within(self.engines.context(id));
            rounds.push(self.prepare(*other, call, frame).map_err(|fault| fault.at(node.span))?);
        }
        let mut passes: Vec<Pass> = vec![];
        for pass in rounds.iter().flat_map(SamplingRound::passes) {
            if !passes.contains(&pass) {
                passes.push(pass);
            }
        }

        // Only single turns that these ranks sample are streamed.
        let is_streamed = matches!(node.kind, NodeKind::Generate { engine: None, .. })
            && call.cases()?.iter().any(|case| case.with.is_none());
        let early_rewards = if is_streamed { rewards.early_calls(call, &rounds[0].batches[0], frame)? } else { vec![] };

        let mut inexact = vec![];
        let mut weight_syncs = vec![];
        let models = Vec::from_iter([call.model].into_iter().chain(node.kind.other_models()));
        for pass in &passes {
            let others = Vec::from_iter(rounds.iter_mut().map(|round| round.set_aside_others(pass)));
            // A pass is repeated while episodes wait for another role's model, or are restarted.
            for model in models.iter().cycle() {
                rounds.iter_mut().for_each(|round| round.model = *model);
                let mut sampled = self.sample(&rounds, copies, messages, &early_rewards, frame)?;
                weight_syncs.extend(sampled.weight_sync.take());
                let in_pass =
                    rounds.iter().flat_map(|round| round.responses.iter().map(|own| (round.id, own.position)));
                let in_pass = Vec::from_iter(in_pass);
                inexact.extend(sampled.inexact.iter().map(|index| in_pass.get(*index).copied()));

                let mesh = &*copies.model(id)?.groups.all;
                let mut is_repeated = false;
                for round in &mut rounds {
                    round.extend(sampled.take_first(round.responses.len()));
                    if round.cases_in_pass().any(|case| case.with.is_some()) {
                        is_repeated |= round.awaits_other_model(mesh)? || round.restart_lost(mesh)?;
                    }
                }
                if !is_repeated {
                    break;
                }
            }
            rounds.iter_mut().zip(others).for_each(|(round, others)| round.put_back(others));
        }

        let rollout = self.finish(rounds.remove(0), &inexact, copies, frame.iteration)?;
        for round in rounds {
            let other = round.id;
            let rollout = self.finish(round, &inexact, copies, frame.iteration)?;
            self.sampled_early.insert(other, rollout);
        }

        let sync_seconds: f64 = weight_syncs.iter().map(|cost| cost.seconds()).sum();
        let seconds = (start.elapsed().as_secs_f64() - sync_seconds).max(0.0);
        let later_tokens =
            Vec::from_iter(later.iter().map(|(other, _)| (*other, sampled_tokens(&self.sampled_early[other]))));
        let tokens = sampled_tokens(&rollout) + later_tokens.iter().map(|(_, tokens)| tokens).sum::<usize>();
        for (other, own_tokens) in later_tokens {
            let share = seconds * own_tokens as f64 / tokens.max(1) as f64;
            self.shifted_seconds.insert(other, share);
            *self.shifted_seconds.entry(id).or_default() -= share;
        }

        frame.streamed_rewards.extend(early_rewards.into_iter().map(|calls| (calls.node, calls.stream)));
        for cost in weight_syncs {
            frame.record_weight_sync(&node.name, cost);
        }
        holders::bind(call, rollout, frame)
    }

    /// Tokenizes this replica's prompts, and takes up the responses that earlier rounds have begun.
    fn prepare<'f>(&mut self, id: NodeId, call: RolloutCall<'f>, frame: &'f Frame) -> Result<SamplingRound<'f>> {
        // A late copy that has resumed with the current weights already has those of the next iteration.
        let begun_in = frame.iteration + usize::from(self.unlagged_in.get(&id) == Some(&frame.iteration));
        match self.open_batches(id, call, frame.iteration) {
            Some(open) => SamplingRound::new(call, id, frame, begun_in, open),
            None => SamplingRound::new(call, id, frame, begun_in, &OpenBatches::new()),
        }
    }

    /// Samples the tokens of the rounds' current pass, on these ranks or through servers. `early_rewards` are those of the first round.
    fn sample(
        &mut self,
        rounds: &[SamplingRound],
        copies: &mut WeightCopies,
        messages: &mut Messages,
        early_rewards: &[EarlyCalls],
        frame: &Frame,
    ) -> Result<Sampled> {
        let first = &rounds[0];
        let SamplingRound { id, call, model, .. } = *first;
        let RolloutCall { setup, node, .. } = call;
        let NodeKind::Generate { engine, sampling, .. } = &node.kind else {
            return Err(Fault::internal("expected a `Generate` node"));
        };

        let rounds = &Vec::from_iter(rounds.iter().filter(|round| round.cases_in_pass().next().is_some()))[..];
        let cases = || rounds.iter().flat_map(|round| round.cases_in_pass());
        let longest = cases().max_by_key(|case| case.sampling.max_tokens);
        let longest = &longest.ok_or_else(|| Fault::internal("a pass has no case"))?.sampling;
        let prompts = per_group(rounds, |_, response| response.prompt.clone());
        let slices = Vec::from_iter(rounds.iter().flat_map(|round| round.slices()));
        let mut sampler: Box<dyn Sampler> = match engine {
            None => Box::new(LocalSampler::new(setup, id, model, copies)?),
            Some(engine) => Box::new(RemoteSampler {
                id,
                engine,
                engines: &mut self.engines,
                model: LiveExport { setup, id: model, shard: copies.sampler(id, model)? },
                messages,
            }),
        };

        let request = GenerationRequest {
            prompts: &prompts,
            rows: &per_group(rounds, |round, response| round.batches[response.batch].keys[response.prompt_index]),
            group: rounds[0].group,
            first_samples: &per_group(rounds, |_, response| response.sample),
            slices: &slices,
            sampling: longest,
            key: SampleKey {
                seed: setup.job.seed,
                call: call_key(node, first.batches[0].key),
                iteration: frame.iteration as u64,
            },
            max_rows: sampler.max_rows(),
            cache: kv_cache(rounds, self.kv_caches.get(&id.0), &prompts),
            routing: routing_detail(call, sampling),
        };
        let episodes = self.environments.episodes(rounds, &request)?;

        for response in first.responses.iter().filter(|response| response.state.has_ended) {
            begin_rewards(early_rewards, first, response, &response.state.tokens);
        }

        let tokenizer = setup.tokenizer(model);
        let padding_ids = self.padding_ids.entry(model);
        let sampled = sampler.sample(SampleCall {
            request: &request,
            episodes,
            ending: TokenizerInfo {
                eos: tokenizer.eos(),
                padding_ids: padding_ids.or_insert_with(|| tokenizer.padding_ids(setup.config(model).vocab)),
                decode: &|ids| tokenizer.decode(ids),
            },
            poll: &mut report_progress(node, frame.iteration, slices.iter().map(Slice::budget).sum()),
            on_token: &|new: NewToken| {
                if let Some(response) = first.responses.get(new.response)
                    && new.is_last
                {
                    begin_rewards(early_rewards, first, response, new.tokens);
                }
            },
        })?;
        report_warnings(setup, node, &sampled.warnings);
        Ok(sampled)
    }

    /// Rescores the sampled tokens where needed, and keeps the open responses. Returns the oldest batch, on its holders.
    ///
    /// `inexact` has the call and the position of each response that needs rescoring. With an engine only one rank has the
    /// responses. The others have `None` for each, since they take part in rescoring.
    fn finish(
        &mut self,
        mut round: SamplingRound,
        inexact: &[Option<(NodeId, usize)>],
        copies: &WeightCopies,
        iteration: usize,
    ) -> Result<Rollout> {
        let SamplingRound { id, call, .. } = round;
        report_warnings(self.setup, call.node, &open_roles::review(&round, &*copies.model(id)?.groups.all)?);

        let has_prefix = call.node.kind.start().prefix.is_some();
        let rescores_all = call.node.kind.needs_rescoring();
        let is_read = self.setup.graph.reads(call.rollout, Member::Logp) || call.node.kind.top_logprobs() > 0;
        if (rescores_all || has_prefix || !inexact.is_empty() || call.node.kind.rescores_likeliest()) && is_read {
            for model in [call.model].into_iter().chain(call.node.kind.other_models()) {
                round.model = model;
                round.rescore(copies.sampler(id, model)?, |response| {
                    rescores_all || inexact.contains(&Some((id, response)))
                })?;
            }
        }

        // Record the responses before the collective that hands out the rollout. After it, another rank may begin to
        // replace the stale weights that sampled them.
        if let Some(open) = self.open_batches(id, call, iteration) {
            // On a GPU an aborted collective yields garbage, even on ranks that do not know of the abort yet. Such
            // responses must not be recorded, because the last save would store them. This vote fails if any rank has
            // aborted.
            if call.setup.device.is_cuda()
                && vote::any(&*copies.model(id)?.groups.all, rlhf_base::progress::is_cancelled())?
            {
                return Err(Fault::cancelled());
            }
            round.record(iteration, open);
        }

        round.settle_episodes();
        round.rollout(0, copies.model(id)?)
    }

    /// The open batches of a call in an iteration; none without `stale`.
    fn open_batches(&mut self, id: NodeId, call: RolloutCall, iteration: usize) -> Option<&mut OpenBatches> {
        (call.staleness().oldest > 0).then(|| self.open.entry(id).or_default().during(iteration))
    }
}

/// Begins the early reward calls for a single turn that has ended with `tokens`. Only the oldest batch is scored in this iteration.
fn begin_rewards(early_rewards: &[EarlyCalls], round: &SamplingRound, response: &RoundResponse, tokens: &[u32]) {
    if response.batch == 0 && round.case_of(response).with.is_none() {
        for calls in early_rewards {
            calls.begin(response, tokens);
        }
    }
}

/// The records that a call keeps of an MoE's routing: the experts for replay, or a checksum for the metric of training.
fn routing_detail(call: RolloutCall, sampling: &rlhf_graph::Sampling) -> Option<RoutingDetail> {
    if sampling.replay_routing {
        return Some(RoutingDetail::Experts);
    }
    let is_trained = call.setup.graph.model(call.model).optim.is_some() && call.node.kind.other_models().is_empty();
    (is_trained && call.node.scope == Scope::Step).then_some(RoutingDetail::Checksum)
}

fn sampled_tokens(rollout: &Rollout) -> usize {
    rollout.infos.iter().map(|info| info.tokens).sum()
}

/// A value for each group of responses in some rounds, from its first response.
fn per_group<T>(rounds: &[&SamplingRound], of: impl Fn(&SamplingRound, &RoundResponse) -> T) -> Vec<T> {
    rounds.iter().flat_map(|round| round.per_group(|response| of(round, response))).collect()
}

fn report_warnings(setup: &Setup, node: &Node, warnings: &[Fault]) {
    for warning in warnings {
        let warning = warning.clone().at(node.span);
        match warning.diagnostic.known_code() {
            // The environment decides how often its failures are reported.
            Some(Code::EnvironmentFailed) => events::emit(warning.warning()),
            Some(Code::IgnoredRequestField | Code::SideCall) => {
                setup.warn_once_on_rank(warning.diagnostic.message.clone(), warning)
            }
            _ => setup.warn_once_on_rank(warning.diagnostic.code.clone(), warning),
        }
    }
}

/// A sampler's poll callback: it feeds the watchdog, and emits progress events at most four times a second.
fn report_progress(node: &Node, iteration: usize, total: usize) -> impl FnMut(GenerationProgress) -> bool {
    let mut last_emitted = Instant::now();
    let mut previous = GenerationProgress::default();
    move |progress| {
        // A server is also polled while nothing advances.
        let has_advanced = previous != progress;
        previous = progress;
        if has_advanced || rlhf_base::progress::is_cancelled() {
            heartbeat();
        }
        if last_emitted.elapsed().as_millis() >= 250 {
            last_emitted = Instant::now();
            events::emit(Event::Progress { iteration, call: node.name.clone(), done: progress.tokens, total });
        }
        true
    }
}

/// The capacity of a call's KV cache beside the largest prefill pass of these prompts or of their responses.
fn kv_cache(rounds: &[&SamplingRound], budget: Option<&CacheBudget>, prompts: &[Arc<[u32]>]) -> CacheSize {
    let longest = prompts.iter().map(|prompt| prompt.len()).max().unwrap_or(0);
    let has_episodes = rounds.iter().any(|round| !round.call.node.kind.environments().is_empty());
    let batched_tokens = if has_episodes { SIZES.gpu_prefill_tokens } else { generate::prefill_tokens(prompts) };
    let max_tokens = rounds.iter().map(|round| round.call.max_tokens).max().unwrap_or(0);
    let last_chunk = SIZES.gpu_chunk_tokens + (longest + max_tokens) / KEYS_PER_TOKEN;
    let largest = batched_tokens.max(longest).max(last_chunk);
    budget.map_or(CacheSize::UNLIMITED, |b| b.beside_prefill(largest))
}
