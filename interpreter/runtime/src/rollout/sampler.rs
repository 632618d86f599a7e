//! The interface of samplers, and the sampler that decodes on the ranks of a call. `engines` has the other.

use rlhf_graph::diag::Code;
use rlhf_graph::{ModelId, NodeId};
use rlhf_plan::estimate::lengths::RolloutLengths;
use rlhf_workers::engine::Candidate;

use super::episode::{Episodes, OpenEpisode, with_environment};
use crate::counts::{self, Payload};
use crate::fault::{Fault, Result};
use crate::frame::WeightSyncCost;
use crate::generate::{self, Environment, Generated, GenerationProgress, GenerationRequest, NewToken, TokenizerInfo};
use crate::model::Model;
use crate::ranks::WeightCopies;
use crate::setup::Setup;
use crate::timeline;

/// A source of responses for one `generate` call. All ranks of the call make one and use it together.
pub trait Sampler {
    /// Limit on the responses in flight.
    fn max_rows(&self) -> usize;

    /// Samples the responses to this replica's prompts, and returns them on each of its ranks that samples.
    fn sample(&mut self, call: SampleCall) -> Result<Sampled>;
}

/// One replica's share of a `generate` call.
pub struct SampleCall<'a> {
    pub request: &'a GenerationRequest<'a>,
    pub ending: TokenizerInfo<'a>,
    /// The episodes to run, if the call has an environment.
    pub episodes: Option<Episodes<'a>>,
    /// Receives progress; see [`generate::generate`].
    pub poll: &'a mut dyn FnMut(GenerationProgress) -> bool,
    /// Receives each token that the call's own ranks sample.
    pub on_token: &'a dyn Fn(NewToken),
}

/// The responses of one replica.
#[derive(Default)]
pub struct Sampled {
    pub generated: Generated,
    /// The likeliest tokens at each new token, if an engine was asked for them.
    pub likeliest: Vec<Candidate>,
    /// The episode of each response that has one; empty if none has.
    pub episodes: Vec<Option<OpenEpisode>>,
    /// Warnings; those about episodes are on the rank that ran the environment.
    pub warnings: Vec<Fault>,
    /// Responses of the call whose log-probabilities need rescoring, beyond [`rlhf_graph::NodeKind::needs_rescoring`].
    pub inexact: Vec<usize>,
    /// Present if an engine sampled.
    pub weight_sync: Option<WeightSyncCost>,
}

impl Sampled {
    /// Takes the first `count` responses, with all that does not belong to single responses.
    pub fn take_first(&mut self, count: usize) -> Sampled {
        fn split_off<T>(values: &mut Vec<T>, at: usize) -> Vec<T> {
            values.split_off(at.min(values.len()))
        }

        let Generated { responses, logp, routing, finished, complete } = &mut self.generated;
        let tokens = responses.iter().take(count).map(Vec::len).sum();
        let generated = Generated {
            responses: split_off(responses, count),
            logp: split_off(logp, tokens),
            routing: split_off(routing, count),
            finished: split_off(finished, count),
            complete: *complete,
        };
        let rest = Sampled { generated, episodes: split_off(&mut self.episodes, count), ..Sampled::default() };
        std::mem::replace(self, rest)
    }
}

/// Decodes with the call's copy of the weights.
pub struct LocalSampler<'a> {
    model: &'a Model,
    max_rows: usize,
}

impl<'a> LocalSampler<'a> {
    /// Frees the rank's gradients first, for the KV cache.
    pub fn new(setup: &Setup, id: NodeId, model: ModelId, copies: &'a mut WeightCopies) -> Result<Self> {
        copies.free_gradients();
        let model = copies.sampler(id, model)?;
        if let Some(reason) = generate::slow_path(model)
            && model.groups.all.group_rank() == 0
        {
            setup.warn_once_on_rank(reason.into(), Fault::new(reason));
        }
        Ok(LocalSampler { model, max_rows: setup.layout(id).decode.unwrap_or(generate::MAX_ROWS) })
    }
}

impl Sampler for LocalSampler<'_> {
    fn max_rows(&self) -> usize {
        self.max_rows
    }

    fn sample(&mut self, call: SampleCall) -> Result<Sampled> {
        // ZeRO-3 shards are all-gathered once for the whole call.
        let gathered = self.model.is_sharded().then(|| self.model.gathered());
        let model = gathered.as_ref().unwrap_or(self.model);

        let SampleCall { request, ending, poll, .. } = call;
        let sample = |environment: Option<&mut dyn Environment>| match environment {
            None => generate::stream(model, ending, request, poll, call.on_token)
                .inspect(|generated| count_load(request, generated)),
            Some(env) => generate::generate_episodes(model, ending, request, env, poll, call.on_token),
        };
        let _payload = counts::sending(Payload::Activations);
        let mut sampled = with_environment(call.episodes, &model.config, &self.model.groups, self.max_rows, sample)?;
        if generate::capture_failure().is_some() && model.groups.tensor.group_rank() == 0 {
            let warning =
                Fault::code(Code::KernelReplaced, "a CUDA graph could not be captured, so decoding is slower");
            sampled.warnings.push(warning.help("the results stay right; the ranks' logs have the error"));
        }
        counts::add(|counts| counts.tokens += sampled.generated.logp.len() as u64);
        counts::logits(sampled.generated.logp.len());
        Ok(sampled)
    }
}

/// Counts sampled responses for the timeline. Episodes are not counted: their time depends on the environment.
fn count_load(request: &GenerationRequest, generated: &Generated) {
    let mut prompts = Vec::from_iter(request.prompts.iter().map(|prompt| prompt.len() as u32));
    // Tokens that responses already had count as prompt: each prompt gains the mean of its group.
    for (response, slice) in request.slices.iter().enumerate() {
        prompts[response / request.group] += (slice.prefix.len() / request.group) as u32;
    }

    timeline::count_load(&RolloutLengths {
        name: String::new(),
        prompts,
        prefixes: vec![],
        responses: generated.responses.iter().map(|response| response.len() as u32).collect(),
    });
}
