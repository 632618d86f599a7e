//! Calls of tools in what a model writes. A template's form is the one that reads back a call which the template has written.

use rlhf_lang::diag::Diagnostic;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::ending::MARK;
use super::{Tokens, Turn};
use crate::{Conversation, Message, Result};

/// How calls are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Qwen2.5, Qwen3, SmolLM3, MiMo.
    Tagged,
    /// `<function=f><parameter=x>…</parameter></function>`: Qwen3-Coder, Seed-OSS.
    Elements,
    /// `[TOOL_CALLS]f[ARGS]{…}`, or a JSON list behind the mark: Mistral.
    Marked,
    /// The turn is `{"name": …, "parameters": …}`: Llama 3.1 and later.
    Bare,
}

/// A call of a tool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToolCall {
    pub name: String,
    #[serde(default, alias = "parameters")]
    pub arguments: Map<String, Json>,
    /// What the model called it, in forms that have this.
    #[serde(default, skip_serializing)]
    pub id: Option<String>,
}

/// A call, or what the model is told about one that does not parse.
pub type Attempt = std::result::Result<ToolCall, String>;

/// A call before one of these is a thought.
const END_OF_THOUGHT: [&str; 3] = ["</think>", "</seed:think>", "[/THINK]"];

impl Tokens {
    /// How this template's calls are written. D316 where it shows no tools, or has a form that is not known.
    pub fn call_form(&self) -> Result<Form> {
        let properties = json!({ "city": { "type": "string", "description": "A city." } });
        let parameters =
            json!({ "type": "object", "properties": properties, "required": ["city"] });
        let function =
            json!({ "name": "forecast", "description": "The weather.", "parameters": parameters });
        let tools = [json!({ "type": "function", "function": function })];
        let asked = Conversation::user(MARK).also_given([("tools".into(), json!(tools))]);
        let shown = self.render(&asked, Turn::Open)?;
        if !shown.contains("forecast") {
            return Err(no_tools("shows none"));
        }
        let call = ToolCall {
            name: "forecast".into(),
            arguments: Map::from_iter([("city".into(), "Bern".into())]),
            id: None,
        };
        let attempts = [Ok(call.clone())];
        self.check_reply(&result(&attempts[0], 0, ""))?;
        let whole = self
            .render(&asked.followed_by(&[calling("", &attempts)]), Turn::Closed)
            .unwrap_or_default();
        let answer = whole
            .strip_prefix(&shown)
            .or_else(|| Some(whole.split_once(MARK)?.1))
            .unwrap_or_default();
        let reads = |form: &Form| matches!(&form.read(answer, &tools).1[..], [Ok(read)] if read.arguments == call.arguments);
        // SmolLM3's template describes its calls and writes none.
        let described =
            (!answer.contains("Bern") && shown.contains("<tool_call>")).then_some(Form::Tagged);
        let form = [Form::Tagged, Form::Elements, Form::Marked, Form::Bare]
            .into_iter()
            .find(reads);
        form.or(described)
            .ok_or_else(|| no_tools("writes their calls in an unknown form"))
    }

    /// A turn as a message, and the calls in it. `tools` are their schemas.
    pub fn read_calls(&self, form: Form, turn: &[u32], tools: &[Json]) -> (Message, Vec<Attempt>) {
        let text = self.decode_all(turn);
        let (before, attempts) = form.read(&text, tools);
        if attempts.is_empty() || attempts.iter().any(Attempt::is_err) {
            return (Message::new("assistant", self.decode(turn)), attempts);
        }
        (calling(before, &attempts), attempts)
    }
}

/// The message that answers the call with this number in its turn.
pub fn result(attempt: &Attempt, number: usize, content: &str) -> Message {
    let name = attempt.as_ref().map_or("unknown", |call| &call.name);
    Message::new("tool", content)
        .with("name", name)
        .with("tool_call_id", id(attempt, number))
}

fn calling(content: &str, attempts: &[Attempt]) -> Message {
    let call = |(number, attempt): (usize, &Attempt)| json!({ "id": id(attempt, number), "type": "function", "function": attempt.as_ref().ok() });
    Message::new("assistant", content).with(
        "tool_calls",
        Vec::from_iter(attempts.iter().enumerate().map(call)),
    )
}

