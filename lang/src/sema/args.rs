//! Matching of arguments to parameters, and evaluation of constant options.

use serde_json::{Map, Value as Json, json};

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::Const;
use crate::source::Span;

use super::{Env, Sema, nearest};

/// The largest count of iterations, epochs or rows.
pub(crate) const ROWS: usize = 1_000_000_000;
/// The maximum size of a fixed axis other than the rows.
pub(crate) const GROUP: usize = 1_000_000;
/// The maximum number of tokens per response.
pub(crate) const TOKENS: usize = 10_000_000;
/// The maximum number of worker processes per reward.
pub(crate) const WORKERS: usize = 1024;

/// A parameter of a callable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot<'s> {
    pub name: &'s str,
    pub passing: Passing,
}

/// The way in which an argument is passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passing {
    /// Required, by position or label.
    Required,
    /// Optional, by position or label.
    Optional,
    /// Optional, by label only.
    Labelled,
}

pub(crate) fn required(name: &str) -> Slot<'_> {
    Slot { name, passing: Passing::Required }
}

pub(crate) fn optional(name: &str) -> Slot<'_> {
    Slot { name, passing: Passing::Optional }
}

pub(crate) fn label(name: &str) -> Slot<'_> {
    Slot { name, passing: Passing::Labelled }
}

