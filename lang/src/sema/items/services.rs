//! External services: rewards and judges behind URLs, and inference engines.

use serde_json::{Map, Value as Json};

use crate::ast::{self, Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, Engine, EngineKind, Judge, Reward, RewardSource, Transfer, header_variables};
use crate::sema::exprs::args::{MAX_TOKENS, MAX_WORKERS, label, required};
use crate::sema::{Env, Sema};
use crate::source::Span;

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
    /// The branch that constant conditions choose, as in `if fast then sglang(server) else vllm(server)`.
    pub(crate) fn chosen_engine<'e>(&mut self, expr: &'e Expr, env: &mut Env) -> Option<&'e Expr> {
        let ExprKind::If { cond, then, otherwise } = &expr.kind else { return Some(expr) };
        let branch = if self.bool_of(cond, env, "engine")? { then } else { otherwise };
        self.chosen_engine(branch, env)
    }

    /// Lowers `vllm(server, timeout: 600)`.
    pub(crate) fn engine(&mut self, expr: &Expr, env: &mut Env) -> Option<Engine> {
        let expr = self.chosen_engine(expr, env)?;
        let kind = match &expr.kind {
            ExprKind::Call { callee, .. } if callee.text == "vllm" => EngineKind::Vllm,
            ExprKind::Call { callee, .. } if callee.text == "sglang" => EngineKind::Sglang,
            ExprKind::Bad => return None,
            _ => return self.bad_option(expr, "engine", "`vllm(server)` or `sglang(server)`"),
        };
        let (callee, args) = self.call_parts(expr)?;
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
        let [url_arg, timeout_arg, workers_arg, token_arg, transfer_or_admin] =
            self.fixed_arguments(callee, args, &slots)?;

        let url = self.texts_of(url_arg?, env, "url")?.join(" ");
        if url.trim().is_empty() {
            return self.bad_option(url_arg?, "url", "the URL of a server, or a list of them");
        }
        for url in Engine::split_urls(&url) {
            self.check_url(&url, url_arg?.span, Code::BadOption)?;
        }

        let (admin, transfer) = match (kind, transfer_or_admin) {
            (_, None) => (None, Transfer::Disk),
            (EngineKind::Sglang, Some(expr)) => (self.variable_names(expr, env, "admin")?.pop(), Transfer::Disk),
            (EngineKind::Vllm, Some(expr)) => match &*self.text_of(expr, env, "transfer")? {
                "disk" => (None, Transfer::Disk),
                "nccl" => (None, Transfer::Nccl),
                _ => return self.bad_option(expr, "transfer", "\"disk\" or \"nccl\""),
            },
        };

        Some(Engine {
            kind,
            url,
            timeout: match timeout_arg {
                Some(expr) => self.real(expr, env, "timeout", (1e-3, 1e9))?,
                None => 600.0,
            },
            workers: match workers_arg {
                Some(expr) => self.integer(expr, env, "workers", (1, MAX_WORKERS))?,
                None => 256,
            },
            token: match token_arg {
                Some(expr) => self.variable_names(expr, env, "token")?.pop(),
                None => None,
            },
            admin,
            transfer,
            span: expr.span,
        })
    }

    /// Lowers `grade("model", "… {response} …", url: "https://host/v1", token: "NAME")`.
    pub(super) fn grade(
        &mut self,
        item: &ast::Reward,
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
        let matched = self.arguments(callee, args, &slots)?;
        let option = |name: &str| matched[slots.iter().position(|slot| slot.name == name)?];

        let env = &mut Env::of_program();
        let judge = Judge {
            model: self.text_of(option("model")?, env, "model")?,
            prompt: self.text_of(option("prompt")?, env, "prompt")?,
            pattern: match option("pattern") {
                Some(expr) => Some(self.score_pattern(expr, env)?),
                None => None,
            },
            temperature: match option("temperature") {
                Some(expr) => Some(self.real(expr, env, "temperature", (0.0, 2.0))?),
                None => None,
            },
            range: match option("range") {
                Some(expr) => Some(self.score_range(expr, result, env)?),
                None => None,
            },
            system: match option("system") {
                Some(expr) => Some(self.text_of(expr, env, "system")?),
                None => None,
            },
            body: self.judge_body(option("max_tokens"), option("body"), env)?,
            proxy: match option("proxy") {
                Some(expr) => Some(self.proxy(expr, env)?),
                None => None,
            },
        };

        let has_placeholder = |name: &str| {
            let placeholder = format!("{{{name}}}");
            judge.system.iter().chain([&judge.prompt]).any(|text| text.contains(&placeholder))
        };
        if let Some((unseen, _)) = params.iter().find(|(name, _)| !has_placeholder(name)) {
            let error = Diagnostic::error(
                Code::RewardSignature,
                option("prompt")?.span,
                format!("the judge never sees `{unseen}`"),
            );
            return self.fail(error.help(format!("write `{{{unseen}}}` where it belongs in the prompt")));
        }

        let url = self.text_of(option("url")?, env, "url")?;
        let source = self.http_source((url, option("url")?.span), option("headers"), Some(judge))?;
        let mut reward = self.reward_with_common_options(item, (params, result), source, "token", option)?;
        reward.timeout.get_or_insert(300.0);
        if let Some(expr) = option("thoughts") {
            reward.options.thoughts = Some(self.thoughts(expr)?);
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
        if let Some(expr) = body {
            fields = match expr.kind {
                ExprKind::Record(_) => self.record_of(expr, env, "body")?,
                _ => match serde_json::from_str(&self.text_of(expr, env, "body")?) {
                    Ok(fields) => fields,
                    Err(_) => {
                        return self.bad_option(
                            expr,
                            "body",
                            "a record such as `{ seed: 1 }`, or a JSON object as text",
                        );
                    }
                },
            };
            if let Some((key, help)) = RESERVED_FIELDS.iter().find(|(key, _)| fields.contains_key(*key)) {
                return self.fail(
                    Diagnostic::error(Code::BadOption, expr.span, format!("`body` cannot set `{key}`")).help(*help),
                );
            }
        }

        if let Some(expr) = max_tokens {
            fields.insert("max_tokens".into(), self.integer(expr, env, "max_tokens", (1, MAX_TOKENS))?.into());
        }
        Some(fields)
    }

    /// Lowers `proxy: "http://proxy:3128"`.
    fn proxy(&mut self, expr: &Expr, env: &mut Env) -> Option<String> {
        let url = self.text_of(expr, env, "proxy")?;
        if url.contains('@') {
            let error =
                Diagnostic::error(Code::BadOption, expr.span, "the proxy's credentials would be stored with every run");
            return self
                .fail(error.help("leave `proxy:` out, and put the URL into the environment variable HTTPS_PROXY"));
        }
        Some(url)
    }

    /// Lowers `range: 0..10`.
    fn score_range(&mut self, expr: &Expr, result: Elem, env: &mut Env) -> Option<(f64, f64)> {
        let ExprKind::Range { lo, hi } = &expr.kind else {
            return self.bad_option(expr, "range", "the lowest and the highest score, as in `0..10`");
        };
        let mut bound = |expr: &Option<Box<Expr>>, default: f64| match expr {
            Some(expr) => self.real(expr, env, "range", (f64::MIN, f64::MAX)),
            None => Some(default),
        };
        let lo = bound(lo, f64::MIN)?;
        let hi = bound(hi, f64::MAX)?;

        if lo >= hi {
            return self.bad_option(expr, "range", "a lower score and then a higher one");
        }
        if !matches!(result, Elem::Float | Elem::Int) {
            let message = format!("`range` limits a number, and this judge gives `{}`", result.name());
            let error = Diagnostic::error(Code::BadOption, expr.span, message);
            return self.fail(error.help("leave it out, or declare `-> float`"));
        }
        Some((lo, hi))
    }

    fn score_pattern(&mut self, expr: &Expr, env: &mut Env) -> Option<String> {
        let pattern = self.text_of(expr, env, "pattern")?;
        let problem = match regex::Regex::new(&pattern) {
            Ok(regex) if regex.captures_len() > 1 => return Some(pattern),
            Ok(_) => "has no capture group",
            Err(_) => "is not a valid regular expression",
        };
        let error = Diagnostic::error(Code::BadRegex, expr.span, format!("`pattern` {problem}"));
        self.fail(error.help("its first group is the result, as in `\"Total: ([0-9]+)\"`"))
    }

    pub(crate) fn http_source(
        &mut self,
        (url, span): (String, Span),
        headers: Option<&Expr>,
        judge: Option<Judge>,
    ) -> Option<RewardSource> {
        self.check_url(&url, span, Code::RewardSignature)?;
        let headers = match headers {
            Some(expr) => self.headers(expr)?,
            None => vec![],
        };
        Some(RewardSource::Http { url, span, headers, judge: judge.map(Box::new) })
    }

    fn check_url(&mut self, text: &str, span: Span, code: Code) -> Option<()> {
        let Some(help) = crate::graph::url_mistake(text) else {
            return Some(());
        };
        let error = Diagnostic::error(code, span, format!("`{text}` is not a URL"));
        self.fail(error.help(help))
    }

    /// Lowers `headers: ["X-Api-Key: $JUDGE_KEY"]`. Error messages never quote a value, since it may be a secret.
    fn headers(&mut self, expr: &Expr) -> Option<Vec<(String, String)>> {
        let help = "as in `headers: [\"X-Api-Key: $JUDGE_KEY\"]`, where `$JUDGE_KEY` is an environment variable";
        let mut headers = vec![];
        for (i, line) in self.texts_of(expr, &mut Env::of_program(), "headers")?.iter().enumerate() {
            let (name, value) = line.split_once(':').unwrap_or_default();
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
            let is_secret = SECRET_HEADERS.iter().any(|word| name.to_lowercase().contains(word));
            let problem = if !is_name || !value.chars().all(|c| c == ' ' || c.is_ascii_graphic()) {
                format!("header {} is not `Name: value` in one line of ASCII", i + 1)
            } else if is_secret && header_variables(value).next().is_none() {
                format!("the value of `{name}` would be stored with every run")
            } else {
                headers.push((name.into(), value.trim().into()));
                continue;
            };
            return self.fail(Diagnostic::error(Code::BadOption, expr.span, problem).help(help));
        }
        Some(headers)
    }
}
