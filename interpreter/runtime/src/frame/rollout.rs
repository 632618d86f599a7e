//! A rollout: prompts with their responses, as tokens and as text.

use std::sync::Arc;

use rlhf_lang::graph::{ForwardOutput, RolloutId};
use rlhf_text::Conversation;
use tch::Tensor;

use super::episode::Episode;
use super::response_index::ResponseIndex;
use crate::batch::TokenBatch;
use crate::fault::Result;

/// Prompts with their responses, sampled or taken from the data.
#[derive(Debug)]
pub struct Rollout {
    /// The declaration in the graph.
    pub id: RolloutId,
    /// Prompts and responses.
    pub rows: TokenBatch,
    /// Log-probability of each token as sampled, f32 `[tokens]`; zeros for texts of the data.
    pub logp: Tensor,
    /// Ended by EOS or a stop string, one a response.
    pub finished: Vec<bool>,
    /// Decoded responses; of an episode, its last turn.
    pub texts: Vec<Arc<str>>,
    /// The prompt of each response as messages.
    pub chats: Vec<Conversation>,
    /// One per response if an environment took part; else empty.
    pub episodes: Vec<Episode>,
}

impl Rollout {
    /// The given prompts with all their responses, in that order.
    pub fn select(&self, prompts: &[usize]) -> Result<Rollout> {
        let responses: Vec<usize> = self.rows.responses_of(prompts).collect();
        self.with_rows(self.id, self.rows.select(prompts), &responses)
    }

    /// Some responses of this rollout as another rollout, in groups of `group`.
    pub fn pick(&self, id: RolloutId, responses: &[usize], group: usize) -> Result<Rollout> {
        let rows = self.rows.select_responses(responses, group);
        self.with_rows(id, rows, responses)
    }

    fn with_rows(&self, id: RolloutId, rows: TokenBatch, responses: &[usize]) -> Result<Rollout> {
        let index = ResponseIndex::of(&self.rows, responses.iter().copied())?;
        Ok(Rollout {
            id,
            rows,
            logp: index.gather(ForwardOutput::Logp, &self.logp)?,
            finished: responses.iter().map(|r| self.finished[*r]).collect(),
            texts: responses.iter().map(|r| self.texts[*r].clone()).collect(),
            chats: responses
                .iter()
                .filter_map(|r| self.chats.get(*r))
                .cloned()
                .collect(),
            episodes: responses
                .iter()
                .filter_map(|r| self.episodes.get(*r))
                .cloned()
                .collect(),
        })
    }
}
