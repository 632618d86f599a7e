//! D305 and D308 to D311: the chat template against the data.

use std::collections::BTreeSet;

use regex::Regex;
use rlhf_base::files::alike;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_text::{Conversation, Message, Tokenizer, Turn};

use crate::encoder::{EncodeError, Encoder, Example, Tally, TextOrChat};
use crate::finding::{Finding, Subject};

/// A text that no data has and no template changes.
const PROBE: &str = "qzjxprobeqzjx";

/// Roles that templates commonly know.
const ROLES: [&str; 5] = ["system", "user", "assistant", "tool", "developer"];

/// The most roles tracked; with more, the column is no conversation.
const MAX_ROLES: usize = 64;

/// Statistics of the chat template on the rows of one call.
#[derive(Default)]
pub struct TemplateStats {
    /// The first conversation that the template fails to render.
    refused: Option<Refused>,
    /// The first occurrence of each role.
    roles: Vec<Role>,
    prompts: usize,
    /// Prompts that already contain the template's markers, and the first marker.
    marked: Tally,
    mark: Option<String>,
    /// Message and help for the first prompt that renders differently when an answer follows.
    broken: Option<(String, String)>,
    /// Conversations without an answer.
    unanswered: Tally,
    /// Warnings from rendering the answers: the first of each code.
    remarks: Vec<(Diagnostic, Tally)>,
}

struct Refused {
    row: String,
    /// A role that the template does not know.
    unknown_role: Option<String>,
    why: Option<String>,
}

struct Role {
    row: String,
    chat: Conversation,
    at: usize,
}

impl Role {
    fn name(&self) -> &str {
        self.chat.messages[self.at].role()
    }
}

impl TemplateStats {
    /// Adds the next row.
    pub fn observe(&mut self, encoder: &Encoder, row: &Row, example: &Example) {
        let Some(chat) = example
            .chat
            .as_ref()
            .filter(|_| example.too_long().is_none())
        else {
            return;
        };
        let unknown = || {
            chat.messages
                .iter()
                .find(|m| !encoder.roles.contains(m.role()))
        };
        let unknown_role = example.unknown_role(encoder);
        match &example.fault {
            Some(EncodeError::Refused(why)) if why.code == "D308" => {
                let said = format!("{}: {}", encoder.place(row), why.message);
                let help = why.help.clone().unwrap_or_default();
                self.broken.get_or_insert((said, help));
            }
            Some(EncodeError::Refused(why)) => {
                self.refused.get_or_insert_with(|| Refused {
                    row: encoder.place(row),
                    unknown_role: unknown().map(|m| m.role().into()),
                    why: Some(why.message.clone()),
                });
            }
            _ if unknown_role.is_some() => {
                self.refused.get_or_insert_with(|| Refused {
                    row: encoder.place(row),
                    unknown_role: unknown_role.map(str::to_string),
                    why: None,
                });
            }
            Some(EncodeError::Unanswered) => self.unanswered.add(encoder, row),
            None => {}
        }
        if example.prompt.is_none() {
            return;
        }
        self.prompts += 1;
        for (at, message) in chat.messages.iter().enumerate() {
            if self.new_role(message.role()) {
                self.roles.push(Role {
                    row: encoder.place(row),
                    chat: chat.clone(),
                    at,
                });
            }
        }
        let in_text = |mark: &&String| {
            let mut messages = chat.messages.iter();
            messages.any(|m| m.text().contains(mark.as_str()))
        };
        if let Some(mark) = encoder.marks.iter().find(in_text) {
            self.marked.add(encoder, row);
            self.mark.get_or_insert_with(|| mark.clone());
        }
        let Some(response) = &example.response else {
            return;
        };
        for remark in &response.remarks {
            let mut rows = Tally::default();
            rows.add(encoder, row);
            self.remark(remark.clone(), rows);
        }
        if let (TextOrChat::Text(answer), None) = (&response.source, &self.broken) {
            self.broken = not_a_prefix(encoder, row, chat, answer);
        }
    }

    fn remark(&mut self, remark: Diagnostic, rows: Tally) {
        let same = |(known, _): &&mut (Diagnostic, Tally)| known.code == remark.code;
        match self.remarks.iter_mut().find(same) {
            Some((_, known)) => known.merge(rows),
            None => self.remarks.push((remark, rows)),
        }
    }

