//! Requests for the log-probabilities of given tokens, and for the text of token ids.
//!
//! Both servers score a prompt at temperature 1, whatever the request's temperature is.

use rlhf_base::Result;
use rlhf_graph::EngineKind;
use serde_json::{Value as Json, json};

use super::likeliest::{self, BYTES_PER_CANDIDATE, Candidate};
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
        let reply = self.request(|| {
            let reply = service.ask(&body, max_bytes)?;
            if super::is_aborted(&reply) {
                return Err(Failure { cause: Cause::Transient, ..service.bad_reply("an aborted response") });
            }
            Ok(reply)
        })?;

        self.read_scores(&reply, &tokens[start..], top_k).ok_or_else(|| {
            let problem = format!(
                "answered without the log-probabilities of the prompt: `{}`",
                service.quoted(&reply.to_string())
            );
            self.fault(&problem, "check its log; vLLM 0.35 and SGLang 1.0 return them")
        })
    }

    /// The text that the server's tokenizer gives for some ids.
    pub fn detokenize(&self, tokens: &[u32]) -> Result<String> {
        let service = self.service.route("/detokenize");
        let max_bytes = BYTES_PER_CANDIDATE * tokens.len() as u64 + MAX_INFO_BYTES;
        let field = match self.kind {
            EngineKind::Vllm => "prompt",
            EngineKind::Sglang => "text",
        };
        self.request(|| {
            let reply = service.ask(&json!({ "tokens": tokens }), max_bytes)?;
            reply[field].as_str().map(String::from).ok_or_else(|| service.bad_reply("no text"))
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

    /// Reads the scores of the last `tokens` of a request.
    fn read_scores(&self, reply: &Json, tokens: &[u32], top_k: usize) -> Option<ScoredTokens> {
        let position = |list: &'_ Json, index: usize| list.as_array()?.len().checked_sub(tokens.len() - index);
        let mut scored = ScoredTokens::default();
        for (index, token) in tokens.iter().enumerate() {
            let (own, candidates) = match self.kind {
                // The token itself is among the candidates, however unlikely it is.
                EngineKind::Vllm => {
                    let list = &reply["choices"][0]["prompt_logprobs"];
                    let candidates = likeliest::of_vllm(&list[position(list, index)?])?;
                    (*candidates.iter().find(|(id, _)| id == token)?, candidates)
                }
                EngineKind::Sglang => {
                    let [own, top] = ["input_token_logprobs", "input_top_logprobs"].map(|key| &reply["meta_info"][key]);
                    let candidates =
                        if top_k == 0 { vec![] } else { likeliest::of_sglang(&top[position(top, index)?])? };
                    (likeliest::sglang_candidate(&own[position(own, index)?])?, candidates)
                }
            };
            // SGLang scores the last token of its vocabulary correctly, but reports its id as 0.
            if ![*token, 0].contains(&own.0) {
                return None;
            }
            scored.logp.push(own.1);
            scored.likeliest.extend(likeliest::best(candidates, top_k));
        }
        Some(scored)
    }
}
