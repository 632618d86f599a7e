//! Sampling requests, in token ids, and the check of each response's weight version.

use rlhf_base::Result;
use rlhf_graph::EngineKind;
use serde_json::{Value as Json, json};

use super::{Server, WeightVersion};
use crate::cause::Cause;
use crate::failure::Failure;

/// The most ids that vLLM takes in `logit_bias`.
pub const MAX_BANNED: usize = 1024;
/// The most stop strings that each server takes. The caller truncates a response at the others.
const VLLM_STOPS: usize = 4;
const SGLANG_STOPS: usize = 32;
/// Size limit of a reply: bytes per token of prompt and response, and a constant.
const MAX_REPLY_BYTES: (u64, u64) = (1 << 10, 1 << 16);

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
}

/// A sampled response with its log-probabilities.
#[derive(Clone, Debug, PartialEq)]
pub struct SampledResponse {
    /// The token ids; never empty.
    pub tokens: Vec<u32>,
    pub logp: Vec<f32>,
}

impl Server {
    /// Samples from `version`, which the server had when it had failed `failures` requests. Returns `None` if it has failed since
    /// and lacks that version, as after a restart.
    pub fn sample(
        &self,
        ask: &SampleRequest,
        version: &WeightVersion,
        failures: u64,
    ) -> Result<Option<SampledResponse>> {
        let (route, body) = self.sampling_request(ask, version);
        let service = self.service.route(route);
        let longest = MAX_REPLY_BYTES.0 * (ask.prompt.len() + ask.max_tokens) as u64 + MAX_REPLY_BYTES.1;
        let may_have_restarted = || self.failures() > failures;
        let answer = self.retried(|| {
            if may_have_restarted() && self.read_label()? != version.label {
                return Ok(None);
            }
            let answer = service.ask(&body, longest)?;
            if answer["choices"][0]["finish_reason"] == "abort"
                || answer["meta_info"]["finish_reason"]["type"] == "abort"
            {
                return Err(Failure { cause: Cause::Transient, ..service.bad_reply("an aborted response") });
            }
            Ok(Some(answer))
        });
        let answer = match answer {
            Ok(Some(answer)) => answer,
            Ok(None) => return Ok(None),
            // A restarted server has its base weights again before it has the adapter.
            Err(refused) if refused.cause == Cause::Refused && may_have_restarted() => {
                return Ok(None);
            }
            Err(refused) => return Err(self.refusal(refused)),
        };
        let labels = self.labels(&answer);
        let sampled = self
            .read(&answer)
            .filter(|sampled| !labels.is_empty() && (1..=ask.max_tokens).contains(&sampled.tokens.len()));
        let Some(sampled) = sampled else {
            let does = format!(
                "answered without token ids, their log-probabilities or a weight version: `{}`",
                service.quoted(&answer.to_string())
            );
            return Err(self.fault(&does, "check its log; vLLM 0.35 and SGLang 1.0 return them"));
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
    fn sampling_request(&self, ask: &SampleRequest, version: &WeightVersion) -> (&'static str, Json) {
        let mut settings = json!({
            "temperature": ask.temperature,
            "top_p": ask.top_p.unwrap_or(1.0),
            "top_k": ask.top_k.map_or(-1, |k| k as i64),
            "min_p": ask.min_p.unwrap_or(0.0),
            "repetition_penalty": 1.0,
            "presence_penalty": 0.0,
            "frequency_penalty": 0.0,
            "stop_token_ids": ask.eos,
            "ignore_eos": ask.eos.is_empty(),
        });
        if !ask.banned.is_empty() {
            settings["logit_bias"] = ask.banned.iter().map(|id| (id.to_string(), -100)).collect();
        }
        match self.kind {
            EngineKind::Vllm => {
                let own = json!({
                    "prompt": ask.prompt, "max_tokens": ask.max_tokens, "min_tokens": ask.min_tokens, "seed": ask.seed,
                    "logprobs": 0, "return_token_ids": true, "return_weight_versions": true, "model": version.adapter,
                    "stop": ask.stop[..ask.stop.len().min(VLLM_STOPS)],
                });
                extend(&mut settings, own);
                ("/v1/completions", settings)
            }
            EngineKind::Sglang => {
                let own = json!({
                    "max_new_tokens": ask.max_tokens, "min_new_tokens": ask.min_tokens, "sampling_seed": ask.seed, "no_stop_trim": true,
                    "stop": ask.stop[..ask.stop.len().min(SGLANG_STOPS)],
                });
                extend(&mut settings, own);
                (
                    "/generate",
                    json!({ "input_ids": ask.prompt, "sampling_params": settings, "return_logprob": true, "lora_path": version.adapter }),
                )
            }
        }
    }

    /// The labels of the weights that sampled the parts of a response.
    fn labels<'a>(&self, answer: &'a Json) -> Vec<&'a str> {
        match self.kind {
            EngineKind::Vllm => {
                let spans = answer["choices"][0]["weight_versions"].as_array().into_iter().flatten();
                spans.map(|span| span["version"].as_str().unwrap_or_default()).collect()
            }
            EngineKind::Sglang => Vec::from_iter(answer["meta_info"]["weight_version"].as_str()),
        }
    }

    fn read(&self, answer: &Json) -> Option<SampledResponse> {
        let pairs: Vec<(&Json, &Json)> = match self.kind {
            EngineKind::Vllm => {
                let choice = &answer["choices"][0];
                let (ids, logp) = (choice["token_ids"].as_array()?, choice["logprobs"]["token_logprobs"].as_array()?);
                (ids.len() == logp.len()).then(|| ids.iter().zip(logp).collect())?
            }
            EngineKind::Sglang => answer["meta_info"]["output_token_logprobs"]
                .as_array()?
                .iter()
                .map(|entry| (&entry[1], &entry[0]))
                .collect(),
        };
        let pair = |(id, logp): (&Json, &Json)| {
            Some((u32::try_from(id.as_u64()?).ok()?, Some(logp.as_f64()? as f32).filter(|x| x.is_finite())?))
        };
        let (tokens, logp) = pairs.into_iter().map(pair).collect::<Option<_>>()?;
        Some(SampledResponse { tokens, logp })
    }
}

fn extend(object: &mut Json, with: Json) {
    if let (Json::Object(object), Json::Object(with)) = (object, with) {
        object.extend(with);
    }
}