    fn new_role(&self, role: &str) -> bool {
        self.roles.len() < MAX_ROLES && !self.roles.iter().any(|r| r.name() == role)
    }

    /// Merges the statistics of later rows.
    pub fn merge(&mut self, later: TemplateStats) {
        self.refused = self.refused.take().or(later.refused);
        for role in later.roles {
            if self.new_role(role.name()) {
                self.roles.push(role);
            }
        }
        self.prompts += later.prompts;
        self.marked.merge(later.marked);
        self.mark = self.mark.take().or(later.mark);
        self.broken = self.broken.take().or(later.broken);
        self.unanswered.merge(later.unanswered);
        for (remark, rows) in later.remarks {
            self.remark(remark, rows);
        }
    }

    /// The findings about the template.
    pub fn findings(self, encoder: &Encoder) -> Vec<Finding> {
        if !encoder.call.chat {
            return vec![];
        }
        if !encoder.tokens.has_template() {
            return vec![no_template(encoder)];
        }
        let found = [
            self.role(encoder),
            self.applied_twice(encoder),
            self.broken(encoder),
            self.unanswered(encoder),
        ];
        let found = found.into_iter().flatten();
        let remarks = self.remarks.iter().map(|(remark, rows)| {
            let row = rows.first.as_deref().unwrap_or_default();
            let message = format!("{row}: {}{}", remark.message, rows.more());
            let place = Subject::Response(encoder.index);
            let finding = Finding::from_diagnostic(remark.clone(), place);
            Finding { message, ..finding }
        });
        found.chain(remarks).collect()
    }

    /// D311: a role that the template refuses or drops, or that is a typo.
    fn role(&self, encoder: &Encoder) -> Option<Finding> {
        if let Some(Refused {
            row,
            unknown_role,
            why,
        }) = &self.refused
        {
            return match (unknown_role, why) {
                (Some(role), Some(_)) => Some(unknown(encoder, row, role, "")),
                (Some(role), None) => {
                    Some(unknown(encoder, row, role, "; the `assistant` answers"))
                }
                (None, why) => {
                    let message = format!("{row}: {}", why.as_ref()?);
                    let help = "change the messages of such rows, or leave the rows out";
                    Some(Finding::error(
                        "D311",
                        Subject::Prompt(encoder.index),
                        message,
                        help,
                    ))
                }
            };
        }
        let known = &encoder.roles;
        self.roles.iter().find_map(|role| {
            let name = role.name();
            let is_typo =
                !known.contains(name) && alike(name, known.iter().map(String::as_str)).is_some();
            if !is_typo && !left_out(encoder.tokens, &role.chat, role.at) {
                return None;
            }
            let more = if is_typo {
                ""
            } else {
                "; what the message says is left out of the prompt"
            };
            Some(unknown(encoder, &role.row, name, more))
        })
    }

    /// D309
    fn applied_twice(&self, encoder: &Encoder) -> Option<Finding> {
        let (first, mark) = (self.marked.first.as_ref()?, self.mark.as_ref()?);
        let name = encoder.prompt_name();
        let (message, help) = if encoder.has_chat_response() {
            (
                format!(
                    "{first}: {name} already contains `{mark}`, which the template writes again{}",
                    self.marked.more()
                ),
                "take the marks out of the data: inside a message they begin or end another one"
                    .into(),
            )
        } else {
            (
                format!(
                    "{name} already contains `{mark}` and is wrapped by `chat(…)` again ({} {}{} rows)",
                    self.marked.count,
                    encoder.of(),
                    self.prompts
                ),
                format!(
                    "the first is {first}; pass the text itself as the prompt, without `chat(…)`, or take the marks \
                 out of the data"
                ),
            )
        };
        let place = Subject::Prompt(encoder.index);
        Some(Finding::warning("D309", place, message, help))
    }

    /// D308
    fn broken(&self, encoder: &Encoder) -> Option<Finding> {
        let (message, help) = self.broken.clone()?;
        Some(Finding::error(
            "D308",
            Subject::Call(encoder.index),
            message,
            help,
        ))
    }

    /// D305
    fn unanswered(&self, encoder: &Encoder) -> Option<Finding> {
        let first = self.unanswered.first.as_ref()?;
        let (name, more) = (encoder.response_name(), self.unanswered.more());
        let message =
            format!("{first} has no response: {name} has no message of the assistant{more}");
        let help = "leave such rows out of the data: there is nothing to learn from them";
        Some(Finding::error(
            "D305",
            Subject::Response(encoder.index),
            message,
            help,
        ))
    }
}

