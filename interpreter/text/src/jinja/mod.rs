//! Jinja as `transformers` runs it: minijinja, adapted to behave like Python's jinja2.
//!
//! `tests/reference/jinja.py` runs the same expressions in jinja2.

mod clock;
mod conditions;
mod data;
mod filters;
mod limits;
mod methods;
mod python;

use std::sync::LazyLock;

use minijinja::value::Value;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Output, State};
use regex::{Captures, Regex};

pub use clock::local_time;
pub(crate) use data::{data, of_json};
pub(crate) use limits::render;

type JinjaResult<T> = std::result::Result<T, Error>;

/// An environment with the settings, functions and filters that chat templates are written for. Its clock stands at `time`.
pub(crate) fn environment(time: i64) -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_trim_blocks(true);
    environment.set_lstrip_blocks(true);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_formatter(|out: &mut Output, _: &State, value: &Value| {
        limits::count(value)?;
        out.write_str(&python::text(value)).map_err(Error::from)
    });
    environment.set_unknown_method_callback(methods::call);

    minijinja_contrib::add_to_environment(&mut environment);
    limits::add(&mut environment);
    conditions::add(&mut environment);
    filters::add(&mut environment);
    environment.add_function("raise_exception", |message: String| -> JinjaResult<Value> { Err(invalid(message)) });
    environment.add_function("strftime_now", move |format: String| clock::at(time, &format));
    environment
}

/// Rewrites a template's source for [`environment`]: `x[::-1]` becomes a method call, since minijinja panics on an empty `x`.
pub(crate) fn rewritten(source: &str) -> String {
    static TAG: LazyLock<Regex> = LazyLock::new(|| crate::pattern(r"(?s)\{[{%].*?[%}]\}"));
    static BACKWARDS: LazyLock<Regex> = LazyLock::new(|| crate::pattern(r"\[\s*::\s*-\s*1\s*\]"));
    let method = format!(".{}()", methods::REVERSED);
    let rewrite = |tag: &Captures| BACKWARDS.replace_all(&tag[0], &method).into_owned();
    limits::with_counting(&TAG.replace_all(source, rewrite))
}

fn invalid(message: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidOperation, message)
}
