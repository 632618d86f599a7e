//! Rewards behind a web address: one request a batch.

use std::io::{ErrorKind, Read};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Reward;
use serde_json::Value as Json;
use url::Url;

use super::answer::{Answer, Failure};
use super::environment::without_credentials;
use super::{brief, is_over, object, outcome, receive};

/// How often a request is made that the service did not answer in order.
const TRIES: u32 = 3;
/// The pause before the second request; each further one is twice as long.
const PAUSE: Duration = Duration::from_millis(250);
/// Where the answer is an object, its list stands under one of these names.
const NAMES: [&str; 2] = ["scores", "rewards"];
/// Bytes of an answer at most, and as many more for each call.
const LONGEST: u64 = 1 << 16;
/// Looking up an address has a limit of the system's own, and it may be longer than that of the request.
const GRACE: Duration = Duration::from_secs(1);

/// A service that is asked with POST. The body is a list of objects, one a call, with the arguments by
/// their names; the answer is a list of as many numbers, or an object with that list as `scores` or
/// `rewards`. `null` is none.
///
/// No connection, no answer within the timeout, an answer that breaks off, and the statuses 429 and 5xx are tried
/// again, three times in all.
pub(super) struct Service {
    /// As messages show it.
    url: Arc<str>,
    /// With the whole address and the token.
    request: ureq::Request,
    limit: Option<Duration>,
}

impl Service {
    /// D312 where the variable with its token is not set.
    pub(super) fn new(url: &str, reward: &Reward) -> crate::Result<Service> {
        let limit = reward
            .timeout
            .and_then(|s| Duration::try_from_secs_f64(s).ok());
        let builder = ureq::AgentBuilder::new();
        let builder = match limit {
            Some(limit) => builder.timeout(limit),
            None => builder,
        };
        let mut request = builder
            .build()
            .post(url)
            .set("Content-Type", "application/json");
        if let Some(name) = reward.secrets.first() {
            let token = std::env::var(name).unwrap_or_default();
            let token = token.trim();
            if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                let message = format!(
                    "the environment variable `{name}` holds no token for `{}`",
                    reward.name
                );
                let help = format!("`export {name}=…` before the run; a token is one word");
                return Err(Box::new(
                    Diagnostic::error("D312", reward.span, message).help(help),
                ));
            }
            request = request.set("Authorization", &format!("Bearer {token}"));
        }
        Ok(Service {
            url: without_credentials(url).into(),
            request,
            limit,
        })
    }

    pub(super) fn score(&self, reward: &Reward, calls: &[Vec<Json>]) -> Answer {
        let fail = |what: String| Answer::failed(0, calls.len(), &Failure::plain(what));
        if calls.is_empty() {
            return Answer::default();
        }
        let body = Json::Array(calls.iter().map(|call| object(reward, call)).collect());
        let body: Arc<str> = body.to_string().into();
        let longest = LONGEST * (1 + calls.len() as u64);
        let (mut pause, mut left) = (PAUSE, TRIES);
        loop {
            left -= 1;
            match self.ask(&body, longest) {
                Ok(values) if values.len() == calls.len() => {
                    return Answer::of(0, values.iter().map(|v| outcome(reward, v)));
                }
                Ok(values) => {
                    let (given, wanted) = (values.len(), calls.len());
                    return fail(format!(
                        "{} gave {given} numbers for {wanted} calls",
                        self.url
                    ));
                }
                Err(Refused { what, again }) if !again || is_over() => return fail(what),
                Err(Refused { what, .. }) if left == 0 => {
                    return fail(format!("{what} ({TRIES} times)"));
                }
                Err(_) => {
                    std::thread::sleep(pause);
                    pause *= 2;
                }
            }
        }
    }

    /// One request, within the limit whatever hangs.
    fn ask(&self, body: &Arc<str>, longest: u64) -> Result<Vec<Json>, Refused> {
        let (prepared, url, body) = (self.request.clone(), self.url.clone(), body.clone());
        let (send, answer) = channel();
        std::thread::spawn(move || {
            // Nobody may wait any more.
            let _ = send.send(request(&prepared, &url, &body, longest));
        });
        let limit = self.limit.map(|limit| limit.saturating_add(GRACE));
        let until = limit.and_then(|limit| Instant::now().checked_add(limit));
        receive(&answer, until).unwrap_or_else(|| Err(Refused::late(&self.url)))
    }
}

/// What a service said, without the keys of the request, which some repeat when they refuse them.
fn quoted(said: &str, request: &ureq::Request) -> String {
    let token = request
        .header("Authorization")
        .and_then(|header| header.strip_prefix("Bearer "));
    let url = Url::parse(request.url()).ok();
    let of_url = url.iter().flat_map(|url| {
        let values = url
            .query()
            .unwrap_or_default()
            .split('&')
            .filter_map(|pair| pair.rsplit('=').next());
        // `?v=2` is no key.
        values
            .chain([url.username()])
            .filter(|value| value.len() > 5)
            .chain(url.password())
    });
    brief(
        &of_url
            .chain(token)
            .fold(said.to_string(), |said, key| said.replace(key, "…")),
    )
}

fn request(
    request: &ureq::Request,
    url: &str,
    body: &str,
    longest: u64,
) -> Result<Vec<Json>, Refused> {
    let answer = match request.clone().send_string(body) {
        Ok(answer) => answer,
        Err(ureq::Error::Status(status, answer)) => {
            let said = answer.into_string().unwrap_or_default();
            let said = quoted(said.trim().lines().next().unwrap_or_default(), request);
            return Err(Refused {
                what: format!("{url} answered with status {status}: {said}"),
                again: status == 429 || status >= 500,
            });
        }
        Err(ureq::Error::Transport(error)) => {
            return Err(Refused::again(format!(
                "{url} did not answer: {}",
                quoted(&reason(&error), request)
            )));
        }
    };
    let mut text = vec![];
    let read = answer.into_reader().take(longest).read_to_end(&mut text);
    let wrong = |what: String| Refused { what, again: false };
    match read {
        Err(e) if e.kind() == ErrorKind::TimedOut => return Err(Refused::late(url)),
        Err(e) => {
            return Err(Refused::again(format!(
                "the answer of {url} broke off: {e}"
            )));
        }
        Ok(n) if n as u64 >= longest => {
            return Err(wrong(format!("{url} answered with more than numbers")));
        }
        Ok(_) => {}
    }
    let mut answer: Json = serde_json::from_slice(&text).map_err(|e| {
        let start = quoted(String::from_utf8_lossy(&text).trim(), request);
        if e.is_eof() {
            Refused::again(format!("the answer of {url} broke off after `{start}`"))
        } else {
            wrong(format!("{url} answered with no JSON: `{start}`"))
        }
    })?;
    let list = match &mut answer {
        Json::Object(object) => NAMES.iter().find_map(|name| object.remove(*name)),
        other => Some(other.take()),
    };
    match list {
        Some(Json::Array(values)) => Ok(values),
        _ => Err(wrong(format!(
            "{url} answered with no list of numbers, nor with one as `scores`"
        ))),
    }
}

/// A request without a result.
struct Refused {
    what: String,
    /// The next one may have one.
    again: bool,
}

impl Refused {
    fn again(what: String) -> Refused {
        Refused { what, again: true }
    }

    fn late(url: &str) -> Refused {
        Refused::again(format!("{url} did not answer in time"))
    }
}

fn reason(error: &ureq::Transport) -> String {
    error
        .message()
        .map_or_else(|| error.kind().to_string(), String::from)
}
