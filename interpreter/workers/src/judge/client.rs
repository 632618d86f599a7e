//! LLM-as-a-judge rewards over a chat-completions API: one request per prompt, several in parallel.
//!
//! Results pass through the reply cache: `ask_all` fills it, and `score` reads it. An answer without a readable verdict
//! is cached too, as `{"unread": reason}`, so that it is not paid for again.

use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

use regex::{Captures, Regex};
use rlhf_base::failure;
use rlhf_base::progress::is_cancelled;
use rlhf_base::proxy::{self, Proxy};
use rlhf_graph::{Elem, Judge, Reward};
use rlhf_text::as_text;
use serde_json::{Value as Json, json};

use super::verdict;
use crate::cause::Cause;
use crate::failure::Failure;
use crate::reward::cache::{ReplyCache, key};
use crate::reward::call_limit::CallLimit;
use crate::reward::results::CallResults;
use crate::reward::{http, outcome};
use crate::service::Service;

/// Attempts of a prompt that times out or gets a server error while the judge answers others.
pub(crate) const TRIES: u32 = 5;
/// Size limit of a reply in bytes, including its reasoning.
const MAX_REPLY_BYTES: u64 = 1 << 22;

static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| rlhf_text::pattern(r"\{(\w+)\}"));

/// Client of one judge.
pub(crate) struct JudgeClient {
    service: Service,
    judge: Judge,
    pattern: Option<Regex>,
}

impl JudgeClient {
    pub(crate) fn new(reward: &Reward, service: &Service, judge: &Judge) -> rlhf_base::Result<JudgeClient> {
        let pattern = judge.pattern.as_deref().map(Regex::new).transpose();
        let mut service = service.route("/chat/completions");
        let proxy = match judge.proxy.as_deref() {
            None => service.default_proxy(),
            Some("") => None,
            Some(url) => Some(Proxy::declared(url)),
        };
        if let Some(proxy) = proxy {
            let problem = format!("{} is not a usable proxy URL", proxy.variable);
            service = service.through(&proxy).ok_or_else(|| http::rejected(reward, &problem, proxy::EXPECTED))?;
        }
        Ok(JudgeClient { service, judge: judge.clone(), pattern: pattern.map_err(|e| failure(e.to_string()))? })
    }

    /// Scores the calls. A wrong API key or URL is R403, regardless of `otherwise`.
    pub(crate) fn score(
        &self,
        cache: &ReplyCache,
        reward: &Reward,
        limit: &CallLimit,
        calls: &[Vec<Json>],
    ) -> rlhf_base::Result<CallResults> {
        let bodies: Vec<Json> = calls.iter().map(|call| self.request(reward, call)).collect();
        let keys: Vec<String> = bodies.iter().map(key).collect();
        let uncached: HashMap<&String, &Json> =
            keys.iter().zip(&bodies).filter(|(key, _)| cache.get(key).is_none()).collect();

        let failures = self.ask_all(cache, reward, limit, &Vec::from_iter(uncached));
        if let Some((failure, help)) = failures.values().find_map(|failure| Some((failure, advice(failure)?))) {
            return Err(http::rejected(reward, &failure.what, help));
        }

        let result = |key: &String| match cache.get(key) {
            Some(Json::Object(unread)) => {
                let why = unread.get("unread").and_then(Json::as_str);
                Err(Failure::plain(why.unwrap_or_default().into()))
            }
            Some(value) => match value.as_f64().zip(self.judge.range) {
                Some((x, (lo, hi))) if x < lo || x > hi => {
                    Err(Failure::plain(format!("the judge's score {x} is outside its `range`")))
                }
                _ => Ok(value),
            },
            None => Err(failures.get(key).cloned().unwrap_or_default()),
        };
        Ok(CallResults::of(0, keys.iter().map(|key| outcome(reward, &result(key)?))))
    }

    /// Health probe: sends the prompt with `ok` for every argument, so no response can make it fail.
    pub(crate) fn probe(&self, reward: &Reward) -> Result<(), Failure> {
        let body = self.request(reward, &vec![json!("ok"); reward.params.len()]);
        self.ask(reward.result, &body).map(drop)
    }

    /// Caches the replies and returns the errors of the other prompts. All threads stop at an outage or a fatal error.
    fn ask_all(
        &self,
        cache: &ReplyCache,
        reward: &Reward,
        limit: &CallLimit,
        uncached: &[(&String, &Json)],
    ) -> HashMap<String, Failure> {
        let fatal_failure = OnceLock::<Failure>::new();
        let ask_one = |index: usize| {
            let (key, body) = uncached[index];
            if let Some(earlier) = fatal_failure.get() {
                return Some((key.clone(), earlier.clone()));
            }
            let mut failure = match self.ask(reward.result, body) {
                Ok((value, answer)) => {
                    let user_message_index = usize::from(self.judge.system.is_some());
                    let prompt = &body["messages"][user_message_index]["content"];
                    cache.write(json!({ "key": key, "value": value, "prompt": prompt, "answer": answer }));
                    cache.remember(key, value);
                    return None;
                }
                Err(failure) => failure,
            };

            // If the probe fails too, the judge is down, and this prompt is not at fault.
            let is_unclear = failure.cause == Cause::Transient && !is_cancelled();
            if is_unclear && (fatal_failure.get().is_some() || self.probe(reward).is_err()) {
                failure.cause = Cause::Unavailable;
            }

            let is_fatal = match failure.cause {
                Cause::Unavailable | Cause::Exhausted => true,
                Cause::Transient | Cause::Disconnected => false,
                _ => reward.otherwise.is_none() || advice(&failure).is_some(),
            };
            if is_fatal || is_cancelled() {
                fatal_failure.get_or_init(|| failure.clone());
            }
            Some((key.clone(), failure))
        };
        http::request_concurrently(reward, limit, uncached.len(), ask_one).into_iter().flatten().collect()
    }

