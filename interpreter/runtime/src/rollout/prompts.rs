//! Prompts: from the program's expressions to token ids.

use std::sync::Arc;

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{AxisSize, ExprRef, ModelId, Node, NodeKind, RolloutId, Staleness};
use rlhf_text::{Conversation, TextOrChatRef, Unusable};

use crate::fault::{Fault, Result};
use crate::frame::{Frame, QueuedBatch};
use crate::setup::{CallTexts, Setup};
use crate::value::{Data, Value};

/// A prompt before tokenization.
#[derive(PartialEq)]
pub enum Prompt {
    /// A text to continue.
    Text(Arc<str>),
    /// A conversation in which the model is the assistant.
    Chat(Conversation),
}

impl Prompt {
    /// Converts each element of a value to a prompt. With `chat`, a text becomes a user message. `rows` has their data
    /// rows, for errors.
    pub fn all(value: &Value, chat: bool, rows: &[usize]) -> Result<Vec<Prompt>> {
        match &value.data {
            Data::Chat(chats) => {
                let prompt = |chat: &Conversation| {
                    chat.plain_text().map_or_else(|| Prompt::Chat(chat.clone()), |text| Prompt::Text(text.into()))
                };
                Ok(chats.iter().map(prompt).collect())
            }
            Data::Text(texts) => {
                let prompt = |(i, text): (usize, &Option<Arc<str>>)| match text {
                    Some(text) if chat => Ok(Prompt::Chat(Conversation::user(&**text))),
                    Some(text) => Ok(Prompt::Text(text.clone())),
                    None => Err(Fault::new(format!("the prompt of row {} is none", row_number(rows, i)))),
                };
                texts.iter().enumerate().map(prompt).collect()
            }
            other => Err(Fault::internal(format!("a prompt is text or chat; this is {}", other.kind()))),
        }
    }

    /// The prompt as messages.
    pub fn chat(&self) -> Conversation {
        match self {
            Prompt::Text(text) => Conversation::of_text_prompt(text),
            Prompt::Chat(chat) => chat.clone(),
        }
    }

    /// The prompt as a tokenizer's input.
    pub fn as_input(&self) -> TextOrChatRef<'_> {
        match self {
            Prompt::Text(text) => TextOrChatRef::Text(text),
            Prompt::Chat(chat) => TextOrChatRef::Chat(chat),
        }
    }
}

/// The facts that `generate` and `answer` nodes have in common.
#[derive(Clone, Copy)]
pub struct RolloutCall<'a> {
    pub setup: &'a Setup<'a>,
    pub node: &'a Node,
    pub model: ModelId,
    pub prompt: ExprRef,
    chat: bool,
    pub rollout: RolloutId,
    /// The limit of the response axis.
    pub max_tokens: usize,
    /// The context length of the call's inference servers, where known.
    context: Option<usize>,
}

impl<'a> RolloutCall<'a> {
    /// Fails for other kinds of nodes.
    pub fn of(setup: &'a Setup, node: &'a Node) -> Result<Self> {
        let (NodeKind::Generate { model, prompt, chat, rollout, .. }
        | NodeKind::Answer { model, prompt, chat, rollout, .. }) = node.kind
        else {
            return Err(Fault::internal("expected a node with prompts"));
        };
        let graph = setup.graph;
        let AxisSize::Ragged(max_tokens) = graph.axis(graph.rollout(rollout).tokens).size else {
            return Err(Fault::internal("the response axis is not ragged"));
        };
        Ok(RolloutCall { setup, node, model, prompt, chat, rollout, max_tokens, context: None })
    }

    /// This call with the context length of its inference servers.
    pub fn within(self, context: Option<usize>) -> Self {
        RolloutCall { context, ..self }
    }

    /// The data row of each prompt.
    pub fn rows(self, frame: &Frame) -> Result<Vec<usize>> {
        frame.prompt_rows(self.setup.graph, self.rollout)
    }

    pub fn staleness(self) -> Staleness {
        self.setup.graph.staleness(self.node)
    }

    /// The batches that this call has open in a frame's iteration, oldest first; none unless it begins batches early.
    pub fn queue(self, frame: &Frame) -> &[(QueuedBatch, Frame)] {
        match (self.staleness().lookahead(), frame.lookahead.get(&self.setup.graph.rollout(self.rollout).rows)) {
            (ahead @ 1.., Some(queue)) => &queue[..queue.len().min(ahead + 1)],
            _ => &[],
        }
    }

    /// The most `turns:` among the call's environments, or 1.
    pub fn max_turns(self) -> usize {
        self.setup.graph.max_turns(self.rollout).unwrap_or(1)
    }

    /// Evaluates the prompts, as they were when the batch began.
    pub fn prompts(self, frame: &Frame) -> Result<Vec<Prompt>> {
        if let Some(earlier) = self.setup.graph.continued(self.prompt) {
            self.setup.check_vocabulary(self.model, earlier)?;
        }
        let frame = self.queue(frame).first().map_or(frame, |(_, early)| early);
        let value = frame.per_prompt(self.setup.graph, self.prompt, self.rollout)?;
        Prompt::all(&value, self.chat, &self.rows(frame)?)
    }

