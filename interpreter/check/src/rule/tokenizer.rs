//! D306, D318 to D320 and M120: special tokens out of place, and tokenizers that do not fit their template or model.

use rlhf_data::Row;
use rlhf_lang::diag::{Code, Level};
use rlhf_text::Tokenizer;

use crate::encoder::{Encoder, Example, Tally, TextOrChat};
use crate::finding::{Finding, Subject};
use crate::view::View;

/// Rows with misplaced special tokens, or with tokens beyond the embedding.
#[derive(Default)]
pub struct SpecialTokenStats {
    prompts: usize,
    /// Prompts that begin with two BOS tokens.
    twice: Tally,
    /// Responses that continue after an EOS token, and the first such token.
    inside: Tally,
    end: Option<u32>,
    /// Rows with a token beyond the embedding, and the first such token.
    beyond: Tally,
    unknown: Option<u32>,
}

impl SpecialTokenStats {
    /// Adds the next row.
    pub fn observe(&mut self, encoder: &Encoder, row: &Row, example: &Example) {
        let eos = encoder.tokens.eos();
        let mut ids: Vec<&[u32]> = vec![];
        if let Some(prompt) = &example.prompt {
            self.prompts += 1;
            ids.push(prompt);
            let bos = encoder.tokens.bos();
            let twice = matches!(prompt[..], [a, b, ..] if Some(a) == bos && Some(b) == bos);
            self.twice.add_if(twice, encoder, row);
        }
        if let Some(response) = &example.response {
            ids.push(&response.ids);
            let before = &response.ids[..response.ids.len().saturating_sub(1)];
            let end = before.iter().find(|id| eos.contains(id));
            // A whole text may be a rendered conversation, in which each turn has its end.
            if let Some(end) = end.filter(|_| matches!(response.source, TextOrChat::Text(_)) && !example.is_document) {
                self.inside.add(encoder, row);
                self.end.get_or_insert(*end);
            }
        }
        let embedding = encoder.embedding.map_or(u32::MAX, |rows| rows as u32);
        if let Some(id) = rlhf_image::tokens::text_ids(ids.into_iter().flatten()).find(|id| *id >= embedding) {
            self.beyond.add(encoder, row);
            self.unknown.get_or_insert(id);
        }
    }

    /// The findings about special tokens.
    pub fn findings(self, encoder: &Encoder) -> Vec<Finding> {
        let found = [self.twice(encoder), self.inside(encoder), self.beyond(encoder)];
        found.into_iter().flatten().collect()
    }

    /// D306: the data or the template writes a BOS token, and the tokenizer adds another.
    fn twice(&self, encoder: &Encoder) -> Option<Finding> {
        let (first, bos) = (self.twice.first.as_ref()?, encoder.tokens.bos()?);
        let mark = encoder.tokens.text_of(bos).unwrap_or_default();
        let rows = format!("{} {}{} rows", self.twice.count, encoder.of(), self.prompts);
        let (message, help) = if encoder.call.chat {
            (
                format!("the template writes `{mark}` twice at the start of a prompt ({rows})"),
                format!("the template writes one itself: leave `{mark}` out of the messages"),
            )
        } else {
            (
                format!("{} starts with `{mark}` and the tokenizer adds another ({rows})", encoder.prompt_name()),
                format!("the tokenizer writes one before every plain prompt: leave `{mark}` out of the data"),
            )
        };
        Some(Finding::warning(
            Code::DoubleBos,
            Subject::Prompt(encoder.index),
            message,
            format!("the first two ids of {first} are {bos}, {bos}; {help}"),
        ))
    }

    /// D318
    fn inside(&self, encoder: &Encoder) -> Option<Finding> {
        let (first, end) = (self.inside.first.as_ref()?, self.end?);
        let mark = encoder.tokens.text_of(end).unwrap_or_default();
        let (name, more) = (encoder.response_name(), self.inside.more());
        let message = format!("{first}: {name} continues after `{mark}`, which ends a response{more}");
        let help = "the model learns to stop there and never generates the rest: remove the token from the data";
        let place = Subject::Response(encoder.index);
        Some(Finding::warning(Code::EndInsideResponse, place, message, help))
    }

    /// D320
    fn beyond(&self, encoder: &Encoder) -> Option<Finding> {
        let (first, id) = (self.beyond.first.as_ref()?, self.unknown?);
        let mark = encoder.tokens.text_of(id).unwrap_or_default();
        let (model, rows) = (&encoder.call.model, encoder.embedding?);
        let message = format!(
            "{first} has `{mark}`, token {id}, and the embedding of `{model}` has {rows} rows{}",
            self.beyond.more()
        );
        Some(Finding::error(Code::TokenWithoutEmbedding, Subject::Call(encoder.index), message, RESIZE))
    }
}

/// The help for an embedding that is too small.
const RESIZE: &str = "tokens were added to the tokenizer alone: `model.resize_token_embeddings(len(tokenizer))` in \
    transformers adds embedding rows for them";

/// Checks the tokenizer against the template and the model, without rows.
pub fn check_agreement(encoder: &Encoder) -> Vec<Finding> {
    let found = [end(encoder), size(encoder)];
    found.into_iter().flatten().collect()
}

/// D319: the template ends an answer with a token at which the checkpoint's own settings do not stop.
fn end(encoder: &Encoder) -> Option<Finding> {
    let end = encoder.tokens.unlisted_end().filter(|_| encoder.call.chat)?;
    let mark = encoder.tokens.text_of(end.id)?;
    let message = format!(
        "`{}`'s template ends an answer with `{mark}`, and generation_config.json does not list it",
        encoder.call.model,
    );
    let help = format!(
        "rlhf still ends responses there, and lists it in saved models; for other tools add {} to `eos_token_id` in that file",
        end.id
    );
    let finding = Finding::warning(Code::EndNotKnown, Subject::Call(encoder.index), message, help);
    Some(finding.with_level(Level::Hint))
}

/// D320: tokens without a row of the embedding. Rows without a token are padding.
fn size(encoder: &Encoder) -> Option<Finding> {
    let rows = encoder.embedding?;
    let last = encoder.tokens.last_id()? as usize;
    (last >= rows).then(|| {
        let message = format!(
            "the tokenizer of `{}` has {} tokens, and the model's embedding {rows} rows",
            encoder.call.model,
            last + 1
        );
        Finding::warning(Code::TokenWithoutEmbedding, Subject::Call(encoder.index), message, RESIZE)
    })
}

/// M120: the reader at `index`, whose tokenizer is `own`, cannot read the tokens of `makers`.
pub fn check_vocabulary(view: &View, index: usize, own: &Tokenizer, makers: &Tokenizer) -> Option<Finding> {
    let reader = view.readers.get(index)?;
    let call = view.calls.get(reader.call)?;
    let needs_template = call.chat && !call.has_trl_forms;
    if reader.reads_text && (own.has_template() || !needs_template) {
        return None;
    }

    let help = if reader.reads_text {
        "give the reward model a `template:`, with which it renders the conversation itself"
    } else {
        "use checkpoints that share a tokenizer for both models"
    };
    (!own.reads_tokens_of(makers)).then(|| {
        Finding::error(
            Code::TokenizerMismatch,
            Subject::TokenReader(index),
            format!(
                "`{}` uses a different tokenizer from `{}`, whose tokens `{}` holds",
                reader.model, call.model, call.name
            ),
            help,
        )
    })
}
