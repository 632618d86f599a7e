//! The `generate` call, in three steps: prepare a sampling round, sample its tokens, and finish its oldest batch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use rlhf_graph::diag::Code;
use rlhf_graph::{Member, ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_plan::job::Event;
use rlhf_plan::kv_cache::CacheBudget;
use tch::Tensor;

use super::cases::SamplingPass;
use super::early_rewards::EarlyCalls;
use super::engines::{Engines, RemoteSampler};
use super::episode::Environments;
use super::holders;
use super::open_responses::{OpenBatch, OpenBatches, OpenResponses};
use super::prompts::RolloutCall;
use super::rewards::Rewards;
use super::sampler::{LocalSampler, SampleCall, Sampled, Sampler};
use super::sampling_round::{RoundResponse, SamplingRound, call_key};
use crate::events;
use crate::fault::{Fault, Result, heartbeat};
use crate::frame::{Frame, Rollout};
use crate::generate::{
    self, CacheSize, GenerationProgress, GenerationRequest, KEYS_PER_TOKEN, NewToken, SampleKey, Sampling, Slice,
    TokenizerInfo,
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
}

impl<'a> Generator<'a> {
    pub fn new(
        setup: &'a Setup,
        environments: Environments,
        engines: Engines,
        kv_caches: BTreeMap<u32, CacheBudget>,
    ) -> Self {
        Generator { setup, environments, engines, kv_caches, padding_ids: HashMap::new(), open: BTreeMap::new() }
    }

    /// Takes the responses of the resume state after `iteration`.
    pub fn resume(&mut self, iteration: usize, stored: Vec<(NodeId, StoredResponses)>) -> Result<()> {
        for (id, responses) in stored {
            let first = self.setup.job.placement.mesh(id).map_or(0, |mesh| mesh.first);
            let template = OpenBatch { is_saved_here: self.setup.rank == first, ..OpenBatch::default() };
            self.open.insert(id, OpenResponses::restore(iteration, &responses, &template)?);
        }
        Ok(())
    }

    /// This rank's part of the open responses, for a save after `iteration`.
    pub fn stored_responses(&self, iteration: usize) -> Result<Vec<(NodeId, [Tensor; 3])>> {
        self.open.iter().map(|(id, open)| Ok((*id, open.stored(iteration)?))).collect()
    }

    /// Runs a [`SamplingRound`], and binds the responses to the frame's prompts. Collective over the call's mesh.
    pub fn generate(
        &mut self,
        id: NodeId,
        copies: &mut WeightCopies,
        messages: &mut Messages,
        rewards: &Rewards,
        frame: &mut Frame,
    ) -> Result<()> {
        let node = self.setup.graph.dag.node(id);
        let call = RolloutCall::of(self.setup, node)?.within(self.engines.context(id));

        let mut round = self.prepare(id, call, frame)?;
        let mut inexact = vec![];
        let mut weight_syncs = vec![];

        // Only single turns that these ranks sample are streamed.
        let passes = call.passes()?;
        let is_streamed = matches!(node.kind, NodeKind::Generate { engine: None, .. })
            && passes.iter().any(|pass| pass.with.is_none());
        let early_rewards = if is_streamed { rewards.early_calls(call, &round.batches[0], frame)? } else { vec![] };

        let models = Vec::from_iter([call.model].into_iter().chain(node.kind.other_models()));
        for pass in &passes {
            let others = round.set_aside_others(pass);
            // A pass is repeated while episodes wait for another role's model, or are restarted.
            for model in models.iter().cycle() {
                round.model = *model;
                let streamed = if pass.with.is_none() { &early_rewards[..] } else { &[] };
                let mut sampled = self.sample((&round, pass), copies, messages, streamed, frame)?;
                weight_syncs.extend(sampled.weight_sync.take());
                // With an engine, only one rank has the responses. All ranks get their indices, since all take part in rescoring.
                let position = |index: &usize| round.responses.get(*index).map_or(*index, |response| response.position);
                inexact.extend(sampled.inexact.iter().map(position));
                round.extend(sampled);

                let mesh = &*copies.model(id)?.groups.all;
                if pass.with.is_none()
                    || !(round.awaits_other_model(mesh)? || round.restart_lost(frame.iteration, mesh)?)
                {
                    break;
                }
            }
            round.put_back(others);
        }
        let rollout = self.finish(round, &inexact, copies, frame.iteration)?;

        frame.streamed_rewards.extend(early_rewards.into_iter().map(|calls| (calls.node, calls.stream)));
        for cost in weight_syncs {
            frame.record_weight_sync(&node.name, cost);
        }
        holders::bind(call, rollout, frame)
    }

    /// Tokenizes this replica's prompts, and takes up the responses that earlier rounds have begun.
    fn prepare<'f>(&mut self, id: NodeId, call: RolloutCall<'f>, frame: &'f Frame) -> Result<SamplingRound<'f>> {
        match self.open_batches(id, call, frame.iteration) {
            Some(open) => SamplingRound::new(call, id, frame, open),
            None => SamplingRound::new(call, id, frame, &OpenBatches::new()),
        }
    }

    /// Samples the tokens of one pass, on these ranks or through servers, with its environment if it has one.
    fn sample(
        &mut self,
        (round, pass): (&SamplingRound, &SamplingPass),
        copies: &mut WeightCopies,
        messages: &mut Messages,
        early_rewards: &[EarlyCalls],
        frame: &Frame,
    ) -> Result<Sampled> {
        let SamplingRound { id, call, model, .. } = *round;
        let RolloutCall { setup, node, .. } = call;
        let SamplingPass { sampling, with, max_tokens, .. } = *pass;
        let NodeKind::Generate { engine, .. } = &node.kind else {
            return Err(Fault::internal("expected a `Generate` node"));
        };

        let prompts = round.per_group(|response| response.prompt.clone());
        let slices = round.slices();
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
            rows: &round.per_group(|response| round.batches[response.batch].keys[response.prompt_index]),
            group: round.group,
            first_samples: &round.per_group(|response| response.sample),
            slices: &slices,
            sampling: &sampler_options(sampling, max_tokens),
            key: SampleKey {
                seed: setup.job.seed,
                call: call_key(node, round.batches[0].key),
                iteration: frame.iteration as u64,
            },
            max_rows: sampler.max_rows(),
            cache: kv_cache(call, self.kv_caches.get(&id.0), &prompts),
            routing: routing_detail(call, sampling),
        };
        let episodes = match with {
            Some(with) => Some(self.environments.episodes(call, with.env, round.episodes(with, &request)?)),
            None => None,
        };

        for response in round.responses.iter().filter(|response| response.state.has_ended) {
            begin_rewards(early_rewards, response, &response.state.tokens);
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
                let response = &round.responses[new.response];
                if new.is_last || new.tokens.len() == response.max_tokens {
                    begin_rewards(early_rewards, response, new.tokens);
                }
            },
        })?;
        report_warnings(setup, node, &sampled.warnings);
        Ok(sampled)
    }

    /// Rescores the sampled tokens where needed, and keeps the open responses. Returns the oldest batch, on its holders.
    fn finish(
        &mut self,
        mut round: SamplingRound,
        inexact: &[usize],
        copies: &WeightCopies,
        iteration: usize,
    ) -> Result<Rollout> {
        let SamplingRound { id, call, .. } = round;
        let has_prefix = call.node.kind.start().prefix.is_some();
        let rescores_all = call.node.kind.needs_rescoring();
        let is_read = self.setup.graph.reads(call.rollout, Member::Logp) || call.node.kind.top_logprobs() > 0;
        if (rescores_all || has_prefix || !inexact.is_empty() || call.node.kind.rescores_likeliest()) && is_read {
            for model in [call.model].into_iter().chain(call.node.kind.other_models()) {
                round.model = model;
                round.rescore(copies.sampler(id, model)?, |response| rescores_all || inexact.contains(&response))?;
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

/// Begins the early reward calls for a response that has ended with `tokens`. Only the oldest batch is scored in this iteration.
fn begin_rewards(early_rewards: &[EarlyCalls], response: &RoundResponse, tokens: &[u32]) {
    if response.batch == 0 {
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

fn sampler_options(sampling: &rlhf_graph::Sampling, max_tokens: usize) -> Sampling {
    Sampling {
        temperature: sampling.temperature,
        top_p: sampling.top_p,
        min_p: sampling.min_p,
        top_k: sampling.top_k,
        min_tokens: sampling.min_tokens,
        max_tokens,
        stop: sampling.stop.clone(),
        ignore_eos: false,
    }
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
fn kv_cache(call: RolloutCall, budget: Option<&CacheBudget>, prompts: &[Arc<[u32]>]) -> CacheSize {
    let longest = prompts.iter().map(|prompt| prompt.len()).max().unwrap_or(0);
    let batched_tokens = match call.setup.graph.environment(call.rollout) {
        Some(_) => SIZES.gpu_prefill_tokens,
        None => generate::prefill_tokens(prompts),
    };
    let last_chunk = SIZES.gpu_chunk_tokens + (longest + call.max_tokens) / KEYS_PER_TOKEN;
    let largest = batched_tokens.max(longest).max(last_chunk);
    budget.map_or(CacheSize::UNLIMITED, |b| b.beside_prefill(largest))
}
