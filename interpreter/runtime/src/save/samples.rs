//! The responses of an iteration that `samples.jsonl` keeps, and the JSON of a stored response.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use rlhf_data::Table;
use rlhf_graph::{ExprRef, Member, Node, NodeKind, Scope};
use rlhf_image::{ImageId, data_uri, reference, tokens};

use super::logs::{EpisodeRecord, ResponseParts, Sample, json_line};
use crate::fault::Result;
use crate::frame::{Frame, LOGGED_SAMPLES, Response, Rollout, prompt_json};
use crate::setup::Setup;
use crate::value::gather_json;

/// Images of a sample that get a thumbnail.
const MAX_THUMBNAILS: usize = 4;

/// This iteration's lines of `samples.jsonl`: the first [`LOGGED_SAMPLES`] responses of each `generate` call of the step.
///
/// All ranks of a section must call this together. Each formats the responses that it holds, and the section's first
/// rank gathers and returns all lines.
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

/// The rewards of each source's responses in the step's first call that has any.
pub fn rewards_by_source<'a>(setup: &'a Setup, frame: &'a Frame) -> Result<BTreeMap<&'a str, Vec<f64>>> {
    let has_sources = setup.tables.iter().any(|table| table.sources.count() > 1);
    for id in setup.graph.order(Scope::Step).into_iter().filter(|_| has_sources) {
        let Some(call) = CallSamples::of(setup, frame, setup.graph.dag.node(id))? else { continue };
        let mut rewards = BTreeMap::<&str, Vec<f64>>::new();
        for (source, reward) in
            call.rewards.iter().enumerate().filter_map(|(index, reward)| Some((call.source(index)?, *reward)))
        {
            rewards.entry(source).or_default().push(reward);
        }
        if rewards.values().flatten().any(|reward| reward.is_finite()) {
            return Ok(rewards);
        }
    }
    Ok(BTreeMap::new())
}

/// The responses of a `generate` or `answer` call, with their rows and rewards.
pub(super) struct CallSamples<'a> {
    setup: &'a Setup<'a>,
    frame: &'a Frame,
    pub name: &'a str,
    prompt: ExprRef,
    pub rollout: &'a Rollout,
    /// For each prompt, the dataset row that it comes from.
    rows: Vec<usize>,
    table: Option<&'a Table>,
    /// The reward of each response; empty if the program has none.
    rewards: &'a [f64],
}

impl<'a> CallSamples<'a> {
    /// Returns `None` for any other node, and for a call that has not run.
    pub fn of(setup: &'a Setup<'a>, frame: &'a Frame, node: &'a Node) -> Result<Option<Self>> {
        let (NodeKind::Generate { prompt, rollout: id, .. } | NodeKind::Answer { prompt, rollout: id, .. }) = node.kind
        else {
            return Ok(None);
        };
        let Some(rollout) = frame.rollouts.get(&id) else { return Ok(None) };

        let rows = frame.prompt_rows(setup.graph, id)?;
        let rewards = frame.rewards.get(&id).map_or(&[][..], Vec::as_slice);
        let table = setup.table_along(node.scope, setup.graph.rollout(id).rows);
        Ok(Some(CallSamples { setup, frame, name: &node.name, prompt, rollout, rows, table, rewards }))
    }

    /// The dataset row that the response at `index` comes from.
    pub fn row(&self, index: usize) -> usize {
        let responses_per_prompt = self.rollout.infos.len() / self.rows.len().max(1);
        self.rows[index / responses_per_prompt]
    }

    /// The position of each response's row in the frame's batch, which may have a row several times.
    pub fn batch_positions(&self) -> Result<Vec<usize>> {
        let graph = self.setup.graph;
        let axis = graph.rollout(self.rollout.id).rows;
        let positions = self.frame.env.shapes.positions(axis, graph.origin(axis))?;
        let responses_per_row = self.rollout.infos.len() / positions.len().max(1);
        Ok(positions.into_iter().flat_map(|position| std::iter::repeat_n(position, responses_per_row)).collect())
    }

    /// The reward of the response at `index`, if it has a finite one.
    pub fn reward(&self, index: usize) -> Option<f64> {
        self.rewards.get(index).copied().filter(|x| x.is_finite())
    }

    pub fn source(&self, index: usize) -> Option<&'a str> {
        self.table?.sources.of(self.row(index))
    }

    /// Formats the response at `index` as a line of JSON. This rank must hold the response.
    pub fn line(&self, index: usize, thumbnails: &mut Thumbnails) -> Result<String> {
        let CallSamples { setup, frame, rollout, .. } = *self;
        let graph = setup.graph;
        // A row can have several prompts. A sample is numbered among the responses to all prompts of its row.
        let batch_rows = frame.env.shapes.length(graph.rollout(rollout.id).rows)?;
        let responses_per_row = rollout.infos.len() / batch_rows.max(1);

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
            source: self.source(index),
            sample: index % responses_per_row.max(1),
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
            reward: self.reward(index),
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
