//! Responses as flat tensors, for other ranks. The sizes of their contents follow from their [`ResponseInfo`].

use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_plan::partition::Slot;
use tch::{Kind, Tensor};

use super::images;
use super::rollout::{Response, ResponseInfo, Rollout};
use crate::batch::EnvTokens;
use crate::fault::Result;
use crate::value::{Routes, all_gather_items, pack_json, unpack_json};

/// The parts of a response that a receiver needs. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contents {
    /// The images that the tokens refer to.
    Images,
    /// The tokens of the prompt and the response.
    Tokens,
    /// The MoE routing of the sampled tokens, for a forward call.
    Routing,
    /// The sampled log-probabilities, for training.
    Logp,
    /// The sampler's likeliest tokens.
    Likeliest,
    /// The episode, for a holder.
    Episode,
}

impl Contents {
    pub const ALL: [Contents; 6] =
        [Contents::Images, Contents::Tokens, Contents::Routing, Contents::Logp, Contents::Likeliest, Contents::Episode];
}

impl ResponseInfo {
    const WORDS: usize = 8;

    /// Packs infos into i64 `[infos, 8]`, without their ids.
    pub fn pack(infos: &[ResponseInfo]) -> Tensor {
        let pair = |high: usize, low: usize| ((high as u64) << 32 | low as u64) as i64;
        let words = infos.iter().flat_map(|info| {
            let flags = info.turns << 3
                | usize::from(info.has_metrics) << 2
                | usize::from(info.finished) << 1
                | usize::from(info.has_failed);
            [
                info.prompt_hash as i64,
                pair(info.slot.0 as usize, info.prompt_tokens),
                pair(info.tokens, info.env_tokens),
                pair(info.episode_words, flags),
                info.reward.to_bits() as i64,
                pair(info.given, info.routing_words),
                pair(info.prompt_image_words, info.image_words),
                pair(info.begun_in, info.candidates),
            ]
        });
        Tensor::from_slice(&words.collect::<Vec<_>>()).view([infos.len() as i64, Self::WORDS as i64])
    }

    /// Reads the output of [`ResponseInfo::pack`].
    pub fn unpack(words: &Tensor) -> Result<Vec<ResponseInfo>> {
        let pair = |word: i64| ((word as u64 >> 32) as usize, word as u32 as usize);
        let info = |&[hash, prompt, lengths, episode, reward, routing, images, sampling]: &[i64; Self::WORDS]| {
            let [(slot, prompt_tokens), (tokens, env_tokens), (episode_words, flags)] =
                [prompt, lengths, episode].map(pair);
            let (given, routing_words) = pair(routing);
            let (prompt_image_words, image_words) = pair(images);
            let (begun_in, candidates) = pair(sampling);
            ResponseInfo {
                id: 0,
                slot: Slot(slot as u32),
                prompt_hash: hash as u64,
                prompt_tokens,
                tokens,
                env_tokens,
                episode_words,
                routing_words,
                candidates,
                given,
                begun_in,
                prompt_image_words,
                image_words,
                finished: flags & 2 != 0,
                has_failed: flags & 1 != 0,
                has_metrics: flags & 4 != 0,
                turns: flags >> 3,
                reward: f64::from_bits(reward as u64),
            }
        };

        let words = Vec::<i64>::try_from(words.f_reshape(-1)?)?;
        Ok(words.as_chunks().0.iter().map(info).collect())
    }

    /// All-gathers the infos of a rollout. `slots` assigns its responses to the first `ranks` members of `group`, and
    /// each rank passes the infos of the responses that it holds.
    pub fn all_gather(
        (group, ranks): (Option<&dyn Group>, usize),
        slots: &[Slot],
        local: Vec<ResponseInfo>,
    ) -> Result<Vec<ResponseInfo>> {
        let mut infos = local;
        if let Some(group) = group {
            let holders = Vec::from_iter(slots.iter().map(|slot| slot.holder(ranks)));
            infos = ResponseInfo::unpack(&all_gather_items(group, &holders, &ResponseInfo::pack(&infos))?)?;
        }
        let with_slot = |(info, slot): (ResponseInfo, &Slot)| ResponseInfo { slot: *slot, ..info };
        Ok(infos.into_iter().zip(slots).map(with_slot).collect())
    }
}

