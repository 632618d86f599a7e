//! Parser of `--let`: an input's name, axes and value.

use rlhf_driver::{Error, Result};
use rlhf_lang::compile::Input;
use rlhf_lang::graph::Elem;
use serde_json::Value;

/// An input with its value.
#[derive(Clone, Debug)]
pub struct InputValue {
    /// Name, axes and element type.
    pub input: Input,
    /// The value as nested lists.
    pub value: Value,
}

impl InputValue {
    /// Parses `name[A, B]=VALUE`, where VALUE is JSON, `@file.json`, or else literal text.
    pub fn parse(text: &str) -> Result<InputValue> {
        let example = "as in `--let 'lp[B,T]=[[0.1, 0.2], [0.3]]'` or `--let eps=0.2`";
        let wrong = |what: &str| Error::usage(format!("`--let {text}`: {what}"), example);
        let (head, value) = text.split_once('=').ok_or_else(|| wrong("`=` is missing"))?;
        let (name, axes) = match head.split_once('[') {
            None => (head.trim(), vec![]),
            Some((name, axes)) => {
                let axes = axes.trim_end().strip_suffix(']').ok_or_else(|| wrong("`]` is missing"))?;
                (name.trim(), axes.split(',').map(str::trim).collect())
            }
        };
        for word in std::iter::once(&name).chain(&axes) {
            if !crate::words::is_name(word) {
                return Err(wrong(&format!("`{word}` is not a name")));
            }
        }
        let value = read(value.trim(), name)?;
        let mut lengths = vec![None; axes.len()];
        let mut elem = None;
        measure(&value, &axes, 0, &mut lengths, &mut elem).map_err(|what| wrong(&format!("`{name}` {what}")))?;
        // An axis without a length has no list: every outer list is empty.
        let lengths = lengths.into_iter().map(|length| length.unwrap_or(Some(0)));
        let axes = axes.into_iter().map(String::from).zip(lengths).collect();
        Ok(InputValue { input: Input { name: name.into(), axes, elem: elem.unwrap_or(Elem::Float) }, value })
    }
}

/// Length of the lists on an axis; `None` if they differ.
type Length = Option<usize>;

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

/// Infers the list lengths at every depth and the element type.
fn measure(
    value: &Value,
    axes: &[&str],
    depth: usize,
    lengths: &mut [Option<Length>],
    elem: &mut Option<Elem>,
) -> Result<(), String> {
    if depth == axes.len() {
        let found = match value {
            Value::Number(_) => Some(Elem::Float),
            Value::Bool(_) => Some(Elem::Bool),
            Value::String(_) => Some(Elem::Text),
            // `null` fits both numbers and text.
            Value::Null => None,
            Value::Array(_) => {
                let named = axes.len();
                return Err(format!("has more nested lists than its {named} named axes"));
            }
            Value::Object(_) => return Err("contains an object".into()),
        };
        if found.is_some_and(|found| *elem.get_or_insert(found) != found) {
            return Err("mixes numbers, text and booleans".into());
        }
        return Ok(());
    }
    let Value::Array(items) = value else {
        return Err(format!("has no list for its axis `{}`", axes[depth]));
    };
    let length = lengths[depth].get_or_insert(Some(items.len()));
    length.take_if(|n| *n != items.len());
    items.iter().try_for_each(|item| measure(item, axes, depth + 1, lengths, elem))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axes(text: &str) -> Vec<(String, Option<usize>)> {
        InputValue::parse(text).expect("it is well formed").input.axes
    }

    #[test]
    fn lists_of_different_lengths_make_a_ragged_axis() {
        assert_eq!(axes("lp[B, T]=[[1, 2], [3]]"), [("B".into(), Some(2)), ("T".into(), None)]);
        assert_eq!(axes("x[B]=[1, 2]"), [("B".into(), Some(2))]);
        assert_eq!(axes("eps=0.2"), []);
    }

    #[test]
    fn elements_are_numbers_booleans_or_text() {
        let elem = |text| InputValue::parse(text).expect("it is well formed").input.elem;
        assert_eq!(elem("x=0.5"), Elem::Float);
        assert_eq!(elem("x[B]=[true, false]"), Elem::Bool);
        assert_eq!(elem("x=the answer is 4"), Elem::Text);
        assert_eq!(elem("x[B]=[null, \"4\"]"), Elem::Text);
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        for text in ["x", "x[B=1", "1x=2", "x=[1]", "x[B]=1", "x[B]=[1, \"a\"]", "x[B]=[1,", "x=@no-such-file.json"] {
            assert!(InputValue::parse(text).is_err(), "{text}");
        }
    }
}
