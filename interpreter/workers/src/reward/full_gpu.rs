//! Splits a batch of reward calls that does not fit into the GPU's memory.
//!
//! Every batch is first tried in one request, even if earlier ones had to be split. Batch sizes and free memory vary,
//! and splitting can change scores that depend on the rest of the batch.
//!
//! `isolation` halves requests too, but to find a bad response, and only for a reward with `otherwise`. Here no
//! response is at fault, so `otherwise` plays no part.

use rlhf_base::Result;
use rlhf_base::progress::{self, is_cancelled, is_stopping};
use rlhf_graph::diag::{Diagnostic, NO_CODE};
use serde_json::Value as Json;

use super::cache::ReplyCache;
use super::results::CallResults;
use super::{RewardWorkers, RunContext, interrupted};
use crate::cause::Cause;
use crate::failure::Failure;

impl RewardWorkers {
    /// Makes the calls, halving the request recursively while it runs out of GPU memory. If a part that cannot be
    /// halved still does, returns the failure of the original request.
    pub(super) fn ask(
        &self,
        cache: &ReplyCache,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        let unsplit = self.ask_whole(cache, calls, context)?;
        if self.calls_singly() || !fills_gpu(&unsplit) {
            return Ok(unsplit);
        }
        let Some(middle) = self.middle(&(0..calls.len()), context) else { return Ok(unsplit) };
        self.split_warning.call_once(|| self.warn_of_split());

        let mut joined = vec![];
        for half in [0..middle, middle..calls.len()] {
            if is_cancelled() || is_stopping() {
                return Err(interrupted(&self.reward));
            }
            let mut answers = self.ask(cache, &calls[half.clone()], &context.select(&Vec::from_iter(half.clone())))?;
            if fills_gpu(&answers) {
                return Ok(unsplit);
            }

            for answer in &mut answers {
                answer.at += half.start;
                answer.is_split = true;
            }
            joined.extend(answers);
        }
        Ok(joined)
    }

    fn warn_of_split(&self) {
        let name = &self.reward.name;
        let message = format!("`{name}` has run out of GPU memory, so it gets its batch in parts");
        let help = format!(
            "a score that depends on the rest of the batch, or on random numbers, now varies with the free memory; \
             let the reward work in micro-batches. `{name}/{}` counts these responses",
            Cause::Exhausted.metric()
        );
        progress::warn(Diagnostic::warning(NO_CODE, self.reward.span, message).help(help));
    }
}

fn fills_gpu(answers: &[CallResults]) -> bool {
    answers.iter().flat_map(CallResults::failures).any(Failure::is_gpu_full)
}
