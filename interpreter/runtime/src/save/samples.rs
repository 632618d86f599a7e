//! The responses of an iteration that `samples.jsonl` keeps.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use rlhf_graph::{Member, NodeKind, Scope};
use rlhf_image::{ImageId, data_uri, reference, tokens};
use rlhf_plan::needs;

use super::logs::{EpisodeRecord, ResponseParts, Sample, json_line};
use crate::fault::Result;
use crate::frame::{Frame, LOGGED_SAMPLES, Response, prompt_json};
use crate::setup::Setup;
use crate::value::{Value, gather_json};

/// Images of a sample that get a thumbnail.
const MAX_THUMBNAILS: usize = 4;

/// The lines of the first responses of every rollout that the step sampled, on the first rank of the section. Their holders make
/// them. Collective.
pub fn sample_lines(setup: &Setup, frame: &Frame) -> Result<Vec<String>> {
    let graph = setup.graph;
    let mut lines = vec![];
    let mut thumbnails = Thumbnails::default();
    for (call, id) in graph.order(Scope::Step).into_iter().enumerate() {
        let node = graph.dag.node(id);
        let NodeKind::Generate { prompt, rollout, .. } = &node.kind else {
            continue;
        };
        let Some(sampled) = frame.rollouts.get(rollout) else {
            continue;
        };
        let rows = frame.prompt_rows(graph, *rollout)?;
        let batch = frame.env.shapes.length(graph.rollout(*rollout).rows)?;
        let per_row = sampled.infos.len() / batch.max(1);
        let group = sampled.infos.len() / rows.len().max(1);
        let reward = needs::reward(graph, *rollout);
        let rewards = reward.and_then(|value| frame.env.values.get(&value));
        let rewards = rewards.map_or(Ok(vec![]), Value::numbers)?;
        let tokenizer = setup.tokenizer_of(*rollout);
        let reads_parts = graph.reads(*rollout, Member::Answer) || graph.reads(*rollout, Member::Thought);
        for (r, own) in sampled.own().take_while(|(r, _)| *r < LOGGED_SAMPLES) {
            let episode = own.episode.as_ref();
            let split =
                (reads_parts || tokenizer.has_thought_marks(&own.text(tokenizer))).then(|| own.split(tokenizer));
            let line = json_line(&Sample {
                iteration: frame.iteration,
                call: &node.name,
                row: rows[r / group],
                sample: r % per_row.max(1),
                prompt: episode.map_or_else(
                    || prompt_json(graph, *prompt, &sampled.chats[r]),
                    |_| serde_json::json!(sampled.chat(r)),
                ),
                response: &own.text(tokenizer),
                parts: split
                    .as_ref()
                    .filter(|split| !split.thought.is_empty())
                    .map(|split| ResponseParts { thought: &split.thought, answer: &split.answer }),
                finished: sampled.infos[r].finished,
                reward: rewards.get(r).copied().filter(|x| x.is_finite()),
                turns: episode.map(|episode| EpisodeRecord {
                    messages: &episode.messages,
                    turn_rewards: &episode.rewards,
                    end: episode.end,
                }),
                extra: frame.reward_extras(*rollout, r),
                thumbnails: thumbnails.of(own)?,
            })?;
            lines.push(((call, r), reference::shown(&line).into_owned()));
        }
    }
    if let Some(section) = frame.env.shapes.ranks() {
        lines = gather_json(section, lines, 0)?;
        lines.sort_unstable();
    }
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// The thumbnails made so far.
#[derive(Default)]
struct Thumbnails(HashMap<ImageId, String>);

impl Thumbnails {
    fn of(&mut self, response: &Response) -> Result<BTreeMap<String, String>> {
        let replies = response.env_tokens.iter().flat_map(|reply| tokens::images([&*reply.tokens]));
        let thumbnail = |image: ImageId| {
            if let Entry::Vacant(entry) = self.0.entry(image) {
                entry.insert(data_uri::thumbnail(image)?);
            }
            Ok((image.to_string(), self.0[&image].clone()))
        };
        response.prompt_images().into_iter().chain(replies).take(MAX_THUMBNAILS).map(thumbnail).collect()
    }
}
