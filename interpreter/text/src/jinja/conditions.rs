//! What stands behind `is` and means something else in minijinja.

use minijinja::Environment;
use minijinja::value::{Value, ValueKind};

use super::{methods, python};

pub(super) fn add(environment: &mut Environment) {
    environment.add_test("callable", |v: &Value| v.kind() == ValueKind::Plain);
    // `none` cannot be iterated over; what is undefined can.
    environment.add_test("iterable", |v: &Value| !v.is_none() && v.try_iter().is_ok());
    environment.add_test("lower", |v: &Value| methods::is_lower(&python::text(v)));
    environment.add_test("number", |v: &Value| {
        matches!(v.kind(), ValueKind::Number | ValueKind::Bool)
    });
    // What has a length and items: texts and objects too.
    environment.add_test("sequence", |v: &Value| {
        v.is_undefined() || v.len().is_some()
    });
    environment.add_test("upper", |v: &Value| methods::is_upper(&python::text(v)));
}
