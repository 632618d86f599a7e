//! A call with its tokenizer, and what it makes of a row.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rlhf_checkpoint::files;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Elem;
use rlhf_plan::shape::ModelShape;
use rlhf_text::row::{RowExpr, Scalar};
use rlhf_text::{Answer, Conversation, Said, Tokens};

use super::rule::template;
use super::view::Call;

/// What one call does with rows.
pub struct Case<'a> {
    /// Its index in the view.
    pub index: usize,
    /// The call.
    pub call: &'a Call,
    /// Its model's tokenizer.
    pub tokens: &'a Tokens,
    /// The positions its model has, where its configuration says so.
    pub positions: Option<usize>,
    /// The rows of its model's embedding, likewise.
    pub embedding: Option<usize>,
    /// The data set's path; empty where it reads none.
    pub path: &'a str,
    /// Every row was looked at.
    pub complete: bool,
    /// The roles that its template knows.
    pub roles: BTreeSet<String>,
    /// What its template writes around a message.
    pub marks: Vec<String>,
}

/// What a call makes of one row: the tokens that a run has.
#[derive(Default)]
pub struct Example {
    /// What the template writes, the messages of the response too; none of plain texts.
    pub chat: Option<Conversation>,
    /// None where the row has none, or where it cannot be written.
    pub prompt: Option<Vec<u32>>,
    /// A response from the data.
    pub response: Option<Response>,
    /// Why there are no tokens.
    pub fault: Option<Untokenized>,
}

/// Why a row has no tokens.
pub enum Untokenized {
    /// Its response has no message.
    Unanswered,
    /// What the tokenizer or the template says.
    Refused(Box<Diagnostic>),
}

/// A prompt or a response before tokenisation.
pub enum Made {
    Text(Arc<str>),
    Chat(Conversation),
}

/// A response from the data.
pub struct Response {
    /// In the data.
    pub made: Made,
    /// Its tokens with the one that ends it, uncut.
    pub ids: Vec<u32>,
    /// Whether the assistant says each token.
    pub said: Vec<bool>,
    /// What there is to say of how it was written.
    pub remarks: Vec<Diagnostic>,
}

/// A checkpoint's tokenizer, which knows the model's context length.
pub fn tokenizer(folder: &Path) -> Result<Tokens, Box<Diagnostic>> {
    let tokens = Tokens::load(folder)?;
    Ok(match shape(folder) {
        Some(shape) => tokens.within(shape.positions as usize),
        None => tokens,
    })
}

impl Example {
    /// M119 of a prompt that is too long to be tokenised.
    pub fn too_long(&self) -> Option<&Diagnostic> {
        match &self.fault {
            Some(Untokenized::Refused(why)) if why.code == "M119" => Some(why),
            _ => None,
        }
    }

    /// The role of a message that may be the answer, where nothing else is: one that the template does not know.
    pub fn stranger(&self, case: &Case) -> Option<&str> {
        let learnt = self
            .response
            .as_ref()
            .is_some_and(|r| r.said.contains(&true));
        let mut messages = self.chat.iter().flat_map(|chat| chat.messages.iter());
        let odd = messages.find(|m| !case.roles.contains(m.role()))?;
        (case.talks() && !learnt).then_some(odd.role())
    }

    /// How many there are.
    pub fn tokens(&self) -> usize {
        let prompt = self.prompt.as_ref().map_or(0, Vec::len);
        prompt + self.response.as_ref().map_or(0, |r| r.ids.len())
    }
}

impl<'a> Case<'a> {
    /// Of no rows yet.
    pub fn new(
        index: usize,
        call: &'a Call,
        tokens: &'a Tokens,
        folder: &Path,
        paths: &[&'a str],
    ) -> Case<'a> {
        let shape = shape(folder);
        Case {
            index,
            call,
            tokens,
            positions: shape.as_ref().map(|shape| shape.positions as usize),
            embedding: shape.as_ref().map(|shape| shape.vocab as usize),
            path: call
                .data
                .and_then(|data| paths.get(data))
                .map_or("", |path| path),
            complete: false,
            roles: template::roles(tokens),
            marks: template::marks(tokens),
        }
    }

    /// The data set whose rows it tokenises; none if only a run knows its prompt and its response.
    pub fn data(&self) -> Option<usize> {
        let is_known = self.call.prompt.is_some() || self.call.response.is_some();
        self.call.data.filter(|_| is_known)
    }

    /// Whether its tokens differ from row to row.
    pub fn reads_columns(&self) -> bool {
        let mut exprs = self.call.prompt.iter().chain(&self.call.response);
        exprs.any(|expr| expr.data().is_some())
    }

    /// `row 3 of `train.jsonl``
    pub fn place(&self, row: &Row) -> String {
        format!("{} of `{}`", row.place(), row.file(self.path))
    }

    /// `row 3`, of several files with the one it is in.
    pub fn row(&self, row: &Row) -> String {
        match row.file {
            Some(_) => self.place(row),
            None => row.place(),
        }
    }

    /// Whether the response is a conversation's rest.
    pub fn talks(&self) -> bool {
        self.call
            .response
            .as_ref()
            .is_some_and(|r| r.elem() == Elem::Chat)
    }

