//! JSON over HTTP: timeouts, size limits, classified failures, and API keys redacted from messages.

pub(crate) mod outage;

use std::io::{self, BufReader, Read};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use percent_encoding::percent_decode_str;
use rlhf_base::progress::receive;
use rlhf_base::proxy::Proxy;
use rlhf_base::secrets::{Secret, without_credentials};
use rlhf_graph::header_variables;
use rlhf_http::{Fault, FaultKind, Response, header};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use url::{Host, Url};

use crate::cause::Cause;
use crate::failure::Failure;
use crate::lock;

/// Extra wait after a request's timeout, which the system's DNS lookup may exceed.
const GRACE: Duration = Duration::from_secs(1);
/// Timeout of connecting, with the handshakes of a proxy and of TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of consecutive redirects after which a request fails.
const MAX_REDIRECTS: u32 = 5;
/// Characters of a reply that a message quotes.
const MAX_QUOTED_CHARS: usize = 160;
/// Bytes of an error reply that are read.
const MAX_ERROR_BYTES: u64 = 1 << 16;

/// Reads the body of a reply as it arrives. The outer error is that of the connection.
type BodyReader<T> = fn(&Service, &mut dyn Read) -> io::Result<Result<T, Failure>>;

/// An HTTP client of a JSON API.
#[derive(Clone)]
pub(crate) struct Service {
    agent: ureq::Agent,
    url: String,
    headers: Vec<(String, Secret)>,
    /// API keys to redact, since some services echo them in errors.
    keys: Vec<Secret>,
    limit: Option<Duration>,
    follows_redirects: bool,
    proxy: Option<Proxy>,
    /// The time of the latest reply to any clone, if the timeout counts from there.
    last_reply: Option<Arc<Mutex<Instant>>>,
}

/// The name of an environment variable that holds no valid key.
pub(crate) struct MissingKey(pub String);

impl Service {
    /// `token` is the environment variable with the bearer token, and `$NAME` in the value of an `extra` header is one too.
    /// `timeout` is that of one request, in seconds.
    pub fn new(
        url: &str,
        token: Option<&str>,
        extra: &[(String, String)],
        timeout: Option<f64>,
    ) -> Result<Service, MissingKey> {
        let bearer = token.map(|name| ("Authorization".to_string(), format!("Bearer ${name}")));
        let mut headers: Vec<(String, Secret)> = vec![];
        let mut keys = keys_of(url);
        for (name, template) in extra.iter().chain(&bearer) {
            let mut value = String::new();
            let mut copied = 0;
            for (place, variable) in header_variables(template) {
                let key = std::env::var(variable).unwrap_or_default().trim().to_string();
                if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
                    return Err(MissingKey(variable.into()));
                }
                value.extend([&template[copied..place.start], &key]);
                copied = place.end;
                keys.push(Secret::new(key));
            }
            // A later header replaces an earlier one of the same name, unless the name begins with `X-`.
            if !name.to_ascii_lowercase().starts_with("x-") {
                headers.retain(|(earlier, _)| !earlier.eq_ignore_ascii_case(name));
            }
            headers.push((name.clone(), Secret::new(value + &template[copied..])));
        }