impl Rollout {
    /// Moves responses along `routes`. The result has those that stay or come here. Collective.
    pub fn moved(&self, routes: &Routes, contents: Contents) -> Result<Rollout> {
        let mut moved = Rollout { held: vec![None; self.held.len()], ..self.clone() };
        for response in &routes.kept {
            moved.held[*response].clone_from(&self.held[*response]);
        }

        let all_responses = Vec::from_iter(0..self.infos.len());
        let parts = Contents::ALL.into_iter().filter(|part| *part <= contents);
        let exchange = |part| match self.packed_size(&all_responses, part) {
            // A part that no response has needs no collective.
            0 => routes.received().map(|_| self.pack(&[], part)).collect(),
            _ => routes.vectors(|indices| self.pack(indices, part), |indices| self.packed_size(indices, part)),
        };
        let parts = parts.map(exchange).collect::<Result<Vec<_>>>()?;

        for (member, responses) in routes.received().enumerate().filter(|(_, indices)| !indices.is_empty()) {
            moved.unpack(responses, &Vec::from_iter(parts.iter().map(|part| part[member].shallow_clone())))?;
        }
        Ok(moved)
    }

    /// Serializes one part of some responses.
    ///
    /// [`Contents::Tokens`] is an i32 vector. Each response begins with its prompt, which is omitted if the previous
    /// response has the same one. Then come the model's tokens, and then a pair `(position, token id)` for each token
    /// of the environment. A reply outside thread 0 begins with the extra pair `(position, -thread)`.
    pub fn pack(&self, responses: &[usize], part: Contents) -> Result<Tensor> {
        let mut image_bytes = vec![];
        let mut ids = vec![];
        let mut routing = vec![];
        let mut logp = vec![];
        let mut likeliest = vec![];
        let mut episodes = vec![];
        for (response, has_prompt) in self.with_prompts(responses) {
            let held = self.held(response)?;
            match part {
                Contents::Images => {
                    if has_prompt {
                        images::pack(held.prompt_images(), &mut image_bytes)?;
                    }
                    images::pack(held.later_images(), &mut image_bytes)?;
                }
                Contents::Tokens => {
                    if has_prompt {
                        ids.extend(held.prompt.iter().map(|id| *id as i32));
                    }
                    ids.extend(held.tokens.iter().map(|id| *id as i32));
                    for EnvTokens { before, tokens, thread } in &held.env_tokens {
                        if *thread > 0 {
                            ids.extend([*before as i32, -(*thread as i32)]);
                        }
                        ids.extend(tokens.iter().flat_map(|id| [*before as i32, *id as i32]));
                    }
                }
                Contents::Routing => routing.extend_from_slice(&self.routing(response)?),
                Contents::Logp => logp.extend(&held.logp),
                Contents::Likeliest => {
                    likeliest.extend(held.likeliest.iter().flat_map(|(id, logp)| [*id as f32, *logp]))
                }
                Contents::Episode => episodes.push(pack_json(held.episode.as_slice())?),
            }
        }

        Ok(match part {
            Contents::Images => Tensor::f_from_data_size(&image_bytes, &[image_bytes.len() as i64 / 8], Kind::Int64)?,
            Contents::Tokens => Tensor::f_from_slice(&ids)?,
            Contents::Routing => Tensor::f_from_slice::<i64>(&routing)?,
            Contents::Logp => Tensor::f_from_slice::<f32>(&logp)?,
            Contents::Likeliest => Tensor::f_from_slice::<f32>(&likeliest)?,
            Contents::Episode if episodes.is_empty() => Tensor::f_from_slice::<i64>(&[])?,
            Contents::Episode => Tensor::f_cat(&episodes, 0)?,
        })
    }

