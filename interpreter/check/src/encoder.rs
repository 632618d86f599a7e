//! Tokenises the rows of one call as a run does.
//!
//! A *call* is a place in the program that tokenises a prompt, such as `generate` or `answer`. Its [`Encoder`] turns
//! each row into an [`Example`], which the rules then inspect.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rlhf_checkpoint::files;
use rlhf_data::Row;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::Elem;
use rlhf_plan::shape::ModelShape;
use rlhf_text::row::{Cells, RowExpr, Scalar};
use rlhf_text::{AnswerLimits, Conversation, Ending, TextOrChatRef, Tokenizer, Unusable, is_blank};

use super::rule::template;
use super::view::{Call, View};

/// One call with its model's tokenizer.
pub struct Encoder<'a> {
    /// The call's index in the view.
    pub index: usize,
    pub call: &'a Call,
    pub tokens: &'a Tokenizer,
    /// The model's context length, if its configuration has one.
    pub positions: Option<usize>,
    /// Rows of the model's embedding, if its configuration is there.
    pub embedding: Option<usize>,
    /// The dataset's path; empty if the call reads none.
    pub path: &'a str,
    /// True if every row was checked.
    pub complete: bool,
    /// The roles that the chat template knows.
    pub roles: &'a BTreeSet<String>,
    /// Special tokens and fixed text that the chat template writes around a message.
    pub marks: Vec<String>,
}

/// One row, tokenised.
#[derive(Default)]
pub struct Example {
    /// The conversation given to the template, response included; none for plain texts.
    pub chat: Option<Conversation>,
    /// Prompt tokens; none if the row has no prompt or it cannot be rendered.
    pub prompt: Option<Vec<u32>>,
    /// A response from the data.
    pub response: Option<Response>,
    /// Whether the step's `where` leaves the row out because of `tokens`.
    pub is_dropped_by_tokens: bool,
    /// The reason why there are no tokens.
    pub fault: Option<EncodeError>,
    /// The errors of a row that has tokens.
    pub row_faults: Vec<Diagnostic>,
    /// Whether the prompt is a conversation, and the tokenizer has no template.
    pub lacks_template: bool,
    /// Whether the response is a whole text, without a prompt.
    pub is_document: bool,
}

/// The reason why a row has no tokens.
pub enum EncodeError {
    /// The response has no message.
    Unanswered,
    /// The tokenizer or the template raised an error.
    Refused(Box<Diagnostic>),
}

/// A prompt or a response before tokenisation.
pub enum TextOrChat {
    Text(Arc<str>),
    Chat(Conversation),
}

/// A response from the data.
pub struct Response {
    /// The response before tokenisation.
    pub source: TextOrChat,
    /// Token ids, with EOS, before truncation.
    pub ids: Vec<u32>,
    /// True for the assistant's tokens.
    pub loss_mask: Vec<bool>,
    /// Warnings from rendering it.
    pub remarks: Vec<Diagnostic>,
}

impl Example {
    /// M119 of a prompt that is too long to be tokenised.
    pub fn too_long(&self) -> Option<&Diagnostic> {
        match &self.fault {
            Some(EncodeError::Refused(why)) if why.code == Code::ContextOverflow => Some(why),
            _ => None,
        }
    }

    /// The first role that the template does not know.
    pub fn unknown_role(&self, encoder: &Encoder) -> Option<&str> {
        let mut roles = self.chat.as_ref()?.messages.iter().map(|m| m.role());
        roles.find(|role| !encoder.roles.contains(*role))
    }

    /// A role that the data probably uses in place of `assistant`: the template does not know the role, and no token of
    /// the response is trained on.
    pub fn misnamed_assistant(&self, encoder: &Encoder) -> Option<&str> {
        let is_trained = self.response.iter().any(|r| r.loss_mask.contains(&true));
        if encoder.has_chat_response() && !is_trained { self.unknown_role(encoder) } else { None }
    }

    /// The number of tokens that a run keeps of the written response, or its reason to leave the row out. `None` without such a
    /// response.
    pub fn kept_tokens(&self, encoder: &Encoder) -> Option<Result<usize, Unusable>> {
        let call = encoder.call;
        let is_from_data = call.response.as_ref()?.data().is_some();
        let Some(response) = &self.response else {
            let is_unanswered = matches!(self.fault, Some(EncodeError::Unanswered));
            return self
                .too_long()
                .map(|_| Unusable::OverContext)
                .or(is_unanswered.then_some(Unusable::Blank))
                .map(Err);
        };

        let ending = if call.is_open_ended { Ending::Open } else { Ending::Closed };
        if is_from_data
            && !call.allows_blanks
            && is_blank(encoder.tokens, "".into(), borrowed(&response.source), ending)
        {
            return Some(Err(Unusable::Blank));
        }
        let limits =
            AnswerLimits { tokens: call.limit, positions: encoder.positions.unwrap_or(usize::MAX), long: call.long };
        let limits = if self.is_document { limits.after("".into()) } else { limits };
        Some(limits.kept_of_row(self.prompt.as_ref().map_or(0, Vec::len), &response.loss_mask))
    }

