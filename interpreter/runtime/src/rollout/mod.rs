//! The calls that make rollouts and score them: `generate`, `answer`, selections, and external rewards.
//!
//! Nothing here changes a model. [`Generator`] and [`Rewards`] own the state that outlives an iteration.

mod answer;
mod derived;
mod early_rewards;
mod engines;
mod episode;
mod holders;
mod members;
mod prompts;
pub mod reward_calls;
mod reward_pools;
mod rewards;
mod sampler;
mod synthetic;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use rlhf_kernels::philox;
use rlhf_lang::graph::{ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_plan::job::{Event, Job};
use rlhf_plan::kv_cache::CacheBudget;
use rlhf_workers::reward::{self, Python};

use crate::fault::{Fault, Result};
use crate::frame::{Frame, LazyText, Response};
use crate::generate::{
    CacheSize, GenerationProgress, GenerationRequest, NewToken, SampleKey, Sampling, TokenizerInfo,
};
use crate::ranks::{Messages, Parcel, WeightCopies};
use crate::save::live_export::LiveExport;
use crate::setup::Setup;
use crate::sizes::SIZES;
use crate::{events, train, watchdog};
pub(crate) use answer::answer;
pub(crate) use derived::select;
pub(crate) use engines::Engines;
use engines::RemoteSampler;
pub(crate) use episode::Environments;
use holders::Assignment;
pub(crate) use holders::{from_parcels, join_rounds, stored_parts, synthesize, to_parcel};
pub(crate) use prompts::RolloutCall;
pub(crate) use reward_pools::StartingRewards;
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
    /// Rollouts of the resume state, by iteration and node. They are not sampled again.
    restored: HashMap<(usize, u32), Parcel>,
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
            restored: HashMap::new(),
        }
    }

    /// Replaces the restored rollouts, which are by iteration and node.
    pub fn set_restored(&mut self, rollouts: HashMap<(usize, u32), Parcel>) {
        self.restored = rollouts;
    }

    /// The rollout that the resume state has for a call of an iteration, if this rank runs that call.
    pub fn restored(&self, iteration: usize, node: NodeId) -> Option<&Parcel> {
        self.restored.get(&(iteration, node.0))
    }

    /// Samples the responses to every prompt. With `stale`, the call's copy of the weights is the late one.
    pub fn generate(
        &mut self,
        id: NodeId,
        (copies, messages): (&mut WeightCopies, &mut Messages),
        rewards: &Rewards,
        frame: &mut Frame,
    ) -> Result<()> {
        let (setup, graph) = (self.setup, self.setup.graph);
        let node = graph.dag.node(id);
        let NodeKind::Generate {
            sampling,
            with,
            engine,
            ..
        } = &node.kind
        else {
            return Err(Fault::new("a call that samples nothing"));
        };
        let call = RolloutCall::of(setup, node)?.within(self.engines.context(id));
        let (model, max_tokens) = (call.model, call.max_tokens);
        let asked = call.prompts(frame)?;
        let mesh = setup.job.placement.mesh(id).copied().unwrap_or_default();
        let assignment = Assignment::new(call, mesh, &asked, frame)?;
        if let Some(stored) = self.restored(frame.iteration, id) {
            return assignment.restore((call, &asked), stored, frame);
        }
        let shares = assignment.shares;
        let (own, first_samples): (Vec<usize>, Vec<usize>) = assignment.parts(setup.rank).unzip();
        let prompts = call.tokenize(&asked, own.iter().copied(), frame)?;
        let keys = sample_keys(&call.rows(frame)?);
        let ranks = copies.model(id)?.groups.all.clone();
        let mut sampler: Box<dyn Sampler> = match engine {
            None => Box::new(LocalSampler::new(setup, id, copies)?),
            Some(engine) => Box::new(RemoteSampler {
                id,
                engine,
                engines: &mut self.engines,
                model: LiveExport {
                    setup,
                    id: model,
                    shard: copies.model(id)?,
                },
                messages,
            }),
        };
        let request = GenerationRequest {
            prompts: &prompts,
            rows: &Vec::from_iter(own.iter().map(|prompt| keys[*prompt])),
            group: shares.size,
            first_samples: &first_samples,
            sampling: &Sampling {
                temperature: sampling.temperature,
                top_p: sampling.top_p,
                min_p: sampling.min_p,
                top_k: sampling.top_k,
                min_tokens: sampling.min_tokens,
                max_tokens,
                stop: sampling.stop.clone(),
                ignore_eos: false,
            },
            key: SampleKey {
                seed: setup.job.seed,
                call: call_key(node, frame),
                iteration: frame.iteration as u64,
            },
            max_rows: sampler.max_rows(),
            cache: kv_cache(self.kv_caches.get(&id.0), &prompts),
        };
        let mut episodes = None;
        if let Some(with) = with {
            let starts = episode::starts(call, with, &asked, &keys, frame)?
                .into_iter()
                .enumerate();
            let starts = starts
                .filter_map(|(prompt, start)| own.binary_search(&prompt).ok().and(Some(start)))
                .collect();
            episodes = Some(
                self.environments
                    .episodes(call, with.env, starts, request.group),
            );
        }
        let early = match (with, engine) {
            (None, None) => rewards.early_calls((call, &asked), &assignment, frame)?,
            _ => vec![],
        };
        let responses = Vec::from_iter(
            assignment
                .responses(setup.rank)
                .map(|r| (r, LazyText::default())),
        );
        let tokenizer = setup.tokenizer(model);
        let padding_ids = self.padding_ids.entry(model);
        let sampled = sampler.sample(SampleCall {
            request: &request,
            episodes,
            ending: TokenizerInfo {
                eos: tokenizer.eos(),
                padding_ids: padding_ids
                    .or_insert_with(|| tokenizer.padding_ids(setup.config(model).vocab)),
                decode: &|ids| tokenizer.decode(ids),
            },
            poll: &mut report_progress(node, frame.iteration, max_tokens),
            on_token: &|new: NewToken| {
                let (response, text) = &responses[new.response];
                for calls in early.iter().filter(|_| new.is_last) {
                    calls.begin(*response, new.tokens, text);
                }
            },
        })?;
        frame
            .streamed_rewards
            .extend(early.into_iter().map(|calls| (calls.node, calls.stream)));
        for warning in &sampled.warnings {
            let warning = warning.clone().at(node.span);
            match warning.diagnostic.code.as_str() {
                // The environment decides how often its failures are reported.
                "R406" => events::emit(warning.warning()),
                code => setup.warn_once_on_rank(code.into(), warning),
            }
        }
        let (mut logp, mut episodes) = (
            sampled.generated.logp.into_iter(),
            sampled.episodes.into_iter(),
        );
        let generated = sampled
            .generated
            .responses
            .into_iter()
            .zip(sampled.generated.finished);
        let responses = responses.into_iter().zip(generated).enumerate().map(
            |(at, ((r, text), (tokens, finished)))| {
                let logp = logp.by_ref().take(tokens.len()).collect();
                let response = Response::sampled(
                    prompts[at / shares.size].clone(),
                    (tokens, logp),
                    episodes.next(),
                );
                (r, Response { text, ..response }, finished)
            },
        );
        let mut rollout =
            assignment.distribute((call, &asked), responses.collect(), &*ranks, frame)?;
        drop(sampler);
        if let Some(cost) = sampled.weight_sync {
            frame.record_weight_sync(&node.name, cost);
        }
        let inexact = if node.kind.needs_rescoring() {
            (0..rollout.infos.len()).collect()
        } else {
            sampled.inexact
        };
        if !inexact.is_empty() && graph.reads_logp(call.rollout) {
            let model = copies.model(id)?.view_in(copies.groups(id)?);
            train::rescore(
                (setup, id),
                &model,
                &mut rollout,
                &inexact,
                &frame.env.shapes,
            )?;
        }
        holders::bind(call, rollout, frame)
    }
}