        let limit = timeout.and_then(|s| Duration::try_from_secs_f64(s).ok());
        Ok(Service {
            agent: agent(limit, None),
            url: url.into(),
            headers,
            keys,
            limit,
            // Extra headers may hold keys, which must not reach another host, and the request is of no use without them.
            follows_redirects: extra.is_empty(),
            proxy: None,
            last_reply: None,
        })
    }

    /// This client with a timeout that starts again at every reply to any of its clones, for a server that queues requests.
    pub fn with_idle_timeout(self) -> Service {
        Service { agent: agent(None, None), last_reply: Some(Arc::new(Mutex::new(Instant::now()))), ..self }
    }

    /// This client behind a proxy; `None` if the proxy's URL is unusable.
    pub fn through(self, proxy: &Proxy) -> Option<Service> {
        Some(Service {
            agent: agent(self.limit, Some(ureq::Proxy::new(&proxy.url()).ok()?)),
            proxy: Some(proxy.clone()),
            ..self
        })
    }

    /// The proxy that the environment names for this service, unless its host is on a private network.
    pub fn default_proxy(&self) -> Option<Proxy> {
        let url = Url::parse(&self.url).ok()?;
        let is_private = match url.host()? {
            Host::Domain(name) => {
                name.rsplit_once('.').is_none_or(|(_, top)| ["local", "localhost", "internal", "svc"].contains(&top))
            }
            Host::Ipv4(ip) => ip.is_loopback() || ip.is_private() || ip.is_link_local() || ip.is_unspecified(),
            Host::Ipv6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
        };
        if is_private { None } else { Proxy::of(&url) }
    }

    /// A client for `route` below this service's URL.
    pub fn route(&self, route: &str) -> Service {
        let (path, query) = self.url.split_at(self.url.find('?').unwrap_or(self.url.len()));
        let path = path.trim_end_matches('/');
        let url = format!("{}{route}{query}", path.strip_suffix(route).unwrap_or(path));
        Service { url, ..self.clone() }
    }

    /// The URL without credentials, for messages.
    pub fn shown(&self) -> String {
        let url = without_credentials(&self.url);
        match &self.proxy {
            Some(proxy) => format!("{url} (through the proxy {} of {})", proxy.host(), proxy.variable),
            None => url,
        }
    }

    /// POSTs `body` and parses the reply, which must be shorter than `max_bytes` bytes.
    pub fn ask(&self, body: &Json, max_bytes: u64) -> Result<Json, Failure> {
        let reply = self.parse(&self.send_with_timeout(Some(body), max_bytes, read_bytes)?)?;
        self.reported_failure(&reply).map_or(Ok(reply), Err)
    }

    /// [`Service::ask`] for a long reply, of which only the fields of `T` are ever in memory. An error must not parse as a `T`.
    pub fn ask_for<T: DeserializeOwned + Send + 'static>(&self, body: &Json, max_bytes: u64) -> Result<T, Failure> {
        self.send_with_timeout(Some(body), max_bytes, |service, reply| {
            let mut start = vec![];
            reply.take(MAX_ERROR_BYTES).read_to_end(&mut start)?;
            match serde_json::from_reader(BufReader::new(start.as_slice().chain(reply))) {
                Ok(parsed) => Ok(Ok(parsed)),
                Err(error) if error.is_io() => Err(error.into()),
                Err(error) => {
                    let reported =
                        serde_json::from_slice(&start).ok().and_then(|short| service.reported_failure(&short));
                    Ok(Err(reported.unwrap_or_else(|| service.unreadable(&start, &error))))
                }
            }
        })
    }

    /// GETs the URL and parses the reply; an empty one is null.
    pub fn get(&self, max_bytes: u64) -> Result<Json, Failure> {
        match &self.send_with_timeout(None, max_bytes, read_bytes)?[..] {
            [] => Ok(Json::Null),
            text => self.parse(text),
        }
    }

    fn parse(&self, text: &[u8]) -> Result<Json, Failure> {
        serde_json::from_slice(text).map_err(|error| self.unreadable(text, &error))
    }

    /// The failure of a reply that begins with `text`, and does not parse.
    fn unreadable(&self, text: &[u8], error: &serde_json::Error) -> Failure {
        let start = self.quoted(&String::from_utf8_lossy(text));
        if error.is_eof() {
            let what = format!("the response from {} was interrupted after `{start}`", self.shown());
            return Failure::new(Cause::Disconnected, what);
        }
        let problem = if error.is_data() { "unexpected" } else { "invalid" };
        self.bad_reply(&format!("{problem} JSON: `{start}`"))
    }

    fn reported_failure(&self, reply: &Json) -> Option<Failure> {
        reported_error(reply).map(|error| self.failure(status_in(error), error.to_string().as_bytes()))
    }

    /// POSTs `body` and checks only the status.
    pub fn tell(&self, body: &Json) -> Result<(), Failure> {
        self.send_with_timeout(Some(body), MAX_ERROR_BYTES, read_bytes).map(drop)
    }

    /// The error for an unusable reply.
    pub fn bad_reply(&self, with: &str) -> Failure {
        Failure::new(Cause::Call, format!("{} answered with {with}", self.shown()))
    }

    pub fn redact(&self, text: &str) -> String {
        self.keys.iter().fold(text.into(), |text, key| text.replace(key.expose(), "…"))
    }

    /// The start of a reply on one line, with keys redacted.
    pub fn quoted(&self, text: &str) -> String {
        let text = self.redact(text).split_whitespace().collect::<Vec<_>>().join(" ");
        match text.char_indices().nth(MAX_QUOTED_CHARS) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text,
        }
    }

    /// Runs one request in a thread, so that the timeout holds whatever hangs.
    fn send_with_timeout<T: Send + 'static>(
        &self,
        body: Option<&Json>,
        max_bytes: u64,
        read: BodyReader<T>,
    ) -> Result<T, Failure> {
        let service = self.clone();
        let body = body.map(crate::external_json).transpose()?;
        let (sender, receiver) = channel();
        // The receiver may be gone.
        let thread = std::thread::Builder::new()
            .spawn(move || drop(sender.send(service.send(body.as_deref(), max_bytes, read))));
        thread.map_err(|e| {
            Failure::new(
                Cause::Exhausted,
                format!("no thread for a request to {} ({e}); lower `workers:`", self.shown()),
            )
        })?;

        let mut since = Instant::now();
        loop {
            let until = self.limit.and_then(|limit| since.checked_add(limit.saturating_add(GRACE)));
            match (receive(&receiver, until), self.last_reply.as_deref().map(lock)) {
                (Ok(Ok(reply)), Some(mut last)) => {
                    *last = Instant::now();
                    return Ok(reply);
                }
                (Ok(result), _) => return result,
                // With an idle timeout, a reply to another request restarts the wait.
                (Err(RecvTimeoutError::Timeout), Some(last)) if *last > since => since = *last,
                (Err(_), _) => return Err(self.timeout_error()),
            }
        }
    }

    /// POSTs a body, or GETs without one.
    fn send<T>(&self, body: Option<&str>, max_bytes: u64, read: BodyReader<T>) -> Result<T, Failure> {
        let response = self.follow_redirects(body)?;
        if response.status().as_u16() >= 300 {
            return Err(self.refusal(response));
        }

        let mut reply = response.into_body().into_reader().take(max_bytes);
        match read(self, &mut reply).map_err(Fault::of) {
            Err(fault) if fault.kind == FaultKind::TimedOut => Err(self.timeout_error()),
            Err(fault) => Err(Failure::new(
                Cause::Disconnected,
                format!("the response from {} was interrupted: {}", self.shown(), fault.reason),
            )),
            Ok(_) if reply.limit() == 0 => Err(self.bad_reply("more data than was requested")),
            Ok(result) => result,
        }
    }

    /// Sends a request and follows its redirects, as GETs without the token.
    ///
    /// A redirect that cannot be followed is returned, so that the error message has its status.
    fn follow_redirects(&self, mut body: Option<&str>) -> Result<Response, Failure> {
        let url = Url::parse(&self.url);
        let mut url = url.map_err(|e| self.no_answer(Cause::Transient, &format!("failed to parse URL: {e}")))?;
        let mut headers = &self.headers[..];
        for _ in 0..MAX_REDIRECTS {
            let response = self.send_once(&url, headers, body)?;
            let can_follow = match response.status().as_u16() {
                301..=303 => true,
                307 | 308 => body.is_none(),
                _ => false,
            };
            match header(&response, "Location").map(|location| url.join(location)) {
                Some(Ok(next)) if can_follow && self.follows_redirects => {
                    url = next;
                    headers = &[];
                    body = None;
                }
                _ => return Ok(response),
            }
        }
        Err(self.no_answer(Cause::Transient, &format!("reached max redirects ({MAX_REDIRECTS})")))
    }

    fn send_once(&self, url: &Url, headers: &[(String, Secret)], body: Option<&str>) -> Result<Response, Failure> {
        let sent = match body {
            Some(body) => {
                let mut request = with_headers(self.agent.post(url.as_str()), headers);
                if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("Content-Type")) {
                    request = request.content_type("application/json");
                }
                request.send(body)
            }
            None => with_headers(self.agent.get(url.as_str()), headers).call(),
        };
        sent.map_err(Fault::of).map_err(|Fault { kind, reason }| match kind {
            FaultKind::TimedOut => self.timeout_error(),
            FaultKind::ProxyLogin => {
                Failure { status: Some(407), cause: Cause::Refused, ..self.bad_reply("status 407") }
            }
            FaultKind::Unreachable => self.no_answer(Cause::Unavailable, &reason),
            FaultKind::Disconnected => self.no_answer(Cause::Disconnected, &reason),
            FaultKind::Other => self.no_answer(Cause::Transient, &reason),
        })
    }

    fn no_answer(&self, cause: Cause, reason: &str) -> Failure {
        Failure::new(cause, format!("{} did not answer: {}", self.shown(), self.quoted(reason)))
    }

    fn refusal(&self, response: Response) -> Failure {
        let status = response.status().as_u16();
        let retry_after = header(&response, "Retry-After").and_then(retry_after);
        let mut text = vec![];
        // The status suffices if the body is lost.
        let _ = response.into_body().into_reader().take(MAX_ERROR_BYTES).read_to_end(&mut text);
        Failure { retry_after: retry_after.unwrap_or_default(), ..self.failure(status, &text) }
    }

    /// Classifies an error by its HTTP status and the `text` of its body.
    fn failure(&self, status: u16, text: &[u8]) -> Failure {
        let object: Json = serde_json::from_slice(text).unwrap_or_default();
        let message = ["/error/message", "/message", "/detail", "/error_message", "/error"]
            .iter()
            .find_map(|at| object.pointer(at)?.as_str());
        let text = String::from_utf8_lossy(text);
        let quote = self.quoted(message.or(text.trim().lines().next()).unwrap_or_default());

        // OpenAI reports an account without credit as 429.
        let has_no_credit = ["type", "code"].iter().any(|key| object["error"][key] == "insufficient_quota");
        let effective_status = if has_no_credit { 402 } else { status };
        Failure {
            status: Some(effective_status),
            cause: match effective_status {
                429 | 502 | 503 | 529 => Cause::Unavailable,
                408 | 500.. => Cause::Transient,
                _ => Cause::Refused,
            },
            ..self.bad_reply(&format!("status {status}: {quote}"))
        }
    }

    fn timeout_error(&self) -> Failure {
        Failure::new(Cause::Transient, format!("{} did not answer in time", self.shown()))
    }
}

