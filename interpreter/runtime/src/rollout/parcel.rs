//! Sampled rollouts as flat tensors: for other replicas, for other ranks, and for the resume state.

use std::sync::Arc;

use rlhf_lang::graph::Node;
use tch::Tensor;

use super::members::bind_rollout;
use super::prompts::{RolloutCall, TokenizedPrompts};
use super::sampler::Sampled;
use crate::batch::TokenBatch;
use crate::fault::{Fault, Result};
use crate::frame::{Episode, EpisodeEnd, Frame, Rollout};
use crate::model::ProcessGroups;
use crate::ranks::{Parcel, pack_json, unpack_json};
use crate::setup::Setup;

/// The parcel of a sampled rollout.
pub fn to_parcel(sampled: &Rollout) -> Result<Parcel> {
    let (tokens, logp) = (&sampled.rows.responses, sampled.logp.shallow_clone());
    pack(tokens, &sampled.finished, logp, &sampled.episodes)
}

/// Binds the rollout of a `generate` node from its parcel. The prompts are tokenized here.
pub fn from_parcel(setup: &Setup, node: &Node, parcel: &Parcel, frame: &mut Frame) -> Result<()> {
    let call = RolloutCall::of(setup, node)?;
    bind(call, call.tokenize(frame)?, parcel, frame)
}

/// The responses of all data-parallel replicas, in the order of their prompts.
pub fn all_gather(own: &Sampled, groups: &ProcessGroups) -> Result<Parcel> {
    let (generated, episodes) = (&own.generated, &own.episodes);
    let logp = Tensor::f_from_slice(&generated.logp)?;
    let own = pack(&generated.responses, &generated.finished, logp, episodes)?;
    own.iter()
        .map(|part| Ok(groups.concat_replicas(part)?))
        .collect()
}

/// Packs responses: twice their lengths plus 1 if finished, i64 `[responses]`; their tokens, i64 `[tokens]`; the log-probabilities
/// of these; and their episodes.
fn pack(
    tokens: &[Vec<u32>],
    finished: &[bool],
    logp: Tensor,
    episodes: &[Episode],
) -> Result<Parcel> {
    let lengths = tokens.iter().zip(finished);
    let lengths = lengths.map(|(own, finished)| 2 * own.len() as i64 + i64::from(*finished));
    let tokens = tokens.iter().flatten().map(|t| i64::from(*t));
    Ok(vec![
        Tensor::f_from_slice(&lengths.collect::<Vec<_>>())?,
        Tensor::f_from_slice(&tokens.collect::<Vec<_>>())?,
        logp,
        pack_json(episodes)?,
    ])
}

/// Binds the rollout of a `generate` node, given its prompts and the parcel of its responses.
pub fn bind(
    call: RolloutCall,
    (asked, prompts): TokenizedPrompts,
    parcel: &Parcel,
    frame: &mut Frame,
) -> Result<()> {
    let (setup, id) = (call.setup, call.rollout);
    let group = frame.group_size(setup.graph, id)?;
    let [lengths, tokens, logp, episodes] = &parcel[..] else {
        return Err(Fault::new("a result is sent before it is there"));
    };
    let lengths = Vec::<i64>::try_from(lengths)?;
    let tokens = Vec::<i64>::try_from(tokens)?;
    let mut rest = tokens.as_slice();
    let mut responses: Vec<Vec<u32>> = vec![];
    for length in &lengths {
        let (own, after) = rest.split_at((*length / 2) as usize);
        responses.push(own.iter().map(|t| *t as u32).collect());
        rest = after;
    }
    let episodes: Vec<Episode> = unpack_json(episodes)?;
    let all: Vec<usize> = (0..responses.len()).collect();
    let env_tokens = episodes.iter().map(|e| e.env_tokens.clone()).collect();
    let mut rows = TokenBatch {
        prompts,
        group,
        responses,
        env_tokens,
    };
    if !episodes.is_empty() {
        // Each episode has its own prompt, which a group shares again if all of its prompts are equal.
        rows.prompts = episodes.iter().map(|e| e.prompt[..].into()).collect();
        rows.group = 1;
        rows = rows.select_responses(&all, group);
    }
    let last_turn = |r: usize| {
        let start = rows.env_tokens(r).last().map_or(0, |reply| reply.before);
        Arc::from(
            setup
                .tokenizer(call.model)
                .decode(&rows.responses[r][start..]),
        )
    };
    let is_finished = |r: usize| match episodes.get(r) {
        Some(episode) => episode.end == EpisodeEnd::Done,
        None => lengths[r] % 2 == 1,
    };
    let chat = |r: usize| match episodes.get(r) {
        Some(episode) => asked[r / group].chat().extended(&episode.opening),
        None => asked[r / group].chat(),
    };
    let sampled = Rollout {
        id,
        texts: all.iter().copied().map(last_turn).collect(),
        logp: logp.shallow_clone(),
        finished: all.iter().copied().map(is_finished).collect(),
        chats: all.iter().copied().map(chat).collect(),
        rows,
        episodes,
    };
    frame.sampled_tokens += sampled.rows.tokens();
    bind_rollout(setup, sampled, call.node.kind.members(), frame)
}
