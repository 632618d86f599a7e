//! The tool-call parser. It reads a turn from left to right, so a tag inside an argument is text.
//!
//! An attempt is anything that the model began as a call: either a parsed call, or the error message that the model
//! will be shown.
//!
//! A call inside a reasoning block is never executed. Some inference servers accept one if the block is left unclosed.

use std::sync::LazyLock;

use regex::Regex;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value as Json};

use super::typed::{Argument, call, schema_of};
use super::{CallFormat, ParsedCall, gemma};
use crate::split::thoughts::{self, TurnStart};
use crate::{big_integers, python_literal};

const PYTHON_TAG: &str = "<|python_tag|>";
const DEEPSEEK: SectionTags = SectionTags {
    section: "<｜tool▁calls▁begin｜>",
    call: "<｜tool▁call▁begin｜>",
    separator: "<｜tool▁sep｜>",
    call_end: "<｜tool▁call▁end｜>",
};
const KIMI: SectionTags = SectionTags {
    section: "<|tool_calls_section_begin|>",
    call: "<|tool_call_begin|>",
    separator: "<|tool_call_argument_begin|>",
    call_end: "<|tool_call_end|>",
};

/// Every tag that has a meaning in some format.
static TAGS: LazyLock<Regex> = LazyLock::new(|| {
    let tags = r"<(seed:)?tool_call>|<function=|<function_calls>|\[TOOL_CALLS\]|<\|python_tag\|>|<\|tool_call>";
    crate::pattern(&[tags, thoughts::TAG.as_str(), &DEEPSEEK.openings(), &KIMI.openings()].join("|"))
});

/// A parse result; the error is the bare reason.
pub(super) type Parsed<T> = Result<T, String>;

/// Returns the text before a turn's first call, and its calls. `tools` are the schemas.
pub(crate) fn read<'t>(
    format: CallFormat,
    text: &'t str,
    start: TurnStart,
    tools: &[Json],
) -> (&'t str, Vec<ParsedCall>) {
    let mut parser = Parser { rest: text, tools, attempts: vec![] };
    let mut calls_start = 0;
    let mut has_thought = start != TurnStart::InAnswer;
    if has_thought {
        parser.skip_thought();
    }

    // A call without a tag is only possible at the start of the answer.
    let mut at_answer_start = true;
    loop {
        if parser.attempts.is_empty() {
            calls_start = text.len() - parser.rest.len();
        }
        if format == CallFormat::Bare && at_answer_start && parser.at_bare_call() {
            parser.enclosed(PYTHON_TAG, None, Parser::json_calls);
        }
        at_answer_start = false;

        let Some(tag_match) = TAGS.find(parser.rest) else {
            return (text[..calls_start].trim_end(), parser.attempts);
        };
        if parser.attempts.is_empty() {
            calls_start += tag_match.start();
        }
        let tag = tag_match.as_str();
        let line = parser.rest[..tag_match.start()].rsplit('\n').next().unwrap_or_default();
        parser.rest = &parser.rest[tag_match.end()..];

        // An unclosed tag within a sentence is only a mention.
        let opens_thought = thoughts::TAGS
            .iter()
            .any(|[open, close]| *open == tag && (line.trim().is_empty() || parser.rest.contains(close)));
        match (format, tag) {
            _ if opens_thought => {
                parser.skip_thought();
                has_thought = true;
                at_answer_start = true;
            }
            // Some models close a reasoning block that was never opened: everything before was a draft.
            _ if !has_thought && thoughts::TAGS.iter().any(|[_, close]| *close == tag) => {
                parser.attempts.clear();
                has_thought = true;
                at_answer_start = true;
            }
            (CallFormat::Tagged, "<tool_call>") => parser.enclosed(tag, Some("</tool_call>"), Parser::json_calls),
            (CallFormat::Keyed, "<tool_call>") => parser.enclosed(tag, Some("</tool_call>"), Parser::keyed_call),
            (CallFormat::Elements, "<tool_call>") => {
                parser.enclosed(tag, Some("</tool_call>"), Parser::function_element)
            }
            (CallFormat::Elements, "<seed:tool_call>") => {
                parser.enclosed(tag, Some("</seed:tool_call>"), Parser::function_element)
            }
            (CallFormat::Elements, "<function=") => _ = parser.attempt(Parser::element_call),
            (CallFormat::Pythonic, "<function_calls>") => {
                parser.enclosed(tag, Some("</function_calls>"), Parser::python_call)
            }
            (CallFormat::Marked, "[TOOL_CALLS]") => parser.enclosed(tag, None, Parser::marked_calls),
            (CallFormat::Bare, PYTHON_TAG) => parser.enclosed(tag, None, Parser::json_calls),
            (CallFormat::DeepSeek, _) if DEEPSEEK.opens(tag) => parser.section(tag, &DEEPSEEK),
            (CallFormat::Kimi, _) if KIMI.opens(tag) => parser.section(tag, &KIMI),
            (CallFormat::Gemma, gemma::CALL) => parser.enclosed(tag, Some(gemma::CALL_END), Parser::gemma_call),
            _ => {}
        }
    }
}

