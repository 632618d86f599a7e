//! The `Example:` lines above functions: their form, the expressions to evaluate, and the comparison of values.
//!
//! A line reads ``Example: with `r[G] = [1, 0]`, `centred(r, G)` is `[0.5, -0.5]`.`` A schedule's example gives its values
//! ``in iterations 1 to 4 of 4``. The caller evaluates the expressions, since that needs libtorch.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::{InputValue, compile_in_program};
use crate::compile::Request;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Graph};
use crate::source::{FileId, Source, Span};
use crate::syntax::ast::{Comment, ItemKind};

const MARKER: &str = "Example:";
const FORM: &str = "write it as in: Example: with `r[G] = [1, 0]`, `centred(r, G)` is `[0.5, -0.5]`.";

/// Maximum number of lines of one example.
const MAX_LINES: usize = 16;

/// A stated value of an expression.
#[derive(Clone, Debug)]
pub struct Example {
    /// The name of the function that the example documents.
    pub function: String,
    pub expression: String,
    pub inputs: Vec<InputValue>,
    iterations: Option<Iterations>,
    expected: Value,
    expression_span: Span,
    expected_span: Span,
}

/// `in iterations 1 to 4 of 10`
#[derive(Clone, Debug)]
struct Iterations {
    shown: RangeInclusive<u32>,
    total: u32,
}

/// Reads the examples in the comments above each function. A malformed example gives a diagnostic if it contains a call
/// of its function; otherwise it is taken for prose and skipped.
pub fn examples(id: FileId, source: &Source) -> Vec<Result<Example, Box<Diagnostic>>> {
    // A marker in lower case, or in the middle of a line, is found too, so that it gets a hint.
    let has_marker = |text: &str| text.contains(MARKER) || text.contains("example:");
    if !has_marker(&source.text) {
        return vec![];
    }
    let (file, _) = crate::syntax::parse(id, &source.text);
    let begins_example = |comment: &Comment| has_marker(&comment.text);
    let comments_before = |offset: u32| file.comments.partition_point(|comment| comment.span.lo < offset);

    let mut examples = vec![];
    let mut first = 0;
    for item in &file.items {
        if let ItemKind::Fn(function) = &item.kind {
            let above = file.comments.get(first..comments_before(item.span.lo)).unwrap_or_default();
            let paragraphs = above.chunk_by(|_, next| !begins_example(next)).filter(|lines| begins_example(&lines[0]));
            examples.extend(paragraphs.filter_map(|lines| read(&function.name.text, lines, source)));
        }
        first = comments_before(item.span.hi);
    }
    examples
}