/// Mistral's templates refuse an id that has not nine characters.
fn id(attempt: &Attempt, number: usize) -> String {
    let own = attempt.as_ref().ok().and_then(|call| call.id.clone());
    own.filter(|id| id.chars().count() == 9)
        .unwrap_or_else(|| format!("call{:05}", number % 100_000))
}

fn no_tools(why: &str) -> Box<Diagnostic> {
    let d = Diagnostic::bare(
        "D316",
        format!("the environment has tools, and the chat template {why}"),
    );
    Box::new(d.help("take a model that was tuned for tools, or a class with `step(self, text)`, which gets each turn's whole text"))
}

impl Form {
    /// What is said before the first call, and the calls.
    fn read<'t>(self, text: &'t str, tools: &[Json]) -> (&'t str, Vec<Attempt>) {
        let thought = END_OF_THOUGHT
            .iter()
            .filter_map(|end| Some(text.find(end)? + end.len()))
            .min()
            .unwrap_or(0);
        let said = &text[thought..];
        let mut parts = match self {
            Form::Tagged => said.split("<tool_call>"),
            Form::Elements => said.split("<function="),
            Form::Marked => said.split("[TOOL_CALLS]"),
            Form::Bare => {
                let call = said.trim_start().trim_start_matches("<|python_tag|>");
                let is_call = call.starts_with('{') && call.contains("\"name\"");
                return (
                    &text[..thought],
                    Vec::from_iter(is_call.then(|| leading(call))),
                );
            }
        };
        let before = text[..thought + parts.next().map_or(0, str::len)].trim_end();
        let before = before
            .trim_end_matches("<tool_call>")
            .trim_end_matches("<seed:tool_call>");
        let calls = parts.flat_map(|part| match self {
            Form::Elements => vec![elements(part, tools)],
            Form::Marked => marked(part).map_or_else(
                |why| vec![Err(why)],
                |calls| calls.into_iter().map(Ok).collect(),
            ),
            _ => vec![leading(part)],
        });
        (before.trim_end(), calls.collect())
    }
}

/// The JSON that a text begins with.
fn leading<T: for<'d> Deserialize<'d>>(text: &str) -> std::result::Result<T, String> {
    T::deserialize(&mut serde_json::Deserializer::from_str(text))
        .map_err(|e| format!("The tool call does not parse: {e}."))
}

fn marked(text: &str) -> std::result::Result<Vec<ToolCall>, String> {
    let Some((head, arguments)) = text.split_once("[ARGS]") else {
        return leading(text);
    };
    let (name, id) = head
        .split_once("[CALL_ID]")
        .map_or((head, None), |(name, id)| (name, Some(id.into())));
    Ok(vec![ToolCall {
        name: name.trim().into(),
        arguments: leading(arguments)?,
        id,
    }])
}

/// Values stand there without quotes, so the schema tells texts from numbers.
fn elements(text: &str, tools: &[Json]) -> Attempt {
    fn element<'t>(text: &'t str, end: &str) -> std::result::Result<(&'t str, &'t str), String> {
        let parts = text
            .split_once(end)
            .and_then(|(inner, _)| inner.split_once('>'));
        parts.ok_or_else(|| format!("The tool call does not parse: {end} is missing."))
    }
    let (name, body) = element(text, "</function>")?;
    let schema = tools
        .iter()
        .map(|tool| &tool["function"])
        .find(|function| function["name"] == name);
    let mut arguments = Map::new();
    for part in body.split("<parameter=").skip(1) {
        let (key, value) = element(part, "</parameter>")?;
        let value = value.strip_prefix('\n').unwrap_or(value);
        let value = value.strip_suffix('\n').unwrap_or(value);
        let is_text = schema
            .is_some_and(|function| function["parameters"]["properties"][key]["type"] == "string");
        let parsed = match value.trim() {
            _ if is_text => None,
            "True" => Some(true.into()),
            "False" => Some(false.into()),
            "None" => Some(Json::Null),
            other => serde_json::from_str(other).ok(),
        };
        arguments.insert(key.into(), parsed.unwrap_or_else(|| value.into()));
    }
    Ok(ToolCall {
        name: name.into(),
        arguments,
        id: None,
    })
}
