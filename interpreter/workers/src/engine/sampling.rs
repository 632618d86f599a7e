//! Sampling requests, in token ids, and the check of each response's weight version.
//!
//! Each version of the weights is loaded under a *label*, which the server repeats in every response. Another label
//! means that the response was sampled from the wrong weights, for example because the server has restarted.

use rlhf_base::Result;
use rlhf_graph::EngineKind;
use serde_json::{Value as Json, json};

use super::likeliest::{self, BYTES_PER_CANDIDATE, Candidate};
use super::{Server, WeightVersion};
use crate::cause::Cause;
use crate::failure::Failure;

/// The most ids that vLLM takes in `logit_bias`.
pub const MAX_BANNED: usize = 1024;
/// The most stop strings that each server takes. The caller truncates a response at the others.
const VLLM_STOPS: usize = 4;
const SGLANG_STOPS: usize = 32;
/// Size limit of a reply: a base, and an amount for each token of prompt and response.
const REPLY_BASE_BYTES: u64 = 1 << 16;
const REPLY_BYTES_PER_TOKEN: u64 = 1 << 10;

/// A prompt with its sampling parameters.
#[derive(Clone, Debug, Default)]
pub struct SampleRequest {
    pub prompt: Vec<u32>,
    pub max_tokens: usize,
    pub min_tokens: usize,
    pub temperature: f64,
    pub top_p: Option<f64>,
    pub min_p: Option<f64>,
    pub top_k: Option<usize>,
    pub stop: Vec<String>,
    /// Stop token ids; an empty list sets `ignore_eos`.
    pub eos: Vec<u32>,
    /// Ids that may not be sampled, at most [`MAX_BANNED`].
    pub banned: Vec<u32>,
    pub seed: u32,
    /// The number of likeliest tokens to report at each position.
    pub top_logprobs: usize,
}

/// A sampled response with its log-probabilities.
#[derive(Clone, Debug, PartialEq)]
pub struct SampledResponse {
    /// The token ids; never empty.
    pub tokens: Vec<u32>,
    pub logp: Vec<f32>,
    /// The likeliest tokens of each position, as many as the request asks for.
    pub likeliest: Vec<Candidate>,
}

impl Server {
    /// Samples from `version`. `failures` is the count of [`Server::failures`] at which the server last had that version.
    ///
    /// Returns `None` if the server has failed since and lost the version, as after a restart.
    pub fn sample(
        &self,
        request: &SampleRequest,
        version: &WeightVersion,
        failures: u64,
    ) -> Result<Option<SampledResponse>> {
        let (route, body) = self.sampling_request(request, version);
        let service = self.service.route(route);
        let max_bytes = REPLY_BYTES_PER_TOKEN * (request.prompt.len() + request.max_tokens) as u64
            + BYTES_PER_CANDIDATE * (request.top_logprobs * request.max_tokens) as u64
            + REPLY_BASE_BYTES;

        let may_have_restarted = || self.failures() > failures;
        let reply = self.retried(|| {
            if may_have_restarted() && self.read_label()? != version.label {
                return Ok(None);
            }
            let reply = service.ask(&body, max_bytes)?;
            if super::is_aborted(&reply) {
                return Err(Failure { cause: Cause::Transient, ..service.bad_reply("an aborted response") });
            }
            Ok(Some(reply))
        });
        let reply = match reply {
            Ok(Some(reply)) => reply,
            Ok(None) => return Ok(None),
            // After a restart the label may match again while the adapter is still missing, so that the server refuses
            // the request.
            Err(failure) if failure.cause == Cause::Refused && may_have_restarted() => {
                return Ok(None);
            }
            Err(failure) => return Err(self.refusal(failure)),
        };

        let labels = self.labels(&reply);
        let sampled = self
            .read(&reply, request.top_logprobs)
            .filter(|sampled| !labels.is_empty() && (1..=request.max_tokens).contains(&sampled.tokens.len()));
        let Some(sampled) = sampled else {
            let problem = format!(
                "answered without token ids, their log-probabilities or a weight version: `{}`",
                service.quoted(&reply.to_string())
            );
            return Err(self.fault(&problem, "check its log; vLLM 0.35 and SGLang 1.0 return them"));
        };

        match labels.into_iter().find(|label| *label != version.label) {
            None => Ok(Some(sampled)),
            Some(_) if may_have_restarted() => Ok(None),
            Some(other) => Err(self.fault(
                &format!("samples with a stale version: it has `{}`, not `{}`", service.quoted(other), version.label),
                "if this is a load balancer, list the servers behind it instead, as in `vllm([a, b])`. Otherwise another client \
                loads weights into it, or it was restarted between two requests",
            )),
        }
    }