impl Sema<'_> {
    /// The arguments in the order of the slots.
    pub(crate) fn arguments<'e>(
        &mut self,

        callee: &Name,
        args: &'e [Arg],
        slots: &[Slot],
    ) -> Option<Vec<Option<&'e Expr>>> {
        self.arguments_with_code(Code::WrongArguments, callee, args, slots)
    }

    /// The arguments in the order of the slots; a mismatch is reported under `code`.
    pub(crate) fn arguments_with_code<'e>(
        &mut self,
        code: Code,
        callee: &Name,
        args: &'e [Arg],
        slots: &[Slot],
    ) -> Option<Vec<Option<&'e Expr>>> {
        let mut found: Vec<Option<&'e Expr>> = vec![None; slots.len()];
        for arg in args {
            let index = match &arg.label {
                None => found.iter().zip(slots).position(|(f, s)| f.is_none() && s.passing != Passing::Labelled),
                Some(l) => slots.iter().position(|s| s.name == l.text),
            };
            let Some(index) = index else {
                return match &arg.label {
                    Some(l) => self.no_such_label(code, callee, l, &arg.value, slots),
                    None => self.signature(code, callee, args, slots, arg.value.span),
                };
            };
            if found[index].is_some() {
                let name = slots[index].name;
                return self.fail(Diagnostic::error(
                    code,
                    arg.value.span,
                    format!("`{}` is given `{name}` twice", callee.text),
                ));
            }
            found[index] = Some(&arg.value);
        }
        let complete = found.iter().zip(slots).all(|(f, s)| f.is_some() || s.passing != Passing::Required);
        if !complete {
            return self.signature(code, callee, args, slots, callee.span);
        }
        Some(found)
    }

    /// L016: a param or a column that is named like one parameter but passed in the position of another.
    pub(crate) fn misplaced_arguments(&mut self, callee: &Name, args: &[Arg], slots: &[Slot], env: &Env) {
        let name = |i: usize| match args.get(i) {
            Some(Arg { label: None, value: Expr { kind: ExprKind::Name(name), .. }, .. }) => Some(name.as_str()),
            _ => None,
        };
        let is_misplaced = |i: usize, given: &str| {
            let Some(own) = slots.iter().position(|slot| slot.name == given).filter(|own| *own != i) else {
                return false;
            };
            let is_given =
                args.iter().enumerate().any(|(at, arg)| arg.label.as_ref().map_or(at == own, |l| l.text == given));
            let is_swap = name(own) == Some(slots[i].name);
            let is_column = self.datasets().any(|data| data.columns.iter().any(|c| c.name == given));
            self.is_param(given) && (is_swap || !is_given) || is_column && is_swap
        };
        let mut named = (0..args.len()).filter_map(|i| Some((i, name(i)?)));
        if let Some((i, given)) = named.find(|(i, given)| env.module == 0 && is_misplaced(*i, given)) {
            let message =
                format!("`{given}` is passed as `{}`, but `{}` has an argument `{given}`", slots[i].name, callee.text);
            self.report(
                Diagnostic::warning(Code::MisplacedArgument, args[i].value.span, message)
                    .help(format!("name the arguments, as in `{given}: {given}`")),
            );
        }
    }

    fn no_such_label<T>(&mut self, code: Code, callee: &Name, l: &Name, value: &Expr, slots: &[Slot]) -> Option<T> {
        let mut d = Diagnostic::error(code, l.span, format!("`{}` has no argument `{}`", callee.text, l.text));
        if let Some(help) = self.foreign_label_help(callee, l, value) {
            // `dim=T` also has a syntax error about its `=`, whose fix would only lead to this error.
            let whole = l.span.to(value.span);
            let within = |s: Span| s.file == whole.file && whole.lo <= s.lo && s.hi <= whole.hi;
            let known = |d: &Diagnostic| d.code == Code::Syntax && d.span().is_some_and(within);
            self.diagnostics.retain(|d| !known(d));
            return self.fail(d.help(help));
        }
        d = match nearest(&l.text, slots.iter().map(|s| s.name)) {
            Some(near) => d
                .help(format!("a similar one: `{near}:`"))
                .guess(format!("use `{near}`"), vec![(l.span, near.to_string())]),
            None => d.help(format!("it takes {}", list(slots))),
        };
        self.fail(d)
    }

    /// Help for a label that other libraries use and that this language writes differently.
    fn foreign_label_help(&self, callee: &Name, l: &Name, value: &Expr) -> Option<String> {
        let value = self.quote(value.span);
        let value = value.trim_matches('`');
        match (callee.text.as_str(), l.text.as_str()) {
            ("generate", "max_tokens" | "max_new_tokens" | "max_length" | "max_completion_length") => {
                Some(format!("the limit goes on the response axis: `generate(…)[T: ..{value}]`"))
            }
            ("generate", "n" | "group" | "num_return_sequences" | "num_generations" | "num_samples") => Some(format!(
                "the number of responses per prompt is an axis before the token axis: `[G: {value}, T: ..64]`"
            )),
            ("mean" | "sum" | "std" | "var" | "min" | "max", "dim" | "axis") => {
                Some(format!("the axis comes second, without a label: `{}(…, {value})`", callee.text))
            }
            _ => None,
        }
    }

    fn signature<T>(&mut self, code: Code, callee: &Name, args: &[Arg], slots: &[Slot], span: Span) -> Option<T> {
        let given = match args.len() {
            0 => "none is given".to_string(),
            1 => "1 argument is given".to_string(),
            n => format!("{n} arguments are given"),
        };
        let message = format!("`{}` takes {}; {given}", callee.text, list(slots));
        let d = Diagnostic::error(code, span, message);
        let mut by_place = args.iter().filter(|a| a.label.is_none()).count();
        let labelled = |name: &str| {
            let mut labels = args.iter().filter_map(|a| a.label.as_ref());
            labels.any(|l| l.text == name)
        };
        let mut missing = vec![];
        for slot in slots.iter().filter(|s| !labelled(s.name)) {
            if by_place > 0 && slot.passing != Passing::Labelled {
                by_place -= 1;
            } else if slot.passing == Passing::Required {
                missing.push(format!("`{}`", slot.name));
            }
        }
        self.fail(if missing.is_empty() {
            d.help("remove the extra arguments, or pass them by name")
        } else {
            d.help(format!("missing: {}", missing.join(", ")))
        })
    }

    /// An option's value, known before the run.
    pub(crate) fn constant_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<Const> {
        let x = self.expr(e, env)?;
        match self.as_const(x) {
            Some(c) => Some(c),
            None => {
                let text = self.quote(e.span);
                self.fail(
                    Diagnostic::error(
                        Code::BadOption,
                        e.span,
                        format!("`{what}` must be known before the run, but {text} is computed during it"),
                    )
                    .help("use constants, params, or arithmetic on them"),
                )
            }
        }
    }

    fn number_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<f64> {
        match self.constant_of(e, env, what)? {
            Const::Int(i) => Some(i as f64),
            Const::Float(f) => Some(f),
            _ => self.bad_option(e, what, "a number"),
        }
    }

    /// A constant number that satisfies `fits`; `range` describes the valid values.
    pub(crate) fn real_where(
        &mut self,
        e: &Expr,
        env: &mut Env,
        what: &str,
        fits: fn(f64) -> bool,
        range: &str,
    ) -> Option<f64> {
        let v = self.number_of(e, env, what)?;
        if fits(v) {
            return Some(v);
        }
        self.fail(
            Diagnostic::error(Code::BadOption, e.span, format!("`{what}` cannot be {v}"))
                .help(format!("it must be {range}")),
        )
    }

    /// A constant number within `lo..=hi`.
    pub(crate) fn real(&mut self, e: &Expr, env: &mut Env, what: &str, (lo, hi): (f64, f64)) -> Option<f64> {
        let v = self.number_of(e, env, what)?;
        if v >= lo && v <= hi {
            return Some(v);
        }
        let range = match (lo.is_finite(), hi.is_finite()) {
            (true, true) => format!("{lo}..{hi}"),
            (true, false) => format!("{lo}.."),
            _ => format!("..{hi}"),
        };
        self.fail(Diagnostic::error(Code::BadOption, e.span, format!("`{what}: {v}` is outside `{range}`")))
    }

    /// A constant integer within `lo..=hi`.
    pub(crate) fn integer(&mut self, e: &Expr, env: &mut Env, what: &str, (lo, hi): (usize, usize)) -> Option<usize> {
        let v = self.real(e, env, what, (lo as f64, hi as f64))?;
        if v.fract() == 0.0 {
            return Some(v as usize);
        }
        self.bad_option(e, what, "a whole number")
    }

    /// The value that a `bits:` option selects from `known`, or the default if it is absent.
    pub(crate) fn bits<T: Copy + Default>(&mut self, e: Option<&Expr>, known: [(usize, T); 2]) -> Option<T> {
        let Some(e) = e else {
            return Some(T::default());
        };
        let given = self.constant_of(e, &mut Env::of(0), "bits")?.number();
        match known.iter().find(|(bits, _)| given == Some(*bits as f64)) {
            Some((_, chosen)) => Some(*chosen),
            None => self.bad_option(e, "bits", &format!("{} or {}", known[0].0, known[1].0)),
        }
    }

    /// The value of an option that is one of two words.
    pub(crate) fn keyword<T: Copy>(&mut self, e: &Expr, what: &str, known: [(&str, T); 2]) -> Option<T> {
        let is_known = |word: &str| known.iter().any(|(name, _)| *name == word);
        let given = match &e.kind {
            // An item of the program may have the same name.
            ExprKind::Name(name) if is_known(name) => name.clone(),
            _ => self.word(e, what)?,
        };
        match known.iter().find(|(name, _)| *name == given) {
            Some((_, chosen)) => Some(*chosen),
            None => self.fail(
                Diagnostic::error(Code::BadOption, e.span, format!("`{what}` cannot be `{given}`"))
                    .help(format!("it is `{}` or `{}`", known[0].0, known[1].0)),
            ),
        }
    }

    /// A constant text.
    pub(crate) fn text_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<String> {
        match self.constant_of(e, env, what)? {
            Const::Text(t) => Some(t),
            _ => self.bad_option(e, what, "text"),
        }
    }

    /// A constant boolean.
    pub(crate) fn bool_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<bool> {
        match self.constant_of(e, env, what)? {
            Const::Bool(b) => Some(b),
            _ => self.bad_option(e, what, "`true` or `false`"),
        }
    }

    /// A constant text or a list of them.
    pub(crate) fn texts_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<Vec<String>> {
        match &e.kind {
            ExprKind::List(entries) => entries.iter().map(|x| self.text_of(x, env, what)).collect(),
            _ => self.text_of(e, env, what).map(|t| vec![t]),
        }
    }

    /// A record of constants, lists and records.
    pub(crate) fn record_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<Map<String, Json>> {
        let ExprKind::Record(fields) = &e.kind else {
            return self.bad_option(e, what, "names with values, as in `{ level: 2 }`");
        };
        let mut record = Map::new();
        for Arg { label, value, .. } in fields {
            let Some(label) = label else {
                return self.bad_option(value, what, "a name before each value");
            };
            let json = self.json_of(value, env, what)?;
            if record.insert(label.text.clone(), json).is_some() {
                let message = format!("`{what}` has `{}` twice", label.text);
                return self.fail(Diagnostic::error(Code::BadOption, label.span, message).help("keep one"));
            }
        }
        Some(record)
    }

    fn json_of(&mut self, e: &Expr, env: &mut Env, what: &str) -> Option<Json> {
        match &e.kind {
            ExprKind::Record(_) => self.record_of(e, env, what).map(Json::Object),
            ExprKind::List(items) => items.iter().map(|x| self.json_of(x, env, what)).collect(),
            _ => Some(json!(self.constant_of(e, env, what)?)),
        }
    }

    /// Stop strings. An empty one is rejected, since it would end every response at once.
    pub(crate) fn stop_texts(&mut self, e: &Expr, env: &mut Env) -> Option<Vec<String>> {
        let texts = self.texts_of(e, env, "stop")?;
        if texts.iter().any(String::is_empty) {
            return self.fail(
                Diagnostic::error(Code::BadOption, e.span, "`stop` contains an empty string")
                    .help("it would match every response; remove it"),
            );
        }
        Some(texts)
    }

    pub(crate) fn bad_option<T>(&mut self, e: &Expr, what: &str, wants: &str) -> Option<T> {
        let text = self.quote(e.span);
        let message = format!("`{what}` takes {wants}, and {text} is not");
        // A param with a wrong value gives the same message at every use; report it once.
        if self.diagnostics.iter().any(|d| d.message == message) {
            return None;
        }
        let d = Diagnostic::error(Code::BadOption, e.span, message);
        self.fail(match self.given_in(e.span) {
            Some(given) => d.help(format!("this run has {given}")),
            None => d,
        })
    }

    /// The params within a span whose values came from the command line: `` `batch=3` ``.
    fn given_in(&self, span: Span) -> Option<String> {
        let text = self.sources.get(span.file).slice(span);
        let word = |c: char| c.is_alphanumeric() || c == '_';
        let words: Vec<&str> = text.split(|c| !word(c)).collect();
        let params = self.graph.params.iter();
        let given = params.filter(|p| p.overridden && words.contains(&p.name.as_str()));
        let shown = given.map(|p| match &p.value {
            Const::Bool(v) => format!("`{}={v}`", p.name),
            Const::Int(v) => format!("`{}={v}`", p.name),
            Const::Float(v) => format!("`{}={v}`", p.name),
            Const::Text(v) => format!("`{}={v}`", p.name),
        });
        let shown: Vec<String> = shown.collect();
        (!shown.is_empty()).then(|| shown.join(", "))
    }
}

fn list(slots: &[Slot]) -> String {
    if slots.is_empty() {
        return "no arguments".into();
    }
    let names: Vec<String> = slots
        .iter()
        .map(|s| match s.passing {
            Passing::Required => s.name.to_string(),
            Passing::Optional => format!("{}?", s.name),
            Passing::Labelled => format!("{}:", s.name),
        })
        .collect();
    format!("`({})`", names.join(", "))
}
