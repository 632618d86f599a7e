//! Params: types, ranges, defaults and the values given for a run.

use crate::ast::{self, ExprKind, ItemKind, TypeKind};
use crate::diag::{Code, Diagnostic, Label};
use crate::graph::{Const, Param};
use crate::overrides::Override;
use crate::sema::{Def, Env, PROGRAM, Sema, UsedItem};
use crate::source::Span;
use crate::spelling::nearest;

/// The inclusive ends of a range, and its span.
type Limits = ((Option<f64>, Option<f64>), Span);

/// The type of a param's values.
enum Domain<'t> {
    Int,
    Float,
    Bool,
    Text,
    /// Several texts, whose value is their JSON.
    TextList,
    Secret,
    Enum(&'t [(String, Span)]),
}

impl Sema<'_> {
    /// Reads every `param` of the program, in order; a default may use the params above it.
    pub(crate) fn params(&mut self) {
        self.record_replacements();
        self.each_mixed_task(Sema::record_replacements);
        if self.modules.settings.is_some() {
            return self.shared_params();
        }
        let file = self.modules[PROGRAM].file.clone();
        for item in &file.items {
            if let ItemKind::Param(declared) = &item.kind {
                let index = self.add_param(declared, item.doc.clone().unwrap_or_default());
                self.define(PROGRAM, &declared.name, Def::Param(index));
            }
        }
    }

    /// Adds the overrides of a run. A later one of the same name wins.
    pub(crate) fn add_overrides(&mut self, overrides: &[(String, String)]) {
        for (name, value) in overrides {
            self.overrides.retain(|earlier| earlier.name != *name);
            self.overrides.push(Override::new(name, value, &mut self.sources));
        }
    }

    pub(crate) fn override_of(&self, name: &str) -> Option<&Override> {
        self.overrides.iter().find(|given| given.name == name)
    }

    /// The value that the run gives for a name.
    pub(crate) fn override_value(&self, name: &str) -> Option<&str> {
        Some(&self.override_of(name)?.value)
    }

    /// Fails with an error about the value of `name`, which points at its override if it has one.
    pub(crate) fn refuse_override<T>(&mut self, name: &str, mut error: Diagnostic) -> Option<T> {
        if let Some(given) = self.override_of(name) {
            error.labels.insert(0, Label { span: given.value_span(), text: String::new() });
        }
        self.fail(error)
    }

    /// Evaluates a param, and returns its index in the graph.
    pub(super) fn add_param(&mut self, declared: &ast::Param, doc: String) -> usize {
        let given = self.override_value(&declared.name.text).map(String::from);
        let value = self.param(declared, given.as_deref());
        let index = self.graph.params.len();
        if value.is_none() {
            self.unset_params.insert(index);
        }

        let slice = |s: Span| self.sources.get(s.file).slice(s).to_string();
        self.graph.params.push(Param {
            name: self.param_name(&declared.name.text),
            ty: slice(declared.ty.span),
            range: declared.range.as_ref().map(|r| slice(r.span)),
            doc,
            default: declared.default.as_ref().map(|d| slice(d.span)),
            value: value.unwrap_or(Const::Text(String::new())),
            overridden: given.is_some(),
            span: declared.name.span,
        });
        index
    }

    /// Records an override that no `param` declares, so that runs store, compare and sweep it like any other.
    pub(crate) fn record_override(&mut self, name: &ast::Name, kind: &str, doc: String) {
        let recorded_name = self.param_name(&name.text);
        let is_new = self.graph.params.iter().all(|param| param.name != recorded_name);
        if !is_new {
            return;
        }
        let Some(value) = self.override_value(&name.text).map(String::from) else { return };
        self.used.insert(UsedItem::Param(self.graph.params.len()));
        self.graph.params.push(Param {
            name: recorded_name,
            ty: kind.into(),
            range: None,
            doc,
            default: None,
            value: Const::Text(value),
            overridden: true,
            span: name.span,
        });
    }

    /// Whether an option's value comes to 0, which disables the option. A literal 0 is left to the option's own check.
    pub(crate) fn is_switched_off(&mut self, expr: &ast::Expr) -> bool {
        !matches!(expr.kind, ExprKind::Number { .. })
            && self.expr(expr, &mut Env::of_program()).and_then(|x| self.as_const(x)) == Some(Const::Int(0))
    }

    pub(crate) fn names_param(&self, expr: &ast::Expr) -> bool {
        let ExprKind::Name(name) = &expr.kind else { return false };
        matches!(self.modules.item(name, self.modules.module_of(expr.span)), Some(Def::Param(_) | Def::Setting))
    }

    /// Whether an expression is the shared setting `steps`, and not a param that the program declares by itself.
    pub(crate) fn names_steps_setting(&self, expr: &ast::Expr) -> bool {
        let ExprKind::Name(name) = &expr.kind else { return false };
        name == "steps" && matches!(self.modules.item(name, self.modules.module_of(expr.span)), Some(Def::Setting))
    }

    /// The value of a param: the override `given`, or else the default.
    pub(super) fn param(&mut self, declared: &ast::Param, given: Option<&str>) -> Option<Const> {
        let domain = self.domain(&declared.ty)?;
        let range = match &declared.range {
            Some(r) => Some((self.bounds(r)?, r.span)),
            None => None,
        };

        // An overridden default is still checked, except for shared params: their default and range may come from
        // different files.
        let is_checked = given.is_none() || self.modules.settings.is_none();
        let default = match &declared.default {
            Some(expr) if is_checked => Some(self.param_default(declared, expr, &domain, &range)),
            _ => None,
        };
        if let Some(text) = given {
            return self.parse_override(declared, text, &domain, &range);
        }
        match default {
            Some(value) => value,
            None => self.fail(
                Diagnostic::error(
                    Code::MissingParam,
                    declared.name.span,
                    format!("`{}` has no default and needs a value", declared.name.text),
                )
                .help(format!("give it on the command line: `{}=…`", declared.name.text)),
            ),
        }
    }

    fn domain<'t>(&mut self, ty: &'t ast::Type) -> Option<Domain<'t>> {
        match &ty.kind {
            TypeKind::Name(name) if name == "secret" && ty.axes.is_some() => self.no_param_type("secret[…]", ty.span),
            TypeKind::Enum(cases) => Some(Domain::Enum(cases)),
            TypeKind::Name(n) => match n.as_str() {
                "int" => Some(Domain::Int),
                "float" => Some(Domain::Float),
                "bool" => Some(Domain::Bool),
                "text" | "public" | "path" | "checkpoint" => Some(Domain::Text),
                "secret" => Some(Domain::Secret),
                _ => self.no_param_type(n, ty.span),
            },
            TypeKind::List(n) if n == "text" => Some(Domain::TextList),
            TypeKind::List(n) => self.no_param_type(&format!("{n}[]"), ty.span),
        }
    }

    fn no_param_type<T>(&mut self, name: &str, span: Span) -> Option<T> {
        self.fail(
            Diagnostic::error(Code::WrongType, span, format!("no parameter has type `{name}`")).help(
                "types are `int`, `float`, `bool`, `text`, `text[]`, `secret`, `public`, `path`, `checkpoint` and enums such as `\"a\" | \"b\"`",
            ),
        )
    }

    fn bounds(&mut self, range: &ast::Expr) -> Option<(Option<f64>, Option<f64>)> {
        let ExprKind::Range { lo, hi } = &range.kind else {
            return self.fail(
                Diagnostic::error(Code::BadOption, range.span, "a range is expected after `in`")
                    .help("as in `in 0..1` or `in 1..`"),
            );
        };

        let mut env = Env::of_program();
        let mut bound = |expr: &Option<Box<ast::Expr>>| match expr {
            Some(expr) => self.real(expr, &mut env, "in", (f64::NEG_INFINITY, f64::INFINITY)).map(Some),
            None => Some(None),
        };
        Some((bound(lo)?, bound(hi)?))
    }

    fn param_default(
        &mut self,
        declared: &ast::Param,
        expr: &ast::Expr,
        domain: &Domain,
        range: &Option<Limits>,
    ) -> Option<Const> {
        // A run hides a secret in its stored copy of the program by searching for the value. It would not find the
        // parts of a default such as `"ab" + "cd"`.
        if matches!(domain, Domain::Secret) && !matches!(expr.kind, ExprKind::Text(_)) {
            let message = format!("`{}` is a secret, so its default must be a single string", declared.name.text);
            let help = "leave out the default, and give the value with the run";
            return self.fail(Diagnostic::error(Code::BadValue, expr.span, message).help(help));
        }

        let mut env = Env::of_program();
        if matches!(domain, Domain::TextList) {
            return Some(text_list(self.texts_of(expr, &mut env, &declared.name.text)?));
        }

        let value = self.constant_of(expr, &mut env, &declared.name.text)?;
        let value = match (domain, value) {
            (Domain::Int, v @ Const::Int(_)) | (Domain::Bool, v @ Const::Bool(_)) => v,
            (Domain::Float, Const::Int(i)) => Const::Float(i as f64),
            (Domain::Float, v @ Const::Float(_)) => v,
            (Domain::Text | Domain::Secret, v @ Const::Text(_)) => v,
            (Domain::Enum(cases), Const::Text(t)) => {
                if !cases.iter().any(|(c, _)| *c == t) {
                    return self.not_a_case(&declared.name.text, &t, cases, Some(expr.span));
                }
                Const::Text(t)
            }
            (domain, _) => {
                let text = self.quote(expr.span);
                let expected = describe_domain(domain);
                return self.fail(Diagnostic::error(
                    Code::BadValue,
                    expr.span,
                    format!("`{}` is {expected}, and its default {text} is not", declared.name.text),
                ));
            }
        };
        self.check_range(declared, value, range, Some(expr.span))
    }

    fn parse_override(
        &mut self,
        declared: &ast::Param,
        text: &str,
        domain: &Domain,
        range: &Option<Limits>,
    ) -> Option<Const> {
        let name = &declared.name.text;
        let text = if text == "none" && self.can_be_switched_off(name) { "" } else { text };
        let value = match domain {
            Domain::TextList if text == "[]" || text.starts_with("[\"") || text.starts_with("['") => {
                serde_json::from_str(text).ok().map(text_list)
            }
            // A shell passes `\n` on as two characters.
            Domain::TextList => Some(text_list(vec![text.replace("\\n", "\n")])),
            Domain::Int => text.parse().ok().map(Const::Int),
            Domain::Float => text.parse().ok().filter(|f: &f64| f.is_finite()).map(Const::Float),
            Domain::Bool => text.parse().ok().map(Const::Bool),
            Domain::Text | Domain::Secret => Some(Const::Text(text.into())),
            Domain::Enum(cases) => {
                if !cases.iter().any(|(c, _)| c == text) {
                    return self.not_a_case(name, text, cases, None);
                }
                Some(Const::Text(text.into()))
            }
        };

        match value {
            Some(value) => self.check_range(declared, value, range, None),
            None => {
                let expected = describe_domain(domain);
                let error =
                    Diagnostic::error(Code::BadValue, declared.name.span, format!("`{name}={text}` is not {expected}"));
                self.refuse_override(name, error.here("declared here"))
            }
        }
    }

    /// Reports a value that is not a case of an enum param. `span` is `None` for an override.
    fn not_a_case<T>(&mut self, name: &str, text: &str, cases: &[(String, Span)], span: Option<Span>) -> Option<T> {
        let list: Vec<String> = cases.iter().map(|(c, _)| format!("\"{c}\"")).collect();
        let message = format!("`{name}` cannot be \"{text}\"");
        let is_override = span.is_none();
        let span = span.or(cases.first().map(|(_, s)| *s)).unwrap_or_default();
        let similar = nearest(text, cases.iter().map(|(c, _)| c.as_str()));
        let help = match similar {
            Some(similar) => format!("one of {}; similar: \"{similar}\"", list.join(", ")),
            None => format!("one of {}", list.join(", ")),
        };
        let error = Diagnostic::error(Code::BadValue, span, message).help(help);
        if is_override { self.refuse_override(name, error) } else { self.fail(error) }
    }

    /// Checks `value` against the param's range. `span` is that of the default, or `None` for an override.
    fn check_range(
        &mut self,
        declared: &ast::Param,
        value: Const,
        range: &Option<Limits>,
        span: Option<Span>,
    ) -> Option<Const> {
        let Some(((lo, hi), range_span)) = range else {
            return Some(value);
        };
        let number = match value {
            Const::Int(i) => i as f64,
            Const::Float(f) => f,
            _ => {
                return self.fail(Diagnostic::error(
                    Code::BadOption,
                    *range_span,
                    format!("`{}` is not a number and has no range", declared.name.text),
                ));
            }
        };
        if lo.is_none_or(|lo| number >= lo) && hi.is_none_or(|hi| number <= hi) {
            return Some(value);
        }

        let range = self.quote(*range_span);
        let shown = match value {
            Const::Int(i) => i.to_string(),
            _ => number.to_string(),
        };
        let message = format!("`{}={shown}` is outside {range}", declared.name.text);
        match span {
            Some(span) => self.fail(Diagnostic::error(Code::BadValue, span, message).label(*range_span, "the range")),
            None => {
                let error = Diagnostic::error(Code::BadValue, *range_span, message).here("declared here");
                self.refuse_override(&declared.name.text, error)
            }
        }
    }
}

/// The value of a `text[]` param. Empty texts are left out, so `stop=` is the empty list.
fn text_list(mut texts: Vec<String>) -> Const {
    texts.retain(|text| !text.is_empty());
    Const::Text(serde_json::json!(texts).to_string())
}

fn describe_domain(domain: &Domain) -> &'static str {
    match domain {
        Domain::Int => "a whole number",
        Domain::Float => "a number",
        Domain::TextList => "a text, or a list such as `[\"a\", \"b\"]`",
        Domain::Bool => "`true` or `false`",
        Domain::Text | Domain::Secret | Domain::Enum(_) => "text",
    }
}
