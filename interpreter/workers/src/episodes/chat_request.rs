//! The messages between a rank and `agent.py`, which serves an agent's chat completions.

use rlhf_text::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

/// An agent's request, validated and matched against its earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChatRequest {
    /// The request's `model` field, which names the role that is to answer.
    pub role: String,
    /// The index of an earlier turn, if this request's messages begin with that turn's messages and its answer.
    pub continues: Option<usize>,
    /// The messages that follow the continued turn; all messages if no turn is continued.
    pub messages: Vec<Message>,
    /// The variables of the chat template, `tools` among them.
    pub variables: Map<String, Json>,
    /// Whether tool calls are parsed.
    pub calls_tools: bool,
    pub max_tokens: Option<usize>,
    pub stop: Vec<String>,
    /// The request's fields that rlhf ignores, although they might have changed the answer.
    pub ignored: Map<String, Json>,
    /// Present if its prompt does not open a new turn.
    pub prompt_end: Option<PromptEnd>,
    /// Whether it asks for the model's thought apart from the answer.
    #[serde(default)]
    pub separates_thought: bool,
    /// Whether it asks only for the number of its prompt's tokens, which takes no turn.
    #[serde(default)]
    pub counts_tokens: bool,
}

/// The end of a prompt without the generation prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PromptEnd {
    /// After the last message.
    Closed,
    /// Within the last message.
    Continued,
}

/// The model's answer to a request.
#[derive(Debug, Serialize)]
pub struct Completion {
    pub message: Message,
    /// Whether it ended before any limit on tokens.
    pub finished: bool,
    pub prompt_tokens: usize,
    pub completion_tokens: usize,
}

/// The `code` of an error response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The episode has used up its turns or its tokens.
    EpisodeLimit,
    ContextLengthExceeded,
    /// The chat template cannot render the request, or the model cannot read an image in it.
    InvalidPrompt,
}