    /// The number of prompt and response tokens.
    pub fn tokens(&self) -> usize {
        let prompt = self.prompt.as_ref().map_or(0, Vec::len);
        prompt + self.response.as_ref().map_or(0, |r| r.ids.len())
    }
}

impl<'a> Encoder<'a> {
    /// The encoder of the call at `index`; none if its checkpoint is not on this machine.
    pub fn new(view: &'a View, index: usize, tokens: &'a Tokenizer) -> Option<Encoder<'a>> {
        let call = &view.calls[index];
        let shape = shape(&call.tokenizer.as_ref()?.folder);
        Some(Encoder {
            index,
            call,
            tokens,
            positions: shape.as_ref().map(|shape| shape.positions as usize),
            embedding: shape.as_ref().map(|shape| shape.vocab as usize),
            path: call.data.map_or("", |data| &view.data[data].path),
            complete: false,
            roles: tokens.roles(),
            marks: template::marks(tokens),
        })
    }

    /// The index of the call's dataset; `None` if neither the prompt nor the response can be computed from a row.
    pub fn data(&self) -> Option<usize> {
        let is_known = self.call.prompt.is_some() || self.call.response.is_some();
        if is_known { self.call.data } else { None }
    }

    /// Whether its tokens differ from row to row.
    pub fn reads_columns(&self) -> bool {
        let mut exprs = self.call.prompt.iter().chain(&self.call.response);
        exprs.any(|expr| expr.data().is_some())
    }

    /// The row's position and file, for messages.
    pub fn place(&self, row: &Row) -> String {
        format!("{} of `{}`", row.place(), row.file(self.path))
    }

    /// `row 3`, with its file if the dataset has several.
    pub fn row(&self, row: &Row) -> String {
        match row.file {
            Some(_) => self.place(row),
            None => row.place(),
        }
    }

    /// Whether the response is a list of messages.
    pub fn has_chat_response(&self) -> bool {
        self.call.response.as_ref().map(RowExpr::elem) == Some(Elem::Chat)
    }

    /// The prompt's name in diagnostics.
    pub fn prompt_name(&self) -> String {
        name(self.call.prompt.as_ref(), "the prompt")
    }

    /// The response's name in diagnostics.
    pub fn response_name(&self) -> String {
        name(self.call.response.as_ref(), "the response")
    }

    /// The words between two counts in a message: "3 of 80 rows", or "3 of the first 80 rows" if later rows were left
    /// unchecked.
    pub fn of(&self) -> &'static str {
        if self.complete { "of " } else { "of the first " }
    }

    /// Whether the step's `where` may keep a row.
    pub fn passes(&self, filter: &RowExpr, row: &Row) -> bool {
        !filter.eval(&TokenizedRow { row, encoder: self }).is_filtered_out
    }

    /// Tokenises the prompt and the response of a row; empty for a row that a `where` filters out.
    pub fn example(&self, row: &Row) -> Example {
        let row = &TokenizedRow { row, encoder: self };
        let [question, answer] = [&self.call.prompt, &self.call.response].map(|expr| Some(expr.as_ref()?.eval(row)));
        if question.iter().chain(&answer).any(|evaluated| evaluated.is_filtered_out) {
            // Evaluate again on the plain row, which has no tokenizer. If the row is kept then, a condition on
            // `tokens(…)` is what dropped it.
            let is_dropped_by_tokens = self.call.prompt.iter().any(|prompt| !prompt.eval(row.row).is_filtered_out);
            return Example { is_dropped_by_tokens, ..Example::default() };
        }

        // Skip a prompt that evaluates to none, which `rule::columns` reports. A response that evaluates to none counts
        // as an empty text.
        let question = question.and_then(|evaluated| match evaluated.value? {
            _ if evaluated.has_none => None,
            Scalar::Text(text) if self.call.chat => Some(TextOrChat::Chat(Conversation::user(&*text?))),
            value => text_or_chat(value),
        });
        let answer = answer.and_then(|evaluated| text_or_chat(evaluated.value?));

        let can_render = |input: &TextOrChat| matches!(input, TextOrChat::Text(_)) || self.tokens.has_template();
        let lacks_template = !question.iter().all(can_render);
        let example = match (question.filter(can_render), answer.filter(can_render)) {
            (Some(question), answer) => self.encode(question, answer),
            // The prompt is unknown, so a placeholder stands in for it. The real prompt could change the response's
            // tokens only where the two meet.
            (None, answer @ Some(TextOrChat::Text(_))) => {
                Example { prompt: None, ..self.encode(TextOrChat::Text("?".into()), answer) }
            }
            (None, _) => Example::default(),
        };
        Example { lacks_template, ..example }
    }

    fn encode(&self, question: TextOrChat, answer: Option<TextOrChat>) -> Example {
        if let (TextOrChat::Chat(prompt), Some(TextOrChat::Chat(response))) = (&question, &answer)
            && let Some((prompt, response)) = response.with_earlier_turns(prompt)
        {
            return self.encode(TextOrChat::Chat(prompt), Some(TextOrChat::Chat(response)));
        }

        let is_document = matches!(&question, TextOrChat::Text(text) if text.is_empty());
        let mut example = Example { is_document, ..Example::default() };
        if let TextOrChat::Chat(chat) = &question {
            example.chat = Some(match &answer {
                Some(TextOrChat::Chat(answer)) => chat.followed_by(&answer.messages),
                _ => chat.clone(),
            });
        }

        let question = borrowed(&question);
        example.row_faults = self.tokens.row_faults(question, answer.as_ref().map(borrowed));
        let ending = if self.call.is_open_ended { Ending::Open } else { Ending::Closed };
        let prompt = match answer {
            None => self.tokens.prompt(question),
            Some(TextOrChat::Chat(answer)) if answer.messages.is_empty() => {
                example.fault = Some(EncodeError::Unanswered);
                return example;
            }
            Some(source) => self.tokens.encode_example_with(question, borrowed(&source), ending).map(|answer| {
                example.response = Some(Response {
                    source,
                    ids: answer.response,
                    loss_mask: answer.assistant,
                    remarks: answer.warnings,
                });
                answer.prompt
            }),
        };

        match prompt {
            Ok(ids) => example.prompt = Some(ids),
            Err(why) => example.fault = Some(EncodeError::Refused(why)),
        }
        example
    }
}

