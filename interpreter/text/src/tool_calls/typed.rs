//! Coerces the arguments of tool calls to the types of the tool's JSON schema.

use serde_json::{Map, Number, Value as Json};

use super::{ParsedCall, ToolCall};
use crate::{as_text, big_integers, python_literal};

/// The order in which the types of a union are tried, which is vLLM's.
const TYPES: [&str; 7] = ["null", "integer", "number", "boolean", "object", "array", "string"];
/// Integers below 2^53 are exact in f64.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// The key that marks a schema of [`unchecked`].
const UNCHECKED: &str = "x-rlhf-unchecked";

/// An argument as the model wrote it.
pub(super) enum Argument<'t> {
    /// JSON or a Python literal.
    Value(Json),
    /// Unquoted text: only the schema tells a string from a number.
    Unquoted(&'t str),
}

/// Marks the schemas of `tools` so that calls are not validated, for a caller that does so itself. The schemas then
/// serve only to choose the type of an unquoted value.
pub fn unchecked(tools: &[Json]) -> Vec<Json> {
    let mut tools = tools.to_vec();
    for parameters in tools.iter_mut().filter_map(|tool| tool.pointer_mut("/function/parameters")?.as_object_mut()) {
        parameters.insert(UNCHECKED.into(), true.into());
    }
    tools
}

/// The schema of a tool's arguments.
pub(super) fn schema_of<'s>(tools: &'s [Json], name: &str) -> Option<&'s Json> {
    let mut functions = tools.iter().map(|tool| &tool["function"]);
    Some(&functions.find(|function| function["name"] == name)?["parameters"])
}

/// A call with typed arguments. An unknown tool or argument is left to the environment, which answers with its own error.
pub(super) fn call(tools: &[Json], name: &str, written: Vec<(String, Argument)>, id: Option<&str>) -> ParsedCall {
    let parameters = schema_of(tools, name).unwrap_or(&Json::Null);
    let mut arguments = Map::new();
    for (key, argument) in written {
        let schema = &parameters["properties"][&key];
        if parameters[UNCHECKED] == true {
            let value = match argument {
                Argument::Value(value) => value,
                Argument::Unquoted(text) => {
                    coerce_text(text, schema).or_else(|| coerce_text(text, &Json::Null)).unwrap_or_default()
                }
            };
            arguments.insert(key, value);
            continue;
        }

        let is_required =
            parameters["required"].as_array().is_some_and(|entries| entries.contains(&key.as_str().into()));
        let (typed, text) = match &argument {
            Argument::Value(value) => (coerce_value(value, schema), as_text::text(value).unwrap_or("null".into())),
            Argument::Unquoted(text) => (coerce_text(text, schema), text.to_string()),
        };
        // An optional argument may always be null: the schema of Python's `n: int = None` names only `integer`.
        let typed = typed.or_else(|| (is_null(&text) && !is_required).then_some(Json::Null));
        let Some(typed) = typed else {
            let shown: String = text.chars().take(60).collect();
            let expected = Vec::from_iter(alternatives(schema).into_iter().map(|(kind, schema)| {
                match schema["items"]["type"].as_str() {
                    Some(items) if kind == "array" => format!("array of {items}"),
                    _ => kind.into(),
                }
            }));
            return Err(format!(
                "The argument {key} of {name} must be of type {}, not `{shown}`.",
                expected.join(" or ")
            ));
        };

        if let Some(listed) = schema["enum"].as_array().filter(|entries| !typed.is_null() && !entries.contains(&typed))
        {
            return Err(format!("The argument {key} of {name} must be one of {}.", Json::from(&listed[..])));
        }
        if arguments.insert(key.clone(), typed).is_some() {
            return Err(format!("The argument {key} of {name} is given twice."));
        }
    }
    Ok(ToolCall { name: name.into(), arguments, id: id.map(Into::into) })
}

/// The types that a schema allows, each with its own schema, in the order of [`TYPES`]. `any` where it names none.
fn alternatives(schema: &Json) -> Vec<(&str, &Json)> {
    let union = schema["anyOf"].as_array().or(schema["oneOf"].as_array());
    let mut types: Vec<(&str, &Json)> = match (union, &schema["type"]) {
        (Some(members), _) => members.iter().flat_map(alternatives).collect(),
        (_, Json::Array(kinds)) => kinds.iter().filter_map(|kind| Some((kind.as_str()?, schema))).collect(),
        (_, kind) => vec![(kind.as_str().filter(|kind| TYPES.contains(kind)).unwrap_or("any"), schema)],
    };
    if schema["nullable"] == true {
        types.push(("null", schema));
    }
    types.sort_by_key(|(kind, _)| TYPES.iter().position(|known| known == kind).unwrap_or(TYPES.len()));
    types
}

