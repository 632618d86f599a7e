//! External services: rewards and judges behind URLs, and inference engines.

use serde_json::{Map, Value as Json};

use crate::ast::{self, Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, Engine, EngineKind, Judge, Reward, RewardSource, Transfer, header_variables};
use crate::source::Span;

use super::args::{TOKENS, WORKERS, label, required};
use super::{Env, Sema};

/// A header with one of these in its name carries a secret.
const SECRET_HEADERS: [&str; 5] = ["auth", "key", "token", "secret", "cookie"];

/// Fields of a judge's request that `body:` may not set, each with its help text.
const RESERVED_FIELDS: [(&str, &str); 6] = [
    ("model", "it is the first argument of `grade`"),
    ("messages", "they are the prompt and `system:`"),
    ("temperature", "use the option `temperature:`"),
    ("max_tokens", "use the option `max_tokens:`"),
    ("stream", "remove it; the answer is read as a whole"),
    ("n", "remove it; one answer is read"),
];

impl Sema<'_> {
    /// `vllm(server, timeout: 600)`
    pub(super) fn engine(&mut self, e: &Expr, env: &mut Env) -> Option<Engine> {
        let kind = match &e.kind {
            ExprKind::Call { callee, .. } if callee.text == "vllm" => EngineKind::Vllm,
            ExprKind::Call { callee, .. } if callee.text == "sglang" => EngineKind::Sglang,
            ExprKind::Bad => return None,
            _ => return self.bad_option(e, "engine", "`vllm(server)` or `sglang(server)`"),
        };
        let (callee, args) = self.source_call(e)?;
        let slots = [
            required("url"),
            label("timeout"),
            label("workers"),
            label("token"),
            label(match kind {
                EngineKind::Vllm => "transfer",
                EngineKind::Sglang => "admin",
            }),
        ];
        let found = self.arguments(callee, args, &slots)?;
        let url = self.texts_of(found[0]?, env, "url")?.join(" ");
        if url.trim().is_empty() {
            return self.bad_option(found[0]?, "url", "the URL of a server, or a list of them");
        }
        for url in Engine::split_urls(&url) {
            self.check_url(&url, found[0]?.span, Code::BadOption)?;
        }
        let (admin, transfer) = match (kind, found[4]) {
            (_, None) => (None, Transfer::Disk),
            (EngineKind::Sglang, Some(e)) => (self.variable_names(e, env, "admin")?.pop(), Transfer::Disk),
            (EngineKind::Vllm, Some(e)) => match &*self.text_of(e, env, "transfer")? {
                "disk" => (None, Transfer::Disk),
                "nccl" => (None, Transfer::Nccl),
                _ => return self.bad_option(e, "transfer", "\"disk\" or \"nccl\""),
            },
        };
        Some(Engine {
            kind,
            url,
            timeout: found[1].map_or(Some(600.0), |e| self.real(e, env, "timeout", (1e-3, 1e9)))?,
            workers: found[2].map_or(Some(256), |e| self.integer(e, env, "workers", (1, WORKERS)))?,
            token: match found[3] {
                Some(e) => self.variable_names(e, env, "token")?.pop(),
                None => None,
            },
            admin,
            transfer,
            span: e.span,
        })
    }

    /// `grade("model", "… {response} …", url: "https://host/v1", token: "NAME")`
    pub(super) fn grade(
        &mut self,
        r: &ast::Reward,
        (params, result): (Vec<(String, Elem)>, Elem),
        callee: &Name,
        args: &[Arg],
    ) -> Option<Reward> {
        let options = [
            "timeout",
            "otherwise",
            "workers",
            "token",
            "headers",
            "pattern",
            "temperature",
            "range",
            "system",
            "max_tokens",
            "body",
            "proxy",
            "thoughts",
        ];
        let slots: Vec<_> = ["model", "prompt", "url"].map(required).into_iter().chain(options.map(label)).collect();
        let found = self.arguments(callee, args, &slots)?;
        let env = &mut Env::of(0);
        let judge = Judge {
            model: self.text_of(found[0]?, env, "model")?,
            prompt: self.text_of(found[1]?, env, "prompt")?,
            pattern: match found[8] {
                Some(e) => Some(self.score_pattern(e, env)?),
                None => None,
            },
            temperature: match found[9] {
                Some(e) => Some(self.real(e, env, "temperature", (0.0, 2.0))?),
                None => None,
            },
            range: match found[10] {
                Some(e) => Some(self.score_range(e, result, env)?),
                None => None,
            },
            system: match found[11] {
                Some(e) => Some(self.text_of(e, env, "system")?),
                None => None,
            },
            body: self.judge_body(found[12], found[13], env)?,
            proxy: match found[14] {
                Some(e) => Some(self.proxy(e, env)?),
                None => None,
            },
        };
        let messages = || judge.system.iter().chain([&judge.prompt]);
        if let Some((unseen, _)) =
            params.iter().find(|(name, _)| !messages().any(|text| text.contains(&format!("{{{name}}}"))))
        {
            let d =
                Diagnostic::error(Code::RewardSignature, found[1]?.span, format!("the judge never sees `{unseen}`"));
            return self.fail(d.help(format!("write `{{{unseen}}}` where it belongs in the prompt")));
        }
        let url = self.text_of(found[2]?, env, "url")?;
        let source = self.http_source((url, found[2]?.span), found[7], Some(judge))?;
        let mut reward = self.reward_of(r, (params, result), source, "token", &found[3..7])?;
        reward.timeout.get_or_insert(300.0);
        if let Some(e) = found[15] {
            reward.options.thoughts = Some(self.thoughts(e)?);
        }
        Some(reward)
    }

    /// `max_tokens: 512, body: { reasoning_effort: "low" }`. A body whose keys are not names is written as JSON text.
    fn judge_body(
        &mut self,
        max_tokens: Option<&Expr>,
        body: Option<&Expr>,
        env: &mut Env,
    ) -> Option<Map<String, Json>> {
        let mut fields = Map::new();
        if let Some(e) = body {
            fields = match e.kind {
                ExprKind::Record(_) => self.record_of(e, env, "body")?,
                _ => match serde_json::from_str(&self.text_of(e, env, "body")?) {
                    Ok(fields) => fields,
                    Err(_) => {
                        return self.bad_option(e, "body", "a record such as `{ seed: 1 }`, or a JSON object as text");
                    }
                },
            };
            if let Some((key, help)) = RESERVED_FIELDS.iter().find(|(key, _)| fields.contains_key(*key)) {
                return self.fail(
                    Diagnostic::error(Code::BadOption, e.span, format!("`body` cannot set `{key}`")).help(*help),
                );
            }
        }
        if let Some(e) = max_tokens {
            fields.insert("max_tokens".into(), self.integer(e, env, "max_tokens", (1, TOKENS))?.into());
        }
        Some(fields)
    }

    /// `proxy: "http://proxy:3128"`
    fn proxy(&mut self, e: &Expr, env: &mut Env) -> Option<String> {
        let url = self.text_of(e, env, "proxy")?;
        if url.contains('@') {
            let d =
                Diagnostic::error(Code::BadOption, e.span, "the proxy's credentials would be stored with every run");
            return self.fail(d.help("leave `proxy:` out, and put the URL into the environment variable HTTPS_PROXY"));
        }
        Some(url)
    }

    /// `range: 0..10`
    fn score_range(&mut self, e: &Expr, result: Elem, env: &mut Env) -> Option<(f64, f64)> {
        let ExprKind::Range { lo, hi } = &e.kind else {
            return self.bad_option(e, "range", "the lowest and the highest score, as in `0..10`");
        };
        let mut end = |e: &Option<Box<Expr>>, open: f64| match e {
            Some(e) => self.real(e, env, "range", (f64::MIN, f64::MAX)),
            None => Some(open),
        };
        let lo = end(lo, f64::MIN)?;
        let hi = end(hi, f64::MAX)?;
        if lo >= hi {
            return self.bad_option(e, "range", "a lower score and then a higher one");
        }
        if !matches!(result, Elem::Float | Elem::Int) {
            let message = format!("`range` limits a number, and this judge gives `{}`", result.name());
            let d = Diagnostic::error(Code::BadOption, e.span, message);
            return self.fail(d.help("leave it out, or declare `-> float`"));
        }
        Some((lo, hi))
    }

    fn score_pattern(&mut self, e: &Expr, env: &mut Env) -> Option<String> {
        let pattern = self.text_of(e, env, "pattern")?;
        let wrong = match regex::Regex::new(&pattern) {
            Ok(regex) if regex.captures_len() > 1 => return Some(pattern),
            Ok(_) => "has no capture group",
            Err(_) => "is not a valid regular expression",
        };
        let d = Diagnostic::error(Code::BadRegex, e.span, format!("`pattern` {wrong}"));
        self.fail(d.help("its first group is the result, as in `\"Total: ([0-9]+)\"`"))
    }

    pub(super) fn http_source(
        &mut self,
        (url, span): (String, Span),
        headers: Option<&Expr>,
        judge: Option<Judge>,
    ) -> Option<RewardSource> {
        self.check_url(&url, span, Code::RewardSignature)?;
        let headers = match headers {
            Some(e) => self.headers(e)?,
            None => vec![],
        };
        Some(RewardSource::Http { url, span, headers, judge: judge.map(Box::new) })
    }

    fn check_url(&mut self, text: &str, span: Span, code: Code) -> Option<()> {
        let Some(help) = crate::graph::url_mistake(text) else {
            return Some(());
        };
        let d = Diagnostic::error(code, span, format!("`{text}` is not a URL"));
        self.fail(d.help(help))
    }

    /// `["X-Api-Key: $JUDGE_KEY"]`. No message repeats a value.
    fn headers(&mut self, e: &Expr) -> Option<Vec<(String, String)>> {
        let help = "as in `headers: [\"X-Api-Key: $JUDGE_KEY\"]`, where `$JUDGE_KEY` is an environment variable";
        let mut headers = vec![];
        for (i, line) in self.texts_of(e, &mut Env::of(0), "headers")?.iter().enumerate() {
            let (name, value) = line.split_once(':').unwrap_or_default();
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
            let is_secret = SECRET_HEADERS.iter().any(|word| name.to_lowercase().contains(word));
            let wrong = if !is_name || !value.chars().all(|c| c == ' ' || c.is_ascii_graphic()) {
                format!("header {} is not `Name: value` in one line of ASCII", i + 1)
            } else if is_secret && header_variables(value).next().is_none() {
                format!("the value of `{name}` would be stored with every run")
            } else {
                headers.push((name.into(), value.trim().into()));
                continue;
            };
            return self.fail(Diagnostic::error(Code::BadOption, e.span, wrong).help(help));
        }
        Some(headers)
    }
}
