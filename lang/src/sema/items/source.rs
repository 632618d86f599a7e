//! Declarations of external inputs: datasets, rewards and environments.

use crate::ast::{self, Arg, Expr, ExprKind, Name, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Agent, Column, Const, Data, DataFormat, DataOptions, Elem, PythonOptions, Reward, RewardSource, TextPrompts,
    Thoughts,
};
use crate::sema::exprs::args::{MAX_ROWS, MAX_TOKENS, MAX_WORKERS, label, optional, required};
use crate::sema::{Env, Sema};
use crate::source::Span;
use crate::spelling::nearest;

/// The sources of external rewards.
const REWARDS: [&str; 4] = ["python", "http", "grade", "command"];

/// The maximum number of rows of a `range`.
const MAX_RANGE_ROWS: usize = 10_000_000;

impl Sema<'_> {
    /// Lowers `jsonl("data/sums.jsonl") { question: text }`.
    pub(crate) fn data(&mut self, item: &ast::Data) -> Option<Data> {
        let (callee, args) = self.call_parts(&item.source)?;
        let Some(format) = DataFormat::named(&callee.text) else {
            let names: Vec<&str> = DataFormat::all().map(DataFormat::name).collect();
            return self.unknown_source("data", callee, &names);
        };

        let slots: &[_] = match format {
            DataFormat::Hf => &[required("id"), label("split"), label("config"), label("trl")],
            DataFormat::Xlsx => &[required("path"), label("sheet"), label("trl")],
            DataFormat::Pool => return self.pool(item, callee, args),
            DataFormat::Range => return self.numbered_rows(item, callee, args),
            _ => &[required("path"), label("trl")],
        };
        let mut matched = self.arguments(callee, args, slots)?;
        // `trl:` is the last slot of every format.
        let trl = match matched.pop()? {
            Some(expr) => {
                Some(self.keyword(expr, "trl", [("chat", TextPrompts::Chat), ("plain", TextPrompts::Plain)])?)
            }
            None => None,
        };
        let mut text_option = |i: usize, name: &str| match matched.get(i).copied().flatten() {
            Some(expr) => self.text_of(expr, &mut Env::of_program(), name).map(Some),
            None => Some(None),
        };
        let split = text_option(1, if format == DataFormat::Xlsx { "sheet" } else { "split" })?;
        let config = text_option(2, "config")?;

        let path = matched[0]?;
        let columns = self.declared_columns(item)?;
        Some(Data {
            name: item.name.text.clone(),
            format,
            path: self.texts_of(path, &mut Env::of_program(), "path")?.join(","),
            split,
            config,
            columns,
            pool: None,
            has_python_reward: false,
            options: DataOptions { trl, ..DataOptions::default() },
            span: item.name.span,
            path_span: path.span,
        })
    }

    /// Lowers `range(1000)`, `range(1000, 1200) { id: int }`.
    fn numbered_rows(&mut self, item: &ast::Data, callee: &Name, args: &[Arg]) -> Option<Data> {
        let [start_arg, stop_arg] = self.fixed_arguments(callee, args, &[required("start"), optional("stop")])?;
        let env = &mut Env::of_program();
        let start = match stop_arg {
            Some(_) => self.integer(start_arg?, env, "start", (0, MAX_ROWS))?,
            None => 0,
        };
        let stop = self.integer(stop_arg.or(start_arg)?, env, "stop", (start + 1, start + MAX_RANGE_ROWS))?;

        let columns = self.declared_columns(item)?;
        let mut numbered = columns.iter().enumerate();
        if let Some((_, column)) = numbered.find(|(i, c)| *i > 0 || c.elem != Elem::Int) {
            let message = "a row of `range` has one `int` column, the row number";
            let error = Diagnostic::error(Code::WrongType, column.span, message);
            return self.fail(error.help("declare it under any name, as in `{ id: int }`, or no column"));
        }

        Some(Data {
            name: item.name.text.clone(),
            format: DataFormat::Range,
            path: format!("{start}..{stop}"),
            split: None,
            config: None,
            columns,
            pool: None,
            has_python_reward: false,
            options: Default::default(),
            span: item.name.span,
            path_span: item.source.span,
        })
    }

    pub(super) fn declared_columns(&mut self, item: &ast::Data) -> Option<Vec<Column>> {
        let mut columns: Vec<Column> = vec![];
        for column in &item.columns {
            if let Some(first) = columns.iter().find(|earlier| earlier.name == column.name.text) {
                let first = first.span;
                self.report_duplicate(&column.name, first);
                continue;
            }
            let elem = self.element(&column.ty)?;
            columns.push(Column {
                name: column.name.text.clone(),
                source: column.from.as_ref().map_or(&column.name.text, |(s, _)| s).clone(),
                elem,
                span: column.name.span,
                is_added: self.is_added_column(column),
            });
        }
        Some(columns)
    }

    fn unknown_source<T>(&mut self, kind: &str, callee: &Name, known: &[&str]) -> Option<T> {
        let name = &callee.text;
        let error = Diagnostic::error(Code::UnknownName, callee.span, format!("no {kind} source `{name}`"));
        self.fail(match nearest(name, known.iter().copied()) {
            Some(similar) => error
                .help(format!("a similar one: `{similar}`"))
                .guess(format!("use `{similar}`"), vec![(callee.span, similar.into())]),
            None => error.help(format!("the sources are `{}`", known.join("`, `"))),
        })
    }

    /// The callee and the arguments of an expression that must be a call without an axis bracket.
    pub(crate) fn call_parts<'e>(&mut self, expr: &'e Expr) -> Option<(&'e Name, &'e [Arg])> {
        match &expr.kind {
            ExprKind::Call { callee, args, axes } => {
                if let Some(binder) = axes.first() {
                    return self.fail(Diagnostic::error(
                        Code::AxisBracket,
                        binder.span,
                        format!("`{}` introduces no axis", callee.text),
                    ));
                }
                Some((callee, args))
            }
            ExprKind::Bad => None,
            _ => {
                let text = self.quote(expr.span);
                let error = Diagnostic::error(
                    Code::WrongType,
                    expr.span,
                    format!("a call is expected here, and {text} is not one"),
                );
                self.fail(match text.as_str() {
                    "`random`" => error.help("add parentheses: `random()`"),
                    _ => error,
                })
            }
        }
    }

    /// The element type of a column or of a reward's argument.
    pub(crate) fn element(&mut self, ty: &ast::Type) -> Option<Elem> {
        let elem = match &ty.kind {
            TypeKind::Name(name) => match name.as_str() {
                "text" => Some(Elem::Text),
                "chat" => Some(Elem::Chat),
                "int" => Some(Elem::Int),
                "float" => Some(Elem::Float),
                "bool" => Some(Elem::Bool),
                "json" => Some(Elem::Json),
                "image" => Some(Elem::Image),
                _ => None,
            },
            TypeKind::List(name) => match name.as_str() {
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

    /// Lowers `reward f(a: text) -> float = python("file.py:fn", timeout: 10, otherwise: 0)`. An `env` item is lowered
    /// here too; it is a reward item without a result type.
    pub(crate) fn reward(&mut self, item: &ast::Reward) -> Option<Reward> {
        let mut params = vec![];
        for param in &item.params {
            if let Some(default) = &param.default {
                return self.fail(Diagnostic::error(
                    Code::RewardSignature,
                    default.span,
                    if item.result.is_some() {
                        "a reward's arguments have no defaults"
                    } else {
                        "an environment's arguments have no defaults"
                    },
                ));
            }
            params.push((param.name.text.clone(), self.element(&param.ty)?));
        }
        let is_environment = item.result.is_none();
        let result = item.result.as_ref().map_or(Some(Elem::Float), |ty| self.reward_type(ty))?;

        let (callee, args) = self.call_parts(&item.source)?;
        // The name of the source's first parameter, which says where the code is.
        let source_slot = match callee.text.as_str() {
            "python" => "path",
            "agent"
                if is_environment && args.iter().any(|arg| arg.label.as_ref().is_some_and(|l| l.text == "command")) =>
            {
                "command"
            }
            "agent" if is_environment => "path",
            "openenv" if is_environment => "url",
            _ if is_environment => {
                return self.unknown_source("environment", callee, &["python", "openenv", "agent"]);
            }
            "http" => "url",
            "grade" => return self.grade(item, (params, result), callee, args),
            "command" => "command",
            _ => return self.unknown_source("reward", callee, &REWARDS),
        };

        let secrets_slot = if source_slot == "url" { "token" } else { "env" };
        let is_agent = callee.text == "agent";
        let mut slots =
            vec![required(source_slot), label("timeout"), label("otherwise"), label("workers"), label(secrets_slot)];
        let further_options: &[&str] = match callee.text.as_str() {
            "python" if is_environment => &["turns", "args", "show", "tools", "thoughts", "reward"],
            "python" => &["args", "thoughts", "columns", "messages", "unscored"],
            "agent" if source_slot == "path" => &["turns", "args", "tokens", "thoughts", "roles", "preload"],
            "agent" => &["turns", "args", "tokens", "thoughts", "roles"],
            "openenv" => &["turns", "show", "thoughts"],
            "http" => &["headers", "thoughts", "per"],
            _ => &["thoughts"],
        };
        slots.extend(further_options.iter().copied().map(label));
        let matched = self.arguments(callee, args, &slots)?;
        let option = |name: &str| matched[slots.iter().position(|slot| slot.name == name)?];

        let source_arg = option(source_slot)?;
        let mut env = Env::of_program();
        let text = self.text_of(source_arg, &mut env, source_slot)?;
        let source = match source_slot {
            "url" => self.http_source((text, source_arg.span), option("headers"), None)?,
            _ => self.local_source(source_slot, text, source_arg.span)?,
        };
        let mut reward = self.reward_with_common_options(item, (params, result), source, secrets_slot, option)?;

        if let Some(expr) = option("args") {
            reward.options.args = Some(self.record_of(expr, &mut env, "args")?);
        }
        if is_agent {
            let tokens = match option("tokens") {
                Some(expr) => Some(self.integer(expr, &mut env, "tokens", (2, MAX_ROWS))?),
                None => None,
            };
            reward.options.agent = Some(Agent { tokens });
        }
        if let Some(expr) = option("thoughts") {
            reward.options.thoughts = Some(self.thoughts(expr)?);
        }
        for (name, texts) in [
            ("roles", &mut reward.options.roles),
            ("preload", &mut reward.options.preload),
            ("reward", &mut reward.options.rewards),
        ] {
            match option(name) {
                Some(expr @ Expr { kind: ExprKind::List(_), .. }) => *texts = self.texts_of(expr, &mut env, name)?,
                Some(expr) => texts.push(self.text_of(expr, &mut env, name)?),
                None => {}
            }
        }
        if let Some(expr) = option("columns") {
            reward.options.columns = self.bool_of(expr, &mut env, "columns")?;
        }
        if let Some(expr) = option("per") {
            reward.options.is_per_response = self.keyword(expr, "per", [("batch", false), ("response", true)])?;
        }
        if let Some(expr) = option("messages") {
            reward.options.messages = Some(self.bool_of(expr, &mut env, "messages")?);
        }
        if let Some(expr) = option("unscored") {
            reward.options.unscored = self.bool_of(expr, &mut env, "unscored")?;
        }
        if let Some(expr) = option("show") {
            reward.options.show = Some(self.text_of(expr, &mut env, "show")?);
        }
        if let Some(expr) = option("tools") {
            reward.options.tools = Some(self.texts_of(expr, &mut env, "tools")?);
        }

        if is_environment {
            let Some(expr) = option("turns") else {
                let error = Diagnostic::error(
                    Code::WrongArguments,
                    callee.span,
                    format!("`{}` needs `turns:`", item.name.text),
                );
                return self.fail(error.help("as in `turns: 4`: the maximum number of model turns in an episode"));
            };
            reward.turns = Some(self.integer(expr, &mut env, "turns", (1, MAX_TOKENS))?);
        }
        Some(reward)
    }

    /// Lowers `thoughts: separate`.
    pub(super) fn thoughts(&mut self, expr: &Expr) -> Option<Thoughts> {
        self.keyword(expr, "thoughts", [("inline", Thoughts::Inline), ("separate", Thoughts::Separate)])
    }

    /// A reward with the common options: `timeout`, `otherwise`, `workers`, and the option named by `secrets`.
    pub(super) fn reward_with_common_options<'e>(
        &mut self,
        item: &ast::Reward,
        (params, result): (Vec<(String, Elem)>, Elem),
        source: RewardSource,
        secrets: &str,
        option: impl Fn(&str) -> Option<&'e Expr>,
    ) -> Option<Reward> {
        let mut env = Env::of_program();
        let timeout = match option("timeout") {
            Some(expr) => Some(self.real(expr, &mut env, "timeout", (1e-3, 1e9))?),
            None => None,
        };
        let fails_as_worst = item.result.is_some()
            && result != Elem::Text
            && option("otherwise").is_some_and(|expr| self.is_worst(expr));
        let otherwise = match option("otherwise") {
            Some(_) if fails_as_worst => Some(Const::Float(0.0)),
            Some(expr) if result == Elem::Text => Some(Const::Text(self.text_of(expr, &mut env, "otherwise")?)),
            Some(expr) => Some(Const::Float(self.real(expr, &mut env, "otherwise", (f64::MIN, f64::MAX))?)),
            None => None,
        };
        let workers = match option("workers") {
            Some(expr) => Some(self.integer(expr, &mut env, "workers", (1, MAX_WORKERS))?),
            None => None,
        };
        let secrets = match option(secrets) {
            Some(expr) => self.variable_names(expr, &mut env, secrets)?,
            None => vec![],
        };

        Some(Reward {
            name: item.name.text.clone(),
            params,
            result,
            turns: None,
            source,
            timeout,
            otherwise,
            workers,
            secrets,
            options: PythonOptions { fails_as_worst, ..PythonOptions::default() },
            span: item.name.span,
        })
    }

    /// Whether an option is the keyword `worst`. A param of that name comes first.
    fn is_worst(&self, option: &Expr) -> bool {
        match &option.kind {
            ExprKind::Name(name) => {
                name == "worst" && self.modules.item(name, self.modules.module_of(option.span)).is_none()
            }
            ExprKind::Text(text) => text == "worst",
            _ => false,
        }
    }

    fn reward_type(&mut self, ty: &ast::Type) -> Option<Elem> {
        let result = self.element(ty)?;
        if !matches!(result, Elem::Float | Elem::Int | Elem::Bool | Elem::Text) {
            let message = format!("a reward returns a number or text, not {}", self.quote(ty.span));
            let help = if result.is_json() {
                "a list cannot become an axis; call the reward for each response, with its `index(G)`. `rlhf explain E034` links to a recipe"
            } else {
                "`float`, `int`, `bool` or `text`"
            };
            return self.fail(Diagnostic::error(Code::RewardSignature, ty.span, message).help(help));
        }
        Some(result)
    }

    /// `env: ["NAME", …]` or `token: "NAME"`. An invalid name may be the secret itself, so the message does not repeat
    /// it.
    pub(super) fn variable_names(&mut self, expr: &ast::Expr, env: &mut Env, option: &str) -> Option<Vec<String>> {
        let names = match option {
            "token" | "admin" => vec![self.text_of(expr, env, option)?],
            _ => self.texts_of(expr, env, option)?,
        };
        let is_name = |name: &String| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if names.iter().all(is_name) {
            Some(names)
        } else {
            self.fail(
                Diagnostic::error(
                    Code::BadOption,
                    expr.span,
                    format!("`{option}` takes the name of an environment variable"),
                )
                .help("such as \"JUDGE_API_KEY\"; the value stays out of the program"),
            )
        }
    }

    /// A command line if `source_slot` is `"command"`, and otherwise a Python function.
    pub(crate) fn local_source(&mut self, source_slot: &str, text: String, span: Span) -> Option<RewardSource> {
        if source_slot == "command" {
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
