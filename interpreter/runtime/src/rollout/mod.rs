//! The calls that make rollouts and score them: `generate`, `answer`, selections, and external rewards.
//!
//! Nothing here changes a model. [`Generator`] and [`Rewards`] own the state that outlives an iteration.

mod answer;
mod derived;
mod early_rewards;
mod engines;
mod episode;
mod holders;
mod lap;
mod members;
mod open_responses;
mod prompts;
pub mod reward_calls;
mod reward_workers;
mod rewards;
mod sampler;
mod synthetic;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use rlhf_graph::{Member, ModelId, Node, NodeId, NodeKind};
use rlhf_plan::job::{Event, Job};
use rlhf_plan::kv_cache::CacheBudget;
use rlhf_workers::reward::{self, Python};
use tch::Tensor;

use crate::events;
use crate::fault::{Fault, Result, heartbeat};
use crate::frame::Frame;
use crate::generate::{
    CacheSize, GenerationProgress, GenerationRequest, NewToken, SampleKey, Sampling, Slice, TokenizerInfo,
};
use crate::ranks::{Messages, WeightCopies};
use crate::save::StoredResponses;
use crate::save::live_export::LiveExport;
use crate::setup::Setup;
use crate::sizes::SIZES;

pub(crate) use answer::answer;
pub(crate) use derived::select;
pub(crate) use engines::Engines;
use engines::RemoteSampler;
pub(crate) use episode::Environments;
pub(crate) use holders::{from_parcels, join_rounds, synthesize, to_parcel};
use lap::{Lap, LapResponse, call_key};
use open_responses::{OpenBatch, OpenResponses};
pub(crate) use prompts::RolloutCall;
pub(crate) use reward_workers::StartingRewards;
pub(crate) use rewards::Rewards;
use sampler::{LocalSampler, SampleCall, Sampler};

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
    pub fn stored_responses(&self, iteration: usize) -> Result<Vec<(NodeId, [Tensor; 2])>> {
        self.open.iter().map(|(id, open)| Ok((*id, open.stored(iteration)?))).collect()
    }

    /// Runs a [lap](lap), and binds the responses to the frame's prompts.
    pub fn generate(
        &mut self,
        id: NodeId,
        (copies, messages): (&mut WeightCopies, &mut Messages),
        rewards: &Rewards,
        frame: &mut Frame,
    ) -> Result<()> {
        let (setup, graph) = (self.setup, self.setup.graph);
        let node = graph.dag.node(id);
        let NodeKind::Generate { sampling, with, engine, .. } = &node.kind else {
            return Err(Fault::new("a call that samples nothing"));
        };
        let call = RolloutCall::of(setup, node)?.within(self.engines.context(id));
        let (model, max_tokens) = (call.model, call.max_tokens);
        let open = match call.staleness().oldest {
            0 => &mut BTreeMap::new(),
            _ => self.open.entry(id).or_default().during(frame.iteration),
        };
        let mut lap = Lap::new(call, id, frame, open)?;
        let (prompts, slices) = (lap.per_group(|own| own.prompt.clone()), lap.slices());
        let mut sampler: Box<dyn Sampler> = match engine {
            None => Box::new(LocalSampler::new(setup, id, copies)?),
            Some(engine) => Box::new(RemoteSampler {
                id,
                engine,
                engines: &mut self.engines,
                model: LiveExport { setup, id: model, shard: copies.model(id)? },
                messages,
            }),
        };
        let request = GenerationRequest {
            prompts: &prompts,
            rows: &lap.per_group(|own| lap.batches[own.batch].keys[own.prompt_index]),
            group: lap.group,
            first_samples: &lap.per_group(|own| own.sample),
            slices: &slices,
            sampling: &sampler_options(sampling, max_tokens),
            key: SampleKey {
                seed: setup.job.seed,
                call: call_key(node, lap.batches[0].key),
                iteration: frame.iteration as u64,
            },
            max_rows: sampler.max_rows(),
            cache: kv_cache(self.kv_caches.get(&id.0), &prompts),
        };
        let episodes = match with {
            Some(with) => Some(self.environments.episodes(call, with.env, lap.episodes(with, &request)?)),
            None => None,
        };
        let early = match (with, engine, &lap.batches[0]) {
            (None, None, due) => rewards.early_calls((call, &due.asked), &due.assignment, frame)?,
            _ => vec![],
        };
        let begin_rewards = |own: &LapResponse, tokens: &[u32]| {
            for calls in early.iter().filter(|_| own.batch == 0) {
                calls.begin(own.index, tokens, &own.text);
            }
        };
        for own in lap.responses.iter().filter(|own| own.state.has_ended) {
            begin_rewards(own, &own.state.tokens);
        }
        let tokenizer = setup.tokenizer(model);
        let padding_ids = self.padding_ids.entry(model);
        let mut sampled = sampler.sample(SampleCall {
            request: &request,
            episodes,
            ending: TokenizerInfo {
                eos: tokenizer.eos(),
                padding_ids: padding_ids.or_insert_with(|| tokenizer.padding_ids(setup.config(model).vocab)),
                decode: &|ids| tokenizer.decode(ids),
            },
            poll: &mut report_progress(node, frame.iteration, slices.iter().map(Slice::budget).sum()),
            on_token: &|new: NewToken| {
                if new.is_last {
                    begin_rewards(&lap.responses[new.response], new.tokens);
                }
            },
        })?;
        drop(sampler);
        report_warnings(setup, node, &sampled.warnings);
        let (inexact, weight_sync) = (std::mem::take(&mut sampled.inexact), sampled.weight_sync.take());
        lap.extend(sampled);
        let rescores_all = node.kind.needs_rescoring();
        if (rescores_all || !inexact.is_empty()) && graph.reads(call.rollout, Member::Logp) {
            let model = copies.model(id)?.view_in(copies.groups(id)?);
            lap.rescore(id, &model, |s| rescores_all || inexact.contains(&s))?;
        }
        // A rank that has the rollout may sync the late weights, so every replica records before the last collective.
        lap.record(frame.iteration, open);
        let rollout = lap.rollout(0, copies.model(id)?)?;
        frame.streamed_rewards.extend(early.into_iter().map(|calls| (calls.node, calls.stream)));
        if let Some(cost) = weight_sync {
            frame.record_weight_sync(&node.name, cost);
        }
        holders::bind(call, rollout, frame)
    }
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
        match warning.diagnostic.code.as_str() {
            // The environment decides how often its failures are reported.
            "R406" => events::emit(warning.warning()),
            code => setup.warn_once_on_rank(code.into(), warning),
        }
    }
}