    /// Tokenizes the prompts at `indices`, and refuses those that the model cannot continue.
    pub fn tokenize(
        self,
        prompts: &[Prompt],
        indices: impl Iterator<Item = usize>,
        frame: &Frame,
    ) -> Result<Vec<Arc<[u32]>>> {
        let rows = self.rows(frame)?;
        let mut lengths = vec![];
        let encode = |i: usize| {
            let ids = self.setup.tokenizer(self.model).prompt(prompts[i].as_input());
            let ids = ids.map_err(|error| in_row(error, row_number(&rows, i)))?;
            if self.texts().is_from_rows {
                let faults = self.setup.tokenizer(self.model).row_faults(prompts[i].as_input(), None);
                refuse(self.setup, self.node, faults, row_number(&rows, i))?;
            }
            lengths.push((i, ids.len()));
            Ok(ids.into())
        };

        let ids = indices.map(encode).collect::<Result<_>>()?;
        self.check_lengths(&lengths, frame)?;
        Ok(ids)
    }

    /// The reason why a `generate` call cannot use the one row of a frame, if there is any.
    pub fn unusable_prompt(self, frame: &Frame) -> Result<Option<Unusable>> {
        let tokenizer = self.setup.tokenizer(self.model);
        let positions = self.setup.config(self.model).positions;
        let overflows = |(prompt, case): (&Prompt, usize)| match tokenizer.prompt(prompt.as_input()) {
            Ok(ids) => ids.len() + self.limit_of_case(case) > positions,
            Err(error) => error.code == Code::ContextOverflow,
        };

        // A prompt that is none, or that the template refuses, is reported when its row is used.
        let prompts = self.prompts(frame).unwrap_or_default();
        let is_too_long = prompts.iter().zip(self.cases_of_prompts(frame)?).any(overflows);
        Ok(is_too_long.then_some(Unusable::OverContext))
    }

    /// The origin of the call's prompts and responses.
    pub fn texts(self) -> &'a CallTexts {
        &self.setup.call_texts[&self.rollout]
    }

    /// M150 if a response would be sampled after EOS. A prompt of one token is exempt, since BOS and EOS may have the
    /// same id.
    pub fn warn_if_ended(self, prompt: &[u32]) {
        if let [_, .., last] = prompt
            && self.setup.tokenizer(self.model).eos().contains(last)
        {
            let warning =
                Fault::code(Code::SampledAfterEnd, "a prompt ends with an end token, after which this samples");
            let help = "`chat(roll, text)` begins a new turn; only a response that is not `.finished` can be continued";
            self.setup.warn_once_on_rank(Code::SampledAfterEnd.into(), warning.at(self.node.span).help(help));
        }
    }

    /// Refuses prompts that leave too few positions for the response, and empty ones that a model has to continue. `lengths` has
    /// the index and the tokens of each.
    fn check_lengths(self, lengths: &[(usize, usize)], frame: &Frame) -> Result<()> {
        let graph = self.setup.graph;
        let empty = lengths.iter().find(|(_, length)| *length == 0);
        if let (NodeKind::Generate { .. }, Some((i, _))) = (&self.node.kind, empty) {
            let row = row_number(&self.rows(frame)?, *i);
            return Err(Fault::new(format!("the prompt of row {row} has no tokens"))
                .at(graph.expr(self.prompt).span)
                .help("a model needs at least one token to continue from"));
        }

        let positions = self.setup.config(self.model).positions;
        let context = self.context.filter(|context| *context < positions);
        let positions = context.unwrap_or(positions);
        if lengths.iter().all(|(_, length)| length + self.max_tokens <= positions) {
            return Ok(());
        }
        let cases = self.cases_of_prompts(frame)?;
        let with_limits = lengths.iter().map(|&(index, length)| (index, length, self.limit_of_case(cases[index])));
        let longest = with_limits.max_by_key(|(_, length, limit)| length + limit);
        let Some((index, length, max_tokens)) = longest.filter(|(_, length, limit)| length + limit > positions) else {
            return Ok(());
        };

        let model = &graph.model(self.model).name;
        let row = row_number(&self.rows(frame)?, index);
        let limit = match context {
            Some(_) => format!("the engine's context of {positions} tokens"),
            None => format!("`{model}`'s {positions} positions"),
        };
        let message = format!("prompt of {length} tokens (row {row}) + response ≤ {max_tokens} exceeds {limit}");
        let help = match positions.saturating_sub(length) {
            _ if context.is_some() => format!(
                "give the server {} more tokens of context (vLLM's `--max-model-len`, SGLang's `--context-length`) and a KV cache \
                that holds them, or lower the response's limit",
                length + max_tokens - positions
            ),
            0 => "the prompt alone is too long: leave it out or shorten it".to_string(),
            room => format!("responses of at most {room} tokens fit, or leave out longer prompts"),
        };
        Err(Fault::code(Code::ContextOverflow, message).at(self.node.span).help(help))
    }
}

/// Fails with the first of a row's errors that the program does not allow in the call `node`.
pub fn refuse(setup: &Setup, node: &Node, errors: impl IntoIterator<Item = Diagnostic>, row: usize) -> Result<()> {
    errors.into_iter().try_for_each(|error| setup.refuse_or_warn(in_row(Box::new(error), row).at(node.span)).map(drop))
}

/// The number, from 1, by which messages name the data row of prompt `i`.
pub fn row_number(rows: &[usize], i: usize) -> usize {
    rows.get(i).unwrap_or(&i) + 1
}

/// Prefixes a diagnostic with the number of its data row.
pub fn in_row(mut diagnostic: Box<Diagnostic>, row: usize) -> Fault {
    diagnostic.message = format!("row {row}: {}", diagnostic.message);
    Fault::from(diagnostic)
}
