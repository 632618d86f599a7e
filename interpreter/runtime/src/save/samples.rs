//! The responses of an iteration that `samples.jsonl` keeps, and the JSON of a stored response.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use rlhf_graph::{ExprRef, Member, Node, NodeKind, Scope};
use rlhf_image::{ImageId, data_uri, reference, tokens};
use rlhf_plan::needs;

use super::logs::{EpisodeRecord, ResponseParts, Sample, json_line};
use crate::fault::Result;
use crate::frame::{Frame, LOGGED_SAMPLES, Response, Rollout, prompt_json};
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
        if matches!(node.kind, NodeKind::Generate { .. })
            && let Some(samples) = CallSamples::of(setup, frame, node)?
        {
            for (index, _) in samples.rollout.own().take_while(|(index, _)| *index < LOGGED_SAMPLES) {
                lines.push(((call, index), samples.line(index, &mut thumbnails)?));
            }
        }
    }

    if let Some(section) = frame.env.shapes.ranks() {
        lines = gather_json(section, lines, 0)?;
        lines.sort_unstable();
    }
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// The responses of a `generate` or `answer` call, with their rows and rewards.
pub(super) struct CallSamples<'a> {
    setup: &'a Setup<'a>,
    frame: &'a Frame,
    name: &'a str,
    prompt: ExprRef,
    pub rollout: &'a Rollout,
    /// The dataset's row of each prompt.
    rows: Vec<usize>,
    /// The reward of each response; empty if the program has none.
    rewards: Vec<f64>,
}

impl<'a> CallSamples<'a> {
    /// Returns `None` for any other node, and for a call that has not run.
    pub fn of(setup: &'a Setup<'a>, frame: &'a Frame, node: &'a Node) -> Result<Option<Self>> {
        let (prompt, id, reward) = match node.kind {
            NodeKind::Generate { prompt, rollout, .. } => (prompt, rollout, needs::reward(setup.graph, rollout)),
            NodeKind::Answer { prompt, rollout, .. } => (prompt, rollout, None),
            _ => return Ok(None),
        };
        let Some(rollout) = frame.rollouts.get(&id) else { return Ok(None) };

        let rows = frame.prompt_rows(setup.graph, id)?;
        let rewards = reward.and_then(|value| frame.env.values.get(&value)).map_or(Ok(vec![]), Value::numbers)?;
        Ok(Some(CallSamples { setup, frame, name: &node.name, prompt, rollout, rows, rewards }))
    }

    /// The dataset's row of a response.
    pub fn row(&self, index: usize) -> usize {
        let group = self.rollout.infos.len() / self.rows.len().max(1);
        self.rows[index / group]
    }

    /// The line of a response that this rank holds.
    pub fn line(&self, index: usize, thumbnails: &mut Thumbnails) -> Result<String> {
        let CallSamples { setup, frame, rollout, .. } = *self;
        let graph = setup.graph;
        let batch = frame.env.shapes.length(graph.rollout(rollout.id).rows)?;
        let per_row = rollout.infos.len() / batch.max(1);

        let response = rollout.held(index)?;
        let episode = response.episode.as_ref();
        let tokenizer = setup.tokenizer_of(rollout.id);
        let text = response.text(tokenizer);
        let reads_parts = graph.reads(rollout.id, Member::Answer) || graph.reads(rollout.id, Member::Thought);
        let split = (reads_parts || tokenizer.has_thought_marks(&text)).then(|| response.split(tokenizer));

        let line = json_line(&Sample {
            iteration: frame.iteration,
            call: self.name,
            row: self.row(index),
            sample: index % per_row.max(1),
            prompt: match episode {
                Some(_) => serde_json::json!(rollout.chat(index)),
                None => prompt_json(graph, self.prompt, &rollout.chats[index]),
            },
            response: &text,
            parts: split
                .as_ref()
                .filter(|split| !split.thought.is_empty())
                .map(|split| ResponseParts { thought: &split.thought, answer: &split.answer }),
            finished: rollout.infos[index].finished,
            reward: self.rewards.get(index).copied().filter(|x| x.is_finite()),
            turns: episode.map(|episode| EpisodeRecord {
                messages: &episode.messages,
                turn_rewards: &episode.rewards,
                end: episode.end,
            }),
            extra: frame.reward_extras(rollout.id, index),
            thumbnails: thumbnails.of(response)?,
        })?;
        Ok(reference::shown(&line).into_owned())
    }
}

/// The thumbnails made so far.
#[derive(Default)]
pub(super) struct Thumbnails(HashMap<ImageId, String>);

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
