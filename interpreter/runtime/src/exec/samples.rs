//! Which responses of an iteration are kept in `samples.jsonl`.

use rlhf_lang::graph::{ExprRef, NodeKind, RolloutId, Scope};
use rlhf_plan::needs;

use super::context::Context;
use super::pass::Pass;
use super::run_files::{SAMPLES, Sample, Turns};
use crate::fault::Result;
use crate::value::{Data, Value};

impl Context<'_> {
    /// Appends the first responses of every rollout the step sampled.
    pub fn write_samples(&mut self, iteration: usize, pass: &Pass) -> Result<()> {
        let job = self.job;
        for id in job.graph.order(Scope::Step) {
            let node = job.graph.dag.node(id);
            let NodeKind::Generate {
                prompt, rollout, ..
            } = &node.kind
            else {
                continue;
            };
            let Some(drawn) = pass.rollouts.get(rollout) else {
                continue;
            };
            let prompts = self.prompt_texts(*prompt, *rollout, pass)?;
            let rows = pass.prompt_rows(&job.graph, *rollout)?;
            let a_row = drawn.texts.len()
                / pass
                    .env
                    .shapes
                    .length(job.graph.rollout(*rollout).rows)?
                    .max(1);
            let group = drawn.texts.len() / rows.len().max(1);
            let reward = needs::reward(&job.graph, *rollout);
            let rewards = reward.and_then(|value| pass.env.values.get(&value));
            let rewards = rewards.map(Value::numbers).transpose()?;
            for (r, text) in drawn.texts.iter().enumerate().take(SAMPLES) {
                let Some(record) = &mut self.record else {
                    return Ok(());
                };
                let episode = drawn.episodes.get(r);
                record.sample(&Sample {
                    iteration,
                    call: &node.name,
                    row: rows[r / group],
                    sample: r % a_row.max(1),
                    prompt: episode.map_or_else(
                        || prompts[r / group].clone(),
                        |_| serde_json::json!(drawn.asked[r]),
                    ),
                    response: text,
                    finished: drawn.finished[r],
                    reward: rewards
                        .as_ref()
                        .and_then(|all| all.get(r))
                        .copied()
                        .filter(|x| x.is_finite()),
                    turns: episode.map(|episode| Turns {
                        messages: &episode.messages,
                        turn_rewards: &episode.rewards,
                        end: episode.end,
                    }),
                    extra: pass.said_of(*rollout, r),
                })?;
            }
        }
        Ok(())
    }

    /// The prompts of a rollout as JSON: texts, or messages.
    pub fn prompt_texts(
        &self,
        prompt: ExprRef,
        rollout: RolloutId,
        pass: &Pass,
    ) -> Result<Vec<serde_json::Value>> {
        let value = self.per_prompt(prompt, rollout, pass)?;
        Ok(match &value.data {
            Data::Chat(chats) => chats.iter().map(|chat| serde_json::json!(chat)).collect(),
            _ => value
                .texts()?
                .iter()
                .map(|t| serde_json::json!(t.as_deref()))
                .collect(),
        })
    }
}
