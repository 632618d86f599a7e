//! D305 and D308 to D311: what a chat template does to the data.

use std::collections::BTreeSet;

use regex::Regex;
use rlhf_base::files::alike;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_text::{Conversation, Message, Tokens, Turn};

use crate::case::{Case, Example, Made, Tally, Untokenized};
use crate::finding::{Finding, Subject};

/// A text that no data has and no template changes.
const PROBE: &str = "qzjxprobeqzjx";

/// Roles that templates commonly know.
const ROLES: [&str; 5] = ["system", "user", "assistant", "tool", "developer"];

/// So many roles are told apart; with more, the column is no conversation.
const TOLD_APART: usize = 64;

/// What the template did to the rows of one call.
#[derive(Default)]
pub struct Template {
    /// The first conversation that it does not write.
    refused: Option<Refused>,
    /// Where each role comes first.
    roles: Vec<Role>,
    prompts: usize,
    /// Those that hold marks of the template, and the first mark.
    marked: Tally,
    mark: Option<String>,
    /// What is said of the first prompt that is written in another way when an answer follows.
    broken: Option<(String, String)>,
    /// Conversations without an answer.
    unanswered: Tally,
    /// What there is to say of how answers are written: the first of each code.
    remarks: Vec<(Diagnostic, Tally)>,
}

struct Refused {
    row: String,
    /// A role that it does not know.
    stranger: Option<String>,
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

impl Template {
    /// Looks at the next row.
    pub fn see(&mut self, case: &Case, row: &Row, example: &Example) {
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
                .find(|m| !case.roles.contains(m.role()))
        };
        let stranger = example.stranger(case);
        match &example.fault {
            Some(Untokenized::Refused(why)) if why.code == "D308" => {
                let said = format!("{}: {}", case.place(row), why.message);
                let help = why.help.clone().unwrap_or_default();
                self.broken.get_or_insert((said, help));
            }
            Some(Untokenized::Refused(why)) => {
                self.refused.get_or_insert_with(|| Refused {
                    row: case.place(row),
                    stranger: unknown().map(|m| m.role().into()),
                    why: Some(why.message.clone()),
                });
            }
            _ if stranger.is_some() => {
                self.refused.get_or_insert_with(|| Refused {
                    row: case.place(row),
                    stranger: stranger.map(str::to_string),
                    why: None,
                });
            }
            Some(Untokenized::Unanswered) => self.unanswered.add(case, row),
            None => {}
        }
        if example.prompt.is_none() {
            return;
        }
        self.prompts += 1;
        for (at, message) in chat.messages.iter().enumerate() {
            if self.new_role(message.role()) {
                self.roles.push(Role {
                    row: case.place(row),
                    chat: chat.clone(),
                    at,
                });
            }
        }
        let in_text = |mark: &&String| {
            let mut messages = chat.messages.iter();
            messages.any(|m| m.text().contains(mark.as_str()))
        };
        if let Some(mark) = case.marks.iter().find(in_text) {
            self.marked.add(case, row);
            self.mark.get_or_insert_with(|| mark.clone());
        }
        let Some(response) = &example.response else {
            return;
        };
        for remark in &response.remarks {
            let mut rows = Tally::default();
            rows.add(case, row);
            self.remark(remark.clone(), rows);
        }
        if let (Made::Text(answer), None) = (&response.made, &self.broken) {
            self.broken = not_a_prefix(case, row, chat, answer);
        }
    }

    fn remark(&mut self, remark: Diagnostic, rows: Tally) {
        let same = |(known, _): &&mut (Diagnostic, Tally)| known.code == remark.code;
        match self.remarks.iter_mut().find(same) {
            Some((_, known)) => known.join(rows),
            None => self.remarks.push((remark, rows)),
        }
    }

    fn new_role(&self, role: &str) -> bool {
        self.roles.len() < TOLD_APART && !self.roles.iter().any(|r| r.name() == role)
    }

    /// Takes what was seen of later rows.
    pub fn join(&mut self, later: Template) {
        self.refused = self.refused.take().or(later.refused);
        for role in later.roles {
            if self.new_role(role.name()) {
                self.roles.push(role);
            }
        }
        self.prompts += later.prompts;
        self.marked.join(later.marked);
        self.mark = self.mark.take().or(later.mark);
        self.broken = self.broken.take().or(later.broken);
        self.unanswered.join(later.unanswered);
        for (remark, rows) in later.remarks {
            self.remark(remark, rows);
        }
    }

    /// Everything that is wrong between the rows and the template.
    pub fn found(self, case: &Case) -> Vec<Finding> {
        if !case.call.chat {
            return vec![];
        }
        if !case.tokens.has_template() {
            return vec![no_template(case)];
        }
        let found = [
            self.role(case),
            self.applied_twice(case),
            self.broken(case),
            self.unanswered(case),
        ];
        let found = found.into_iter().flatten();
        let remarks = self.remarks.iter().map(|(remark, rows)| {
            let row = rows.first.as_deref().unwrap_or_default();
            let message = format!("{row}: {}{}", remark.message, rows.more());
            let place = Subject::Response(case.index);
            let finding = Finding::told(remark.clone(), place);
            Finding { message, ..finding }
        });
        found.chain(remarks).collect()
    }

