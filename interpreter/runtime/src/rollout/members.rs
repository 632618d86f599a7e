//! The members of a rollout (`.text`, `.logp`, `.finished`…) as values of the program. Each rank makes the texts and per-token
//! values of the responses that it holds.

use std::ops::Range;
use std::sync::Arc;

use rlhf_graph::{self as graph, Member, NodeKind, RolloutId, ValueId};
use rlhf_text::{Conversation, Message, Tokenizer};
use rlhf_workers::reward::ResponseTexts;

use super::episode;
use crate::expr::likeliest_tensor;
use crate::fault::Result;
use crate::frame::{Frame, Response, ResponseInfo, Rollout};
use crate::setup::Setup;
use crate::value::{Data, HeldResponse, Ragged, Value};

/// The rule by which the tokens of a rollout's responses become `.text`, `.answer` and `.thought`.
#[derive(Clone)]
pub struct TextRule {
    tokenizer: Arc<Tokenizer>,
    /// Set with `include_stop: false`: the text ends before the stop string that ended the response.
    excluding: Option<graph::Sampling>,
}

/// Adds a rollout to a frame: the lengths of its token axis, and the values of its members.
pub fn bind_rollout(setup: &Setup, sampled: Rollout, members: &[(Member, ValueId)], frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let graph::Rollout { rows, tokens, .. } = *graph.rollout(sampled.id);
    let shapes = &mut frame.env.shapes;
    let (group_rank, ranks) = shapes.place();
    let holders = Vec::from_iter(sampled.infos.iter().map(|info| info.slot.holder(ranks)));
    let responses = sampled.infos.iter().zip(&holders).map(|(info, &holder)| HeldResponse {
        id: info.id,
        slot: info.slot,
        tokens: info.tokens,
        holder,
    });
    let parents = graph.axis(tokens).parents.clone();
    shapes.insert_ragged(tokens, Ragged::of_responses(parents, responses.collect(), group_rank));

    // In a rollout made by `split`, each response is one step of an original response. `first_steps[r]` is then the
    // index of the first step of the original that step `r` belongs to.
    let first = graph.rollouts.iter().find(|r| r.rows == rows);
    let is_split = first.is_some_and(|first| first.tokens == tokens);
    let steps = if is_split { graph.steps(rows).and_then(|axis| shapes.ragged(axis)) } else { None };
    let first_steps = steps.iter().flat_map(|steps| steps.offsets.windows(2));
    let first_steps = Vec::from_iter(first_steps.flat_map(|bounds| vec![bounds[0]; bounds[1] - bounds[0]]));

    let rule = TextRule::of(setup, sampled.id);
    let joined = |steps: Range<usize>| {
        let held = sampled.held[steps].iter().flatten();
        Vec::from_iter(held.map(|response| response.text(&rule.tokenizer))).concat()
    };

    let mut stored = vec![];
    for (member, id) in members {
        let axes = || graph.value(*id).ty.axes.clone();
        let numbers = |numbers: Vec<f64>| Value::from_f64(axes(), &numbers, shapes);
        let of_infos = |get: fn(&ResponseInfo) -> f64| numbers(sampled.infos.iter().map(get).collect());
        let held = || sampled.held.iter().map(Option::as_deref).enumerate();
        let texts = |get: &dyn Fn(usize, &Response) -> Arc<str>| {
            let items =
                held().map(|(r, response)| Some(response.map_or_else(Arc::default, |response| get(r, response))));
            Value::new(axes(), Data::sharded(Data::Text(items.collect()), holders.clone(), shapes))
        };
        let chats = |get: &dyn Fn(usize, &Response) -> Conversation| {
            let items = held()
                .map(|(r, response)| response.map_or_else(|| sampled.chats[r].clone(), |response| get(r, response)));
            Value::new(axes(), Data::sharded(Data::Chat(items.collect()), holders.clone(), shapes))
        };
        let by_token = sampled.own().flat_map(|(_, response)| {
            response.episode.iter().flat_map(|episode| episode.by_token(response.tokens.len()))
        });

        let value = match member {
            Member::Text | Member::Answer | Member::Thought => texts(&|_, response| rule.member(*member, response)),
            Member::Logp => Value::num(axes(), &sampled.logp()),
            Member::Likeliest(_) => {
                stored.push(*id);
                continue;
            }
            Member::Age => {
                numbers(sampled.own().flat_map(|(_, response)| &response.ages).map(|age| f64::from(*age)).collect())?
            }
            Member::Finished => {
                Value::from_bool(axes(), &Vec::from_iter(sampled.infos.iter().map(|info| info.finished)), shapes)?
            }
            Member::Given => {
                let flags =
                    sampled.own().flat_map(|(_, response)| (0..response.tokens.len()).map(|at| at < response.given));
                Value::from_bool(axes(), &Vec::from_iter(flags), shapes)?
            }
            Member::Failed => {
                Value::from_bool(axes(), &Vec::from_iter(sampled.infos.iter().map(|info| info.has_failed)), shapes)?
            }
            // Only conversations have it, and `answer` binds it.
            Member::Assistant => continue,
            Member::Reward => of_infos(|info| info.reward)?,
            Member::Turns => of_infos(|info| info.turns as f64)?,
            Member::Turn => numbers(by_token.map(|(turn, _)| turn as f64).collect())?,
            Member::TurnReward => numbers(by_token.map(|(_, reward)| reward).collect())?,
            Member::Chat => chats(&|_, response| {
                Conversation::new(response.episode.as_ref().map_or(vec![], |e| e.messages.clone()))
            }),
            Member::Threads => {
                let count = |response: &Response| response.thread_lengths().len() as f64;
                let counts = held().map(|(_, response)| response.map_or(0.0, count));
                numbers(counts.collect())?.of_holders(holders.clone(), shapes)?
            }
            Member::Role if steps.is_some() => texts(&|_, response| token_roles(response).next().unwrap_or_default()),
            Member::Role => {
                let roles = sampled.own().flat_map(|(_, response)| token_roles(response));
                Value::from_text(axes(), roles.map(Some).collect())
            }
            Member::Observation => {
                texts(&|_, response| response.episode.as_ref().map_or("", |turn| &turn.observation).into())
            }
            Member::Before => texts(&|r, _| joined(first_steps[r]..r).into()),
            Member::Step => {
                let step_of = |r: usize| (r - first_steps[r]) as f64;
                numbers(sampled.own().flat_map(|(r, response)| vec![step_of(r); response.tokens.len()]).collect())?
            }
            Member::History if steps.is_some() => chats(&|r, response| {
                let before = Message::new("assistant", joined(first_steps[r]..r));
                sampled.chat(r).followed_by(&[before]).with_token_ids(response.prompt.clone())
            }),
            Member::History => chats(&|r, response| history(sampled.chat(r), response, &rule.tokenizer)),
        };
        frame.env.values.insert(*id, value);
    }

    for id in stored {
        let k = graph.maker(sampled.id).map_or(1, NodeKind::top_logprobs);
        let likeliest = likeliest_tensor(sampled.own().flat_map(|(_, response)| &response.likeliest), k);
        frame.env.insert_likeliest(graph, id, likeliest);
    }

    episode::metrics::report(setup, &sampled, frame)?;
    frame.rollouts.insert(sampled.id, sampled);
    Ok(())
}