    /// Builds the body of a request. Each `{name}` in the judge's prompts is replaced by the call's argument of that
    /// name.
    fn request(&self, reward: &Reward, call: &[Json]) -> Json {
        let argument = |placeholder: &Captures| {
            let mut arguments = reward.params.iter().zip(call);
            match arguments.find(|((name, _), _)| *name == placeholder[1]) {
                None => placeholder[0].into(),
                Some(((_, Elem::IntList | Elem::FloatList | Elem::Json), value)) => {
                    as_text::text(value).unwrap_or_default()
                }
                Some((_, value)) => format_argument(value),
            }
        };

        // A single pass, so that braces in a response stay text.
        let message =
            |role: &str, text: &str| json!({ "role": role, "content": PLACEHOLDER.replace_all(text, argument) });
        let system = self.judge.system.iter().map(|text| message("system", text));
        let messages = Vec::from_iter(system.chain([message("user", &self.judge.prompt)]));

        let mut body = json!({ "model": self.judge.model, "messages": messages });
        if let Some(temperature) = self.judge.temperature {
            body["temperature"] = temperature.into();
        }
        for (name, value) in &self.judge.body {
            body[name] = value.clone();
        }
        body
    }

    /// Returns the verdict, or under `unread` why there is none, and the judge's text.
    fn ask(&self, result: Elem, body: &Json) -> Result<(Json, String), Failure> {
        let service = &self.service;
        let answer = service.ask(body, MAX_REPLY_BYTES)?;
        let choice = &answer["choices"][0];
        if !choice["message"].is_object() {
            return Err(service.bad_reply(&format!("no chat completion: `{}`", service.quoted(&answer.to_string()))));
        }

        let text = service.redact(&content(&choice["message"]["content"]));
        let unread = |why: &str| json!({ "unread": format!("the judge's answer {why}: `{}`", service.quoted(&text)) });
        let value = match choice["finish_reason"].as_str().unwrap_or_default() {
            // The server gave up, so the prompt is sent again and nothing is cached.
            reason @ ("abort" | "error" | "insufficient_system_resource") => {
                return Err(Failure {
                    cause: Cause::Transient,
                    ..service.bad_reply(&format!("the finish_reason `{reason}`"))
                });
            }
            "length" | "max_tokens" => unread("was truncated, and needs a larger `max_tokens:`"),
            "model_length" | "repetition" => unread("was truncated"),
            "content_filter" => unread("was stopped by a content filter"),
            "tool_calls" | "function_call" => unread("is a tool call"),
            _ if choice["message"]["refusal"].as_str().is_some_and(|why| !why.is_empty()) => unread("is a refusal"),
            _ => verdict::read(&text, result, self.pattern.as_ref())
                .unwrap_or_else(|| unread(&format!("contains no clear {}", result.name()))),
        };
        Ok((value, text))
    }
}

/// The text of a message's content: a string, or a list of parts, of which reasoning is left out.
fn content(content: &Json) -> String {
    match content {
        Json::Array(parts) => {
            let texts = parts.iter().filter(|part| part["type"] == "text");
            texts.filter_map(|part| part["text"].as_str()).collect()
        }
        other => other.as_str().unwrap_or_default().into(),
    }
}

/// Help text for an HTTP error that every request would get.
fn advice(failure: &Failure) -> Option<&'static str> {
    match failure.status? {
        402 => Some("its account has no credit left; add some, then resume the run"),
        401 => Some("`token:` names the environment variable with the key; check that key and its account"),
        407 => Some("the proxy needs a login: set HTTPS_PROXY to `http://name:password@host:port`"),
        404 => Some("check the model's name, and that the URL is the API's base URL, which usually ends with `/v1`"),
        _ => None,
    }
}

/// Formats an argument for the judge's prompt.
fn format_argument(argument: &Json) -> String {
    match argument {
        Json::Null => String::new(),
        Json::String(text) => text.clone(),
        Json::Array(items) => items.iter().map(format_argument).collect::<Vec<_>>().join("\n"),
        Json::Object(fields) => {
            let calls = argument.get("tool_calls").map(|calls| format!(" {calls}")).unwrap_or_default();
            let content = rlhf_text::Message::of(fields.clone()).text().into_owned();
            format!("{}: {}{calls}", format_argument(&argument["role"]), content)
        }
        other => other.to_string(),
    }
}
