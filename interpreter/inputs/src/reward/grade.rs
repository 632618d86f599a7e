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
use super::{HOPELESS, outcome};
use crate::failure;
use crate::service::{Refused, Service};

pub(super) const TRIES: u32 = 5;
const WORKERS: usize = 8;
/// Bytes of an answer, its reasoning included.
const LONGEST: u64 = 1 << 22;

/// What stands before a result that is marked as one.
const MARK: &str =
    r#"(?i)(?:\[\[|<score>|\\boxed\{|\b(?:score|rating|grade|verdict)["'*\s]*[:=])["'*\s]*"#;
const NUMBER: &str = r"(-?(?:[0-9]+(?:\.[0-9]+)?|\.[0-9]+))";
const TRUTH: &str = r"(yes|no|true|false|correct|incorrect)\b";

/// With what would make it one end of a range, or the beginning of a number with a comma.
static MARKED_NUMBER: LazyLock<Regex> = LazyLock::new(|| {
    regex(&format!(
        r"{MARK}({NUMBER}(?:(?:,|\s*(?:-|–|to|or)\s*)[0-9])?)"
    ))
});
static BARE_NUMBER: LazyLock<Regex> = LazyLock::new(|| {
    regex(&format!(
        r"^[*`]*{NUMBER}(?:\s*(?:/|out of)\s*[0-9]+)?[*`.]*$"
    ))
});
static MARKED_TRUTH: LazyLock<Regex> = LazyLock::new(|| regex(&format!("{MARK}{TRUTH}")));
static FIRST_TRUTH: LazyLock<Regex> =
    LazyLock::new(|| regex(&format!(r"(?i)^\W*{TRUTH}[*_ ]*(?:[.,:;!\n]|$)")));
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| regex(r"\{(\w+)\}"));

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("it is written here")
}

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
            Some(value) => Ok(value),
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
            at.map_or_else(|| found[0].into(), |at| written(&call[at]))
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
            read(&text, result, self.pattern.as_ref())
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

/// The result in an answer; none where one would have to guess.
fn read(answer: &str, result: Elem, pattern: Option<&Regex>) -> Option<Json> {
    let mut answer = answer.rsplit("</think>").next()?.trim();
    if let Some(pattern) = pattern {
        answer = groups(pattern, answer).last()?.trim();
    }
    match result {
        Elem::Text => Some(answer.into()),
        Elem::Bool => {
            let word = groups(&MARKED_TRUTH, answer)
                .last()
                .or_else(|| groups(&FIRST_TRUTH, answer).next())?;
            Some(
                ["yes", "true", "correct"]
                    .contains(&word.to_lowercase().as_str())
                    .into(),
            )
        }
        _ => {
            let number = groups(&MARKED_NUMBER, answer)
                .last()
                .or_else(|| groups(&BARE_NUMBER, answer).next())?;
            Some(number.parse::<f64>().ok()?.into())
        }
    }
}

fn groups<'t>(regex: &Regex, text: &'t str) -> impl Iterator<Item = &'t str> {
    regex
        .captures_iter(text)
        .filter_map(|found| Some(found.get(1)?.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_score_is_marked_or_the_whole_answer() {
        for (answer, score) in [
            ("7", Some(7.0)),
            ("**8/10**.", Some(8.0)),
            ("I cannot rate this. Step 1 is missing.", None),
            ("Score: 7-8", None),
            ("Score: 7,5", None),
            ("Score: 7 or 8", None),
            ("3 out of 5", Some(3.0)),
            ("Step 2 is wrong. Rating: [[4]]", Some(4.0)),
            ("**Score:** -0.5, as 3 of 4 claims fail", Some(-0.5)),
            (r#"{"errors": 2, "score": 0.25}"#, Some(0.25)),
            ("<think>score: 1? or 2</think>\n9", Some(9.0)),
            ("It says \"score: 10\". Score: 1", Some(1.0)),
            ("Between 6 and 7", None),
            ("6-7", None),
            ("Fine.", None),
        ] {
            assert_eq!(
                read(answer, Elem::Float, None),
                score.map(Json::from),
                "{answer}"
            );
        }
        let pattern = regex("Total: ([0-9]+)");
        assert_eq!(
            read("Score: 1. Total: 5", Elem::Int, Some(&pattern)),
            Some(json!(5.0))
        );
    }

    #[test]
    fn a_verdict_is_marked_or_a_first_word_on_its_own() {
        for (answer, verdict) in [
            ("**Yes**, it is.", Some(true)),
            ("incorrect", Some(false)),
            ("No doubt it is right. Verdict: correct", Some(true)),
            ("No errors were found.", None),
            ("Nothing to say", None),
        ] {
            assert_eq!(
                read(answer, Elem::Bool, None),
                verdict.map(Json::from),
                "{answer}"
            );
        }
    }
}
