//! An expression's input, with the type that its JSON value gives it.

use serde_json::Value;

use super::Input;
use crate::graph::Elem;

/// An input with its value.
#[derive(Clone, Debug)]
pub struct InputValue {
    /// Name, axes and element type.
    pub input: Input,
    /// The value as nested lists.
    pub value: Value,
}

impl InputValue {
    /// Makes the input that `head` declares: `name` or `name[A, B]`. The error says what does not fit.
    pub fn new(head: &str, value: Value) -> Result<InputValue, String> {
        let (name, axes) = match head.split_once('[') {
            None => (head.trim(), vec![]),
            Some((name, axes)) => {
                let axes = axes.trim_end().strip_suffix(']').ok_or("`]` is missing")?;
                (name.trim(), axes.split(',').map(str::trim).collect())
            }
        };
        if let Some(word) = std::iter::once(&name).chain(&axes).find(|word| !is_name(word)) {
            return Err(format!("`{word}` is not a name"));
        }

        let mut elem = None;
        infer_elem(&value, &axes, 0, &mut elem).map_err(|problem| format!("`{name}` {problem}"))?;
        Ok(InputValue::typed(name, elem.unwrap_or(Elem::Float), &axes, value))
    }

    /// Makes an input whose element type is known. An axis has a length if all of its lists agree.
    pub fn typed(name: &str, elem: Elem, axes: &[impl ToString], value: Value) -> InputValue {
        let mut level = vec![&value];
        let mut sized_axes = vec![];
        for axis in axes {
            let lists = Vec::from_iter(level.iter().filter_map(|list| list.as_array()));
            let length = lists.first().map_or(0, |list| list.len());
            sized_axes.push((axis.to_string(), lists.iter().all(|list| list.len() == length).then_some(length)));
            level = lists.into_iter().flatten().collect();
        }
        InputValue { input: Input { name: name.into(), axes: sized_axes, elem }, value }
    }

    /// The name and the value as a command line would give them to a param. `None` for an input with axes.
    pub(super) fn as_override(&self) -> Option<(String, String)> {
        let text = || self.value.as_str().map_or_else(|| self.value.to_string(), String::from);
        self.input.axes.is_empty().then(|| (self.input.name.clone(), text()))
    }
}

fn is_name(word: &str) -> bool {
    word.starts_with(|c: char| !c.is_numeric()) && word.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// Infers the element type, and checks that there is one level of lists for each axis.
fn infer_elem(value: &Value, axes: &[&str], depth: usize, elem: &mut Option<Elem>) -> Result<(), String> {
    if depth == axes.len() {
        let leaf_elem = match value {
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
        if elem.is_none() {
            *elem = leaf_elem;
        }
        if leaf_elem.is_some() && leaf_elem != *elem {
            return Err("mixes numbers, text and booleans".into());
        }
        return Ok(());
    }

    let Value::Array(items) = value else {
        return Err(format!("has no list for its axis `{}`", axes[depth]));
    };
    items.iter().try_for_each(|item| infer_elem(item, axes, depth + 1, elem))
}