/// D310
fn no_template(encoder: &Encoder) -> Finding {
    Finding::error(
        "D310",
        Subject::Prompt(encoder.index),
        "`chat(…)` needs a chat template and this checkpoint has none".into(),
        format!(
            "take the instruction-tuned checkpoint for `{}`, put a chat_template.jinja beside its \
             weights, or pass the text itself as the prompt",
            encoder.call.model
        ),
    )
}

fn unknown(encoder: &Encoder, row: &str, role: &str, more: &str) -> Finding {
    let known = &encoder.roles;
    let message = format!("{row}: role `{role}` is not one this template knows");
    let help = match alike(role, known.iter().map(String::as_str)) {
        Some(near) => format!("a similar one: `{near}`{more}"),
        None => {
            let names: Vec<String> = known.iter().map(|r| format!("`{r}`")).collect();
            format!("it knows {}{more}", names.join(", "))
        }
    };
    Finding::error("D311", Subject::Prompt(encoder.index), message, help)
}

/// The usual roles, and the words that the template compares with.
pub fn roles(tokens: &Tokenizer) -> BTreeSet<String> {
    let mut known: BTreeSet<String> = ROLES.iter().map(|r| r.to_string()).collect();
    // The pattern is a constant that compiles.
    let quoted =
        Regex::new(r#"role['"\]\)]*\s*(?:==|!=)\s*['"](\w+)['"]"#).expect("a valid pattern");
    let text = tokens.template().unwrap_or_default();
    known.extend(quoted.captures_iter(text).map(|c| c[1].to_string()));
    known
}

/// Whether a message leaves no trace in the conversation.
fn left_out(tokens: &Tokenizer, chat: &Conversation, index: usize) -> bool {
    let mut probed = chat.messages.to_vec();
    probed[index] = probed[index].with("content", PROBE);
    let rendered = tokens.render(&chat.with(probed), Turn::Open);
    rendered.is_ok_and(|text| !text.contains(PROBE))
}

/// The special tokens that the template writes around a message, and its fixed text before one.
pub fn marks(tokens: &Tokenizer) -> Vec<String> {
    let Ok(text) = tokens.render(&Conversation::user(PROBE), Turn::Open) else {
        return vec![];
    };
    // Short ones, such as `<s>`, mean something else in other texts.
    let mut marks = tokens.special();
    marks.retain(|t| t.len() > 3 && text.contains(t.as_str()));
    let before = text.split(PROBE).next().unwrap_or_default().trim();
    if before.chars().count() > 3 {
        marks.push(before.into());
    }
    marks
}

/// Message and help if the rendered prompt is no prefix of the rendered prompt and answer.
fn not_a_prefix(
    encoder: &Encoder,
    row: &Row,
    asked: &Conversation,
    answer: &str,
) -> Option<(String, String)> {
    let prompt = encoder.tokens.render(asked, Turn::Open).ok()?;
    let whole = asked.followed_by(&[Message::new("assistant", answer)]);
    let whole = encoder.tokens.render(&whole, Turn::Closed).ok()?;
    if whole.starts_with(&prompt) {
        return None;
    }
    let mut pairs = prompt.char_indices().zip(whole.chars());
    let same = pairs
        .find(|((_, a), b)| a != b)
        .map_or(whole.len(), |((i, _), _)| i);
    // `<think>` and `</think>` share their bracket.
    let same = prompt[..same].strip_suffix('<').map_or(same, str::len);
    let ends: String = prompt[same..].chars().take(20).collect();
    let message = format!(
        "through this template the prompt of {} is not a prefix of prompt + response",
        encoder.row(row)
    );
    let has_switch = encoder
        .tokens
        .template()
        .is_some_and(|text| text.contains("enable_thinking"));
    if has_switch && ends.contains("think") {
        let help = format!(
            "the prompt opens a thought with {ends:?}, and the response has none: ask with `chat(…, enable_thinking: false)`"
        );
        return Some((message, help));
    }
    let help = format!(
        "the prompt alone continues with {ends:?}, which the whole conversation lacks; a model \
         trained so would answer in a form it never sees, so mend the template's generation prompt"
    );
    Some((message, help))
}
