//! Params: types, ranges, defaults and the values given for a run.

use crate::ast::{self, ExprKind, ItemKind, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Param};
use crate::source::Span;

use super::{Def, Env, Sema, nearest};

/// The inclusive ends of a range, and its span.
type Limits = ((Option<f64>, Option<f64>), Span);

/// The type of a param's values.
enum Domain<'t> {
    Int,
    Float,
    Bool,
    Text,
    Secret,
    Enum(&'t [(String, Span)]),
}

impl Sema<'_> {
    /// Reads every `param` of the program, in order; a default may use the params above it.
    pub(crate) fn params(&mut self) {
        self.replacements();
        if self.settings.module.is_some() {
            return self.shared_params();
        }
        let file = self.modules[0].file.clone();
        for item in &file.items {
            if let ItemKind::Param(p) = &item.kind {
                let index = self.add_param(p, item.doc.clone().unwrap_or_default());
                self.define(0, &p.name, Def::Param(index));
            }
        }
    }

    /// The value that the run gives for a name.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        self.overrides.iter().rfind(|(given, _)| given == name).map(|(_, value)| value.as_str())
    }

    /// Evaluates a param, and returns its index in the graph.
    pub(super) fn add_param(&mut self, p: &ast::Param, doc: String) -> usize {
        let given = self.given(&p.name.text).map(String::from);
        let value = self.param(p, given.as_deref());
        let index = self.graph.params.len();
        if value.is_none() {
            self.unset.insert(index);
        }

        let slice = |s: Span| self.sources.get(s.file).slice(s).to_string();
        self.graph.params.push(Param {
            name: p.name.text.clone(),
            ty: slice(p.ty.span),
            range: p.range.as_ref().map(|r| slice(r.span)),
            doc,
            default: p.default.as_ref().map(|d| slice(d.span)),
            value: value.unwrap_or(Const::Text(String::new())),
            overridden: given.is_some(),
            span: p.name.span,
        });
        index
    }

    /// Records an override that no `param` declares, so that runs store, compare and sweep it like any other.
    pub(super) fn record_override(&mut self, name: &ast::Name, kind: &str, doc: String) {
        let is_new = self.graph.params.iter().all(|param| param.name != name.text);
        let Some(value) = self.given(&name.text).filter(|_| is_new).map(String::from) else { return };
        self.used.insert(('p', self.graph.params.len()));
        self.graph.params.push(Param {
            name: name.text.clone(),
            ty: kind.into(),
            range: None,
            doc,
            default: None,
            value: Const::Text(value),
            overridden: true,
            span: name.span,
        });
    }

    /// Whether an option is given as a param that is 0, with which a run does without it.
    pub(super) fn is_switched_off(&mut self, e: &ast::Expr) -> bool {
        self.names_param(e) && self.constant_of(e, &mut Env::of(0), "") == Some(Const::Int(0))
    }

    pub(super) fn names_param(&self, e: &ast::Expr) -> bool {
        let ExprKind::Name(name) = &e.kind else { return false };
        matches!(self.item(name, self.module_of(e.span)), Some(Def::Param(_) | Def::Setting))
    }

    fn param(&mut self, p: &ast::Param, given: Option<&str>) -> Option<Const> {
        let domain = self.domain(&p.ty)?;
        let range = match &p.range {
            Some(r) => Some((self.bounds(r)?, r.span)),
            None => None,
        };
        // The default is checked even when it is not used, unless it is shared: it may then be another text's, for another range.
        let is_checked = given.is_none() || self.settings.module.is_none();
        let default = p.default.as_ref().filter(|_| is_checked).map(|e| self.param_default(p, e, &domain, &range));
        if let Some(text) = given {
            return self.param_given(p, text, &domain, &range);
        }
        match default {
            Some(value) => value,
            None => self.fail(
                Diagnostic::error(
                    Code::MissingParam,
                    p.name.span,
                    format!("`{}` has no default and needs a value", p.name.text),
                )
                .help(format!("give it on the command line: `{}=…`", p.name.text)),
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
            TypeKind::List(n) => self.no_param_type(&format!("{n}[]"), ty.span),
        }
    }

    fn no_param_type<T>(&mut self, name: &str, span: Span) -> Option<T> {
        self.fail(
            Diagnostic::error(Code::WrongType, span, format!("no parameter has type `{name}`")).help(
                "types are `int`, `float`, `bool`, `text`, `secret`, `public`, `path`, `checkpoint` and enums such as `\"a\" | \"b\"`",
            ),
        )
    }

    fn bounds(&mut self, r: &ast::Expr) -> Option<(Option<f64>, Option<f64>)> {
        let ExprKind::Range { lo, hi } = &r.kind else {
            return self.fail(
                Diagnostic::error(Code::BadOption, r.span, "a range is expected after `in`")
                    .help("as in `in 0..1` or `in 1..`"),
            );
        };
        let mut env = Env::of(0);
        let mut end = |e: &Option<Box<ast::Expr>>| match e {
            Some(e) => self.real(e, &mut env, "in", (f64::NEG_INFINITY, f64::INFINITY)).map(Some),
            None => Some(None),
        };
        Some((end(lo)?, end(hi)?))
    }

    fn param_default(
        &mut self,
        p: &ast::Param,
        e: &ast::Expr,
        domain: &Domain,
        range: &Option<Limits>,
    ) -> Option<Const> {
        // The stored program is sealed by value, so the parts of a computed secret would stay readable.
        if matches!(domain, Domain::Secret) && !matches!(e.kind, ExprKind::Text(_)) {
            let message = format!("`{}` is a secret, so its default must be a single string", p.name.text);
            let help = "leave out the default, and give the value with the run";
            return self.fail(Diagnostic::error(Code::BadValue, e.span, message).help(help));
        }

        let mut env = Env::of(0);
        let value = self.constant_of(e, &mut env, &p.name.text)?;
        let value = match (domain, value) {
            (Domain::Int, v @ Const::Int(_)) | (Domain::Bool, v @ Const::Bool(_)) => v,
            (Domain::Float, Const::Int(i)) => Const::Float(i as f64),
            (Domain::Float, v @ Const::Float(_)) => v,
            (Domain::Text | Domain::Secret, v @ Const::Text(_)) => v,
            (Domain::Enum(cases), Const::Text(t)) => {
                if !cases.iter().any(|(c, _)| *c == t) {
                    return self.not_a_case(&p.name.text, &t, cases, Some(e.span));
                }
                Const::Text(t)
            }
            (domain, _) => {
                let text = self.quote(e.span);
                let wants = wants(domain);
                return self.fail(Diagnostic::error(
                    Code::BadValue,
                    e.span,
                    format!("`{}` is {wants}, and its default {text} is not", p.name.text),
                ));
            }
        };
        self.within(p, value, range, Some(e.span))
    }

    fn param_given(&mut self, p: &ast::Param, text: &str, domain: &Domain, range: &Option<Limits>) -> Option<Const> {
        let name = &p.name.text;
        let value = match domain {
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
            Some(value) => self.within(p, value, range, None),
            None => {
                let wants = wants(domain);
                let mut d = Diagnostic::bare(Code::BadValue, format!("`{name}={text}` is not {wants}"));
                d.labels.push(crate::diag::Label { span: p.name.span, text: "declared here".into() });
                self.refuse_override(name, d)
            }
        }
    }

    fn not_a_case<T>(&mut self, name: &str, text: &str, cases: &[(String, Span)], span: Option<Span>) -> Option<T> {
        let list: Vec<String> = cases.iter().map(|(c, _)| format!("\"{c}\"")).collect();
        let message = format!("`{name}` cannot be \"{text}\"");
        let is_override = span.is_none();
        let span = span.or(cases.first().map(|(_, s)| *s)).unwrap_or_default();
        let near = nearest(text, cases.iter().map(|(c, _)| c.as_str()));
        let help = match near {
            Some(near) => format!("one of {}; similar: \"{near}\"", list.join(", ")),
            None => format!("one of {}", list.join(", ")),
        };
        let error = Diagnostic::error(Code::BadValue, span, message).help(help);
        if is_override { self.refuse_override(name, error) } else { self.fail(error) }
    }

    fn within(&mut self, p: &ast::Param, value: Const, range: &Option<Limits>, span: Option<Span>) -> Option<Const> {
        let Some(((lo, hi), at)) = range else {
            return Some(value);
        };
        let number = match value {
            Const::Int(i) => i as f64,
            Const::Float(f) => f,
            _ => {
                return self.fail(Diagnostic::error(
                    Code::BadOption,
                    *at,
                    format!("`{}` is not a number and has no range", p.name.text),
                ));
            }
        };
        if lo.is_none_or(|lo| number >= lo) && hi.is_none_or(|hi| number <= hi) {
            return Some(value);
        }
        let range = self.quote(*at);
        let shown = match value {
            Const::Int(i) => i.to_string(),
            _ => number.to_string(),
        };
        let message = format!("`{}={shown}` is outside {range}", p.name.text);
        match span {
            Some(span) => self.fail(Diagnostic::error(Code::BadValue, span, message).label(*at, "the range")),
            None => {
                let error = Diagnostic::error(Code::BadValue, *at, message).here("declared here");
                self.refuse_override(&p.name.text, error)
            }
        }
    }
}

fn wants(domain: &Domain) -> &'static str {
    match domain {
        Domain::Int => "a whole number",
        Domain::Float => "a number",
        Domain::Bool => "`true` or `false`",
        Domain::Text | Domain::Secret | Domain::Enum(_) => "text",
    }
}
