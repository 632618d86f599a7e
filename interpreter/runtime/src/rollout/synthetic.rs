//! Synthetic responses of fake peers, for `--only-rank`. Their lengths and tokens are plausible but meaningless.

use std::rc::Rc;
use std::sync::Arc;

use rlhf_kernels::philox::Stream;
use rlhf_plan::partition::Slot;
use rlhf_workers::engine::ABSENT;

use crate::fault::Result;
use crate::frame::{Response, ResponseInfo, Rollout};

/// The responses that a rank has, by their index.
type LocalResponses = Vec<Option<Rc<Response>>>;

/// The infos of all responses, in groups of `group`, given those that this rank's replica has sampled. Each other response has the
/// length of one of these.
pub fn infos(sampled: &[Option<ResponseInfo>], group: usize, slots: &[Slot]) -> Vec<ResponseInfo> {
    let mut known = Vec::from_iter(sampled.iter().flatten().copied());
    if known.is_empty() {
        known.push(ResponseInfo { prompt_tokens: 1, tokens: 1, ..ResponseInfo::default() });
    }
    let random_known = |response: usize| known[random_below(known.len(), response, 0)];

    let mut infos = vec![];
    for (index, members) in sampled.chunks(group).enumerate() {
        let prompt = members.iter().find_map(|member| *member);
        let prompt = prompt.unwrap_or(ResponseInfo { prompt_hash: index as u64, ..random_known(infos.len()) });
        for member in members {
            infos.push(ResponseInfo {
                slot: slots[infos.len()],
                prompt_hash: prompt.prompt_hash,
                prompt_tokens: prompt.prompt_tokens,
                prompt_image_words: prompt.prompt_image_words,
                ..member.unwrap_or(random_known(infos.len()))
            });
        }
    }
    infos
}

/// The infos of all responses to `prompts`, with lengths uniformly distributed up to `limit`, and the responses that rank `group_rank` of
/// a section holds. Their tokens are picked from their prompts.
pub fn responses(
    prompts: &[Arc<[u32]>],
    (limit, top_logprobs): (usize, usize),
    slots: &[Slot],
    (group_rank, ranks): (usize, usize),
) -> Result<(Vec<ResponseInfo>, LocalResponses)> {
    let mut infos = vec![];
    let mut held = vec![];
    for (r, &slot) in slots.iter().enumerate() {
        let prompt = &prompts[r * prompts.len() / slots.len()];
        let tokens = 1 + random_below(limit, r, 0);
        let is_held = slot.holder(ranks) == group_rank;
        let len = if is_held { tokens } else { 0 };

        let text = Vec::from_iter(rlhf_image::tokens::text_ids(&**prompt));
        let pick = |position| text[random_below(text.len(), r, 1 + position as u32)];
        let ids = (0..len).map(pick).collect();
        let likeliest = vec![ABSENT; top_logprobs * len];
        let response = Response { likeliest, ..Response::sampled(prompt.clone(), (ids, vec![0.0; len]), None) };
        infos.push(ResponseInfo {
            slot,
            tokens,
            candidates: top_logprobs * tokens,
            ..ResponseInfo::of(&response, tokens < limit)?
        });
        held.push(is_held.then(|| Rc::new(response)));
    }
    Ok((infos, held))
}

/// A rollout of the same lengths whose text tokens are below `vocab`, for a reward model of another family.
pub fn within_vocabulary(rollout: &Rollout, vocab: usize) -> Rollout {
    let wrap = |&id: &u32| if rlhf_image::tokens::is_image(id) { id } else { id % vocab as u32 };
    let mut wrapped = rollout.clone();
    for response in wrapped.held.iter_mut().flatten().map(Rc::make_mut) {
        response.prompt = response.prompt.iter().map(wrap).collect();
        response.tokens = response.tokens.iter().map(wrap).collect();
    }
    wrapped
}

/// A pseudo-random number below `count`.
fn random_below(count: usize, response: usize, position: u32) -> usize {
    (Stream::new(0, 0, 0).uniform(response as u64, 0, position) * count as f64) as usize
}