impl TextRule {
    pub fn of(setup: &Setup, rollout: RolloutId) -> TextRule {
        let excluding = match setup.graph.maker(rollout) {
            Some(NodeKind::Generate { sampling, .. }) => Some(sampling).filter(|s| s.excludes_stop),
            _ => None,
        };
        TextRule { tokenizer: setup.tokenizer_of(rollout).clone(), excluding: excluding.cloned() }
    }

    /// The `.text`, `.answer` or `.thought` of a response.
    pub fn member(&self, member: Member, response: &Response) -> Arc<str> {
        let text = || self.text(response);
        let part = match member {
            Member::Answer => response.split(&self.tokenizer).answer,
            Member::Thought => response.split(&self.tokenizer).thought,
            _ => return text(),
        };
        if self.excluding.is_none() {
            return part.into();
        }

        // Remove from the part what `include_stop: false` removes from the end of `.text`.
        let stop = &response.text(&self.tokenizer)[text().len()..];
        part.strip_suffix(stop).or(part.strip_suffix(stop.trim())).unwrap_or(&part).into()
    }

    /// The forms of a response that a reward can ask for by name.
    pub fn for_rewards(&self, response: &Response) -> ResponseTexts {
        ResponseTexts {
            final_response: self.member(Member::Answer, response).to_string(),
            full_response: self.tokenizer.opened_thought(response.last_prompt()) + &self.text(response),
        }
    }

    /// [`TextRule::for_rewards`] of the whole turn that a response continues, if its thought begins in the prompt.
    pub fn for_continued(&self, response: &Response) -> Option<ResponseTexts> {
        let full_response = self.tokenizer.continued_thought(response.last_prompt())? + &self.text(response);
        Some(ResponseTexts { final_response: rlhf_text::answer_of(&full_response).into(), full_response })
    }

    /// `.text` of a response.
    fn text(&self, response: &Response) -> Arc<str> {
        let text = response.text(&self.tokenizer);
        let tokens = &response.tokens[..];
        let Some(sampling) = &self.excluding else {
            return text;
        };

        // A stop string inside the prefix or the first `min_tokens` did not end the response. So in those cases, only a
        // match that reaches into the last token counts.
        let ignored_bytes = match (sampling.min_tokens + response.given, tokens.split_last()) {
            (1.., Some((_, earlier))) => {
                let [total, earlier] = [tokens, earlier].map(|ids| self.tokenizer.decode(ids).len());
                text.len().saturating_sub(total.saturating_sub(earlier))
            }
            _ => 0,
        };

        let matches = sampling.stop.iter().flat_map(|s| text.match_indices(s));
        let matches = matches.filter(|(start, stop)| start + stop.len() > ignored_bytes);
        let end = matches.map(|(start, _)| start).min();
        text[..end.unwrap_or(text.len())].into()
    }
}

/// The conversation up to the last token of a response to `prompt`.
fn history(prompt: Conversation, response: &Response, tokenizer: &Tokenizer) -> Conversation {
    let messages = match &response.episode {
        Some(episode) => episode.messages.clone(),
        None => vec![Message::new("assistant", &*response.text(tokenizer))],
    };
    let end = messages.iter().rposition(|message| message.role() == "assistant").map_or(0, |last| last + 1);
    prompt.followed_by(&messages[..end]).with_token_ids(response.context(response.tokens.len()).into())
}

/// The role of each token of an agent's episode. In a mixture, the responses of other tasks have the empty role.
fn token_roles(response: &Response) -> impl Iterator<Item = Arc<str>> {
    response.episode.iter().flat_map(|episode| {
        let roles = Vec::from_iter(episode.roles().map(Arc::from));
        episode.by_token(response.tokens.len()).map(move |(turn, _)| roles.get(turn).cloned().unwrap_or_default())
    })
}
