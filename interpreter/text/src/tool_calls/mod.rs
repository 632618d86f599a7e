//! Tool calls in model output. A template's format is the one whose parser reads back a call that the template has rendered.

mod parse;
mod typed;

use rlhf_base::Result;
use rlhf_graph::diag::Diagnostic;
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

pub use parse::REASONING_TAGS;

use crate::tokenizer::eos::SENTINEL;
use crate::tokenizer::{Tokenizer, Turn};
use crate::{Conversation, Message};

/// The syntax of tool calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFormat {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Qwen2.5, Qwen3, SmolLM3, MiMo, Granite 4.
    Tagged,
    /// `<function=f><parameter=x>…</parameter></function>`: Qwen3-Coder, Seed-OSS.
    Elements,
    /// `[TOOL_CALLS]f[ARGS]{…}`, or a JSON list after the tag: Mistral.
    Marked,
    /// The turn is `{"name": …, "parameters": …}`: Llama 3.1 and later.
    Bare,
    /// `<tool_call>f<arg_key>x</arg_key><arg_value>…</arg_value></tool_call>`: GLM.
    Keyed,
    /// `<function_calls>f(x=…)</function_calls>`: OLMo 3.
    Pythonic,
}

/// Whether the generation prompt ends inside a reasoning block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnStart {
    InThought,
    InAnswer,
}

/// A parsed tool call.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ToolCall {
    pub name: String,
    pub arguments: Map<String, Json>,
    /// The id that the model gave the call, in formats that have one.
    #[serde(skip_serializing)]
    pub id: Option<String>,
}

/// A tool call, or the parse error that the model is shown.
pub type ParsedCall = std::result::Result<ToolCall, String>;

/// Tokens at the end of a prompt that are searched for an opening reasoning tag.
const TAIL: usize = 32;

impl Tokenizer {
    /// Detects the template's tool-call format. D316 if it renders no tools or its format is unknown.
    pub fn call_format(&self) -> Result<CallFormat> {
        let properties = json!({ "city": { "type": "string", "description": "A city." } });
        let parameters = json!({ "type": "object", "properties": properties, "required": ["city"] });
        let function = json!({ "name": "forecast", "description": "The weather.", "parameters": parameters });
        let tools = [json!({ "type": "function", "function": function })];
        let asked = Conversation::user(SENTINEL).add_variables([("tools".into(), json!(tools))]);
        let shown = self.render(&asked, Turn::Open)?;
        if !shown.contains("forecast") {
            return Err(no_tools("does not render them"));
        }
        let call =
            ToolCall { name: "forecast".into(), arguments: Map::from_iter([("city".into(), "Bern".into())]), id: None };
        let attempts = [Ok(call.clone())];
        self.check_reply(&result(&attempts[0], 0, ""))?;
        let whole = self.render(&asked.followed_by(&[calling("", &attempts)]), Turn::Closed).unwrap_or_default();
        let answer = whole.strip_prefix(&shown).or_else(|| Some(whole.split_once(SENTINEL)?.1)).unwrap_or_default();
        let reads = |form: &CallFormat| {
            let (_, attempts) = parse::read(*form, answer, TurnStart::InAnswer, &tools);
            matches!(&attempts[..], [Ok(read), ..] if read.name == call.name && read.arguments == call.arguments)
        };
        // SmolLM3's template describes the format but renders no calls.
        let described = (!answer.contains("Bern") && shown.contains("<tool_call>")).then_some(CallFormat::Tagged);
        let form = [
            CallFormat::Tagged,
            CallFormat::Elements,
            CallFormat::Marked,
            CallFormat::Bare,
            CallFormat::Keyed,
            CallFormat::Pythonic,
        ]
        .into_iter()
        .find(reads);
        form.or(described).ok_or_else(|| no_tools("writes their calls in an unknown format"))
    }

    /// Parses a sampled turn into a message and its tool calls. `asked` are the tokens before the turn, `tools` the schemas.
    pub fn read_calls(
        &self,
        form: CallFormat,
        asked: &[u32],
        turn: &[u32],
        tools: &[Json],
    ) -> (Message, Vec<ParsedCall>) {
        let request = self.decode_all(&asked[asked.len().saturating_sub(TAIL)..]);
        let opens = REASONING_TAGS.iter().any(|(open, _)| request.trim_end().ends_with(open));
        let start = if opens { TurnStart::InThought } else { TurnStart::InAnswer };
        let is_ended = turn.last().is_some_and(|last| self.eos.contains(last));
        let text = self.decode_all(&turn[..turn.len() - usize::from(is_ended)]);
        let (before, attempts) = parse::read(form, &text, start, tools);
        if attempts.is_empty() || attempts.iter().any(ParsedCall::is_err) {
            return (Message::new("assistant", self.decode(turn)), attempts);
        }
        (calling(before, &attempts), attempts)
    }
}

/// The tool message that answers call `number` of a turn.
pub fn result(attempt: &ParsedCall, number: usize, content: &str) -> Message {
    let name = attempt.as_ref().map_or("unknown", |call| &call.name);
    Message::new("tool", content).with("name", name).with("tool_call_id", id(attempt, number))
}

fn calling(content: &str, attempts: &[ParsedCall]) -> Message {
    let call = |(number, attempt): (usize, &ParsedCall)| json!({ "id": id(attempt, number), "type": "function", "function": attempt.as_ref().ok() });
    Message::new("assistant", content).with("tool_calls", Vec::from_iter(attempts.iter().enumerate().map(call)))
}

/// The id of a call. Mistral's templates require exactly nine characters.
fn id(attempt: &ParsedCall, number: usize) -> String {
    let own = attempt.as_ref().ok().and_then(|call| call.id.clone());
    own.filter(|id| id.chars().count() == 9).unwrap_or_else(|| format!("call{:05}", number % 100_000))
}

fn no_tools(why: &str) -> Box<Diagnostic> {
    let d = Diagnostic::bare("D316", format!("the environment has tools, and the chat template {why}"));
    Box::new(d.help(
        "use a model that was tuned for tools, or a class with `step(self, text)`, which gets each turn's whole text",
    ))
}
