//! Probes: a server samples one response, and the ranks score it. A label says which weights a server was told to load; a probe shows
//! that it computes with them.

use rlhf_graph::EngineKind;
use rlhf_plan::weight_sync::PROBE_TOKENS;
use rlhf_workers::engine::{SampleRequest, SampledResponse, Server};

use super::tasks::CallRanks;
use crate::fault::Result;

/// The temperature of a probe. Above 1 it samples unlikely tokens, whose log-probabilities reveal wrong weights or a
/// wrong temperature, and rounding matters less.
const PROBE_TEMPERATURE: f64 = 1.5;
/// Median difference of log-probabilities that other kernels and dtypes do not explain.
const TOLERANCE: f64 = 0.1;
/// If the log-probabilities of two versions differ by more than this, a server cannot answer identically for both.
const CHANGED: f64 = 1e-3;

/// The probes of one model on one server.
pub struct Probes {
    /// The request of every probe.
    pub request: SampleRequest,
    /// Probes of the first version and of the latest two.
    earlier: Vec<Probe>,
}

/// A response of the server, and its log-probabilities by the weights that should have sampled it.
struct Probe {
    version: String,
    sampled: SampledResponse,
    expected: Vec<f64>,
}

impl Probes {
    /// Probes with the beginning of `prompt`, within so many positions.
    pub fn new(prompt: &[u32], positions: usize) -> Probes {
        let tokens = PROBE_TOKENS.min(positions / 2).max(1);
        Probes {
            request: SampleRequest {
                prompt: prompt[..prompt.len().min(tokens)].to_vec(),
                max_tokens: tokens,
                temperature: PROBE_TEMPERATURE,
                ..SampleRequest::default()
            },
            earlier: vec![],
        }
    }

    /// Scores a server's response with the call's weights, whose name is `version`, and compares the log-probabilities.
    ///
    /// The inner error says that the server computes with other weights, which the caller may cure by sending them in
    /// another form. The outer error ends the run.
    pub fn check(
        &mut self,
        server: &Server,
        sampled: SampledResponse,
        version: &str,
        ranks: &CallRanks,
    ) -> Result<rlhf_base::Result<()>> {
        let other_weights = |evidence: String| {
            let help = "it reads another folder under the run directory's path, quantizes the weights, was started \
                with another model, or is a release that ignores a key of this model's config.json";
            Ok(Err(server.fault(&format!("has different weights from `{version}`: {evidence}"), help)))
        };
        let vocab = ranks.model.shard.config.vocab;
        if let Some(token) = sampled.tokens.iter().find(|t| **t as usize >= vocab) {
            return other_weights(format!("it returned token {token}, and the model has {vocab}"));
        }

        let scored = |temperature| ranks.score(&self.request.prompt, &sampled.tokens, temperature);
        let expected = scored(PROBE_TEMPERATURE)?;
        let reported = Vec::from_iter(sampled.logp.iter().map(|x| f64::from(*x)));

        // A server is stale if it repeats its answer for an earlier version exactly, although the weights have changed
        // since.
        let is_stale = |probe: &&Probe| {
            probe.version != version && probe.sampled == sampled && distance(&probe.expected, &expected) > CHANGED
        };
        if let Some(old) = self.earlier.iter().find(is_stale) {
            let problem =
                format!("samples with a stale version: it answers as `{}` did, not as `{version}`", old.version);
            return Ok(Err(server.fault(&problem, "it has ignored the new weights; check its log")));
        }

        // Some servers report log-probabilities before applying the temperature.
        let gap = distance(&expected, &reported);
        let is_first_probe = self.earlier.is_empty();
        let allowed_gap = if is_first_probe { CHANGED } else { TOLERANCE };
        let is_suspect = gap > allowed_gap;
        if is_suspect && distance(&scored(1.0)?, &reported) < TOLERANCE.min(gap / 2.0) {
            let help = match server.kind {
                EngineKind::Vllm => "start vLLM with `--logprobs-mode processed_logprobs`",
                EngineKind::Sglang => "start SGLang without SGLANG_RETURN_ORIGINAL_LOGPROB",
            };
            let problem = format!("gives the log-probabilities of temperature 1 when asked for {PROBE_TEMPERATURE}");
            return Err(server.fault(&problem, help).into());
        }
        if gap > TOLERANCE {
            return other_weights(format!("its log-probabilities are off by {gap:.2} per token"));
        }

        // Keep the first probe and the latest two.
        if self.earlier.len() == 3 {
            self.earlier.remove(1);
        }
        self.earlier.push(Probe { version: version.into(), sampled, expected });
        Ok(Ok(()))
    }
}

/// The median difference: an MoE router that rounds differently changes a few tokens by much.
fn distance(a: &[f64], b: &[f64]) -> f64 {
    let mut differences: Vec<f64> = a.iter().zip(b).map(|(a, b)| (a - b).abs()).collect();
    differences.sort_by(f64::total_cmp);
    differences[differences.len() / 2]
}
