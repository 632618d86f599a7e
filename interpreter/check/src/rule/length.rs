//! D303 to D305 and M119: what fits, what is cut, and what is left to learn from.

use rlhf_data::Row;
use rlhf_lang::diag::Level;
use rlhf_text::Message;
use serde_json::Value as Json;

use crate::case::{Case, Example, Made, Response, Tally};
use crate::finding::{Finding, Subject};

/// Lengths of the prompts and responses of one call.
#[derive(Default)]
pub struct Lengths {
    /// The longest prompt, with its row.
    prompt: Option<(usize, String)>,
    /// M119 of the first prompt that is too long to be tokenised.
    unread: Option<Finding>,
    responses: usize,
    /// Those longer than the limit.
    cut: Tally,
    longest: usize,
    /// Prompts without a token.
    unasked: Tally,
    nothing: Vec<Nothing>,
}

/// Rows that teach nothing, for one reason.
struct Nothing {
    why: Why,
    rows: Tally,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Why {
    /// The text is empty.
    Empty,
    /// The assistant says nothing that is learnt.
    Silent,
    /// One of its answers is empty.
    Gap,
    /// What the assistant says is cut off; up to here it is none.
    Cut(usize),
}

impl Lengths {
    /// Looks at the next row.
    pub fn see(&mut self, case: &Case, row: &Row, example: &Example) {
        if let Some(why) = example.too_long() {
            let message = format!("{}: {}", case.place(row), why.message);
            let help = why.help.clone().unwrap_or_default();
            self.unread.get_or_insert(Finding::error(
                "M119",
                Subject::Call(case.index),
                message,
                help,
            ));
        }
        if let Some(prompt) = &example.prompt {
            let length = prompt.len();
            if self.prompt.as_ref().is_none_or(|(most, _)| length >= *most) {
                self.prompt = Some((length, case.row(row)));
            }
            self.unasked.add_if(prompt.is_empty(), case, row);
        }
        let Some(response) = &example.response else {
            return;
        };
        self.responses += 1;
        self.longest = self.longest.max(response.ids.len());
        self.cut
            .add_if(response.ids.len() > case.call.limit, case, row);
        let known = !case.call.trained || example.stranger(case).is_some();
        if let Some(why) = nothing(response, case.call.limit).filter(|_| !known) {
            let mut rows = Tally::default();
            rows.add(case, row);
            self.add(Nothing { why, rows });
        }
    }

    fn add(&mut self, later: Nothing) {
        let same = |n: &&mut Nothing| n.why.alike(later.why);
        match self.nothing.iter_mut().find(same) {
            Some(own) => {
                own.rows.join(later.rows);
                if let (Why::Cut(a), Why::Cut(b)) = (own.why, later.why) {
                    own.why = Why::Cut(a.max(b));
                }
            }
            None => self.nothing.push(later),
        }
    }

    /// Takes what was seen of later rows.
    pub fn join(&mut self, later: Lengths) {
        let longer = |(length, _): &(usize, String)| {
            self.prompt.as_ref().is_none_or(|(most, _)| length >= most)
        };
        if let Some(prompt) = later.prompt.filter(longer) {
            self.prompt = Some(prompt);
        }
        self.unread = self.unread.take().or(later.unread);
        self.responses += later.responses;
        self.longest = self.longest.max(later.longest);
        self.cut.join(later.cut);
        self.unasked.join(later.unasked);
        later.nothing.into_iter().for_each(|n| self.add(n));
    }

    /// What is wrong with the lengths.
    pub fn found(self, case: &Case) -> Vec<Finding> {
        let found = [
            self.unasked(case),
            self.unread.clone().or_else(|| self.overflow(case)),
            self.cut(case),
        ];
        let nothing = self.nothing.iter().map(|n| n.found(case, self.responses));
        found.into_iter().flatten().chain(nothing).collect()
    }

