//! The stand-in for a run's context, with which a check calls a reward.

use std::cell::OnceCell;
use std::rc::Rc;

use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, Elem};
use rlhf_text::Tokenizer;
use rlhf_workers::reward::{ContextField, RewardWorkers, RunContext, TrainerState, argument};
use serde_json::Value as Json;

use super::answer_format::AnswerFormat;
use super::reward_columns::RewardColumns;
use super::reward_problems::answer_text;
use super::reward_trial::{arguments_with, response};
use crate::view::{Call, RewardCall, View};

/// The context that a reward gets beside its arguments, with gold answers as the responses.
pub struct RewardContext<'v> {
    call: Option<&'v Call>,
    data: &'v Data,
    columns: Rc<RewardColumns>,
    /// The column with the answers.
    pub answers: &'v str,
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
            run_context.completion_ids = rows.iter().map(|row| self.ids(row)).collect();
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

    /// The best score of a row's answer in the formats that its prompt asks for.
    pub fn score_as_requested(&self, scoring: &RewardCall, workers: &RewardWorkers, row: &Row) -> Option<f64> {
        let answer = answer_text(row.object.get(self.answers)?)?;
        let formats = AnswerFormat::requested(self.call?, row);
        let scores = formats.iter().filter_map(|format| self.score(scoring, workers, row, &format.with(&answer)));
        scores.filter(|score| !score.is_nan()).reduce(f64::max)
    }

    /// The score of another row's answer on the first of the `rows`.
    pub fn score_of_wrong(&self, scoring: &RewardCall, workers: &RewardWorkers, rows: &[Row]) -> Option<f64> {
        let mut answers = rows.iter().map(|row| answer_text(row.object.get(self.answers)?));
        let right = answers.next()??;
        let wrong = answers.flatten().find(|answer| *answer != right)?;
        self.score(scoring, workers, &rows[0], &wrong)
    }

    /// The tokens of a row's answer.
    fn ids(&self, row: &Row) -> Vec<u32> {
        let text = match row.object.get(self.answers) {
            Some(Json::String(text)) => text.clone(),
            other => other.map(Json::to_string).unwrap_or_default(),
        };
        self.encode(&text)
    }

    /// The tokens of a response; one per word if there is no tokenizer.
    fn encode(&self, text: &str) -> Vec<u32> {
        let tokens = self.tokens.get_or_init(|| self.call?.tokenizer.as_ref()?.load().ok());
        let encoded = tokens.as_ref().and_then(|t| t.encode(text, false).ok());
        let words = || (1..).zip(text.split_whitespace()).map(|(i, _)| i).collect();
        encoded.unwrap_or_else(words)
    }
}
