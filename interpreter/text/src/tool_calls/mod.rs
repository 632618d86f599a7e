//! Calls of tools in what a model writes. A template's form is the one that reads back a call which the template has written.

mod parse;
mod typed;

use rlhf_lang::diag::Diagnostic;
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

pub use parse::THOUGHTS;

use crate::tokens::ending::MARK;
use crate::tokens::{Tokens, Turn};
use crate::{Conversation, Message};
use rlhf_base::Result;

/// How calls are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Qwen2.5, Qwen3, SmolLM3, MiMo, Granite 4.
    Tagged,
    /// `<function=f><parameter=x>…</parameter></function>`: Qwen3-Coder, Seed-OSS.
    Elements,
    /// `[TOOL_CALLS]f[ARGS]{…}`, or a JSON list behind the mark: Mistral.
    Marked,
    /// The turn is `{"name": …, "parameters": …}`: Llama 3.1 and later.
    Bare,
    /// `<tool_call>f<arg_key>x</arg_key><arg_value>…</arg_value></tool_call>`: GLM.
    Keyed,
    /// `<function_calls>f(x=…)</function_calls>`: OLMo 3.
    Pythonic,
}

/// Where the generation prompt leaves the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    InThought,
    InAnswer,
}

/// A call of a tool.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ToolCall {
    pub name: String,
    pub arguments: Map<String, Json>,
    /// The id that the model gave it, in forms that have this.
    #[serde(skip_serializing)]
    pub id: Option<String>,
}

/// A call, or what the model is told about one that does not parse.
pub type Attempt = std::result::Result<ToolCall, String>;

/// Tokens at the end of a prompt that are searched for the beginning of a thought.
const TAIL: usize = 32;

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
        let reads = |form: &Form| {
            let (_, attempts) = parse::read(*form, answer, Position::InAnswer, &tools);
            matches!(&attempts[..], [Ok(read), ..] if read.name == call.name && read.arguments == call.arguments)
        };
        // SmolLM3's template describes its calls and writes none.
        let described =
            (!answer.contains("Bern") && shown.contains("<tool_call>")).then_some(Form::Tagged);
        let form = [
            Form::Tagged,
            Form::Elements,
            Form::Marked,
            Form::Bare,
            Form::Keyed,
            Form::Pythonic,
        ]
        .into_iter()
        .find(reads);
        form.or(described)
            .ok_or_else(|| no_tools("writes their calls in an unknown form"))
    }

    /// A turn as a message, and the calls in it. `asked` are the tokens before the turn, `tools` the schemas.
    pub fn read_calls(
        &self,
        form: Form,
        asked: &[u32],
        turn: &[u32],
        tools: &[Json],
    ) -> (Message, Vec<Attempt>) {
        let request = self.decode_all(&asked[asked.len().saturating_sub(TAIL)..]);
        let opens = THOUGHTS
            .iter()
            .any(|(open, _)| request.trim_end().ends_with(open));
        let start = if opens {
            Position::InThought
        } else {
            Position::InAnswer
        };
        let is_ended = turn.last().is_some_and(|last| self.eos.contains(last));
        let text = self.decode_all(&turn[..turn.len() - usize::from(is_ended)]);
        let (before, attempts) = parse::read(form, &text, start, tools);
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