    /// D302
    fn unasked(&self, case: &Case) -> Option<Finding> {
        let first = self.unasked.first.as_ref()?;
        let (name, more) = (case.prompt_name(), self.unasked.more());
        let message = format!(
            "{first}: {name} is empty, and `{}` needs a prompt{more}",
            case.call.name
        );
        let help = "a model needs at least one token to continue from: leave such rows out";
        Some(Finding::error(
            "D302",
            Subject::Prompt(case.index),
            message,
            help,
        ))
    }

    /// M119
    fn overflow(&self, case: &Case) -> Option<Finding> {
        let (positions, limit) = (case.positions?, case.call.limit);
        let model = &case.call.model;
        let length = self.prompt.as_ref().map_or(0, |(length, _)| *length);
        if length + limit <= positions {
            return None;
        }
        let prompt = match &self.prompt {
            Some((_, row)) => format!("prompt of {length} tokens ({row}) + "),
            None => String::new(),
        };
        let message =
            format!("{prompt}response ≤ {limit} exceeds `{model}`'s {positions} positions");
        let help = match positions.saturating_sub(length) {
            0 => "the prompt alone is too long: leave it out or shorten it".into(),
            room => format!("responses of at most {room} tokens fit, or leave out longer prompts"),
        };
        Some(Finding::error(
            "M119",
            Subject::Call(case.index),
            message,
            help,
        ))
    }

    /// D303
    fn cut(&self, case: &Case) -> Option<Finding> {
        let first = self.cut.first.as_ref()?;
        let (axis, longest, limit) = (&case.call.axis, self.longest, case.call.limit);
        let name = case.response_name();
        let message = if case.talks() {
            let more = self.cut.more();
            format!("{first}: {name} has more than {limit} tokens and loses its end{more}")
        } else {
            format!(
                "{} {}{} texts of {name} are longer than {limit} tokens and lose their end",
                self.cut.count,
                case.of(),
                self.responses,
            )
        };
        let help = format!(
            "the longest has {longest}, with the token that ends it: `[{axis}: ..{longest}]` keeps all of them whole"
        );
        let place = Subject::Limit(case.index);
        Some(Finding::warning("D303", place, message, help))
    }
}

fn nothing(response: &Response, limit: usize) -> Option<Why> {
    let chat = match &response.made {
        Made::Text(text) => return text.trim().is_empty().then_some(Why::Empty),
        Made::Chat(chat) => chat,
    };
    let learnt = || chat.messages.iter().filter(|m| m.is_learnt());
    if !learnt().any(says) {
        return Some(Why::Silent);
    }
    match response.said.iter().position(|said| *said) {
        None => Some(Why::Silent),
        Some(first) if first >= limit => Some(Why::Cut(first)),
        Some(_) => (!learnt().all(says)).then_some(Why::Gap),
    }
}

/// Whether there is anything in a message beside who speaks.
fn says(message: &Message) -> bool {
    let part = |(key, part): (&String, &Json)| match (key.as_str(), part) {
        ("role" | "name" | "weight", _) => false,
        ("content", _) => !message.text().trim().is_empty(),
        (_, Json::String(text)) => !text.trim().is_empty(),
        (_, Json::Array(items)) => !items.is_empty(),
        _ => true,
    };
    message.keys().any(part)
}

impl Why {
    fn alike(self, other: Why) -> bool {
        self == other || matches!((self, other), (Why::Cut(_), Why::Cut(_)))
    }
}

impl Nothing {
    /// D305
    fn found(&self, case: &Case, all: usize) -> Finding {
        let (name, limit, more) = (case.response_name(), case.call.limit, self.rows.more());
        let row = self.rows.first.as_deref().unwrap_or_default();
        let (why, help) = match self.why {
            Why::Empty => (
                format!("{name} is empty"),
                "leave such rows out of the data: all they teach is to end at once".to_string(),
            ),
            Why::Silent => (
                format!("the assistant says nothing in {name}"),
                "leave such rows out of the data: there is nothing to learn from them".into(),
            ),
            Why::Gap => {
                let message = format!("{row} has an empty answer in {name}{more}");
                let help = "it teaches the model to end at once: leave such rows out, or mark the message with \
                            `\"weight\": 0`";
                let place = Subject::Response(case.index);
                return Finding::warning("D305", place, message, help);
            }
            Why::Cut(first) => (
                format!("{limit} tokens end before the assistant speaks"),
                format!(
                    "in {name} it begins after up to {first} tokens: a larger `[{}: ..n]` keeps what it says, or \
                     leave such rows out",
                    case.call.axis
                ),
            ),
        };
        let message = format!("no response token of {row} reaches the loss: {why}{more}");
        let finding = Finding::error("D305", Subject::Response(case.index), message, help);
        match self.why {
            // The other rows of a minibatch still teach something.
            Why::Cut(_) if self.rows.count < all => finding.graded(Level::Warning),
            _ => finding,
        }
    }
}

/// Two responses to one prompt.
#[derive(Clone)]
pub struct Pair {
    /// Which cases.
    of: [usize; 2],
    /// Rows that have both.
    both: usize,
    /// Rows whose difference is cut off.
    lost: usize,
    /// The limit that would keep a difference in each of them.
    needed: usize,
}

/// The cases whose responses are compared.
pub fn pairs(cases: &[Case]) -> Vec<Pair> {
    let mut pairs = vec![];
    for (i, a) in cases.iter().enumerate() {
        for (j, b) in cases.iter().enumerate().skip(i + 1) {
            if a.call.prompt.is_some()
                && a.call.prompt == b.call.prompt
                && a.call.folder == b.call.folder
                && a.call.response != b.call.response
                && a.data() == b.data()
            {
                pairs.push(Pair::of([i, j]));
            }
        }
    }
    pairs
}

impl Pair {
    fn of(of: [usize; 2]) -> Pair {
        Pair {
            of,
            both: 0,
            lost: 0,
            needed: 0,
        }
    }

