//! The members of a rollout (`.text`, `.logp`, `.finished`…) as values of the program.

use std::sync::Arc;

use rlhf_lang::graph::{self, Member, NodeKind, ValueId};
use rlhf_text::{Conversation, Message};

use super::rewards::report_failed_episodes;
use crate::fault::Result;
use crate::frame::{Frame, Rollout};
use crate::setup::Setup;
use crate::value::{Data, Value};

/// Adds a rollout to a frame: the lengths of its token axis, and the values of its members.
pub fn bind_rollout(
    setup: &Setup,
    sampled: Rollout,
    members: &[(Member, ValueId)],
    frame: &mut Frame,
) -> Result<()> {
    let graph = setup.graph;
    let graph::Rollout { rows, tokens, .. } = *graph.rollout(sampled.id);
    let shapes = &mut frame.env.shapes;
    let parents = graph.axis(tokens).parents.clone();
    shapes.set_ragged(tokens, parents, sampled.rows.offsets());
    // For a rollout made by `split`: the earlier steps of each step's response.
    let first = graph.rollouts.iter().find(|r| r.rows == rows);
    let is_split = first.is_some_and(|first| first.tokens == tokens);
    let steps = graph.steps(rows).filter(|_| is_split);
    let steps = steps.and_then(|axis| shapes.ragged(axis));
    let earlier = || {
        steps
            .iter()
            .flat_map(|steps| steps.offsets.windows(2))
            .flat_map(|own| (own[0]..own[1]).map(|step| own[0]..step))
    };
    for (member, id) in members {
        let axes = || graph.value(*id).ty.axes.clone();
        let numbers = |numbers: Vec<f64>| Value::from_f64(axes(), &numbers, shapes);
        let chats = |chats| Value::new(axes(), Data::Chat(chats));
        let episodes = sampled.episodes.iter();
        let by_token = episodes
            .clone()
            .zip(&sampled.rows.responses)
            .flat_map(|(episode, own)| episode.by_token(own.len()));
        let value = match member {
            Member::Text => Value::from_text(axes(), texts(setup, &sampled)),
            Member::Logp => Value::num(axes(), &sampled.logp),
            Member::Finished => Value::from_bool(axes(), &sampled.finished, shapes)?,
            // Only conversations have it, and `answer` binds it.
            Member::Assistant => continue,
            Member::Reward => numbers(episodes.map(|episode| episode.reward).collect())?,
            Member::Turns => numbers(episodes.map(|e| e.rewards.len() as f64).collect())?,
            Member::Turn => numbers(by_token.map(|(turn, _)| turn as f64).collect())?,
            Member::TurnReward => numbers(by_token.map(|(_, reward)| reward).collect())?,
            Member::Chat => chats(
                episodes
                    .map(|e| Conversation::new(e.messages.clone()))
                    .collect(),
            ),
            Member::Before => Value::from_text(
                axes(),
                earlier()
                    .map(|steps| Some(sampled.texts[steps].concat().into()))
                    .collect(),
            ),
            Member::Step => numbers(
                earlier()
                    .flat_map(|steps| {
                        vec![steps.len() as f64; sampled.rows.responses[steps.end].len()]
                    })
                    .collect(),
            )?,
            Member::History if steps.is_some() => chats(
                earlier()
                    .map(|steps| sampled.history_before(steps))
                    .collect(),
            ),
            Member::History => chats(
                (0..sampled.texts.len())
                    .map(|r| sampled.history(r))
                    .collect(),
            ),
        };
        frame.env.values.insert(*id, value);
    }
    report_failed_episodes(graph, &sampled, frame);
    frame.rollouts.insert(sampled.id, sampled);
    Ok(())
}

/// `.text` of each response: with `include_stop: false`, up to the stop string that ended it.
fn texts(setup: &Setup, sampled: &Rollout) -> Vec<Option<Arc<str>>> {
    let (model, sampling) = match setup.graph.maker(sampled.id) {
        Some(NodeKind::Generate {
            model, sampling, ..
        }) if sampling.excludes_stop => (model, sampling),
        _ => return sampled.texts.iter().cloned().map(Some).collect(),
    };
    let tokenizer = setup.tokenizer(*model);
    let before_stop = |(text, tokens): (&Arc<str>, &Vec<u32>)| {
        // A stop string within the first `min_tokens` ended nothing; the one that did reaches into the last token.
        let passed = match (sampling.min_tokens, tokens.split_last()) {
            (1.., Some((_, earlier))) => {
                let [all, earlier] = [tokens, earlier].map(|ids| tokenizer.decode(ids).len());
                text.len().saturating_sub(all.saturating_sub(earlier))
            }
            _ => 0,
        };
        let found = sampling.stop.iter().flat_map(|s| text.match_indices(s));
        let found = found.filter(|(at, stop)| at + stop.len() > passed);
        let end = found.map(|(at, _)| at).min();
        Some(text[..end.unwrap_or(text.len())].into())
    };
    let responses = sampled.texts.iter().zip(&sampled.rows.responses);
    responses.map(before_stop).collect()
}

impl Rollout {
    /// The conversation before the step that follows `steps`.
    fn history_before(&self, steps: std::ops::Range<usize>) -> Conversation {
        let messages = Message::new("assistant", self.texts[steps.clone()].concat());
        self.chats[steps.end]
            .followed_by(&[messages])
            .with_token_ids(self.rows.prompts[steps.end].clone())
    }

    /// The conversation up to the last token of a response.
    fn history(&self, r: usize) -> Conversation {
        let own = [Message::new("assistant", &*self.texts[r])];
        let messages = self
            .episodes
            .get(r)
            .map_or(&own[..], |episode| &episode.messages);
        let read = messages
            .iter()
            .rposition(|message| message.role() == "assistant")
            .map_or(0, |last| last + 1);
        let prompt = self.rows.prompts[r / self.rows.group].iter().copied();
        let ids = prompt.chain(self.rows.sequence(r).into_iter().map(|(token, _)| token));
        self.chats[r]
            .followed_by(&messages[..read])
            .with_token_ids(ids.collect())
    }
}
