//! Requests for the log-probabilities of given tokens.
//!
//! Both servers score a prompt at temperature 1, whatever the request's temperature is.

use std::collections::BTreeMap;

use rlhf_base::Result;
use rlhf_graph::EngineKind;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::likeliest::{self, ABSENT, BYTES_PER_CANDIDATE, Candidate};
use super::{MAX_INFO_BYTES, Server};
use crate::cause::Cause;
use crate::failure::Failure;

/// A server's scores of the last tokens of a sequence.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScoredTokens {
    pub logp: Vec<f32>,
    /// The `top_k` likeliest tokens of each position.
    pub likeliest: Vec<Candidate>,
}

/// The parts of a reply that are read. vLLM lists the candidates of the prompt's positions too, so each list is made compact
/// as it arrives.
#[derive(Deserialize)]
struct VllmReply {
    choices: [VllmChoice; 1],
}

#[derive(Deserialize)]
struct VllmChoice {
    finish_reason: Option<String>,
    prompt_logprobs: Option<Vec<Option<VllmPosition>>>,
}

/// The candidates of one position. The token itself is among them, however unlikely it is.
#[derive(Deserialize)]
#[serde(from = "BTreeMap<u32, VllmCandidate>")]
struct VllmPosition(Vec<Candidate>);

#[derive(Deserialize)]
struct VllmCandidate {
    logprob: Option<f32>,
}

#[derive(Deserialize)]
struct SglangReply {
    meta_info: SglangScores,
}

#[derive(Deserialize)]
struct SglangScores {
    #[serde(default)]
    finish_reason: Json,
    input_token_logprobs: Option<Vec<SglangCandidate>>,
    input_top_logprobs: Option<Vec<Option<Vec<SglangCandidate>>>>,
}

/// `None` for a malformed entry.
#[derive(Deserialize)]
#[serde(from = "Json")]
struct SglangCandidate(Option<Candidate>);

impl Server {
    /// Scores the tokens from the position `start` on, which is at least 1.
    pub fn score(&self, tokens: &[u32], start: usize, top_k: usize) -> Result<ScoredTokens> {
        if tokens.len() >= self.context {
            let problem = format!("has a context of {} tokens, and cannot score {}", self.context, tokens.len());
            return Err(self.fault(&problem, "start it with a longer context, or lower `limit` or `prompt_limit`"));
        }

        let (route, body) = self.scoring_request(tokens, start, top_k);
        let service = self.service.route(route);
        let max_bytes = BYTES_PER_CANDIDATE * (tokens.len() * (top_k + 2)) as u64 + MAX_INFO_BYTES;
        let wanted = &tokens[start..];
        let scored = self.request(|| {
            let (is_aborted, scored) = match self.kind {
                EngineKind::Vllm => {
                    let VllmReply { choices: [choice] } = service.ask_for(&body, max_bytes)?;
                    (choice.finish_reason.as_deref() == Some("abort"), choice.scores(wanted, top_k))
                }
                EngineKind::Sglang => {
                    let SglangReply { meta_info } = service.ask_for(&body, max_bytes)?;
                    (meta_info.finish_reason["type"] == "abort", meta_info.scores(wanted, top_k))
                }
            };
            if is_aborted {
                return Err(Failure { cause: Cause::Transient, ..service.bad_reply("an aborted response") });
            }
            Ok(scored)
        })?;

        scored.ok_or_else(|| {
            let problem = "answered without the log-probabilities of the prompt";
            self.fault(problem, "check its log; vLLM 0.35 and SGLang 1.0 return them")
        })
    }

    fn scoring_request(&self, tokens: &[u32], start: usize, top_k: usize) -> (&'static str, Json) {
        match self.kind {
            // vLLM scores the whole prompt, and has to sample a token.
            EngineKind::Vllm => (
                "/v1/completions",
                json!({ "prompt": tokens, "max_tokens": 1, "temperature": 1.0, "prompt_logprobs": top_k }),
            ),
            // SGLang gives no log-probability for the first position of its reply.
            EngineKind::Sglang => (
                "/generate",
                json!({
                    "input_ids": tokens,
                    "sampling_params": { "max_new_tokens": 0, "temperature": 1.0 },
                    "return_logprob": true,
                    "logprob_start_len": start - 1,
                    "top_logprobs_num": top_k,
                }),
            ),
        }
    }
}

impl VllmChoice {
    /// The scores of the last `tokens` of the request.
    fn scores(self, tokens: &[u32], top_k: usize) -> Option<ScoredTokens> {
        let mut scored = ScoredTokens::default();
        for (token, position) in tokens.iter().zip(last(self.prompt_logprobs?, tokens.len())?) {
            let VllmPosition(candidates) = position?;
            scored.logp.push(candidates.iter().find(|(id, _)| id == token)?.1);
            scored.likeliest.extend(likeliest::best(candidates, top_k));
        }
        Some(scored)
    }
}

impl SglangScores {
    /// The scores of the last `tokens` of the request.
    fn scores(self, tokens: &[u32], top_k: usize) -> Option<ScoredTokens> {
        let mut scored = ScoredTokens::default();
        for (token, SglangCandidate(own)) in tokens.iter().zip(last(self.input_token_logprobs?, tokens.len())?) {
            // SGLang scores the last token of its vocabulary correctly, but reports its id as 0.
            scored.logp.push(own.filter(|(id, _)| [*token, 0].contains(id))?.1);
        }

        if top_k > 0 {
            for position in last(self.input_top_logprobs?, tokens.len())? {
                let candidates = position?.into_iter().map(|candidate| candidate.0).collect::<Option<_>>()?;
                scored.likeliest.extend(likeliest::best(candidates, top_k));
            }
        }
        Some(scored)
    }
}

impl From<BTreeMap<u32, VllmCandidate>> for VllmPosition {
    fn from(listed: BTreeMap<u32, VllmCandidate>) -> Self {
        let mut candidates = Vec::with_capacity(listed.len());
        candidates.extend(listed.into_iter().filter_map(|(id, entry)| Some((id, entry.logprob?.max(ABSENT.1)))));
        VllmPosition(candidates)
    }
}

impl From<Json> for SglangCandidate {
    fn from(entry: Json) -> Self {
        SglangCandidate(likeliest::sglang_candidate(&entry))
    }
}

/// The last `count` positions; `None` if there are fewer.
fn last<T>(positions: Vec<T>, count: usize) -> Option<impl Iterator<Item = T>> {
    let skipped = positions.len().checked_sub(count)?;
    Some(positions.into_iter().skip(skipped))
}
