//! Client of a vLLM or SGLang server: the handshake, retries and errors. `weights` loads weights, `sampling` samples,
//! `scoring` scores given tokens, and `identity` asks which model a server holds.

mod identity;
mod likeliest;
mod sampling;
mod scoring;
mod weights;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use rlhf_base::Result;
use rlhf_base::progress::{is_cancelled, is_stopping};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::source::Span;
use rlhf_graph::{Engine, EngineKind};
use serde_json::{Value as Json, json};

use crate::cause::Cause;
use crate::failure::Failure;
use crate::service::outage::{Outage, sleep_until};
use crate::service::{MissingKey, Service};
pub use identity::ComparableTokens;
pub use likeliest::{ABSENT, Candidate};
pub use sampling::{MAX_BANNED, SampleRequest, SampledResponse};
pub use scoring::ScoredTokens;
pub use weights::{LABEL_PREFIX, TensorInfo, WeightVersion};

/// Attempts of a request that times out, is interrupted or gets a server error.
const TRIES: u32 = 3;
/// Size limit of a reply that describes the server.
const MAX_INFO_BYTES: u64 = 1 << 22;

/// An inference server that has answered the handshake.
#[derive(Clone)]
pub struct Server {
    pub kind: EngineKind,
    pub url: String,
    /// The most tokens of a prompt and its response together.
    pub context: usize,
    /// The version of the server's software.
    release: String,
    span: Span,
    service: Service,
    /// The client of the routes that change weights.
    admin: Service,
    outage: Arc<Outage>,
    /// Requests that found the server unavailable or were interrupted. After one, it may have restarted.
    failures: Arc<AtomicU64>,
}

impl Server {
    /// The handshake with a server that will get weights: [`Server::reach`], and a trial of the key that loads them.
    pub fn connect(declared: &Engine, url: &str) -> Result<Server> {
        let server = Server::reach(declared, url)?;
        let resume_route = match server.kind {
            EngineKind::Vllm => "/resume",
            EngineKind::Sglang => "/continue_generation",
        };

        // Resuming needs the same rights as loading weights, and changes nothing on a running server.
        server.request(|| server.command(resume_route, json!({})))?;
        server.label()?;
        Ok(server)
    }

    /// Waits for the server at `url`, and reads its release and context length.
    pub fn reach(declared: &Engine, url: &str) -> Result<Server> {
        let span = declared.span;
        let timeout = Some(declared.timeout);
        let client = |key: Option<&str>| {
            Service::new(url, key, &[], timeout).map_err(|MissingKey(name)| {
                let message = format!("the environment variable `{name}` does not contain a token");
                let help = format!("`export {name}=…` before the run; a token is one word");
                Box::new(Diagnostic::error(Code::EngineFailed, span, message).help(help))
            })
        };

        // The variable with the admin key must be set if `admin:` names it. The default variable is optional.
        let admin =
            declared.admin_variable().filter(|name| declared.admin.is_some() || std::env::var_os(name).is_some());
        let mut server = Server {
            kind: declared.kind,
            url: url.into(),
            context: usize::MAX,
            release: String::new(),
            span,
            service: client(declared.token.as_deref())?.with_idle_timeout(),
            admin: client(admin)?,
            outage: Arc::new(Outage::new(Code::EngineFailed, span, "the engine".into(), timeout)),
            failures: Arc::default(),
        };

        let (ready_route, info_route) = match server.kind {
            EngineKind::Vllm => ("/health", "/version"),
            EngineKind::Sglang => ("/ready", "/server_info"),
        };
        server.request(|| server.get(ready_route))?;
        let info = server.request(|| server.get(info_route))?;
        server.release = server.service.quoted(info["version"].as_str().unwrap_or_default());

        let models = server.request(|| server.get("/v1/models"))?;
        // SGLang's longest prompt is a few tokens short of its context, and of its KV cache.
        let limits = [
            models["data"][0]["max_model_len"].as_u64(),
            info["max_req_input_len"].as_u64().map(|prompt| prompt.saturating_add(1)),
        ];
        server.context = limits.into_iter().flatten().min().map_or(usize::MAX, |tokens| tokens.max(2) as usize);
        Ok(server)
    }