fn read_bytes(_: &Service, reply: &mut dyn Read) -> io::Result<Result<Vec<u8>, Failure>> {
    let mut text = vec![];
    reply.read_to_end(&mut text)?;
    Ok(Ok(text))
}

/// A client whose requests may take `limit` in all.
fn agent(limit: Option<Duration>, proxy: Option<ureq::Proxy>) -> ureq::Agent {
    rlhf_http::agent(rlhf_http::config().timeout_connect(Some(CONNECT_TIMEOUT)).timeout_global(limit).proxy(proxy))
}

fn with_headers<B>(request: ureq::RequestBuilder<B>, headers: &[(String, Secret)]) -> ureq::RequestBuilder<B> {
    headers.iter().fold(request, |request, (name, value)| request.header(name, value.expose()))
}

/// The part of a reply with a successful status that has an `error` in place of a result. A gateway such as OpenRouter sends
/// the status before its provider has answered, and reports a failure in the body or in the first choice.
fn reported_error(reply: &Json) -> Option<&Json> {
    let has_error =
        |part: &Json| part["error"].is_object() || part["error"].as_str().is_some_and(|text| !text.is_empty());
    // The result of every supported API is a list.
    let has_result = reply.as_object()?.values().any(|field| field.as_array().is_some_and(|items| !items.is_empty()));
    Some(if has_result { &reply["choices"][0] } else { reply }).filter(|part| has_error(part))
}