    /// The route and the body. Every parameter is sent, since a server's defaults come from its first checkpoint.
    fn sampling_request(&self, request: &SampleRequest, version: &WeightVersion) -> (&'static str, Json) {
        let mut settings = json!({
            "temperature": request.temperature,
            "top_p": request.top_p.unwrap_or(1.0),
            "top_k": request.top_k.map_or(-1, |k| k as i64),
            "min_p": request.min_p.unwrap_or(0.0),
            "repetition_penalty": 1.0,
            "presence_penalty": 0.0,
            "frequency_penalty": 0.0,
            "stop_token_ids": request.eos,
            "ignore_eos": request.eos.is_empty(),
        });
        if !request.banned.is_empty() {
            settings["logit_bias"] = request.banned.iter().map(|id| (id.to_string(), -100)).collect();
        }

        match self.kind {
            EngineKind::Vllm => {
                let engine_fields = json!({
                    "prompt": request.prompt,
                    "max_tokens": request.max_tokens,
                    "min_tokens": request.min_tokens,
                    "seed": request.seed,
                    "logprobs": request.top_logprobs,
                    "return_token_ids": true,
                    "return_weight_versions": true,
                    "model": version.adapter,
                    "stop": request.stop[..request.stop.len().min(VLLM_STOPS)],
                });
                extend(&mut settings, engine_fields);
                if request.top_logprobs > 0 {
                    settings["return_tokens_as_token_ids"] = true.into();
                }
                ("/v1/completions", settings)
            }
            EngineKind::Sglang => {
                let engine_fields = json!({
                    "max_new_tokens": request.max_tokens,
                    "min_new_tokens": request.min_tokens,
                    "sampling_seed": request.seed,
                    "no_stop_trim": true,
                    "stop": request.stop[..request.stop.len().min(SGLANG_STOPS)],
                });
                extend(&mut settings, engine_fields);
                let mut body = json!({
                    "input_ids": request.prompt,
                    "sampling_params": settings,
                    "return_logprob": true,
                    "lora_path": version.adapter,
                });
                if request.top_logprobs > 0 {
                    body["top_logprobs_num"] = request.top_logprobs.into();
                }
                ("/generate", body)
            }
        }
    }

    /// The labels of the weights that sampled the parts of a response.
    fn labels<'a>(&self, reply: &'a Json) -> Vec<&'a str> {
        match self.kind {
            EngineKind::Vllm => {
                let spans = reply["choices"][0]["weight_versions"].as_array().into_iter().flatten();
                spans.map(|span| span["version"].as_str().unwrap_or_default()).collect()
            }
            EngineKind::Sglang => Vec::from_iter(reply["meta_info"]["weight_version"].as_str()),
        }
    }

    fn read(&self, reply: &Json, top_logprobs: usize) -> Option<SampledResponse> {
        let pairs: Vec<(&Json, &Json)> = match self.kind {
            EngineKind::Vllm => {
                let choice = &reply["choices"][0];
                let ids = choice["token_ids"].as_array()?;
                let logp = choice["logprobs"]["token_logprobs"].as_array()?;
                if ids.len() != logp.len() {
                    return None;
                }
                ids.iter().zip(logp).collect()
            }
            // An entry begins with the log-probability, followed by the token id.
            EngineKind::Sglang => reply["meta_info"]["output_token_logprobs"]
                .as_array()?
                .iter()
                .map(|entry| (&entry[1], &entry[0]))
                .collect(),
        };

        let parse_pair = |(id, logp): (&Json, &Json)| {
            let id = u32::try_from(id.as_u64()?).ok()?;
            let logp = logp.as_f64()? as f32;
            logp.is_finite().then_some((id, logp))
        };
        let (tokens, logp): (Vec<_>, _) = pairs.into_iter().map(parse_pair).collect::<Option<_>>()?;

        let mut likeliest = vec![];
        for position in (0..tokens.len()).filter(|_| top_logprobs > 0) {
            let candidates = match self.kind {
                EngineKind::Vllm => likeliest::of_vllm(&reply["choices"][0]["logprobs"]["top_logprobs"][position]),
                EngineKind::Sglang => likeliest::of_sglang(&reply["meta_info"]["output_top_logprobs"][position]),
            };
            likeliest.extend(likeliest::best(candidates?, top_logprobs));
        }
        Some(SampledResponse { tokens, logp, likeliest })
    }
}

fn extend(object: &mut Json, with: Json) {
    if let (Json::Object(object), Json::Object(with)) = (object, with) {
        object.extend(with);
    }
}