    /// What messages call the prompt.
    pub fn prompt_name(&self) -> String {
        name(self.call.prompt.as_ref(), "the prompt")
    }

    /// What messages call the response.
    pub fn response_name(&self) -> String {
        name(self.call.response.as_ref(), "the response")
    }

    /// `of the first ` where rows are left, else `of `.
    pub fn of(&self) -> &'static str {
        if self.complete {
            "of "
        } else {
            "of the first "
        }
    }

    /// Tokenises the prompt and the response of a row; empty for a row that a `where` filters out.
    pub fn example(&self, row: &Row) -> Example {
        let [asked, answer] =
            [&self.call.prompt, &self.call.response].map(|expr| Some(expr.as_ref()?.eval(row)));
        if asked
            .iter()
            .chain(&answer)
            .any(|found| found.is_filtered_out)
        {
            return Example::default();
        }
        // A prompt that is none is D302; a response that is none is empty.
        let asked = asked.and_then(|found| match found.value? {
            _ if found.has_none => None,
            Scalar::Text(text) if self.call.chat => Some(Made::Chat(Conversation::user(&*text?))),
            value => made(value),
        });
        let answer = answer.and_then(|found| made(found.value?));
        let written = |made: &Made| matches!(made, Made::Text(_)) || self.tokens.has_template();
        let (asked, answer) = (asked.filter(written), answer.filter(written));
        match (asked, answer) {
            (Some(asked), Some(answer)) => self.answered(asked, answer),
            (Some(asked), None) => self.asked(asked),
            // What it answers is not known, and changes the tokens of the text at most at its edge.
            (None, Some(answer @ Made::Text(_))) => Example {
                chat: None,
                prompt: None,
                ..self.answered(Made::Text("?".into()), answer)
            },
            (None, _) => Example::default(),
        }
    }

    fn asked(&self, asked: Made) -> Example {
        let ids = self.tokens.prompt(said(&asked));
        let chat = chat(asked);
        match ids {
            Ok(ids) => Example {
                chat,
                prompt: Some(ids),
                ..Example::default()
            },
            Err(why) => Example {
                chat,
                fault: Some(Untokenized::Refused(why)),
                ..Example::default()
            },
        }
    }

    fn answered(&self, asked: Made, answer: Made) -> Example {
        let written = match &answer {
            Made::Chat(answer) if answer.messages.is_empty() => Err(Untokenized::Unanswered),
            _ => self
                .tokens
                .answer(said(&asked), said(&answer))
                .map_err(Untokenized::Refused),
        };
        let chat = match (chat(asked), &answer) {
            (Some(asked), Made::Chat(answer)) => Some(asked.followed_by(&answer.messages)),
            (asked, _) => asked,
        };
        match written {
            Err(fault) => Example {
                chat,
                fault: Some(fault),
                ..Example::default()
            },
            Ok(Answer {
                prompt,
                response,
                assistant,
                remarks,
                ..
            }) => Example {
                chat,
                prompt: Some(prompt),
                response: Some(Response {
                    made: answer,
                    ids: response,
                    said: assistant,
                    remarks,
                }),
                fault: None,
            },
        }
    }
}

fn name(expr: Option<&RowExpr>, otherwise: &str) -> String {
    let column = expr.and_then(RowExpr::main_column);
    column.map_or(otherwise.into(), |name| format!("`{name}`"))
}

fn made(value: Scalar) -> Option<Made> {
    match value {
        Scalar::Text(text) => Some(Made::Text(text.unwrap_or_default())),
        Scalar::Chat(chat) => Some(Made::Chat(chat)),
        _ => None,
    }
}

fn said(made: &Made) -> Said<'_> {
    match made {
        Made::Text(text) => Said::Text(text),
        Made::Chat(chat) => Said::Chat(chat),
    }
}

fn chat(made: Made) -> Option<Conversation> {
    match made {
        Made::Text(_) => None,
        Made::Chat(chat) => Some(chat),
    }
}

/// The sizes of a model as a run reads them; none where no configuration is there, or none that can be read.
fn shape(folder: &Path) -> Option<ModelShape> {
    let text = std::fs::read_to_string(folder.join(files::CONFIG)).ok()?;
    ModelShape::from_config(&serde_json::from_str(&text).ok()?).ok()
}

/// Rows that are alike in one thing.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// How many.
    pub count: usize,
    /// `row 3`, of several files with the one it is in.
    pub first: Option<String>,
}

impl Tally {
    /// Counts a row.
    pub fn add(&mut self, case: &Case, row: &Row) {
        self.count += 1;
        self.first.get_or_insert_with(|| case.row(row));
    }

    /// Counts it where something holds.
    pub fn add_if(&mut self, holds: bool, case: &Case, row: &Row) {
        if holds {
            self.add(case, row);
        }
    }

    /// Takes the tally of later rows.
    pub fn join(&mut self, later: Tally) {
        self.count += later.count;
        self.first = self.first.take().or(later.first);
    }

    /// `, and so in 2 more rows`; nothing where the first is the only one.
    pub fn more(&self) -> String {
        match self.count {
            0 | 1 => String::new(),
            2 => ", and so in 1 more row".into(),
            n => format!(", and so in {} more rows", n - 1),
        }
    }
}