/// Keeps a value's type if the schema allows it. Otherwise a scalar is converted via its text: `"20"` is 20.
fn coerce_value(value: &Json, schema: &Json) -> Option<Json> {
    if schema["enum"].as_array().is_some_and(|entries| entries.contains(value)) {
        return Some(value.clone());
    }

    let same_type = alternatives(schema).into_iter().find_map(|(kind, schema)| as_kind(value, kind, schema));
    let is_scalar = !value.is_array() && !value.is_object() || big_integers::digits(value).is_some();
    let converted = || if is_scalar { coerce_text(&as_text::text(value)?, schema) } else { None };
    // A float cannot become a string: 1.10 has lost its last digit.
    same_type.or_else(|| converted().filter(|typed| !(typed.is_string() && value.is_f64())))
}

/// Coerces the items of a value whose JSON type is `kind`; `None` for a value of another type.
fn as_kind(value: &Json, kind: &str, schema: &Json) -> Option<Json> {
    let is_big = big_integers::digits(value).is_some();
    match (kind, value) {
        ("integer" | "number", _) if is_big || value.is_i64() || value.is_u64() => Some(value.clone()),
        ("any", _)
        | ("null", Json::Null)
        | ("number", Json::Number(_))
        | ("boolean", Json::Bool(_))
        | ("string", Json::String(_)) => Some(value.clone()),
        ("array", Json::Array(items))
            if schema["prefixItems"]
                .as_array()
                .is_none_or(|prefix| prefix.len() == items.len() || !schema["items"].is_null()) =>
        {
            let item = |(i, item)| coerce_value(item, schema["prefixItems"].get(i).unwrap_or(&schema["items"]));
            items.iter().enumerate().map(item).collect()
        }
        ("object", Json::Object(fields)) if !is_big => {
            let field = |(key, value): (&String, _)| {
                let schema = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
                Some((key.clone(), coerce_value(value, schema)?))
            };
            fields.iter().map(field).collect::<Option<_>>().map(Json::Object)
        }
        _ => None,
    }
}

/// Parses a text as the first of the schema's types that it fits.
fn coerce_text(text: &str, schema: &Json) -> Option<Json> {
    let word = text.trim();
    let mut listed = schema["enum"].as_array().into_iter().flatten();
    if let Some(entry) = listed.find(|entry| as_text::text(entry).as_deref() == Some(text)) {
        return Some(entry.clone());
    }

    let json = || big_integers::from_json(word).ok();
    let literal = || json().or_else(|| python_literal::literal(word));
    let real = || word.parse().ok().and_then(Number::from_f64);
    alternatives(schema).into_iter().find_map(|(kind, schema)| match kind {
        "null" => is_null(word).then_some(Json::Null),
        "integer" => big_integers::parse(word).or_else(|| match word.split_once('.') {
            Some((whole, zeros)) if zeros.bytes().all(|b| b == b'0') => big_integers::parse(whole),
            _ => real()?
                .as_f64()
                .filter(|x| x.fract() == 0.0 && x.abs() < MAX_EXACT_INTEGER)
                .map(|x| Json::from(x as i64)),
        }),
        "number" => big_integers::parse(word).or_else(|| real().map(Json::Number)),
        "boolean" => match word.to_lowercase().as_str() {
            "true" | "1" => Some(true.into()),
            "false" | "0" => Some(false.into()),
            _ => None,
        },
        "object" | "array" => as_kind(&literal()?, kind, schema),
        "string" => Some(text.into()),
        // Without a type, a value is parsed as JSON or as a Python literal, and is otherwise a string.
        _ => {
            let is_python = word.starts_with(['[', '{']) || ["True", "False", "None"].contains(&word);
            let value = if is_python { literal() } else { json() };
            Some(value.filter(|value| !value.is_string()).unwrap_or_else(|| text.into()))
        }
    })
}

fn is_null(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("null") || text.trim() == "None"
}