    fn packed_size(&self, responses: &[usize], part: Contents) -> usize {
        let size = |(response, has_prompt): (usize, bool)| {
            let info = &self.infos[response];
            let prompt_tokens = if has_prompt { info.prompt_tokens } else { 0 };
            let prompt_image_words = if has_prompt { info.prompt_image_words } else { 0 };
            match part {
                Contents::Tokens => prompt_tokens + info.tokens + 2 * info.env_tokens,
                Contents::Images => prompt_image_words + info.image_words,
                Contents::Routing => info.routing_words,
                Contents::Logp => info.tokens,
                Contents::Likeliest => 2 * info.candidates,
                Contents::Episode => info.episode_words,
            }
        };
        self.with_prompts(responses).map(size).sum()
    }

    /// Deserializes some responses from their first `parts`, as [`Rollout::pack`] gives them.
    pub fn unpack(&mut self, responses: &[usize], parts: &[Tensor]) -> Result<()> {
        let part = |contents: Contents| parts.get(contents as usize);
        let encoded = &parts[Contents::Images as usize];
        if encoded.numel() > 0 {
            images::unpack(&Vec::<u8>::try_from(encoded.f_view_dtype(Kind::Uint8)?)?);
        }

        let mut ids = Vec::<i32>::try_from(&parts[Contents::Tokens as usize])?.into_iter().map(|id| id as u32);
        let mut routing = &part(Contents::Routing).map_or(Ok(vec![]), Vec::<i64>::try_from)?[..];
        let mut logp = part(Contents::Logp).map_or(Ok(vec![]), Vec::<f32>::try_from)?.into_iter();
        let likeliest = part(Contents::Likeliest).map_or(Ok(vec![]), Vec::<f32>::try_from)?;
        let mut likeliest = likeliest.as_chunks().0.iter().map(|[id, logp]| (*id as u32, *logp));
        let mut episodes = part(Contents::Episode).map_or(Ok(vec![]), unpack_json)?.into_iter();

        let mut prompt: Arc<[u32]> = Arc::default();
        for (response, has_prompt) in Vec::from_iter(self.with_prompts(responses)) {
            let info = self.infos[response];
            if has_prompt {
                prompt = ids.by_ref().take(info.prompt_tokens).collect();
            }
            let tokens = ids.by_ref().take(info.tokens).collect();
            let replies = Vec::from_iter(ids.by_ref().take(2 * info.env_tokens));
            // Pairs with the same position form one reply. If the first id is negative, it is the thread marker.
            let reply = |pairs: &[[u32; 2]]| EnvTokens {
                before: pairs[0][0] as usize,
                thread: (pairs[0][1] as i32).min(0).unsigned_abs() as usize,
                tokens: pairs.iter().map(|[_, id]| *id).filter(|id| *id as i32 >= 0).collect(),
            };

            let mut unpacked = Response {
                prompt: prompt.clone(),
                tokens,
                given: info.given,
                begun_in: info.begun_in,
                env_tokens: replies.as_chunks().0.chunk_by(|a, b| a[0] == b[0]).map(reply).collect(),
                logp: logp.by_ref().take(info.tokens).collect(),
                likeliest: likeliest.by_ref().take(info.candidates).collect(),
                routing: routing.split_off(..info.routing_words).unwrap_or_default().into(),
                episode: episodes.next(),
                ..Response::default()
            };
            // Prefer the episode's replies: they include empty ones, which are not packed but still end a turn.
            if let Some(episode) = &unpacked.episode {
                unpacked.env_tokens = episode.env_tokens.clone();
            }
            self.held[response] = Some(Rc::new(unpacked));
        }
        Ok(())
    }

    /// Some responses, each with whether its prompt differs from the previous response's.
    fn with_prompts<'a>(&'a self, responses: &'a [usize]) -> impl Iterator<Item = (usize, bool)> + 'a {
        let hash = |at: usize| self.infos[responses[at]].prompt_hash;
        (0..responses.len()).map(move |at| (responses[at], at == 0 || hash(at) != hash(at - 1)))
    }
}