    /// The same pair, of no rows yet.
    pub fn fresh(&self) -> Pair {
        Pair::of(self.of)
    }

    /// Looks at the next row; there is an example for each case.
    pub fn see(&mut self, cases: &[Case], examples: &[Example]) {
        let [a, b] = self.of;
        let (Some(x), Some(y)) = (&examples[a].response, &examples[b].response) else {
            return;
        };
        self.both += 1;
        let kept = |r: &'_ Response, case: usize| r.ids.len().min(cases[case].call.limit);
        if x.ids != y.ids && x.ids[..kept(x, a)] == y.ids[..kept(y, b)] {
            let common = x.ids.iter().zip(&y.ids).take_while(|(p, q)| p == q);
            self.lost += 1;
            self.needed = self.needed.max(common.count() + 1);
        }
    }

    /// Takes what was seen of later rows.
    pub fn join(&mut self, later: Pair) {
        self.both += later.both;
        self.lost += later.lost;
        self.needed = self.needed.max(later.needed);
    }

    /// D304: two responses to one prompt whose difference is cut off. What else is cut of them is no cause
    /// of its own, so their D303 goes.
    pub fn found(&self, cases: &[Case], found: &mut Vec<Finding>) {
        if self.lost == 0 {
            return;
        }
        let [a, b] = self.of.map(|i| &cases[i]);
        let both = [Subject::Limit(a.index), Subject::Limit(b.index)];
        found.retain(|f| f.code != "D303" || !both.contains(&f.place));
        let (limit, axis) = (a.call.limit, &a.call.axis);
        found.push(Finding::error(
            "D304",
            Subject::Limit(a.index),
            format!(
                "with `[{axis}: ..{limit}]`, {} {}{} rows lose every token in which {} and {} differ",
                self.lost,
                a.of(),
                self.both,
                a.response_name(),
                b.response_name()
            ),
            format!(
                "a limit of {} or more keeps a difference in each of them",
                self.needed
            ),
        ));
    }
}
