//! Matching of arguments to parameters, and evaluation of constant options.

use serde_json::{Map, Value as Json, json};

use crate::ast::{Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::Const;
use crate::sema::{Env, PROGRAM, Sema};
use crate::source::Span;
use crate::spelling::nearest;

/// The largest count of iterations, epochs or rows.
pub(crate) const MAX_ROWS: usize = 1_000_000_000;
/// The maximum size of a fixed axis other than the rows.
pub(crate) const MAX_GROUP: usize = 1_000_000;
/// The maximum number of tokens per response.
pub(crate) const MAX_TOKENS: usize = 10_000_000;
/// The maximum number of worker processes per reward.
pub(crate) const MAX_WORKERS: usize = 1024;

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
    /// [`Sema::arguments`] for a fixed number of slots, as an array to destructure.
    pub(crate) fn fixed_arguments<'e, const N: usize>(
        &mut self,
        callee: &Name,
        args: &'e [Arg],
        slots: &[Slot; N],
    ) -> Option<[Option<&'e Expr>; N]> {
        let matched = self.arguments(callee, args, slots)?;
        Some(std::array::from_fn(|index| matched[index]))
    }

    /// Matches a call's arguments to `slots`, and returns them in that order. Required arguments are always `Some`.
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
        let mut matched: Vec<Option<&'e Expr>> = vec![None; slots.len()];
        for arg in args {
            let index = match &arg.label {
                None => matched
                    .iter()
                    .zip(slots)
                    .position(|(value, slot)| value.is_none() && slot.passing != Passing::Labelled),
                Some(label) => slots.iter().position(|slot| slot.name == label.text),
            };
            let Some(index) = index else {
                return match &arg.label {
                    Some(label) => self.no_such_label(code, callee, label, &arg.value, slots),
                    None => self.wrong_argument_count(code, callee, args, slots, arg.value.span),
                };
            };

            if matched[index].is_some() {
                let name = slots[index].name;
                return self.fail(Diagnostic::error(
                    code,
                    arg.value.span,
                    format!("`{}` is given `{name}` twice", callee.text),
                ));
            }
            matched[index] = Some(&arg.value);
        }

        let is_complete =
            matched.iter().zip(slots).all(|(value, slot)| value.is_some() || slot.passing != Passing::Required);
        if !is_complete {
            return self.wrong_argument_count(code, callee, args, slots, callee.span);
        }
        Some(matched)
    }

    /// Warns (L016) about a positional argument that is named like another parameter of the callee, as in `f(high,
    /// low)` for `fn f(low, high)`.
    ///
    /// A param of the program is reported if the two arguments are swapped, or if the parameter of its name gets no
    /// argument. A column is reported only if they are swapped.
    pub(crate) fn misplaced_arguments(&mut self, callee: &Name, args: &[Arg], slots: &[Slot], env: &Env) {
        if env.module != PROGRAM {
            return;
        }

        let name_at = |i: usize| match args.get(i) {
            Some(Arg { label: None, value: Expr { kind: ExprKind::Name(name), .. }, .. }) => Some(name.as_str()),
            _ => None,
        };
        let is_misplaced = |i: usize, given: &str| {
            let Some(expected_position) = slots.iter().position(|slot| slot.name == given).filter(|at| *at != i) else {
                return false;
            };
            let is_expected_slot_filled = args
                .iter()
                .enumerate()
                .any(|(position, arg)| arg.label.as_ref().map_or(position == expected_position, |l| l.text == given));
            let is_swap = name_at(expected_position) == Some(slots[i].name);
            let is_column = self.datasets().any(|data| data.columns.iter().any(|c| c.name == given));
            (self.is_param(given) && (is_swap || !is_expected_slot_filled)) || (is_column && is_swap)
        };

        let mut named = (0..args.len()).filter_map(|i| Some((i, name_at(i)?)));
        if let Some((i, given)) = named.find(|(i, given)| is_misplaced(*i, given)) {
            let message =
                format!("`{given}` is passed as `{}`, but `{}` has an argument `{given}`", slots[i].name, callee.text);
            self.report(
                Diagnostic::warning(Code::MisplacedArgument, args[i].value.span, message)
                    .help(format!("name the arguments, as in `{given}: {given}`")),
            );
        }
    }

    fn no_such_label<T>(&mut self, code: Code, callee: &Name, label: &Name, value: &Expr, slots: &[Slot]) -> Option<T> {
        let mut diagnostic =
            Diagnostic::error(code, label.span, format!("`{}` has no argument `{}`", callee.text, label.text));
        if let Some(help) = self.foreign_label_help(callee, label, value) {
            // `dim=T` also has a syntax error about its `=`, whose fix would only lead to this error.
            let argument_span = label.span.to(value.span);
            let is_inside =
                |s: Span| s.file == argument_span.file && argument_span.lo <= s.lo && s.hi <= argument_span.hi;
            let is_superseded =
                |diagnostic: &Diagnostic| diagnostic.code == Code::Syntax && diagnostic.span().is_some_and(is_inside);
            self.diagnostics.retain(|diagnostic| !is_superseded(diagnostic));
            return self.fail(diagnostic.help(help));
        }

        diagnostic = match nearest(&label.text, slots.iter().map(|s| s.name)) {
            Some(similar) => diagnostic
                .help(format!("a similar one: `{similar}:`"))
                .guess(format!("use `{similar}`"), vec![(label.span, similar.to_string())]),
            None => diagnostic.help(format!("it takes {}", show_slots(slots))),
        };
        self.fail(diagnostic)
    }

    /// Help for a label that other libraries or calls have, and that this call lacks or writes differently.
    fn foreign_label_help(&self, callee: &Name, label: &Name, value: &Expr) -> Option<String> {
        let value = self.quote(value.span);
        let value = value.trim_matches('`');
        match (callee.text.as_str(), label.text.as_str()) {
            ("generate", "max_tokens" | "max_new_tokens" | "max_length" | "max_completion_length") => {
                Some(format!("the limit goes on the response axis: `generate(…)[T: ..{value}]`"))
            }
            ("generate", "n" | "group" | "num_return_sequences" | "num_generations" | "num_samples") => Some(format!(
                "the number of responses per prompt is an axis before the token axis: `[G: {value}, T: ..64]`"
            )),
            ("logp" | "entropy" | "score" | "value", "where") => Some(
                "put the condition where the result is read, as in `if … then q else 0`; the model then computes only those responses"
                    .into(),
            ),
            ("logp" | "entropy", "engine") => Some(
                "`engine:` belongs to the model, as in `model teacher = causal(checkpoint, engine: vllm(server))`"
                    .into(),
            ),
            ("mean" | "sum" | "std" | "var" | "min" | "max", "dim" | "axis") => {
                Some(format!("the axis comes second, without a label: `{}(…, {value})`", callee.text))
            }
            _ => None,
        }
    }

    /// Reports a call with too many or too few arguments.
    fn wrong_argument_count<T>(
        &mut self,
        code: Code,
        callee: &Name,
        args: &[Arg],
        slots: &[Slot],
        span: Span,
    ) -> Option<T> {
        let given = match args.len() {
            0 => "none is given".to_string(),
            1 => "1 argument is given".to_string(),
            n => format!("{n} arguments are given"),
        };
        let message = format!("`{}` takes {}; {given}", callee.text, show_slots(slots));
        let error = Diagnostic::error(code, span, message);

        // Find the required slots that are left after the labelled and the positional arguments are assigned.
        let mut positional_count = args.iter().filter(|a| a.label.is_none()).count();
        let is_labelled = |name: &str| {
            let mut labels = args.iter().filter_map(|a| a.label.as_ref());
            labels.any(|l| l.text == name)
        };
        let mut missing = vec![];
        for slot in slots.iter().filter(|s| !is_labelled(s.name)) {
            if positional_count > 0 && slot.passing != Passing::Labelled {
                positional_count -= 1;
            } else if slot.passing == Passing::Required {
                missing.push(format!("`{}`", slot.name));
            }
        }

        self.fail(if missing.is_empty() {
            error.help("remove the extra arguments, or pass them by name")
        } else {
            error.help(format!("missing: {}", missing.join(", ")))
        })
    }

    /// An option's value, known before the run.
    pub(crate) fn constant_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<Const> {
        let x = self.expr(expr, env)?;
        match self.as_const(x) {
            Some(c) => Some(c),
            None => {
                let text = self.quote(expr.span);
                self.fail(
                    Diagnostic::error(
                        Code::BadOption,
                        expr.span,
                        format!("`{option}` must be known before the run, but {text} is computed during it"),
                    )
                    .help("use constants, params, or arithmetic on them"),
                )
            }
        }
    }

    fn number_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<f64> {
        match self.constant_of(expr, env, option)? {
            Const::Int(i) => Some(i as f64),
            Const::Float(f) => Some(f),
            _ => self.bad_option(expr, option, "a number"),
        }
    }

    /// A constant number that satisfies `is_valid`; `range` describes the valid values.
    pub(crate) fn real_where(
        &mut self,
        expr: &Expr,
        env: &mut Env,
        option: &str,
        is_valid: fn(f64) -> bool,
        range: &str,
    ) -> Option<f64> {
        let value = self.number_of(expr, env, option)?;
        if is_valid(value) {
            return Some(value);
        }
        self.fail(
            Diagnostic::error(Code::BadOption, expr.span, format!("`{option}` cannot be {value}"))
                .help(format!("it must be {range}")),
        )
    }

    /// A constant number within `lo..=hi`.
    pub(crate) fn real(&mut self, expr: &Expr, env: &mut Env, option: &str, (lo, hi): (f64, f64)) -> Option<f64> {
        let value = self.number_of(expr, env, option)?;
        if value >= lo && value <= hi {
            return Some(value);
        }

        let range = match (lo.is_finite(), hi.is_finite()) {
            (true, true) => format!("{lo}..{hi}"),
            (true, false) => format!("{lo}.."),
            _ => format!("..{hi}"),
        };
        self.fail(Diagnostic::error(Code::BadOption, expr.span, format!("`{option}: {value}` is outside `{range}`")))
    }

    /// A constant integer within `lo..=hi`.
    pub(crate) fn integer(
        &mut self,
        expr: &Expr,
        env: &mut Env,
        option: &str,
        (lo, hi): (usize, usize),
    ) -> Option<usize> {
        let value = self.real(expr, env, option, (lo as f64, hi as f64))?;
        if value.fract() == 0.0 {
            return Some(value as usize);
        }
        self.bad_option(expr, option, "a whole number")
    }

    /// The value that a `bits:` option selects from `choices`, or the default if it is absent.
    pub(crate) fn bits<T: Copy + Default>(&mut self, expr: Option<&Expr>, choices: [(usize, T); 2]) -> Option<T> {
        let Some(expr) = expr else {
            return Some(T::default());
        };
        let given = self.constant_of(expr, &mut Env::of_program(), "bits")?.number();
        match choices.iter().find(|(bits, _)| given == Some(*bits as f64)) {
            Some((_, chosen)) => Some(*chosen),
            None => self.bad_option(expr, "bits", &format!("{} or {}", choices[0].0, choices[1].0)),
        }
    }

    /// The value of an option that is one of two words.
    pub(crate) fn keyword<T: Copy>(&mut self, expr: &Expr, option: &str, choices: [(&str, T); 2]) -> Option<T> {
        let is_known = |word: &str| choices.iter().any(|(name, _)| *name == word);
        let given = match &expr.kind {
            // The keyword wins, even if an item of the program has the same name.
            ExprKind::Name(name) if is_known(name) => name.clone(),
            _ => self.word(expr, option)?,
        };

        match choices.iter().find(|(name, _)| *name == given) {
            Some((_, chosen)) => Some(*chosen),
            None => self.fail(
                Diagnostic::error(Code::BadOption, expr.span, format!("`{option}` cannot be `{given}`"))
                    .help(format!("it is `{}` or `{}`", choices[0].0, choices[1].0)),
            ),
        }
    }

    /// A constant text.
    pub(crate) fn text_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<String> {
        match self.constant_of(expr, env, option)? {
            Const::Text(t) => Some(t),
            _ => self.bad_option(expr, option, "text"),
        }
    }

    /// A constant boolean.
    pub(crate) fn bool_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<bool> {
        match self.constant_of(expr, env, option)? {
            Const::Bool(b) => Some(b),
            _ => self.bad_option(expr, option, "`true` or `false`"),
        }
    }

    /// A constant text or a list of them.
    pub(crate) fn texts_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<Vec<String>> {
        if let ExprKind::List(entries) = &expr.kind {
            return entries.iter().map(|x| self.text_of(x, env, option)).collect();
        }

        let text = self.text_of(expr, env, option)?;
        let value = Const::Text(text.clone());
        let is_list = !matches!(expr.kind, ExprKind::Text(_))
            && self.graph.params.iter().any(|param| param.ty == "text[]" && param.value == value);
        if is_list { serde_json::from_str(&text).ok() } else { Some(vec![text]) }
    }

    /// A record of constants, lists and records.
    pub(crate) fn record_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<Map<String, Json>> {
        let ExprKind::Record(fields) = &expr.kind else {
            return self.bad_option(expr, option, "names with values, as in `{ level: 2 }`");
        };

        let mut record = Map::new();
        for Arg { label, value, .. } in fields {
            let Some(label) = label else {
                return self.bad_option(value, option, "a name before each value");
            };
            let json = self.json_of(value, env, option)?;
            if record.insert(label.text.clone(), json).is_some() {
                let message = format!("`{option}` has `{}` twice", label.text);
                return self.fail(Diagnostic::error(Code::BadOption, label.span, message).help("keep one"));
            }
        }
        Some(record)
    }

    fn json_of(&mut self, expr: &Expr, env: &mut Env, option: &str) -> Option<Json> {
        match &expr.kind {
            ExprKind::Record(_) => self.record_of(expr, env, option).map(Json::Object),
            ExprKind::List(items) => items.iter().map(|x| self.json_of(x, env, option)).collect(),
            _ => Some(json!(self.constant_of(expr, env, option)?)),
        }
    }

    /// Stop strings. An empty one is rejected, since it would end every response at once.
    pub(crate) fn stop_texts(&mut self, expr: &Expr, env: &mut Env) -> Option<Vec<String>> {
        let texts = self.texts_of(expr, env, "stop")?;
        if texts.iter().any(String::is_empty) {
            return self.fail(
                Diagnostic::error(Code::BadOption, expr.span, "`stop` contains an empty string")
                    .help("it would match every response; remove it"),
            );
        }
        Some(texts)
    }

    /// Reports that the value of an option is not of the `expected` kind.
    pub(crate) fn bad_option<T>(&mut self, expr: &Expr, option: &str, expected: &str) -> Option<T> {
        let text = self.quote(expr.span);
        let message = format!("`{option}` takes {expected}, and {text} is not");
        // A param with a wrong value gives the same message at every use; report it once.
        if self.diagnostics.iter().any(|diagnostic| diagnostic.message == message) {
            return None;
        }

        let diagnostic = Diagnostic::error(Code::BadOption, expr.span, message);
        self.fail(match self.overrides_in(expr.span) {
            Some(given) => diagnostic.help(format!("this run has {given}")),
            None => diagnostic,
        })
    }

    /// The params within a span whose values came from the command line: `` `batch=3` ``.
    fn overrides_in(&self, span: Span) -> Option<String> {
        let text = self.sources.get(span.file).slice(span);
        let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
        let words: Vec<&str> = text.split(|c| !is_word_char(c)).collect();

        let params = self.graph.params.iter();
        let overridden = params.filter(|param| param.overridden && words.contains(&param.name.as_str()));
        let shown = overridden.map(|param| match &param.value {
            Const::Bool(v) => format!("`{}={v}`", param.name),
            Const::Int(v) => format!("`{}={v}`", param.name),
            Const::Float(v) => format!("`{}={v}`", param.name),
            Const::Text(v) => format!("`{}={v}`", param.name),
        });
        let shown: Vec<String> = shown.collect();
        (!shown.is_empty()).then(|| shown.join(", "))
    }
}

/// The parameters as messages show them, such as `(x, axes?, by:)`.
fn show_slots(slots: &[Slot]) -> String {
    if slots.is_empty() {
        return "no arguments".into();
    }
    let names: Vec<String> = slots
        .iter()
        .map(|slot| match slot.passing {
            Passing::Required => slot.name.to_string(),
            Passing::Optional => format!("{}?", slot.name),
            Passing::Labelled => format!("{}:", slot.name),
        })
        .collect();
    format!("`({})`", names.join(", "))
}
