//! Jinja tests (`x is …`) whose meaning differs in minijinja.

use minijinja::Environment;
use minijinja::value::{Value, ValueKind};

use super::data::is_big_integer;
use super::{methods, python};

pub(super) fn add(environment: &mut Environment) {
    environment.add_test("callable", |v: &Value| v.kind() == ValueKind::Plain);
    // `none` is not iterable; undefined is.
    environment.add_test("iterable", |v: &Value| !v.is_none() && v.try_iter().is_ok());
    environment.add_test("lower", |v: &Value| methods::is_lower(&python::text(v)));
    environment
        .add_test("number", |v: &Value| matches!(v.kind(), ValueKind::Number | ValueKind::Bool) || is_big_integer(v));
    // Anything with a length and items counts, including strings and dicts.
    environment.add_test("sequence", |v: &Value| v.is_undefined() || v.len().is_some());
    environment.add_test("upper", |v: &Value| methods::is_upper(&python::text(v)));
}