/// A row with a tokenizer, so that `tokens(…)` can be evaluated on it.
struct TokenizedRow<'a> {
    row: &'a Row,
    encoder: &'a Encoder<'a>,
}

impl Cells for TokenizedRow<'_> {
    fn cell(&self, source: &str, elem: Elem) -> Option<Scalar> {
        self.row.cell(source, elem)
    }

    fn tokenizer(&self, model: usize) -> Option<&Tokenizer> {
        self.encoder.call.tokenizer_users.contains(&model).then_some(self.encoder.tokens)
    }
}

fn name(expr: Option<&RowExpr>, fallback: &str) -> String {
    let column = expr.and_then(RowExpr::main_column);
    column.map_or(fallback.into(), |name| format!("`{name}`"))
}

fn text_or_chat(value: Scalar) -> Option<TextOrChat> {
    match value {
        Scalar::Text(text) => Some(TextOrChat::Text(text.unwrap_or_default())),
        Scalar::Chat(chat) => Some(match chat.plain_text() {
            Some(text) => TextOrChat::Text(text.into()),
            None => TextOrChat::Chat(chat),
        }),
        _ => None,
    }
}

fn borrowed(input: &TextOrChat) -> TextOrChatRef<'_> {
    match input {
        TextOrChat::Text(text) => TextOrChatRef::Text(text),
        TextOrChat::Chat(chat) => TextOrChatRef::Chat(chat),
    }
}

/// A model's sizes as a run reads them; none without a readable configuration.
pub fn shape(folder: &Path) -> Option<ModelShape> {
    let text = std::fs::read_to_string(folder.join(files::CONFIG)).ok()?;
    ModelShape::from_config(&serde_json::from_str(&text).ok()?).ok()
}

/// A count of rows that share a property.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub count: usize,
    /// The first, as `row 3`; with its file if the dataset has several.
    pub first: Option<String>,
}

impl Tally {
    /// Counts a row.
    pub fn add(&mut self, encoder: &Encoder, row: &Row) {
        self.count += 1;
        self.first.get_or_insert_with(|| encoder.row(row));
    }

    /// Counts a row if the condition holds.
    pub fn add_if(&mut self, holds: bool, encoder: &Encoder, row: &Row) {
        if holds {
            self.add(encoder, row);
        }
    }

    /// The end of a message, such as ` (also in 2 more rows)`; empty for a single row.
    pub fn more(&self) -> String {
        match self.count {
            0 | 1 => String::new(),
            2 => " (also in 1 more row)".into(),
            n => format!(" (also in {} more rows)", n - 1),
        }
    }
}
