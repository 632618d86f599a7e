//! Declarations of external inputs: datasets, rewards and environments.

use crate::ast::{self, Arg, Expr, ExprKind, Name, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Agent, Column, Const, Data, DataFormat, DataOptions, Elem, PythonOptions, Reward, RewardSource, TextPrompts,
    Thoughts,
};
use crate::source::Span;

use super::args::{ROWS, TOKENS, WORKERS, label, optional, required};
use super::{Env, Sema, nearest};

/// The sources of external rewards.
const REWARDS: [&str; 4] = ["python", "http", "grade", "command"];

/// The maximum number of rows of a `range`.
const NUMBERED: usize = 10_000_000;

impl Sema<'_> {
    /// `jsonl("data/sums.jsonl") { question: text }`
    pub(crate) fn data(&mut self, d: &ast::Data) -> Option<Data> {
        let (callee, args) = self.source_call(&d.source)?;
        let Some(format) = DataFormat::named(&callee.text) else {
            let names: Vec<&str> = DataFormat::all().map(DataFormat::name).collect();
            return self.no_source("data", callee, &names);
        };
        let slots: &[_] = match format {
            DataFormat::Hf => &[required("id"), label("split"), label("config"), label("trl")],
            DataFormat::Xlsx => &[required("path"), label("sheet"), label("trl")],
            DataFormat::Pool => return self.pool(d, callee, args),
            DataFormat::Range => return self.numbered_rows(d, callee, args),
            _ => &[required("path"), label("trl")],
        };
        let mut found = self.arguments(callee, args, slots)?;
        let trl = match found.pop()? {
            Some(e) => Some(self.keyword(e, "trl", [("chat", TextPrompts::Chat), ("plain", TextPrompts::Plain)])?),
            None => None,
        };
        let mut named = |i: usize, what: &str| match found.get(i).copied().flatten() {
            Some(e) => self.text_of(e, &mut Env::of(0), what).map(Some),
            None => Some(None),
        };
        let split = named(1, if format == DataFormat::Xlsx { "sheet" } else { "split" })?;
        let config = named(2, "config")?;
        let path = found[0]?;
        let columns = self.declared_columns(d)?;
        Some(Data {
            name: d.name.text.clone(),
            format,
            path: self.texts_of(path, &mut Env::of(0), "path")?.join(","),
            split,
            config,
            columns,
            pool: None,
            has_python_reward: false,
            options: DataOptions { trl, ..DataOptions::default() },
            span: d.name.span,
            path_span: path.span,
        })
    }

    /// `range(1000)`, `range(1000, 1200) { id: int }`
    fn numbered_rows(&mut self, d: &ast::Data, callee: &Name, args: &[Arg]) -> Option<Data> {
        let found = self.arguments(callee, args, &[required("start"), optional("stop")])?;
        let env = &mut Env::of(0);
        let start = match found[1] {
            Some(_) => self.integer(found[0]?, env, "start", (0, ROWS))?,
            None => 0,
        };
        let stop = self.integer(found[1].or(found[0])?, env, "stop", (start + 1, start + NUMBERED))?;
        let columns = self.declared_columns(d)?;
        let mut numbered = columns.iter().enumerate();
        if let Some((_, column)) = numbered.find(|(i, c)| *i > 0 || c.elem != Elem::Int) {
            let message = "a row of `range` has one `int` column, the row number";
            let d = Diagnostic::error(Code::WrongType, column.span, message);
            return self.fail(d.help("declare it under any name, as in `{ id: int }`, or no column"));
        }
        Some(Data {
            name: d.name.text.clone(),
            format: DataFormat::Range,
            path: format!("{start}..{stop}"),
            split: None,
            config: None,
            columns,
            pool: None,
            has_python_reward: false,
            options: Default::default(),
            span: d.name.span,
            path_span: d.source.span,
        })
    }

    pub(super) fn declared_columns(&mut self, d: &ast::Data) -> Option<Vec<Column>> {
        let mut columns: Vec<Column> = vec![];
        for c in &d.columns {
            if let Some(first) = columns.iter().find(|k| k.name == c.name.text) {
                let first = first.span;
                self.duplicate(&c.name, first);
                continue;
            }
            let elem = self.element(&c.ty)?;
            columns.push(Column {
                name: c.name.text.clone(),
                source: c.from.as_ref().map_or(&c.name.text, |(s, _)| s).clone(),
                elem,
                span: c.name.span,
            });
        }
        Some(columns)
    }

    fn no_source<T>(&mut self, what: &str, callee: &Name, known: &[&str]) -> Option<T> {
        let name = &callee.text;
        let d = Diagnostic::error(Code::UnknownName, callee.span, format!("no {what} source `{name}`"));
        self.fail(match nearest(name, known.iter().copied()) {
            Some(near) => d
                .help(format!("a similar one: `{near}`"))
                .guess(format!("use `{near}`"), vec![(callee.span, near.into())]),
            None => d.help(format!("the sources are `{}`", known.join("`, `"))),
        })
    }

    pub(crate) fn source_call<'e>(&mut self, e: &'e Expr) -> Option<(&'e Name, &'e [Arg])> {
        match &e.kind {
            ExprKind::Call { callee, args, axes } => {
                if let Some(a) = axes.first() {
                    return self.fail(Diagnostic::error(
                        Code::AxisBracket,
                        a.span,
                        format!("`{}` introduces no axis", callee.text),
                    ));
                }
                Some((callee, args))
            }
            ExprKind::Bad => None,
            _ => {
                let text = self.quote(e.span);
                let d = Diagnostic::error(
                    Code::WrongType,
                    e.span,
                    format!("a call is expected here, and {text} is not one"),
                );
                self.fail(match text.as_str() {
                    "`random`" => d.help("add parentheses: `random()`"),
                    _ => d,
                })
            }
        }
    }

    /// The element type of a column or of a reward's argument.
    pub(crate) fn element(&mut self, ty: &ast::Type) -> Option<Elem> {
        let elem = match &ty.kind {
            TypeKind::Name(n) => match n.as_str() {
                "text" => Some(Elem::Text),
                "chat" => Some(Elem::Chat),
                "int" => Some(Elem::Int),
                "float" => Some(Elem::Float),
                "bool" => Some(Elem::Bool),
                "json" => Some(Elem::Json),
                "image" => Some(Elem::Image),
                _ => None,
            },
            TypeKind::List(n) => match n.as_str() {
                "text" => Some(Elem::TextList),
                "int" => Some(Elem::IntList),
                "float" => Some(Elem::FloatList),
                "image" => Some(Elem::ImageList),
                _ => None,
            },
            _ => None,
        };
        if let (Some(elem), None) = (elem, &ty.axes) {
            return Some(elem);
        }
        let text = self.quote(ty.span);
        self.fail(
            Diagnostic::error(Code::WrongType, ty.span, format!("{text} is not an element type")).help(
                "use `text`, `chat`, `int`, `float`, `bool`, `image`, `text[]`, `int[]`, `float[]`, `image[]`, or `json` for any value",
            ),
        )
    }

    /// `reward f(a: text) -> float = python("file.py:fn", timeout: 10, otherwise: 0)`
    pub(crate) fn reward(&mut self, r: &ast::Reward) -> Option<Reward> {
        let mut params = vec![];
        for p in &r.params {
            if let Some(d) = &p.default {
                return self.fail(Diagnostic::error(
                    Code::RewardSignature,
                    d.span,
                    if r.result.is_some() {
                        "a reward's arguments have no defaults"
                    } else {
                        "an environment's arguments have no defaults"
                    },
                ));
            }
            params.push((p.name.text.clone(), self.element(&p.ty)?));
        }
        let is_env = r.result.is_none();
        let result = r.result.as_ref().map_or(Some(Elem::Float), |ty| self.reward_type(ty))?;
        let (callee, args) = self.source_call(&r.source)?;
        let first = match callee.text.as_str() {
            "python" => "path",
            "agent" if is_env && args.iter().any(|arg| arg.label.as_ref().is_some_and(|l| l.text == "command")) => {
                "command"
            }
            "agent" if is_env => "path",
            "openenv" if is_env => "url",
            _ if is_env => {
                return self.no_source("environment", callee, &["python", "openenv", "agent"]);
            }
            "http" => "url",
            "grade" => return self.grade(r, (params, result), callee, args),
            "command" => "command",
            _ => return self.no_source("reward", callee, &REWARDS),
        };
        let secrets = if first == "url" { "token" } else { "env" };
        let mut slots = vec![required(first), label("timeout"), label("otherwise"), label("workers"), label(secrets)];
        slots.extend(is_env.then(|| label("turns")));
        slots.extend((callee.text == "http").then(|| label("headers")));
        let is_python = callee.text == "python";
        let is_agent = callee.text == "agent";
        slots.extend((is_python || is_agent).then(|| label("args")));
        slots.extend(is_env.then(|| label(if is_agent { "tokens" } else { "show" })));
        slots.extend((is_env && is_python).then(|| label("tools")));
        slots.push(label("thoughts"));
        slots.extend(is_agent.then(|| label("roles")));
        slots.extend((is_agent && first == "path").then(|| label("preload")));
        slots.extend((is_python && !is_env).then(|| label("columns")));
        slots.extend((is_env && is_python).then(|| label("reward")));
        let found = self.arguments(callee, args, &slots)?;
        let option = |name: &str| found[slots.iter().position(|slot| slot.name == name)?];
        let at = found[0]?;
        let mut env = Env::of(0);
        let text = self.text_of(at, &mut env, first)?;
        let source = match first {
            "url" => self.http_source((text, at.span), option("headers"), None)?,
            _ => self.local_source(first, text, at.span)?,
        };
        let mut reward = self.reward_of(r, (params, result), source, secrets, &found[1..5])?;
        if let Some(e) = option("args") {
            reward.options.args = Some(self.record_of(e, &mut env, "args")?);
        }
        if is_agent {
            let tokens =
                option("tokens").map_or(Some(None), |e| self.integer(e, &mut env, "tokens", (2, ROWS)).map(Some))?;
            reward.options.agent = Some(Agent { tokens });
        }
        if let Some(e) = option("thoughts") {
            reward.options.thoughts = Some(self.thoughts(e)?);
        }
        for (name, texts) in [
            ("roles", &mut reward.options.roles),
            ("preload", &mut reward.options.preload),
            ("reward", &mut reward.options.rewards),
        ] {
            match option(name) {
                Some(e @ Expr { kind: ExprKind::List(_), .. }) => *texts = self.texts_of(e, &mut env, name)?,
                Some(e) => texts.push(self.text_of(e, &mut env, name)?),
                None => {}
            }
        }
        if let Some(e) = option("columns") {
            reward.options.columns = self.bool_of(e, &mut env, "columns")?;
        }
        if let Some(e) = option("show") {
            reward.options.show = Some(self.text_of(e, &mut env, "show")?);
        }
        if let Some(e) = option("tools") {
            reward.options.tools = Some(self.texts_of(e, &mut env, "tools")?);
        }
        if is_env {
            let Some(e) = option("turns") else {
                let d =
                    Diagnostic::error(Code::WrongArguments, callee.span, format!("`{}` needs `turns:`", r.name.text));
                return self.fail(d.help("as in `turns: 4`: the maximum number of model turns in an episode"));
            };
            reward.turns = Some(self.integer(e, &mut env, "turns", (1, TOKENS))?);
        }
        Some(reward)
    }

    /// `thoughts: separate`
    pub(super) fn thoughts(&mut self, e: &Expr) -> Option<Thoughts> {
        self.keyword(e, "thoughts", [("inline", Thoughts::Inline), ("separate", Thoughts::Separate)])
    }

    /// A reward with the common options: `timeout`, `otherwise`, `workers`, and the option named by `secrets`.
    pub(super) fn reward_of(
        &mut self,
        r: &ast::Reward,
        (params, result): (Vec<(String, Elem)>, Elem),
        source: RewardSource,
        secrets: &str,
        found: &[Option<&Expr>],
    ) -> Option<Reward> {
        let mut env = Env::of(0);
        let timeout = match found[0] {
            Some(e) => Some(self.real(e, &mut env, "timeout", (1e-3, 1e9))?),
            None => None,
        };
        let otherwise = match found[1] {
            Some(e) if result == Elem::Text => Some(Const::Text(self.text_of(e, &mut env, "otherwise")?)),
            Some(e) => Some(Const::Float(self.real(e, &mut env, "otherwise", (f64::MIN, f64::MAX))?)),
            None => None,
        };
        let workers = match found[2] {
            Some(e) => Some(self.integer(e, &mut env, "workers", (1, WORKERS))?),
            None => None,
        };
        let secrets = match found[3] {
            Some(e) => self.variable_names(e, &mut env, secrets)?,
            None => vec![],
        };
        Some(Reward {
            name: r.name.text.clone(),
            params,
            result,
            turns: None,
            source,
            timeout,
            otherwise,
            workers,
            secrets,
            options: PythonOptions::default(),
            span: r.name.span,
        })
    }

    fn reward_type(&mut self, ty: &ast::Type) -> Option<Elem> {
        let result = self.element(ty)?;
        if !matches!(result, Elem::Float | Elem::Int | Elem::Bool | Elem::Text) {
            let text = self.quote(ty.span);
            return self.fail(
                Diagnostic::error(
                    Code::RewardSignature,
                    ty.span,
                    format!("a reward returns a number or text, not {text}"),
                )
                .help("`float`, `int`, `bool` or `text`"),
            );
        }
        Some(result)
    }

    /// `env: ["NAME", …]` or `token: "NAME"`. An invalid name may be the secret itself, so the message does not repeat
    /// it.
    pub(super) fn variable_names(&mut self, e: &ast::Expr, env: &mut Env, what: &str) -> Option<Vec<String>> {
        let names = match what {
            "token" | "admin" => vec![self.text_of(e, env, what)?],
            _ => self.texts_of(e, env, what)?,
        };
        let is_name = |name: &String| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if names.iter().all(is_name) {
            Some(names)
        } else {
            self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    e.span,
                    format!("`{what}` takes the name of an environment variable"),
                )
                .help("such as \"JUDGE_API_KEY\"; the value stays out of the program"),
            )
        }
    }

    pub(super) fn local_source(&mut self, first: &str, text: String, span: Span) -> Option<RewardSource> {
        if first == "command" {
            return Some(RewardSource::Command { command: text, span });
        }
        let (file, function) = self.python_path(&text, span)?;
        Some(RewardSource::Python { file, function, span })
    }

    fn python_path(&mut self, path: &str, span: Span) -> Option<(String, String)> {
        match path.rsplit_once(':') {
            Some((file, function)) if !file.is_empty() && !function.is_empty() => Some((file.into(), function.into())),
            _ => self.fail(
                Diagnostic::error(Code::RewardSignature, span, format!("`{path}` does not name a function")).help(
                    "a file or a module, and a function in it: `\"exact.py:score\"`, `\"trl.rewards:accuracy_reward\"`",
                ),
            ),
        }
    }
}
