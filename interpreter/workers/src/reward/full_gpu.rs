//! Splits a request that does not fit into the GPU's memory.
//!
//! Every batch is tried whole first: its size in tokens and the free memory vary, and only a whole batch is sure to get the scores
//! that the function means. No response is at fault here, so unlike a search for one, this also applies without `otherwise`.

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
    /// Makes some calls, in halves if they fill the GPU together. If the smallest part fills it too, all of them have failed.
    pub(super) fn ask(
        &self,
        cache: &ReplyCache,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        let whole = self.ask_whole(cache, calls, context)?;
        if self.calls_singly() || !fills_gpu(&whole) {
            return Ok(whole);
        }
        let Some(middle) = self.middle(&(0..calls.len()), context) else { return Ok(whole) };
        self.split_warning.call_once(|| self.warn_of_split());

        let mut joined = vec![];
        for half in [0..middle, middle..calls.len()] {
            if is_cancelled() || is_stopping() {
                return Err(interrupted(&self.reward));
            }
            let mut answers = self.ask(cache, &calls[half.clone()], &context.select(&Vec::from_iter(half.clone())))?;
            if fills_gpu(&answers) {
                return Ok(whole);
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
