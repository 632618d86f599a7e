//! The members of a rollout as values.

use rlhf_inputs::{Conversation, Message};
use rlhf_lang::graph::{Member, ValueId};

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
                Member::Text => {
                    Value::from_text(axes(), drawn.texts.iter().cloned().map(Some).collect())
                }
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
                Member::History => {
                    chats((0..drawn.texts.len()).map(|r| drawn.history(r)).collect())
                }
            };
            pass.env.values.insert(*id, value);
        }
        pass.rollouts.insert(drawn.rollout, drawn);
        Ok(())
    }
}

impl Drawn {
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