impl Example {
    /// Compiles the expression within its own text, whose params have their defaults. A schedule gives one graph per iteration.
    pub fn compile(
        &self,
        source: &Source,
        load: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Vec<(Graph, ExprRef)>, Box<Diagnostic>> {
        let program = Request { name: &source.name, text: &source.text, overrides: &[], load };
        let mut compiled = compile_in_program(&self.expression, &program, &[], &self.inputs)
            .map_err(|(_, errors)| self.not_evaluated(&errors))?;
        // The params' values are already folded into the expressions. Drop their list, which may hold secrets.
        compiled.graph.params.clear();

        let Iterations { shown, total } = self.iterations.clone().unwrap_or(Iterations { shown: 1..=1, total: 1 });
        let in_iteration = |iteration: u32| (compiled.in_iteration(iteration.into(), total.into()), compiled.value);
        Ok(shown.map(in_iteration).collect())
    }

    /// The warning, if the values of the graphs of [`Example::compile`] are not the stated ones.
    pub fn mismatch(&self, values: &[Value]) -> Option<Diagnostic> {
        let actual = if self.iterations.is_some() { Value::from(values) } else { values.first()?.clone() };
        let numbers = elements(&self.expected).into_iter().filter_map(Value::as_f64);
        if agrees(&actual, &self.expected, numbers.map(f64::abs).fold(0.0, f64::max)) {
            return None;
        }

        let message =
            format!("`{}` is `{}`, and its example expects `{}`", self.expression, show(&actual), show(&self.expected));
        let help = format!(
            "correct `{}` or the example; numbers need three decimals, and params have their defaults",
            self.function
        );
        Some(Diagnostic::warning(Code::FailedExample, self.expected_span, message).here("expected").help(help))
    }

    /// The warning for an expression that has errors.
    pub fn not_evaluated(&self, errors: &[Diagnostic]) -> Diagnostic {
        let reasons = Vec::from_iter(errors.iter().map(|error| error.message.as_str())).join("; ");
        let message = format!("the example of `{}` cannot be evaluated: {reasons}", self.function);
        let help = match errors.first() {
            Some(error) if error.code == Code::MissingParam => "give the param as an input: with `name = value`",
            error => error.and_then(|error| error.help.as_deref()).unwrap_or(FORM),
        };
        Diagnostic::warning(Code::FailedExample, self.expression_span, message).help(help)
    }
}

/// Reads the example that begins with the first of these comment lines. An example can span lines, so they are appended
/// one by one until the text parses. Returns `None` for prose.
fn read(function: &str, lines: &[Comment], source: &Source) -> Option<Result<Example, Box<Diagnostic>>> {
    let start = lines[0].span;
    let mut text = String::new();
    for line in lines.iter().take(MAX_LINES) {
        // Spaces replace line breaks and comment markers, so that offsets stay those of the file.
        let words = source.slice(line.span).trim_start_matches('/');
        text += &" ".repeat((line.span.hi - start.lo) as usize - words.len() - text.len());
        text += words;

        if let Some(example) = parse(function, &text, start) {
            return Some(example.map_err(|reason| {
                let message = format!("the example of `{function}` cannot be read: {reason}");
                Diagnostic::warning(Code::FailedExample, start, message).help(FORM).into()
            }));
        }
    }

    let message = format!("this example of `{function}` is read as prose, and is not evaluated");
    text.contains(&format!("{function}("))
        .then(|| Err(Diagnostic::hint(Code::FailedExample, start, message).help(FORM).into()))
}

/// Parses a text that begins at `start`. `None` if it lacks the form of an example.
fn parse(function: &str, text: &str, start: Span) -> Option<Result<Example, String>> {
    // Splitting at backticks puts prose at even indices and code at odd ones.
    let parts = Vec::from_iter(text.split('`'));
    let span_of = |index: usize| {
        let lo = start.lo as usize + parts[..index].iter().map(|part| part.len() + 1).sum::<usize>();
        Span::new(start.file, lo, lo + parts[index].len())
    };
    let [opening @ .., expression, verb, expected, ending] = &parts[..] else { return None };

    let mut words = opening.iter().step_by(2).flat_map(|prose| prose.split([' ', '\t', ',']));
    let has_only_inputs = words.all(|word| matches!(word, "" | MARKER | "with" | "With" | "and"));
    let has_unclosed_backtick = opening.len().is_multiple_of(2);
    let ends_sentence = ending.trim().is_empty() || ending.starts_with('.');
    if has_unclosed_backtick || !has_only_inputs || !ends_sentence {
        return None;
    }

    let iterations = match Vec::from_iter(verb.split_whitespace())[..] {
        ["is"] => None,
        ["in", "iterations", first, "to", last, "of", total, "is"] => {
            Some(Iterations { shown: first.parse().ok()?..=last.parse().ok()?, total: total.parse().ok()? })
        }
        _ => return None,
    };
    let expected: Value = serde_json::from_str(expected).ok()?;
    if let Some(count) = iterations.as_ref().map(|iterations| iterations.shown.clone().count())
        && expected.as_array().map(Vec::len) != Some(count)
    {
        return Some(Err(format!("it needs a list of {count} values, one per iteration")));
    }

    let inputs: Result<_, _> = opening.iter().skip(1).step_by(2).map(|code| input(code)).collect();
    Some(inputs.map(|inputs| Example {
        function: function.into(),
        expression: expression.to_string(),
        inputs,
        iterations,
        expected,
        expression_span: span_of(opening.len()),
        expected_span: span_of(opening.len() + 2),
    }))
}

/// Parses `r[B, G] = [[1, 0]]`.
fn input(text: &str) -> Result<InputValue, String> {
    let (head, value) = text.split_once('=').ok_or_else(|| format!("`{text}` has no `=`"))?;
    let value = serde_json::from_str(value).map_err(|_| format!("`{}` is not JSON", value.trim()))?;

    // As in a program, whole numbers serve both as `int` and as `float`.
    let mut given = InputValue::new(head, value)?;
    if elements(&given.value).into_iter().all(Value::is_i64) {
        given.input.elem = Elem::Int;
    }
    Ok(given)
}

/// The innermost elements of nested lists.
fn elements(value: &Value) -> Vec<&Value> {
    value.as_array().map_or_else(|| vec![value], |items| items.iter().flat_map(elements).collect())
}

/// Whether two values have one shape, and equal elements up to rounding. `largest` is the largest expected magnitude.
fn agrees(actual: &Value, expected: &Value, largest: f64) -> bool {
    if let (Value::Array(actual), Value::Array(expected)) = (actual, expected) {
        return actual.len() == expected.len() && actual.iter().zip(expected).all(|(a, b)| agrees(a, b, largest));
    }
    let Some((actual, expected)) = actual.as_f64().zip(expected.as_f64()) else { return actual == expected };

    // Numbers must agree to three decimals. That would accept any tiny value, such as a wrong learning rate, so the
    // tolerance is also at most 5 % of the largest expected number.
    let tolerance = if largest == 0.0 { 1e-9 } else { (0.05 * largest).min(1e-3) };
    (actual - expected).abs() <= tolerance + 1e-9 * expected.abs()
}

/// A value as an example would state it.
fn show(value: &Value) -> String {
    match (value, value.as_f64()) {
        (Value::Array(items), _) => format!("[{}]", Vec::from_iter(items.iter().map(show)).join(", ")),
        (_, Some(0.0)) => "0".into(),
        (_, Some(number)) if (1e-2..1e15).contains(&number.abs()) => ((number * 1e4).round() / 1e4).to_string(),
        (_, Some(number)) => format!("{number:.3e}").replace(".000e", "e"),
        _ => value.to_string(),
    }
}
