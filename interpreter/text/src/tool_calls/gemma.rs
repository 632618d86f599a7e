//! Gemma 4's tool calls: the syntax of their arguments, and the tokens around their results.
//!
//! Arguments are like JSON, but keys have no quotes, and a string stands between two [`QUOTE`] tokens, without escapes.
//!
//! A string therefore cannot contain that token, and a key without quotes ends at its first colon.

use serde_json::Value as Json;

use super::parse::{Parsed, Parser};
use crate::{Tokenizer, big_integers};

pub(super) const CALL: &str = "<|tool_call>";
pub(super) const CALL_END: &str = "<tool_call|>";
const QUOTE: &str = "<|\"|>";
/// Maximum nesting depth of an argument.
const MAX_DEPTH: usize = 64;

/// The tokens around a tool's result, which the template renders inside the model's turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResultTokens {
    /// The opening token. The model writes it after its calls, so it is also an EOS.
    pub open: u32,
    /// The closing token. The model continues after it, so it is also a header.
    pub close: u32,
}

impl ResultTokens {
    /// The tokens, if both the template and the vocabulary have them.
    pub(crate) fn of(tokenizer: &Tokenizer) -> Option<ResultTokens> {
        let template = tokenizer.template()?;
        let id = |token| tokenizer.id_of(token).filter(|_| template.contains(token));
        Some(ResultTokens { open: id("<|tool_response>")?, close: id("<tool_response|>")? })
    }
}

/// Parses `{key:value,…}` inside `depth` lists and objects.
pub(super) fn fields(parser: &mut Parser, depth: usize) -> Parsed<Vec<(String, Json)>> {
    separated(parser, ["{", "}"], |parser| {
        let key = key(parser)?;
        parser.expect(":")?;
        Ok((key, value(parser, depth + 1)?))
    })
}

fn value(parser: &mut Parser, depth: usize) -> Parsed<Json> {
    if depth > MAX_DEPTH {
        Err(format!("its arguments are nested more than {MAX_DEPTH} levels deep"))
    } else if parser.peek("{") {
        fields(parser, depth).map(Json::from_iter)
    } else if parser.peek("[") {
        separated(parser, ["[", "]"], |parser| value(parser, depth + 1)).map(Json::Array)
    } else if let Some(text) = string(parser)? {
        Ok(text.into())
    } else {
        scalar(parser)
    }
}

/// Parses comma-separated items between two brackets.
fn separated<T>(
    parser: &mut Parser,
    [open, close]: [&str; 2],
    item: impl Fn(&mut Parser) -> Parsed<T>,
) -> Parsed<Vec<T>> {
    parser.expect(open)?;
    let mut items = vec![];
    while !parser.peek(close) {
        items.push(item(parser)?);
        if !parser.eat(",") {
            break;
        }
    }
    parser.expect(close)?;
    Ok(items)
}

/// Parses a string, or else all text before the next colon: templates do not quote even a key with spaces or brackets.
fn key(parser: &mut Parser) -> Parsed<String> {
    if let Some(key) = string(parser)? {
        return Ok(key);
    }

    let rest = parser.rest.trim_start();
    let key = rest.split_once(':').map(|(key, _)| key);
    let key = key.filter(|key| ![QUOTE, CALL, CALL_END].iter().any(|tag| key.contains(tag)));
    let key = key.ok_or("an argument is written name:value")?;
    parser.rest = &rest[key.len()..];
    Ok(key.into())
}

/// Parses a string, if one follows. As in transformers, it may also be a JSON string.
fn string(parser: &mut Parser) -> Parsed<Option<String>> {
    if parser.peek("\"") {
        return Ok(parser.json()?.as_str().map(String::from));
    }
    if !parser.eat(QUOTE) {
        return Ok(None);
    }

    let text;
    (text, parser.rest) = parser.rest.split_once(QUOTE).ok_or("a string is not closed")?;
    Ok(Some(text.into()))
}

/// Parses a number, a boolean or null.
fn scalar(parser: &mut Parser) -> Parsed<Json> {
    let rest = parser.rest.trim_start();
    let end = rest.find(|c: char| !c.is_alphanumeric() && !"+-.".contains(c));
    let word;
    (word, parser.rest) = rest.split_at(end.unwrap_or(rest.len()));

    match word {
        "" => Err("a value is missing".into()),
        // The earlier templates print Python's null.
        "None" => Ok(Json::Null),
        _ => big_integers::from_json(word).map_err(|_| format!("`{word:.20}` is not a number or a quoted string")),
    }
}