/// A call whose name is known, and whose `arguments` are JSON or empty.
pub(crate) fn named_call(name: &str, arguments: &str, tools: &[Json]) -> ParsedCall {
    let arguments = if arguments.trim().is_empty() { Ok(Json::Null) } else { big_integers::from_json(arguments) };
    let call = arguments.map_err(|e| e.to_string()).and_then(|arguments| json_call(tools, name, arguments, None));
    call.unwrap_or_else(malformed)
}

fn json_call(tools: &[Json], name: &str, arguments: Json, id: Option<&str>) -> Parsed<ParsedCall> {
    // OpenAI's API encodes the object as a string, and some models do too.
    let unquoted = arguments.as_str().and_then(|text| big_integers::from_json(text).ok());
    let arguments = match unquoted.unwrap_or(arguments) {
        Json::Object(fields) => Vec::from_iter(fields),
        Json::Null => vec![],
        _ => return Err("its arguments are not an object".into()),
    };
    let arguments = arguments.into_iter().map(|(key, value)| (key, Argument::Value(value)));
    Ok(call(tools, name, arguments.collect(), id))
}

fn malformed(why: String) -> ParsedCall {
    Err(format!("The tool call does not parse: {why}."))
}

/// The tags of a format in which one section holds all calls.
struct SectionTags {
    section: &'static str,
    call: &'static str,
    /// The tag between a call's name and its arguments.
    separator: &'static str,
    call_end: &'static str,
}

impl SectionTags {
    /// A pattern for the tags that open the section or a call.
    fn openings(&self) -> String {
        [self.section, self.call].map(regex::escape).join("|")
    }

    fn opens(&self, tag: &str) -> bool {
        tag == self.section || tag == self.call
    }
}

pub(super) struct Parser<'t, 's> {
    /// The remaining input.
    pub rest: &'t str,
    tools: &'s [Json],
    attempts: Vec<ParsedCall>,
}

/// The tags around an unquoted value.
struct Delimiters {
    /// The tag that opens an argument; its key follows.
    key: &'static str,
    key_end: &'static str,
    value_end: &'static str,
    call_end: &'static str,
}

