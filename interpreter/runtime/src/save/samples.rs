//! The responses of an iteration that `samples.jsonl` keeps.

use rlhf_lang::graph::{Graph, NodeKind, Scope};
use rlhf_plan::needs;

use super::logs::{EpisodeRecord, RunLogs, Sample};
use crate::fault::Result;
use crate::frame::{Frame, LOGGED_SAMPLES};
use crate::value::Value;

/// Appends the first responses of every rollout the step sampled.
pub fn write(graph: &Graph, frame: &Frame, logs: &mut RunLogs) -> Result<()> {
    for id in graph.order(Scope::Step) {
        let node = graph.dag.node(id);
        let NodeKind::Generate {
            prompt, rollout, ..
        } = &node.kind
        else {
            continue;
        };
        let Some(sampled) = frame.rollouts.get(rollout) else {
            continue;
        };
        let prompts = frame.prompt_texts(graph, *prompt, *rollout)?;
        let rows = frame.prompt_rows(graph, *rollout)?;
        let batch = frame.env.shapes.length(graph.rollout(*rollout).rows)?;
        let per_row = sampled.texts.len() / batch.max(1);
        let group = sampled.texts.len() / rows.len().max(1);
        let reward = needs::reward(graph, *rollout);
        let rewards = reward.and_then(|value| frame.env.values.get(&value));
        let rewards = rewards.map_or(Ok(vec![]), Value::numbers)?;
        for (r, text) in sampled.texts.iter().enumerate().take(LOGGED_SAMPLES) {
            let episode = sampled.episodes.get(r);
            logs.sample(&Sample {
                iteration: frame.iteration,
                call: &node.name,
                row: rows[r / group],
                sample: r % per_row.max(1),
                prompt: episode.map_or_else(
                    || prompts[r / group].clone(),
                    |_| serde_json::json!(sampled.chats[r]),
                ),
                response: text,
                finished: sampled.finished[r],
                reward: rewards.get(r).copied().filter(|x| x.is_finite()),
                turns: episode.map(|episode| EpisodeRecord {
                    messages: &episode.messages,
                    turn_rewards: &episode.rewards,
                    end: episode.end,
                }),
                extra: frame.reward_extras(*rollout, r),
            })?;
        }
    }
    Ok(())
}
