//! D306, D318 to D320 and M120: special tokens out of place, and tokenizers that do not fit their template or model.

use rlhf_data::Row;
use rlhf_lang::diag::Level;
use rlhf_text::Tokens;

use crate::case::{Case, Example, Made, Tally};
use crate::finding::{Finding, Subject};
use crate::view::View;

/// Rows with such tokens.
#[derive(Default)]
pub struct Special {
    prompts: usize,
    /// The token that begins a sequence comes twice.
    twice: Tally,
    /// A response goes on after a token that ends it, and that token.
    inside: Tally,
    end: Option<u32>,
    /// A token has no row of the embedding, and that token.
    beyond: Tally,
    unknown: Option<u32>,
}

impl Special {
    /// Looks at the next row.
    pub fn see(&mut self, case: &Case, row: &Row, example: &Example) {
        let eos = case.tokens.eos();
        let mut ids: Vec<&[u32]> = vec![];
        if let Some(prompt) = &example.prompt {
            self.prompts += 1;
            ids.push(prompt);
            let bos = case.tokens.bos();
            let twice = matches!(prompt[..], [a, b, ..] if Some(a) == bos && Some(b) == bos);
            self.twice.add_if(twice, case, row);
        }
        if let Some(response) = &example.response {
            ids.push(&response.ids);
            let before = response
                .ids
                .split_last()
                .map_or(&[][..], |(_, before)| before);
            let end = before.iter().find(|id| eos.contains(id));
            if let Some(end) = end.filter(|_| matches!(response.made, Made::Text(_))) {
                self.inside.add(case, row);
                self.end.get_or_insert(*end);
            }
        }
        let embedding = case.embedding.map_or(u32::MAX, |rows| rows as u32);
        if let Some(id) = ids.into_iter().flatten().find(|id| **id >= embedding) {
            self.beyond.add(case, row);
            self.unknown.get_or_insert(*id);
        }
    }

    /// Takes what was seen of later rows.
    pub fn join(&mut self, later: Special) {
        self.prompts += later.prompts;
        self.twice.join(later.twice);
        self.inside.join(later.inside);
        self.end = self.end.or(later.end);
        self.beyond.join(later.beyond);
        self.unknown = self.unknown.or(later.unknown);
    }

    /// Everything that is wrong with special tokens.
    pub fn found(self, case: &Case) -> Vec<Finding> {
        let found = [self.twice(case), self.inside(case), self.beyond(case)];
        found.into_iter().flatten().collect()
    }

    /// D306: the data or the template writes the token that begins a sequence, and the tokenizer adds another.
    fn twice(&self, case: &Case) -> Option<Finding> {
        let (first, bos) = (self.twice.first.as_ref()?, case.tokens.bos()?);
        let mark = case.tokens.text_of(bos).unwrap_or_default();
        let rows = format!("{} {}{} rows", self.twice.count, case.of(), self.prompts);
        let (message, help) = if case.call.chat {
            (
                format!("the template writes `{mark}` twice at the start of a prompt ({rows})"),
                format!("the template writes one itself: leave `{mark}` out of the messages"),
            )
        } else {
            (
                format!(
                    "{} starts with `{mark}` and the tokenizer adds another ({rows})",
                    case.prompt_name()
                ),
                format!(
                    "the tokenizer writes one before every plain prompt: leave `{mark}` out of the data"
                ),
            )
        };
        Some(Finding::warning(
            "D306",
            Subject::Prompt(case.index),
            message,
            format!("the first two ids of {first} are {bos}, {bos}; {help}"),
        ))
    }

    /// D318
    fn inside(&self, case: &Case) -> Option<Finding> {
        let (first, end) = (self.inside.first.as_ref()?, self.end?);
        let mark = case.tokens.text_of(end).unwrap_or_default();
        let (name, more) = (case.response_name(), self.inside.more());
        let message =
            format!("{first}: {name} continues after `{mark}`, which ends a response{more}");
        let help = "the model learns to end there, and what follows is never reached: take the token out of the data";
        let place = Subject::Response(case.index);
        Some(Finding::warning("D318", place, message, help))
    }

    /// D320
    fn beyond(&self, case: &Case) -> Option<Finding> {
        let (first, id) = (self.beyond.first.as_ref()?, self.unknown?);
        let mark = case.tokens.text_of(id).unwrap_or_default();
        let (model, rows) = (&case.call.model, case.embedding?);
        let message = format!(
            "{first} has `{mark}`, token {id}, and the embedding of `{model}` has {rows} rows{}",
            self.beyond.more()
        );
        Some(Finding::error(
            "D320",
            Subject::Call(case.index),
            message,
            RESIZE,
        ))
    }
}

/// What to do about an embedding that is too small.
pub const RESIZE: &str = "tokens were added to the tokenizer alone: `model.resize_token_embeddings(len(tokenizer))` in \
                          transformers makes room for them";

/// What the checkpoint's files alone show.
pub fn check_agreement(case: &Case) -> Vec<Finding> {
    let found = [end(case), size(case)];
    found.into_iter().flatten().collect()
}

/// D319: the template ends an answer with a token at which the checkpoint's own settings do not stop.
fn end(case: &Case) -> Option<Finding> {
    let end = case.tokens.unlisted_end().filter(|_| case.call.chat)?;
    let mark = case.tokens.text_of(end.id)?;
    let message = format!(
        "`{}`'s template ends an answer with `{mark}`, and generation_config.json does not name it",
        case.call.model,
    );
    let help = format!(
        "here responses end at it all the same, and a saved model says so; for other programs add {} to \
         `eos_token_id` in that file",
        end.id
    );
    let finding = Finding::warning("D319", Subject::Call(case.index), message, help);
    Some(finding.graded(Level::Hint))
}

/// D320: tokens without a row of the embedding. Rows without a token are padding.
fn size(case: &Case) -> Option<Finding> {
    let rows = case.embedding?;
    let last = case.tokens.last_id()? as usize;
    (last >= rows).then(|| {
        let message = format!(
            "the tokenizer of `{}` has {} tokens, and the model's embedding {rows} rows",
            case.call.model,
            last + 1
        );
        Finding::warning("D320", Subject::Call(case.index), message, RESIZE)
    })
}

/// The reader of this index, with its own tokenizer and that of the model whose tokens it reads.
pub fn check_vocabulary(
    view: &View,
    index: usize,
    own: &Tokens,
    makers: &Tokens,
) -> Option<Finding> {
    let reader = view.readers.get(index)?;
    let call = view.calls.get(reader.call)?;
    (!own.reads_tokens_of(makers)).then(|| {
        Finding::error(
            "M120",
            Subject::Reader(index),
            format!(
                "`{}` uses another tokenizer than `{}`, whose tokens `{}` holds",
                reader.model, call.model, call.name
            ),
            "take both models from checkpoints of one family",
        )
    })
}
