//! Rewards behind a web address: one request a batch.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Reward;
use serde_json::{Value as Json, json};

use super::answer::{Answer, Failure};
use super::kept::{Kept, key};
use super::{Progress, object, outcome};
use crate::service::outage::Cause;
use crate::service::{Access, Refused, Service, Unset};

/// Where the answer is an object, its list stands under one of these names.
const NAMES: [&str; 2] = ["scores", "rewards"];
/// Bytes of an answer at most, and as many more for each call.
const LONGEST: u64 = 1 << 16;

/// D312 where a variable with a key is not set.
pub(crate) fn connect(reward: &Reward, access: &Access) -> rlhf_base::Result<Service> {
    Service::new(access).map_err(|Unset(name)| {
        let message = format!(
            "the environment variable `{name}` holds no token for `{}`",
            reward.name
        );
        let help = format!("`export {name}=…` before the run; a token is one word");
        Box::new(Diagnostic::error("D312", reward.span, message).help(help))
    })
}

/// R403 for a refusal that every request would get.
pub(crate) fn cannot_be_asked(reward: &Reward, what: &str, help: &str) -> Box<Diagnostic> {
    let message = format!("`{}` cannot be asked: {what}", reward.name);
    Box::new(Diagnostic::error("R403", reward.span, message).help(help))
}

/// The body is a list of objects, one a call, with the arguments by their names; the answer is a list of as many numbers, or
/// an object with that list as `scores` or `rewards`. `null` is none.
///
/// Such a service may answer the same calls differently later, so only a repeated iteration takes kept answers.
pub(crate) fn score(
    service: &Service,
    kept: &Kept,
    reward: &Reward,
    calls: &[Vec<Json>],
    progress: &Progress,
) -> Answer {
    if calls.is_empty() {
        return Answer::default();
    }
    let body = Json::Array(calls.iter().map(|call| object(reward, call)).collect());
    let key = key(&json!([progress.global_step, body]));
    let values = match kept.get(&key) {
        Some(Json::Array(values)) if values.len() == calls.len() => Ok(values),
        _ => ask(service, &body, calls.len())
            .inspect(|values| kept.write(json!({ "key": key, "value": values }))),
    };
    match values {
        Ok(values) => Answer::of(0, values.iter().map(|v| outcome(reward, v))),
        Err(refused) => Answer::failed(0, calls.len(), &Failure::from(refused)),
    }
}

fn ask(service: &Service, body: &Json, calls: usize) -> Result<Vec<Json>, Refused> {
    let answer = service.ask(body, LONGEST * (1 + calls as u64))?;
    let list = match answer {
        Json::Object(mut object) => NAMES.iter().find_map(|name| object.remove(*name)),
        other => Some(other),
    };
    let without_keys = |value: Json| {
        value
            .as_str()
            .map(|text| service.without_keys(text).into())
            .unwrap_or(value)
    };
    match list {
        Some(Json::Array(values)) if values.len() == calls => {
            Ok(values.into_iter().map(without_keys).collect())
        }
        Some(Json::Array(values)) => Err(Refused::new(
            Cause::Call,
            format!(
                "{} gave {} numbers for {calls} calls",
                service.shown(),
                values.len()
            ),
        )),
        _ => Err(service.wrong("no list of numbers, nor with one as `scores`")),
    }
}
