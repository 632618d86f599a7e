//! Rewards from an HTTP service: one request per batch, or per response.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use rlhf_base::progress::is_cancelled;
use rlhf_graph::Reward;
use rlhf_graph::diag::{Code, Diagnostic};
use serde_json::{Value as Json, json};

use super::cache::{ReplyCache, key};
use super::call_limit::CallLimit;
use super::results::CallResults;
use super::{RunContext, object, outcome};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::service::{MissingKey, Service};

/// Keys under which a reply object holds its list.
const SCORE_KEYS: [&str; 2] = ["scores", "rewards"];
/// Size limit of a reply: this many bytes, plus as many per call.
const MAX_REPLY_BYTES: u64 = 1 << 16;
/// Requests at a time, without `workers:`.
const DEFAULT_WORKERS: usize = 8;

/// The number of requests that a judge, or a service with `per: response`, gets at a time.
pub(crate) fn concurrent_requests(reward: &Reward) -> usize {
    reward.workers.unwrap_or(DEFAULT_WORKERS)
}

/// Makes a `request` for each index below `count`, [`concurrent_requests`] at a time among all who share the `limit`. The results
/// have no order.
pub(crate) fn request_concurrently<T: Send>(
    reward: &Reward,
    limit: &CallLimit,
    count: usize,
    request: impl Fn(usize) -> T + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let request_within_limit = |index: usize| {
        let _running = limit.admit(1, concurrent_requests(reward));
        request(index)
    };
    let work = || {
        let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        Vec::from_iter(indices.take_while(|index| *index < count).map(&request_within_limit))
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..concurrent_requests(reward).min(count)).map(|_| scope.spawn(work)));
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Creates the client; D312 if a variable with an API key is not set.
pub(crate) fn connect(reward: &Reward, url: &str, headers: &[(String, String)]) -> rlhf_base::Result<Service> {
    Service::new(url, reward.secrets.first().map(String::as_str), headers, reward.timeout).map_err(
        |MissingKey(name)| {
            let message = format!("the environment variable `{name}` does not contain a token for `{}`", reward.name);
            let help = format!("`export {name}=…` before the run; a token is one word");
            Box::new(Diagnostic::error(Code::RewardUnresolvable, reward.span, message).help(help))
        },
    )
}

/// R403 for an HTTP error that every request would get.
pub(crate) fn rejected(reward: &Reward, what: &str, help: &str) -> Box<Diagnostic> {
    let message = format!("`{}` cannot be called: {what}", reward.name);
    Box::new(Diagnostic::error(Code::RewardFailed, reward.span, message).help(help))
}

/// Scores the calls. The body is a list with one object of named arguments per call; the reply is a list of as many numbers, or an
/// object with that list as `scores` or `rewards`. `null` is none.
///
/// A service may score the same calls differently later, so only a repeated iteration uses cached replies.
pub(crate) fn score(
    service: &Service,
    cache: &ReplyCache,
    reward: &Reward,
    limit: &CallLimit,
    calls: &[Vec<Json>],
    context: &RunContext,
) -> Vec<CallResults> {
    let iteration = context.trainer_state.global_step;
    if !reward.options.is_per_response {
        return request_concurrently(reward, limit, 1, |_| {
            score_together(service, cache, reward, calls, json!(iteration))
        });
    }

    // The first failure of the service as a whole stands for the calls that are not made after it.
    let outage = OnceLock::<Failure>::new();
    let score_one = |at: usize| {
        if let Some(failure) = outage.get() {
            return CallResults::failed(at, 1, failure);
        }
        let mut answer =
            score_together(service, cache, reward, &calls[at..=at], json!([iteration, context.seeds.get(at)]));
        if let Some(failure) = answer.failures().find(|failure| failure.cause.is_outage() || is_cancelled()) {
            outage.get_or_init(|| failure.clone());
        }
        answer.at = at;
        answer
    };
    request_concurrently(reward, limit, calls.len(), score_one)
}

/// Makes one request. `occasion` tells it from equal ones in the cache.
fn score_together(
    service: &Service,
    cache: &ReplyCache,
    reward: &Reward,
    calls: &[Vec<Json>],
    occasion: Json,
) -> CallResults {
    if calls.is_empty() {
        return CallResults::default();
    }

    let body = Json::Array(calls.iter().map(|call| object(reward, call)).collect());
    let key = key(&json!([occasion, body]));
    let values = match cache.get(&key) {
        Some(Json::Array(values)) if values.len() == calls.len() => Ok(values),
        _ => ask(service, &body, calls.len()).inspect(|values| cache.write(json!({ "key": key, "value": values }))),
    };

    match values {
        Ok(values) => CallResults::of(0, values.iter().map(|v| outcome(reward, v))),
        Err(failure) => CallResults::failed(0, calls.len(), &failure),
    }
}

fn ask(service: &Service, body: &Json, calls: usize) -> Result<Vec<Json>, Failure> {
    let reply = service.ask(body, MAX_REPLY_BYTES * (1 + calls as u64))?;
    let list = match reply {
        Json::Object(mut object) => SCORE_KEYS.iter().find_map(|name| object.remove(*name)),
        other => Some(other),
    };

    let redact = |value: Json| value.as_str().map(|text| service.redact(text).into()).unwrap_or(value);
    match list {
        Some(Json::Array(values)) if values.len() == calls => Ok(values.into_iter().map(redact).collect()),
        Some(Json::Array(values)) => Err(Failure::new(
            Cause::Call,
            format!("{} gave {} numbers for {calls} calls", service.shown(), values.len()),
        )),
        _ => Err(service.bad_reply("neither a list of numbers nor an object with one in `scores`")),
    }
}