/// A sampler's poll callback: it feeds the watchdog, and emits progress events at most four times a second.
fn report_progress(node: &Node, iteration: usize, total: usize) -> impl FnMut(GenerationProgress) -> bool {
    let (mut emitted, mut before) = (Instant::now(), GenerationProgress::default());
    move |progress| {
        // A server is also polled while nothing advances.
        if std::mem::replace(&mut before, progress) != progress || rlhf_base::progress::is_given_up() {
            heartbeat();
        }
        if emitted.elapsed().as_millis() >= 250 {
            emitted = Instant::now();
            events::emit(Event::Progress { iteration, call: node.name.clone(), done: progress.tokens, total });
        }
        true
    }
}

/// The capacity of a call's KV cache beside the largest prefill pass of these prompts or of their responses.
fn kv_cache(budget: Option<&CacheBudget>, prompts: &[Arc<[u32]>]) -> CacheSize {
    let lengths = prompts.iter().map(|prompt| prompt.len());
    let together = lengths.clone().sum::<usize>().min(SIZES.gpu_prefill_tokens);
    let largest = lengths.fold(together.max(SIZES.gpu_chunk_tokens), usize::max);
    budget.map_or(CacheSize::UNLIMITED, |b| b.beside_prefill(largest))
}

/// The interpreter and the log of reward and environment workers.
fn python(job: &Job) -> Python {
    Python {
        executable: PathBuf::from(&job.python),
        log: Some(Path::new(&job.out).join("rewards.log")),
        start: reward::IMPORT_TIMEOUT,
    }
}
