//! The stand-in for a run's context, with which a check calls a reward.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Instant;

use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, Elem};
use rlhf_text::Tokenizer;
use rlhf_workers::reward::{ContextField, RewardWorkers, RunContext, TrainerState, argument};
use serde_json::Value as Json;

use super::answer_format::AnswerFormat;
use super::reward_columns::{self, RewardColumns};
use super::reward_problems::answer_text;
use super::reward_trial::{TIMEOUT, arguments_with, response};
use crate::view::{Call, RewardCall, View};

/// Rows on which a column or a format of answers is probed. The reward may fail on some of them.
const PROBED_ROWS: usize = 4;

/// The context that a reward gets beside its arguments, with gold answers as the responses.
pub struct RewardContext<'v> {
    call: Option<&'v Call>,
    data: &'v Data,
    columns: Rc<RewardColumns>,
    /// The column with the answers.
    answers: &'v str,
    /// The format in which a response gives its answer. Without one, the response is the whole cell.
    pub format: Option<AnswerFormat>,
    tokens: OnceCell<Option<Tokenizer>>,
}

impl<'v> RewardContext<'v> {
    /// `data` is the index of the dataset.
    pub fn new(view: &'v View, scoring: &RewardCall, (answers, data): (&'v str, usize)) -> Self {
        RewardContext {
            data: &view.data[data],
            columns: Rc::default(),
            call: response(scoring).map(|call| &view.calls[call]),
            answers,
            format: None,
            tokens: OnceCell::new(),
        }
    }

    /// Adds the names of all columns, of which a row may lack some.
    pub fn with_columns(self, columns: Rc<RewardColumns>) -> Self {
        RewardContext { columns, ..self }
    }

    /// The context for one call of the reward per row.
    pub fn run_context(&self, workers: &RewardWorkers, rows: &[&Row]) -> Result<RunContext, Box<Diagnostic>> {
        let mut run_context = RunContext {
            data_source: self.data.path.clone(),
            trainer_state: TrainerState {
                max_steps: 100,
                num_train_epochs: 1,
                train_batch_size: 8,
                ..TrainerState::default()
            },
            ..RunContext::default()
        };

        if workers.asks(ContextField::Prompts) {
            let prompt = self.call.and_then(|call| call.prompt.as_ref());
            let value = |row: &Row| prompt?.eval(row).value;
            let text = |row: &&Row| value(row).map_or(Json::Null, |prompt| argument("prompt", Elem::Text, &prompt));
            run_context.prompts = rows.iter().map(text).collect();
        }
        if workers.asks(ContextField::Rows) {
            for row in rows {
                run_context.rows.push(self.columns.names.filled(row.for_rewards(self.data)?).into());
            }
        }
        if workers.asks(ContextField::CompletionIds) {
            run_context.completion_ids =
                rows.iter().map(|row| self.encode(&self.gold_response(row).unwrap_or_default())).collect();
        }
        Ok(run_context)
    }

    /// The score of any response to a row: NaN for none, and `None` if the call fails.
    pub fn score(&self, scoring: &RewardCall, workers: &RewardWorkers, row: &Row, response: &str) -> Option<f64> {
        let mut run_context = self.run_context(workers, &[row]).ok()?;
        if workers.asks(ContextField::CompletionIds) {
            run_context.completion_ids = vec![self.encode(response)];
        }
        workers.try_call(arguments_with(scoring, workers.reward(), row, response)?, &run_context)
    }

    /// The correct response to a row.
    pub fn gold_response(&self, row: &Row) -> Option<String> {
        match (&self.format, self.cell(row)?) {
            (Some(format), cell) => Some(format.with(&answer_text(cell)?)),
            (None, Json::String(text)) => Some(text.clone()),
            (None, number @ Json::Number(_)) => Some(number.to_string()),
            _ => None,
        }
    }

    /// A wrong response to a row: the correct one to another of the `rows`.
    pub fn wrong_response(&self, row: &Row, rows: &[Row]) -> Option<String> {
        let right = self.gold_response(row)?;
        rows.iter().filter_map(|other| self.gold_response(other)).find(|response| *response != right)
    }

    /// Whether the reward prefers a row's own answer to another row's. That proves that the column has the answers.
    pub fn prefers_gold(&self, scoring: &RewardCall, workers: &RewardWorkers, rows: &[Row]) -> bool {
        let prefers = |row| {
            let score = |response: String| self.score(scoring, workers, row, &response).filter(|x| !x.is_nan());
            let wrong = self.wrong_response(row, rows)?;
            Some(score(self.gold_response(row)?)? > score(wrong).unwrap_or(0.0))
        };
        probed(rows).any(|row| prefers(row) == Some(true))
    }

    /// A format in which a row's answer earns more than the bare cell. If the reward has a score for the bare cell, the
    /// prompt has to ask for the format.
    pub fn better_format(&self, scoring: &RewardCall, workers: &RewardWorkers, rows: &[Row]) -> Option<AnswerFormat> {
        probed(rows).find_map(|row| {
            let score = |response: String| self.score(scoring, workers, row, &response).filter(|x| !x.is_nan());
            let answer = answer_text(self.cell(row)?)?;
            let bare = score(self.gold_response(row)?);
            let formats = match bare {
                Some(_) => AnswerFormat::requested(self.call?, row),
                None => AnswerFormat::plausible(self.call?, row),
            };
            formats.into_iter().find(|format| score(format.with(&answer)) > bare.or(Some(0.0)))
        })
    }

    fn cell<'r>(&self, row: &'r Row) -> Option<&'r Json> {
        reward_columns::cell(self.data, row, self.answers)
    }

    /// The tokens of a response; one per word if there is no tokenizer.
    fn encode(&self, text: &str) -> Vec<u32> {
        let tokens = self.tokens.get_or_init(|| self.call?.tokenizer.as_ref()?.load().ok());
        let encoded = tokens.as_ref().and_then(|t| t.encode(text, false).ok());
        let words = || (1..).zip(text.split_whitespace()).map(|(i, _)| i).collect();
        encoded.unwrap_or_else(words)
    }
}

/// The first rows, for as long as the time of a trial lasts.
fn probed(rows: &[Row]) -> impl Iterator<Item = &Row> {
    let start = Instant::now();
    rows.iter().take(PROBED_ROWS).take_while(move |_| start.elapsed() < TIMEOUT)
}
