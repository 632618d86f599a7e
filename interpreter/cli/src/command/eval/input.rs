//! Parser of `--let`: an input's name, axes and value.

use rlhf_driver::{Error, Result};
use rlhf_lang::expression::InputValue;
use serde_json::Value;

/// Parses `name[A, B]=VALUE`, where VALUE is JSON, `@file.json`, or else literal text.
pub fn parse(text: &str) -> Result<InputValue> {
    let example = "as in `--let 'lp[B,T]=[[0.1, 0.2], [0.3]]'` or `--let eps=0.2`";
    let usage_error = |problem: &str| Error::usage(format!("`--let {text}`: {problem}"), example);

    let (head, value) = text.split_once('=').ok_or_else(|| usage_error("`=` is missing"))?;
    let name = head.split('[').next().unwrap_or(head).trim();
    InputValue::new(head, read(value.trim(), name)?).map_err(|problem| usage_error(&problem))
}

fn read(value: &str, name: &str) -> Result<Value> {
    if let Some(path) = value.strip_prefix('@') {
        let text = std::fs::read_to_string(path).map_err(|e| {
            Error::usage(
                format!("`{path}`, the value of `{name}`, cannot be read: {e}"),
                "the path is relative to the working directory",
            )
        })?;
        return serde_json::from_str(&text).map_err(|e| {
            Error::usage(
                format!("`{path}`, the value of `{name}`, is not JSON: {e}"),
                "numbers in nested lists, such as [[0.1, 0.2], [0.3]]",
            )
        });
    }

    match serde_json::from_str(value) {
        Ok(value) => Ok(value),
        // A malformed list is an error; a bare word is text.
        Err(e) if value.starts_with(['[', '{', '"']) => Err(Error::usage(
            format!("the value of `{name}` is not JSON: {e}"),
            "numbers in nested lists, such as [[0.1, 0.2], [0.3]]",
        )),
        Err(_) => Ok(Value::String(value.into())),
    }
}

#[cfg(test)]
mod tests {
    use rlhf_lang::graph::Elem;

    use super::*;

    fn axes(text: &str) -> Vec<(String, Option<usize>)> {
        parse(text).expect("it is well formed").input.axes
    }

    #[test]
    fn parse_makes_a_ragged_axis_of_uneven_lists() {
        assert_eq!(axes("lp[B, T]=[[1, 2], [3]]"), [("B".into(), Some(2)), ("T".into(), None)]);
        assert_eq!(axes("x[B]=[1, 2]"), [("B".into(), Some(2))]);
        assert_eq!(axes("eps=0.2"), []);
    }

    #[test]
    fn parse_infers_the_element_type() {
        let elem = |text| parse(text).expect("it is well formed").input.elem;
        assert_eq!(elem("x=0.5"), Elem::Float);
        assert_eq!(elem("x[B]=[true, false]"), Elem::Bool);
        assert_eq!(elem("x=the answer is 4"), Elem::Text);
        assert_eq!(elem("x[B]=[null, \"4\"]"), Elem::Text);
    }

    #[test]
    fn parse_refuses_malformed_inputs() {
        for text in ["x", "x[B=1", "1x=2", "x=[1]", "x[B]=1", "x[B]=[1, \"a\"]", "x[B]=[1,", "x=@no-such-file.json"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
