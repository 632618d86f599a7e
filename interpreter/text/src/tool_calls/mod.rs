//! Tool calls in model output. A template's format is the one whose parser reads back a call that the template has rendered.

pub(crate) mod gemma;
pub(crate) mod parse;
mod typed;

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

use crate::split::thoughts::TurnStart;
use crate::tokenizer::{Tokenizer, Turn};
use crate::{Conversation, Message, Tools, answer_of, warning};
pub use typed::unchecked;

/// The key of a tool message that has the result as a list.
pub(crate) const LIST: &str = "content_list";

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
    /// A message to `functions.f` with the arguments as JSON: gpt-oss.
    Harmony,
    /// `<｜tool▁call▁begin｜>f<｜tool▁sep｜>{…}`, or with the arguments in a code block: DeepSeek-V3 and R1.
    DeepSeek,
    /// `<|tool_call_begin|>functions.f:0<|tool_call_argument_begin|>{…}`: Kimi K2.
    Kimi,
    /// `<|tool_call>call:f{x:<|"|>…<|"|>}<tool_call|>`: Gemma 4.
    Gemma,
}

/// The formats that are read from a turn's text.
const TEXT_FORMATS: [CallFormat; 9] = {
    use CallFormat::*;
    [Tagged, Elements, Marked, Bare, Keyed, Pythonic, DeepSeek, Kimi, Gemma]
};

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

impl Tokenizer {
    /// Detects the template's tool-call format. D316 if it has none, or an unknown one.
    ///
    /// A made-up call, `forecast(city="Bern")`, is rendered and given to the parser of each format, until one returns
    /// the same call. This also checks that the template can render a tool's result.
    pub fn call_format(&self) -> Result<CallFormat> {
        let (question, schemas) = question_with_tool();
        let prompt = self.render(&question, Turn::Open)?;
        let formats = if self.channels.is_some() { &[CallFormat::Harmony][..] } else { &TEXT_FORMATS };

        let mut renders_calls = false;
        // Kimi's template writes the id in place of the name.
        let detected = [None, Some("functions.forecast:0".into())].into_iter().find_map(|id| {
            let call =
                ToolCall { name: "forecast".into(), arguments: Map::from_iter([("city".into(), "Bern".into())]), id };
            let message = with_calls(&Message::new("assistant", "").with("content", Json::Null), &[Ok(call.clone())]);
            let turn = self.rendered_answer(&question, message).ok()??.text;
            renders_calls |= turn.contains("Bern");

            formats.iter().copied().find(|&format| {
                let calls = match format {
                    CallFormat::Harmony => {
                        let ids = self.encode(&turn, false).unwrap_or_default();
                        self.split(&[], &ids, Some(Tools { format, schemas: &schemas })).calls
                    }
                    _ => parse::read(format, &turn, TurnStart::InAnswer, &schemas).1,
                };
                matches!(&calls[..], [Ok(parsed), ..] if parsed.name == call.name && parsed.arguments == call.arguments)
            })
        });

        // SmolLM3's template describes the format but renders no calls.
        let described = (!renders_calls && prompt.contains("<tool_call>")).then_some(CallFormat::Tagged);
        let why = if prompt.contains("forecast") {
            "writes their calls in an unknown format"
        } else {
            "does not render them"
        };
        let format = detected.or(described).ok_or_else(|| no_tools(why))?;

        self.check_reply(&result(&Err(String::new()), 0, ""))?;
        if format == CallFormat::Gemma && self.lacks_header_after_result(&question) {
            return Err(no_tools("has no generation prompt for the turn that follows a result"));
        }
        Ok(format)
    }

    /// Whether the model would have to write its own header after a tool's result, as with DiffusionGemma's template. The
    /// header would then be read as a part of the answer.
    fn lacks_header_after_result(&self, question: &Conversation) -> bool {
        let calls = [Ok(ToolCall { name: "forecast".into(), arguments: Map::new(), id: None })];
        let prompt =
            question.followed_by(&[with_calls(&Message::new("assistant", ""), &calls), result(&calls[0], 0, "Dry.")]);
        let turn = self.rendered_answer(&prompt, Message::new("assistant", "No.")).ok().flatten();
        turn.is_some_and(|turn| !answer_of(&turn.text).trim_start().starts_with("No."))
    }

    /// A D316 warning if the template does not show the tools to the model, as DeepSeek's do not.
    pub fn unlisted_tools(&self) -> Option<Diagnostic> {
        let prompt = self.render(&question_with_tool().0, Turn::Open).ok()?;
        let help = "describe them in the system message, or give the model a `template:` that lists them";
        (!prompt.contains("forecast")).then(|| {
            warning(
                Code::NoToolsInTemplate,
                "the chat template has tool calls, but does not show the tools to the model",
                help,
            )
        })
    }
}

/// The tool message that answers call `number` of a turn.
pub fn result(attempt: &ParsedCall, number: usize, content: &str) -> Message {
    let name = attempt.as_ref().map_or("unknown", |call| &call.name);
    Message::new("tool", content).with("name", name).with("tool_call_id", id(attempt, number))
}

/// A tool message with the list that its text stands for.
pub fn with_list(result: &Message, list: Json) -> Message {
    result.with(LIST, list)
}

/// A message as rewards get it: as in TRL, a tool's list is its `content`.
pub fn for_rewards(message: &Message) -> Message {
    message.get(LIST).map_or_else(|| message.clone(), |list| message.without(&[LIST]).with("content", list.clone()))
}

/// `message` with these `tool_calls`.
pub(crate) fn with_calls(message: &Message, attempts: &[ParsedCall]) -> Message {
    let call = |(number, attempt): (usize, &ParsedCall)| json!({ "id": id(attempt, number), "type": "function", "function": attempt.as_ref().ok() });
    message.with("tool_calls", Vec::from_iter(attempts.iter().enumerate().map(call)))
}

/// The id of a call: the one that the model wrote if it looks valid, or else `call00000`, `call00001` and so on.
/// Mistral's templates require exactly nine characters; Kimi's ids have a colon.
fn id(attempt: &ParsedCall, number: usize) -> String {
    let sampled_id = attempt.as_ref().ok().and_then(|call| call.id.clone());
    sampled_id
        .filter(|id| id.chars().count() == 9 || id.contains(':'))
        .unwrap_or_else(|| format!("call{:05}", number % 100_000))
}

/// A prompt with the tool `forecast`, and that tool's schema.
fn question_with_tool() -> (Conversation, [Json; 1]) {
    let properties = json!({ "city": { "type": "string", "description": "A city." } });
    let parameters = json!({ "type": "object", "properties": properties, "required": ["city"] });
    let function = json!({ "name": "forecast", "description": "The weather.", "parameters": parameters });
    let schemas = [json!({ "type": "function", "function": function })];
    (Conversation::user("Will it rain?").add_variables([("tools".into(), json!(schemas))]), schemas)
}

fn no_tools(why: &str) -> Box<Diagnostic> {
    let error =
        Diagnostic::bare(Code::NoToolsInTemplate, format!("the environment has tools, and the chat template {why}"));
    Box::new(error.help(
        "use a model that was tuned for tools, or a class with `step(self, text)`, which gets each turn's whole text",
    ))
}