    /// The number of failed requests so far.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::SeqCst)
    }

    /// R408 for a `problem`, which continues the sentence "vLLM 0.35.0 at URL …".
    pub fn fault(&self, problem: &str, help: &str) -> Box<Diagnostic> {
        self.error(format!("{} {} at {} {problem}", self.kind.name(), self.release, self.service.shown()), help)
    }

    fn get(&self, route: &str) -> std::result::Result<Json, Failure> {
        self.service.route(route).get(MAX_INFO_BYTES)
    }

    fn command(&self, route: &str, body: Json) -> std::result::Result<(), Failure> {
        self.admin.route(route).tell(&body)
    }

    /// [`Server::retried`], with a failure as R408.
    fn request<T>(&self, request: impl Fn() -> std::result::Result<T, Failure>) -> Result<T> {
        self.retried(request).map_err(|failure| self.refusal(failure))
    }

    /// Waits out an outage, and retries a request after a transient failure.
    fn retried<T>(&self, request: impl Fn() -> std::result::Result<T, Failure>) -> std::result::Result<T, Failure> {
        let mut tries = 0;
        loop {
            let result = request();
            if result.is_ok() {
                self.outage.end();
            }
            let failure = match result {
                Err(failure) if !is_cancelled() && !is_stopping() => failure,
                result => return result,
            };

            let cause = match failure.cause {
                Cause::Disconnected | Cause::Exhausted => Cause::Transient,
                cause => cause,
            };
            let now = Instant::now();
            if cause == Cause::Transient {
                tries += 1;
            }
            let next = match cause {
                Cause::Unavailable => self.outage.next_try(now, &failure.what, failure.retry_after),
                Cause::Transient if tries < TRIES => Ok(now + self.outage.pause(tries - 1)),
                Cause::Transient => Err(format!("{} ({TRIES} times)", failure.what)),
                _ => return Err(failure),
            };

            self.failures.fetch_add(1, Ordering::SeqCst);
            sleep_until(next.map_err(|what| Failure { what, ..failure })?);
        }
    }

    fn refusal(&self, failure: Failure) -> Box<Diagnostic> {
        let help = match (failure.status, self.kind) {
            (Some(400), EngineKind::Vllm) if failure.what.contains("logprobs") => {
                "vLLM returns 20 log-probabilities for a token, unless it has `--max-logprobs`; `rlhf check` prints the command"
            }
            (Some(401 | 403), EngineKind::Vllm) => "`token: \"NAME\"` names the environment variable with its key",
            (Some(401 | 403), EngineKind::Sglang) => {
                "SGLang loads weights only with `--admin-api-key`. `admin: \"NAME\"` names the environment variable with that key, \
                and `token:` the one with its `--api-key`; `rlhf check` prints the command"
            }
            (Some(404), EngineKind::Vllm) => {
                "start vLLM 0.35 or later, with VLLM_SERVER_DEV_MODE=1 if it samples, and give its URL without `/v1`; `rlhf check` prints the command"
            }
            (Some(404), EngineKind::Sglang) => "start SGLang 1.0 or later, and give its URL without `/v1`",
            (Some(_), _) => "check its log",
            (None, _) => "check that it is running; `timeout:` sets the seconds for which it may answer no request",
        };
        self.error(format!("the engine failed: {}", failure.what), help)
    }

    fn error(&self, message: String, help: &str) -> Box<Diagnostic> {
        Box::new(Diagnostic::error(Code::EngineFailed, self.span, message).help(help))
    }
}

/// Whether a server has given up a request, as it does when it pauses.
fn is_aborted(reply: &Json) -> bool {
    reply["choices"][0]["finish_reason"] == "abort" || reply["meta_info"]["finish_reason"]["type"] == "abort"
}