/// The HTTP status that the body of an error stands for. An error that does not say is taken for a server error.
fn status_in(body: &Json) -> u16 {
    let status = |field: &Json| match field.as_str() {
        Some("rate_limit_exceeded" | "rate_limit_error") => Some(429),
        Some("overloaded_error") => Some(529),
        Some("invalid_api_key" | "authentication_error") => Some(401),
        Some("model_not_found" | "not_found_error") => Some(404),
        Some("invalid_request_error") => Some(400),
        Some(text) => text.parse().ok(),
        None => u16::try_from(field.as_u64()?).ok(),
    };
    let fields = ["/error/code", "/error/status", "/error/type", "/code", "/status"];
    let mut statuses = fields.iter().filter_map(|at| status(body.pointer(at)?));
    statuses.find(|status| (400..600).contains(status)).unwrap_or(500)
}

/// The value of a `Retry-After` header: seconds or a date.
fn retry_after(header: &str) -> Option<Duration> {
    match header.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => {
            let date = SystemTime::from(chrono::DateTime::parse_from_rfc2822(header).ok()?);
            date.duration_since(SystemTime::now()).ok()
        }
    }
}

/// The parts of a URL that may be API keys.
fn keys_of(url: &str) -> Vec<Secret> {
    let Ok(url) = Url::parse(url) else {
        return vec![];
    };
    let values = url.query().unwrap_or_default().split('&').filter_map(|pair| pair.rsplit('=').next());
    // `?v=2` is no key.
    let keys = values.chain([url.username()]).filter(|value| value.len() > 5);
    // A server that repeats a key has decoded it.
    let spellings = |key: &str| [Secret::new(key), Secret::new(&*percent_decode_str(key).decode_utf8_lossy())];
    keys.chain(url.password()).flat_map(spellings).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rlhf_test_support::http::{Reply, head, serve, serve_connections};
    use serde_json::json;

    use super::*;

    /// POSTs with a token to a server that redirects to another one, which answers with the method and the token it got.
    fn ask_redirected(status: u16, extra: &[(String, String)]) -> Result<Json, Option<u16>> {
        let target = serve(|request| Reply::Json(json!([request.method, request.headers.get("authorization")])));
        let url = serve_connections(move |_, mut stream| {
            stream.write_all(head(status, &format!("location: {target}\r\n"), 0).as_bytes())
        });
        let Ok(mut service) = Service::new(&url, None, extra, Some(60.0)) else { panic!("no key is needed") };
        service.headers.push(("Authorization".into(), Secret::new("Bearer token")));
        service.ask(&json!({}), 100).map_err(|failure| failure.status)
    }

    #[test]
    fn password_is_a_key_as_written_and_as_sent() {
        let keys = keys_of("https://me:p%40ssword@judge.invalid/v1");
        assert_eq!(Vec::from_iter(keys.iter().map(Secret::expose)), ["p%40ssword", "p@ssword"]);
    }

    #[test]
    fn redirect_is_followed_without_the_token() {
        assert_eq!(ask_redirected(302, &[]), Ok(json!(["GET", null])));
    }

    #[test]
    fn redirect_that_needs_the_body_or_extra_headers_is_reported_with_its_status() {
        assert_eq!(ask_redirected(307, &[]), Err(Some(307)));
        assert_eq!(ask_redirected(302, &[("X-Team".into(), "rl".into())]), Err(Some(302)));
    }
}
