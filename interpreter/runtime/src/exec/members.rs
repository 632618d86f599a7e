//! The members of a rollout as values.

use std::sync::Arc;

use rlhf_lang::graph::{Member, NodeKind, ValueId};
use rlhf_text::{Conversation, Message};

use super::context::Context;
use super::pass::{Drawn, Pass};
use crate::fault::Result;
use crate::value::{Data, Value};

impl Context<'_> {
    /// Gives a rollout's token axis its lengths, and its members their values.
    pub fn bind_rollout(
        &mut self,
        drawn: Drawn,
        members: &[(Member, ValueId)],
        pass: &mut Pass,
    ) -> Result<()> {
        let graph = &self.job.graph;
        let tokens = graph.rollout(drawn.rollout).tokens;
        let shapes = &mut pass.env.shapes;
        shapes.set_ragged(
            tokens,
            graph.axis(tokens).parents.clone(),
            drawn.rows.offsets(),
        );
        // Of what `split` made: the steps of its response that stand before each.
        let is_split = graph
            .rollouts
            .iter()
            .find(|r| r.rows == graph.rollout(drawn.rollout).rows)
            .is_some_and(|first| first.tokens == tokens);
        let steps = graph
            .steps(graph.rollout(drawn.rollout).rows)
            .filter(|_| is_split)
            .and_then(|axis| shapes.ragged(axis));
        let earlier = || {
            steps
                .iter()
                .flat_map(|steps| steps.offsets.windows(2))
                .flat_map(|own| (own[0]..own[1]).map(|step| own[0]..step))
        };
        for (member, id) in members {
            let axes = || graph.value(*id).ty.axes.clone();
            let numbers = |numbers: Vec<f64>| Value::from_f64(axes(), &numbers, shapes);
            let chats = |chats| Value {
                axes: axes(),
                data: Data::Chat(chats),
            };
            let episodes = drawn.episodes.iter();
            let by_token = episodes
                .clone()
                .zip(&drawn.rows.responses)
                .flat_map(|(episode, own)| episode.by_token(own.len()));
            let value = match member {
                Member::Text => Value::from_text(axes(), self.texts(&drawn)),
                Member::Logp => Value::num(axes(), &drawn.logp),
                Member::Finished => Value::from_bool(axes(), &drawn.finished, shapes)?,
                // Of conversations alone, which `answer` binds.
                Member::Assistant => continue,
                Member::Reward => numbers(episodes.map(|episode| episode.reward).collect())?,
                Member::Turns => numbers(
                    episodes
                        .map(|episode| episode.rewards.len() as f64)
                        .collect(),
                )?,
                Member::Turn => numbers(by_token.map(|(turn, _)| turn as f64).collect())?,
                Member::TurnReward => numbers(by_token.map(|(_, reward)| reward).collect())?,
                Member::Chat => chats(
                    episodes
                        .map(|episode| Conversation::new(episode.messages.clone()))
                        .collect(),
                ),
                Member::Before => Value::from_text(
                    axes(),
                    earlier()
                        .map(|steps| Some(drawn.texts[steps].concat().into()))
                        .collect(),
                ),
                Member::Step => numbers(
                    earlier()
                        .flat_map(|steps| {
                            vec![steps.len() as f64; drawn.rows.responses[steps.end].len()]
                        })
                        .collect(),
                )?,
                Member::History if steps.is_some() => {
                    chats(earlier().map(|steps| drawn.history_before(steps)).collect())
                }
                Member::History => {
                    chats((0..drawn.texts.len()).map(|r| drawn.history(r)).collect())
                }
            };
            pass.env.values.insert(*id, value);
        }
        pass.report_failed_episodes(graph, &drawn);
        pass.rollouts.insert(drawn.rollout, drawn);
        Ok(())
    }

    /// `.text` of each response: with `include_stop: false`, up to the stop string that ended it.
    fn texts(&self, drawn: &Drawn) -> Vec<Option<Arc<str>>> {
        let (model, sampling) = match self.job.graph.maker(drawn.rollout) {
            Some(NodeKind::Generate {
                model, sampling, ..
            }) if sampling.excludes_stop => (model, sampling),
            _ => return drawn.texts.iter().cloned().map(Some).collect(),
        };
        let tokenizer = &self.tokens[model.0 as usize];
        let before_stop = |(text, tokens): (&Arc<str>, &Vec<u32>)| {
            // A stop string within the first `min_tokens` ended nothing; the one that did reaches into the last token.
            let passed = match (sampling.min_tokens, tokens.split_last()) {
                (1.., Some((_, earlier))) => {
                    let last = tokenizer
                        .decode(tokens)
                        .len()
                        .saturating_sub(tokenizer.decode(earlier).len());
                    text.len().saturating_sub(last)
                }
                _ => 0,
            };
            let found = sampling
                .stop
                .iter()
                .flat_map(|stop| text.match_indices(stop.as_str()));
            let end = found
                .filter(|(at, stop)| at + stop.len() > passed)
                .map(|(at, _)| at)
                .min();
            Some(text[..end.unwrap_or(text.len())].into())
        };
        drawn
            .texts
            .iter()
            .zip(&drawn.rows.responses)
            .map(before_stop)
            .collect()
    }
}

impl Drawn {
    /// The conversation up to the step that follows some.
    fn history_before(&self, steps: std::ops::Range<usize>) -> Conversation {
        let said = Message::new("assistant", self.texts[steps.clone()].concat());
        self.asked[steps.end]
            .followed_by(&[said])
            .of_tokens(self.rows.prompts[steps.end].clone())
    }

    /// The conversation up to the last token of a response.
    fn history(&self, r: usize) -> Conversation {
        let own = [Message::new("assistant", &*self.texts[r])];
        let said = self
            .episodes
            .get(r)
            .map_or(&own[..], |episode| &episode.messages);
        let read = said
            .iter()
            .rposition(|message| message.role() == "assistant")
            .map_or(0, |last| last + 1);
        let prompt = self.rows.prompts[r / self.rows.group].iter().copied();
        let ids = prompt.chain(self.rows.sequence(r).into_iter().map(|(token, _)| token));
        self.asked[r]
            .followed_by(&said[..read])
            .of_tokens(ids.collect())
    }
}