    /// D311: a role that the template refuses, leaves out, or can only be a slip.
    fn role(&self, case: &Case) -> Option<Finding> {
        if let Some(Refused { row, stranger, why }) = &self.refused {
            return match (stranger, why) {
                (Some(role), Some(_)) => Some(unknown(case, row, role, "")),
                (Some(role), None) => Some(unknown(case, row, role, "; the `assistant` answers")),
                (None, why) => {
                    let message = format!("{row}: {}", why.as_ref()?);
                    let help = "change the messages of such rows, or leave the rows out";
                    Some(Finding::error(
                        "D311",
                        Subject::Prompt(case.index),
                        message,
                        help,
                    ))
                }
            };
        }
        let known = &case.roles;
        self.roles.iter().find_map(|role| {
            let name = role.name();
            let slip =
                !known.contains(name) && alike(name, known.iter().map(String::as_str)).is_some();
            if !slip && !left_out(case.tokens, &role.chat, role.at) {
                return None;
            }
            let more = if slip {
                ""
            } else {
                "; what the message says is left out of the prompt"
            };
            Some(unknown(case, &role.row, name, more))
        })
    }

    /// D309
    fn applied_twice(&self, case: &Case) -> Option<Finding> {
        let (first, mark) = (self.marked.first.as_ref()?, self.mark.as_ref()?);
        let name = case.prompt_name();
        let (message, help) = if case.talks() {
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
                    case.of(),
                    self.prompts
                ),
                format!(
                    "the first is {first}; pass the text itself as the prompt, without `chat(…)`, or take the marks \
                 out of the data"
                ),
            )
        };
        let place = Subject::Prompt(case.index);
        Some(Finding::warning("D309", place, message, help))
    }

    /// D308
    fn broken(&self, case: &Case) -> Option<Finding> {
        let (message, help) = self.broken.clone()?;
        Some(Finding::error(
            "D308",
            Subject::Call(case.index),
            message,
            help,
        ))
    }

    /// D305
    fn unanswered(&self, case: &Case) -> Option<Finding> {
        let first = self.unanswered.first.as_ref()?;
        let (name, more) = (case.response_name(), self.unanswered.more());
        let message =
            format!("{first} has no response: {name} has no message of the assistant{more}");
        let help = "leave such rows out of the data: there is nothing to learn from them";
        Some(Finding::error(
            "D305",
            Subject::Response(case.index),
            message,
            help,
        ))
    }
}

/// D310
fn no_template(case: &Case) -> Finding {
    Finding::error(
        "D310",
        Subject::Prompt(case.index),
        "`chat(…)` needs a chat template and this checkpoint has none".into(),
        format!(
            "take the instruction-tuned checkpoint for `{}`, put a chat_template.jinja beside its \
             weights, or pass the text itself as the prompt",
            case.call.model
        ),
    )
}

fn unknown(case: &Case, row: &str, role: &str, more: &str) -> Finding {
    let known = &case.roles;
    let message = format!("{row}: role `{role}` is not one this template knows");
    let help = match alike(role, known.iter().map(String::as_str)) {
        Some(near) => format!("a similar one: `{near}`{more}"),
        None => {
            let names: Vec<String> = known.iter().map(|r| format!("`{r}`")).collect();
            format!("it knows {}{more}", names.join(", "))
        }
    };
    Finding::error("D311", Subject::Prompt(case.index), message, help)
}

/// The usual roles, and the words that the template compares with.
pub fn roles(tokens: &Tokens) -> BTreeSet<String> {
    let mut known: BTreeSet<String> = ROLES.iter().map(|r| r.to_string()).collect();
    // The pattern is a constant that compiles.
    let quoted =
        Regex::new(r#"role['"\]\)]*\s*(?:==|!=)\s*['"](\w+)['"]"#).expect("a valid pattern");
    let text = tokens.template().unwrap_or_default();
    known.extend(quoted.captures_iter(text).map(|c| c[1].to_string()));
    known
}

/// Whether a message leaves no trace in the conversation.
fn left_out(tokens: &Tokens, chat: &Conversation, index: usize) -> bool {
    let mut probed = chat.messages.to_vec();
    probed[index] = probed[index].with("content", PROBE);
    let rendered = tokens.render(&chat.with(probed), Turn::Open);
    rendered.is_ok_and(|text| !text.contains(PROBE))
}

/// The special tokens that the template writes around a message, and its own words before one.
pub fn marks(tokens: &Tokens) -> Vec<String> {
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

/// What is said of a prompt that is not how the conversation with its answer begins.
fn not_a_prefix(
    case: &Case,
    row: &Row,
    asked: &Conversation,
    answer: &str,
) -> Option<(String, String)> {
    let prompt = case.tokens.render(asked, Turn::Open).ok()?;
    let whole = asked.followed_by(&[Message::new("assistant", answer)]);
    let whole = case.tokens.render(&whole, Turn::Closed).ok()?;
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
        case.row(row)
    );
    let has_switch = case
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