/// A sampler's poll callback: it feeds the watchdog, and emits progress events at most four times a second.
fn report_progress(
    node: &Node,
    iteration: usize,
    max_tokens: usize,
) -> impl FnMut(GenerationProgress) -> bool {
    let (mut emitted, mut before) = (Instant::now(), GenerationProgress::default());
    move |progress| {
        // A server is also polled while nothing advances.
        if std::mem::replace(&mut before, progress) != progress
            || rlhf_base::progress::is_given_up()
        {
            watchdog::step();
        }
        if emitted.elapsed().as_millis() >= 250 {
            emitted = Instant::now();
            events::emit(Event::Progress {
                iteration,
                call: node.name.clone(),
                done: progress.tokens,
                total: progress.rows * max_tokens,
            });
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

/// The RNG key of each prompt: its row in the data set, and above those 32 bits how many prompts of that row came before. With the
/// call's name, the iteration, the seed, the sample and the position, no two tokens of a run share a random number.
fn sample_keys(rows: &[usize]) -> Vec<u64> {
    let mut before = HashMap::new();
    rows.iter()
        .map(|row| *row as u64 | *before.entry(row).and_modify(|n| *n += 1).or_insert(0u64) << 32)
        .collect()
}

/// The RNG key of a call: evaluations and later rounds have other keys than the step.
fn call_key(node: &Node, frame: &Frame) -> u64 {
    match node.scope {
        Scope::Step if frame.round > 0 => {
            philox::hash(&format!("round {} {}", frame.round, node.name))
        }
        Scope::Step => philox::hash(&node.name),
        Scope::Eval(index) => philox::hash(&format!("eval {index} {}", node.name)),
    }
}

/// The interpreter and the log of reward and environment workers.
fn python(job: &Job) -> Python {
    Python {
        executable: PathBuf::from(&job.python),
        log: Some(Path::new(&job.out).join("rewards.log")),
        start: reward::IMPORT_TIMEOUT,
    }
}
