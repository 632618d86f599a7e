//! Rewards from a language model behind a chat-completions API: one request a prompt, several at a time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};

use regex::{Captures, Regex};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Elem, Judge, Reward};
use serde_json::{Value as Json, json};

use super::answer::{Answer, Failure};
use super::kept::{Kept, key};
use super::{HOPELESS, outcome, verdict};
use crate::service::{Refused, Service};
use crate::{as_text, failure};

pub(super) const TRIES: u32 = 5;
const WORKERS: usize = 8;
/// Bytes of an answer, its reasoning included.
const LONGEST: u64 = 1 << 22;

static PLACEHOLDER: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\{(\w+)\}").expect("it is written here"));

/// A judge that can be asked.
pub(super) struct Grader {
    service: Service,
    judge: Judge,
    pattern: Option<Regex>,
}

impl Grader {
    pub(super) fn new(service: &Service, judge: &Judge) -> crate::Result<Grader> {
        let pattern = judge.pattern.as_deref().map(Regex::new).transpose();
        Ok(Grader {
            service: service.below("/chat/completions"),
            judge: judge.clone(),
            pattern: pattern.map_err(|e| failure(e.to_string()))?,
        })
    }

    /// R403 for a key or an address that is wrong, whatever `otherwise` says.
    pub(super) fn score(
        &self,
        kept: &Kept,
        reward: &Reward,
        calls: &[Vec<Json>],
    ) -> crate::Result<Answer> {
        let bodies: Vec<Json> = calls
            .iter()
            .map(|call| self.request(reward, call))
            .collect();
        let keys: Vec<String> = bodies.iter().map(key).collect();
        let open: HashMap<&String, &Json> = keys
            .iter()
            .zip(&bodies)
            .filter(|(key, _)| kept.get(key).is_none())
            .collect();
        let refused = self.ask_all(kept, reward, &Vec::from_iter(open));
        if let Some((refused, help)) = refused
            .values()
            .find_map(|refused| Some((refused, advice(refused)?)))
        {
            let message = format!("`{}` cannot be asked: {}", reward.name, refused.what);
            return Err(Box::new(
                Diagnostic::error("R403", reward.span, message).help(help),
            ));
        }
        let result = |key: &String| match kept.get(key) {
            Some(Json::Object(unread)) => Err(unread
                .get("unread")
                .and_then(Json::as_str)
                .unwrap_or_default()
                .into()),
            Some(value) => match value.as_f64().zip(self.judge.range) {
                Some((x, (lo, hi))) if x < lo || x > hi => {
                    Err(format!("the judge's score {x} is outside its `range`"))
                }
                _ => Ok(value),
            },
            None => Err(refused
                .get(key)
                .map(|refused| refused.what.clone())
                .unwrap_or_default()),
        };
        Ok(Answer::of(
            0,
            keys.iter()
                .map(|key| outcome(reward, &result(key).map_err(Failure::plain)?)),
        ))
    }

    /// Keeps what is answered, and says why the others were not. A service that is down, or a run that is lost anyway, ends the
    /// asking.
    fn ask_all(
        &self,
        kept: &Kept,
        reward: &Reward,
        open: &[(&String, &Json)],
    ) -> HashMap<String, Refused> {
        let (next, in_a_row, given_up) = (
            AtomicUsize::new(0),
            AtomicUsize::new(0),
            OnceLock::<Refused>::new(),
        );
        let work = || {
            let mut refusals = vec![];
            while let Some((key, body)) = open.get(next.fetch_add(1, Ordering::Relaxed)) {
                let refused = match given_up
                    .get()
                    .map_or_else(|| Ok(self.ask(reward.result, body)), Err)
                {
                    Ok(Ok((value, answer))) => {
                        in_a_row.store(0, Ordering::Relaxed);
                        kept.write(json!({ "key": key, "value": value, "prompt": body["messages"][0]["content"], "answer": answer }));
                        kept.remember(key, value);
                        continue;
                    }
                    Ok(Err(refused)) => {
                        let is_down = refused.is_general()
                            && in_a_row.fetch_add(1, Ordering::Relaxed) + 1 >= HOPELESS;
                        if is_down || reward.otherwise.is_none() || advice(&refused).is_some() {
                            given_up.get_or_init(|| refused.clone());
                        }
                        refused
                    }
                    Err(earlier) => earlier.clone(),
                };
                refusals.push(((*key).clone(), refused));
            }
            refusals
        };
        std::thread::scope(|scope| {
            let count = reward.workers.unwrap_or(WORKERS).min(open.len());
            let threads: Vec<_> = (0..count).map(|_| scope.spawn(work)).collect();
            threads
                .into_iter()
                .flat_map(|thread| thread.join().unwrap_or_default())
                .collect()
        })
    }

    fn request(&self, reward: &Reward, call: &[Json]) -> Json {
        // In one pass, so that braces in a response stay text.
        let prompt = PLACEHOLDER.replace_all(&self.judge.prompt, |found: &Captures| {
            let at = reward.params.iter().position(|(name, _)| *name == found[1]);
            at.map_or_else(
                || found[0].into(),
                |at| match reward.params[at].1 {
                    Elem::IntList | Elem::FloatList | Elem::Json => {
                        as_text::text(&call[at]).unwrap_or_default()
                    }
                    _ => written(&call[at]),
                },
            )
        });
        let mut body = json!({ "model": self.judge.model, "messages": [{ "role": "user", "content": prompt }] });
        if let Some(temperature) = self.judge.temperature {
            body["temperature"] = temperature.into();
        }
        body
    }

    /// The result, or as `unread` why the answer holds none; and the answer.
    fn ask(&self, result: Elem, body: &Json) -> Result<(Json, String), Refused> {
        let service = &self.service;
        let answer = service.ask(body, LONGEST)?;
        let choice = &answer["choices"][0];
        if !choice["message"].is_object() {
            return Err(service.wrong(&format!(
                "no chat completion: `{}`",
                service.quoted(&answer.to_string())
            )));
        }
        let text = service.without_keys(choice["message"]["content"].as_str().unwrap_or_default());
        let unread = |why: &str| json!({ "unread": format!("the judge's answer {why}: `{}`", service.quoted(&text)) });
        let value = if choice["finish_reason"] == "length" {
            unread("was cut off")
        } else {
            verdict::read(&text, result, self.pattern.as_ref())
                .unwrap_or_else(|| unread(&format!("holds no clear {}", result.name())))
        };
        Ok((value, text))
    }
}

/// What helps against a refusal that every request would get.
fn advice(refused: &Refused) -> Option<&'static str> {
    match refused.status? {
        401 | 402 => Some(
            "`token:` names the environment variable with the key; see that key and its account",
        ),
        404 => Some(
            "see the model's name, and that the address is the API's base, which mostly ends with `/v1`",
        ),
        _ => None,
    }
}

/// An argument as the judge reads it.
fn written(argument: &Json) -> String {
    match argument {
        Json::Null => String::new(),
        Json::String(text) => text.clone(),
        Json::Array(all) => all.iter().map(written).collect::<Vec<_>>().join("\n"),
        Json::Object(_) => {
            let calls = argument
                .get("tool_calls")
                .map(|calls| format!(" {calls}"))
                .unwrap_or_default();
            format!(
                "{}: {}{calls}",
                written(&argument["role"]),
                written(&argument["content"])
            )
        }
        other => other.to_string(),
    }
}