impl<'t> Parser<'t, '_> {
    pub(super) fn peek(&self, text: &str) -> bool {
        self.rest.trim_start().starts_with(text)
    }

    pub(super) fn eat(&mut self, text: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(text) else { return false };
        self.rest = rest;
        true
    }

    pub(super) fn expect(&mut self, text: &str) -> Parsed<()> {
        let next: String = self.rest.trim_start().chars().take(20).collect();
        self.eat(text).then_some(()).ok_or_else(|| match next.as_str() {
            "" => format!("{text} is missing"),
            _ => format!("expected {text} at `{next}`"),
        })
    }

    /// The name of a tool or of an argument.
    fn name(&mut self) -> Parsed<&'t str> {
        let rest = self.rest.trim_start();
        let end = rest.find(|c: char| !c.is_alphanumeric() && !"_-.:/".contains(c));
        let name;
        (name, self.rest) = rest.split_at(end.unwrap_or(rest.len()));
        match name {
            "" => self.expect("a name").map(|()| name),
            _ => Ok(name),
        }
    }

    /// Skips a reasoning block; an unclosed one takes the rest of the turn.
    fn skip_thought(&mut self) {
        let end = thoughts::TAG.find_iter(self.rest).find(|tag| !thoughts::opens(tag.as_str()));
        self.rest = end.map_or("", |tag| &self.rest[tag.end()..]);
    }

    /// Runs `read` and returns whether it succeeded; an error is recorded for the model.
    fn attempt(&mut self, read: impl FnOnce(&mut Self) -> Parsed<()>) -> bool {
        let Err(why) = read(self) else {
            return true;
        };
        self.attempts.push(malformed(why));
        false
    }

    /// Parses calls up to the closing tag, the next opening tag, or the end. Anything else there is an error.
    fn enclosed(&mut self, open: &str, close: Option<&str>, read: fn(&mut Self) -> Parsed<()>) {
        while self.attempt(read) {
            let _ = self.eat(";") || self.eat(",");
            let is_closed = close.is_some_and(|close| self.eat(close));
            if is_closed || self.peek(open) || self.rest.trim().is_empty() {
                break;
            }
        }
    }

    pub(super) fn json(&mut self) -> Parsed<Json> {
        let mut values = Deserializer::from_str(self.rest).into_iter::<IgnoredAny>();
        values.next().ok_or("it is empty")?.map_err(|e| e.to_string())?;
        let text;
        (text, self.rest) = self.rest.split_at(values.byte_offset());
        big_integers::from_json(text).map_err(|e| e.to_string())
    }

    /// Whether the text starts with a call, valid or malformed, rather than with an answer in JSON.
    fn at_bare_call(&self) -> bool {
        let has_arguments = |has: &dyn Fn(&str) -> bool| has("name") && (has("parameters") || has("arguments"));
        let is_call = |json: &Json| {
            let only_name = json.as_object().is_some_and(|keys| keys.len() == 1);
            let names_tool = json["name"].as_str().is_some_and(|name| schema_of(self.tools, name).is_some());
            has_arguments(&|key| json.get(key).is_some()) || only_name && names_tool
        };

        let mut ahead = Parser { attempts: vec![], ..*self };
        (self.peek("{") || self.peek("["))
            && match ahead.json() {
                Ok(json) => is_call(&json) || is_call(&json[0]),
                Err(_) => has_arguments(&|key| ['"', '\''].iter().any(|q| self.rest.contains(&format!("{q}{key}{q}")))),
            }
    }

    /// `{"name": …, "arguments": …}`, or a list of these.
    fn json_calls(&mut self) -> Parsed<()> {
        let calls = match self.json()? {
            Json::Array(calls) if !calls.is_empty() => calls,
            one => vec![one],
        };

        for object in calls {
            let name = object["name"].as_str().ok_or("it has no \"name\"")?;
            let arguments = object.get("arguments").or(object.get("parameters"));
            let mut keys = object.as_object().into_iter().flat_map(|keys| keys.keys());
            if let Some(stray) =
                keys.find(|key| !["name", "arguments", "parameters", "id", "type"].contains(&key.as_str()))
            {
                return Err(format!("\"{stray}\" stands outside of its \"arguments\""));
            }
            self.push_json(name, arguments.cloned().unwrap_or_default(), object["id"].as_str())?;
        }
        Ok(())
    }

    fn push_json(&mut self, name: &str, arguments: Json, id: Option<&str>) -> Parsed<()> {
        self.attempts.push(json_call(self.tools, name, arguments, id)?);
        Ok(())
    }

    /// The call after `tag`, which opens it or its section.
    fn section(&mut self, tag: &str, tags: &SectionTags) {
        self.attempt(|parser| {
            if tag == tags.section {
                parser.expect(tags.call)?;
            }
            let label = parser.name()?;
            parser.expect(tags.separator)?;
            let (name, id) = match label.rsplit_once(':') {
                // Kimi's label is the call's id, as in `functions.f:0`.
                Some((name, number)) if number.parse::<u64>().is_ok() => {
                    (name.strip_prefix("functions.").unwrap_or(name), Some(label))
                }
                // Before DeepSeek-V3.1 it is the call's type.
                _ if label == "function" && !parser.peek("{") => (parser.name()?, None),
                _ => (label, None),
            };

            let is_fenced = parser.eat("```json");
            let arguments = parser.json()?;
            if is_fenced {
                parser.expect("```")?;
            }
            parser.expect(tags.call_end)?;
            parser.push_json(name, arguments, id)
        });
    }

    /// `f[CALL_ID]id[ARGS]{…}`, or a list in JSON.
    fn marked_calls(&mut self) -> Parsed<()> {
        if self.peek("[") || self.peek("{") {
            return self.json_calls();
        }
        let name = self.name()?;
        let id = if self.eat("[CALL_ID]") { Some(self.name()?) } else { None };
        self.expect("[ARGS]")?;
        let arguments = self.json()?;
        self.push_json(name, arguments, id)
    }

    /// `f(a=1, b="x")`, whose values are JSON or Python's literals.
    fn python_call(&mut self) -> Parsed<()> {
        let name = self.name()?;
        self.expect("(")?;

        let mut arguments = vec![];
        while !self.eat(")") {
            let key = self.name().and_then(|key| self.expect("=").map(|()| key));
            let key = key.map_err(|why| format!("{why}; an argument is written name=value"))?;

            let start = self.rest;
            let value = match self.json() {
                Ok(value) if self.peek(",") || self.peek(")") => value,
                _ => {
                    let value;
                    (value, self.rest) =
                        python_literal::leading(start).ok_or_else(|| format!("the value of {key} is no literal"))?;
                    value
                }
            };
            arguments.push((key.into(), Argument::Value(value)));
            if !self.peek(")") {
                self.expect(",")?;
            }
        }

        self.attempts.push(call(self.tools, name, arguments, None));
        Ok(())
    }

    /// `call:f{a:1,b:<|"|>x<|"|>}`
    fn gemma_call(&mut self) -> Parsed<()> {
        self.expect("call:")?;
        let name = self.name()?;
        let arguments =
            gemma::fields(self, 0)?.into_iter().map(|(key, value)| (key.trim_end().into(), Argument::Value(value)));
        self.attempts.push(call(self.tools, name, arguments.collect(), None));
        Ok(())
    }

    fn function_element(&mut self) -> Parsed<()> {
        self.expect("<function=")?;
        self.element_call()
    }

    /// `f><parameter=x>…</parameter></function>`. A newline on either side of a value belongs to the tags.
    fn element_call(&mut self) -> Parsed<()> {
        let tags = Delimiters { key: "<parameter=", key_end: ">", value_end: "</parameter>", call_end: "</function>" };
        let name = self.name()?;
        self.expect(">")?;

        let mut arguments = vec![];
        while self.eat(tags.key) {
            let key = self.name()?;
            self.expect(tags.key_end)?;
            let value = self.unquoted(name, &tags)?;
            let value = value.strip_prefix('\n').unwrap_or(value);
            arguments.push((key.into(), Argument::Unquoted(value.strip_suffix('\n').unwrap_or(value))));
        }

        self.expect(tags.call_end)?;
        self.attempts.push(call(self.tools, name, arguments, None));
        Ok(())
    }

    /// `f<arg_key>x</arg_key><arg_value>…</arg_value>`
    fn keyed_call(&mut self) -> Parsed<()> {
        let tags =
            Delimiters { key: "<arg_key>", key_end: "</arg_key>", value_end: "</arg_value>", call_end: "</tool_call>" };
        let name = self.name()?;

        let mut arguments = vec![];
        while self.eat(tags.key) {
            let key = self.name()?;
            self.expect(tags.key_end)?;
            self.expect("<arg_value>")?;
            arguments.push((key.into(), Argument::Unquoted(self.unquoted(name, &tags)?)));
        }

        if !self.peek(tags.call_end) && !self.rest.trim().is_empty() {
            self.expect(tags.key)?;
        }
        self.attempts.push(call(self.tools, name, arguments, None));
        Ok(())
    }

    /// Parses a value that may contain its own closing tag. It ends at the first such tag after which the call continues and which
    /// leaves no later closing tag unmatched.
    fn unquoted(&mut self, tool: &str, tags: &Delimiters) -> Parsed<&'t str> {
        let text = self.rest;
        let after = |at: usize| &text[at + tags.value_end.len()..];
        let ends_here = |at: &usize| {
            let next = after(*at).trim_start();
            let continues = next.is_empty() || next.starts_with(tags.key) || next.starts_with(tags.call_end);
            continues && next.split_once(tags.value_end).is_none_or(|(between, _)| between.contains(tags.key))
        };

        let missing = || format!("{} is missing", tags.value_end);
        let mut ends = text.match_indices(tags.value_end).map(|(at, _)| at);
        let first = ends.clone().next().ok_or_else(missing)?;
        let end = ends.find(ends_here).unwrap_or(first);
        let value = &text[..end];
        self.rest = after(end);

        // A value that runs into the next argument of this tool was not closed.
        let last_key = value.rsplit_once(tags.key).and_then(|(_, rest)| rest.split_once(tags.key_end));
        let is_declared =
            |key: &str| schema_of(self.tools, tool).is_some_and(|schema| schema["properties"].get(key).is_some());
        match last_key {
            Some((key, rest)) if is_declared(key) && !rest.contains(tags.value_end) => Err(missing()),
            _ => Ok(value),
        }
    }
}
