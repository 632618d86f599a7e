//! The responses that a call with `stale` has sampled ahead of their iteration, and their form in a resume state.
//!
//! A resume state takes 8 bytes for each token of these responses, and also has the messages of unfinished episodes.
//! However many slices there are, it holds no more old versions of the weights than with `stale: 1`. When a run
//! resumes, every sampling rank loads all open responses.

use std::collections::BTreeMap;
use std::rc::Rc;

use rlhf_workers::engine::Candidate;
use serde::{Deserialize, Serialize};
use tch::{Kind, Tensor};

use super::episode::OpenEpisode;
use crate::fault::{Fault, Result};
use crate::model::RoutingRecords;
use crate::save::{StoredResponses, token_words};
use crate::value::{pack_json, unpack_json};

/// Identifies a batch, and seeds its sampling: (iteration, round of `rounds:`). A batch that is read ahead has (its
/// number in the run, 0) instead.
pub type BatchKey = (usize, usize);

pub type OpenBatches = BTreeMap<BatchKey, OpenBatch>;

/// A response so far.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct OpenResponse {
    /// The checksum of the prompt and the prefix. Format 3 has none.
    pub prompt: Option<u64>,
    /// The checksum of its episode's start, or 0 without an environment. States before 0.5.0 have none.
    pub start_checksum: Option<u64>,
    /// See [`crate::frame::Response::begun_in`].
    #[serde(default)]
    pub begun_in: usize,
    #[serde(skip)]
    pub tokens: Vec<u32>,
    /// The first tokens, which come from `prefix:`. Since format 6.
    #[serde(default)]
    pub given: usize,
    #[serde(skip)]
    pub logp: Vec<f32>,
    /// The `top_logprobs` likeliest tokens of each position.
    #[serde(skip)]
    pub likeliest: Vec<Candidate>,
    #[serde(default)]
    pub top_logprobs: usize,
    #[serde(skip)]
    pub routing: RoutingRecords,
    /// Whether its last token is an EOS token or completes a stop string.
    pub finished: bool,
    /// False while it is paused.
    pub has_ended: bool,
    pub episode: Option<OpenEpisode>,
}

impl OpenResponse {
    /// Whether it began as `fresh` does. A resumed run may have other prompts and arguments, if its data or its rewards have
    /// changed.
    pub fn continues(&self, fresh: &OpenResponse) -> bool {
        let agrees = |stored: Option<u64>, now| stored.is_none() || stored == now;
        agrees(self.prompt, fresh.prompt)
            && agrees(self.start_checksum, fresh.start_checksum)
            && self.top_logprobs == fresh.top_logprobs
    }
}

/// This replica's responses of a batch; until the first sampling round of a resumed run, those of all replicas.
#[derive(Clone, Default)]
pub struct OpenBatch {
    pub responses: BTreeMap<usize, Rc<OpenResponse>>,
    /// The iteration that has taken it from the queue.
    pub used_in: Option<usize>,
    /// Whether this rank writes the batch's responses in a save.
    pub is_saved_here: bool,
}

/// A call's open batches after its last two iterations. Sampling may be two iterations ahead of the saved iteration.
#[derive(Default)]
pub struct OpenResponses(BTreeMap<usize, OpenBatches>);

/// An entry of the stored index: the batch, the response's index in it, its number of tokens, and the rest.
type IndexEntry<R> = (BatchKey, usize, usize, R);

impl OpenResponses {
    /// Reads the responses of the resume state after `iteration`. `template` has the other fields of their batches.
    pub fn restore(iteration: usize, stored: &StoredResponses, template: &OpenBatch) -> Result<Self> {
        let mut batches = OpenBatches::new();
        let mut add = |entries: Vec<IndexEntry<OpenResponse>>, words: Vec<i64>, routing: Vec<i64>| {
            let mut rest = &words[..];
            let mut routing = &routing[..];
            for (key, index, length, mut response) in entries {
                (response.tokens, response.logp) = token_words::unpack(&mut rest, length)?;
                let (ids, logp) = token_words::unpack(&mut rest, length.saturating_mul(response.top_logprobs))?;
                response.likeliest = ids.into_iter().zip(logp).collect();
                response.routing = token_words::unpack_routing(&mut routing)?;
                batches.entry(key).or_insert_with(|| template.clone()).responses.insert(index, Rc::new(response));
            }
            Ok::<_, Fault>(())
        };

        match stored {
            StoredResponses::Open(ranks) => {
                for [index, tokens, routing] in ranks {
                    add(unpack_json(index)?, tokens.try_into()?, routing.try_into()?)?;
                }
            }
            StoredResponses::Whole(vectors) => {
                let (entries, words) = from_format_3(iteration, vectors)?;
                add(entries, words, vec![])?;
            }
        }
        Ok(OpenResponses([(iteration, batches)].into()))
    }

    /// Drops the episodes whose starts cannot be compared with those of edited rows.
    pub fn drop_unchecked_episodes(&mut self) {
        for batch in self.0.values_mut().flat_map(BTreeMap::values_mut) {
            batch.responses.retain(|_, response| response.episode.is_none() || response.start_checksum.is_some());
        }
    }

    /// The open batches of an iteration, for its sampling rounds to change. Further calls with that iteration return the same ones.
    pub fn during(&mut self, iteration: usize) -> &mut OpenBatches {
        let inherited = self.unused_after(iteration - 1).map(|(key, batch)| (*key, batch.clone())).collect();
        self.0.retain(|stored_iteration, _| stored_iteration + 1 >= iteration);
        // Only saves still read the earlier iteration.
        for (_, batches) in self.0.range_mut(..iteration) {
            batches.retain(|_, batch| batch.is_saved_here);
        }
        self.0.entry(iteration).or_insert(inherited)
    }

    /// This rank's vectors of [`StoredResponses::Open`] for a save after `iteration`.
    pub fn stored(&self, iteration: usize) -> Result<[Tensor; 3]> {
        let mut entries: Vec<IndexEntry<&OpenResponse>> = vec![];
        let mut words = vec![];
        for (key, batch) in self.unused_after(iteration).filter(|(_, batch)| batch.is_saved_here) {
            for (index, response) in &batch.responses {
                entries.push((*key, *index, response.tokens.len(), response));
                words.extend(token_words::pack(&response.tokens, &response.logp));
                let (ids, logp): (Vec<_>, Vec<_>) = response.likeliest.iter().copied().unzip();
                words.extend(token_words::pack(&ids, &logp));
            }
        }

        let routing =
            token_words::pack_routing(&Vec::from_iter(entries.iter().map(|(.., response)| &response.routing)))?;
        Ok([pack_json(&entries)?, Tensor::f_from_slice(&words)?, routing])
    }

    /// The batches that iterations after `iteration` will use. If the next iteration has already sampled, its tokens
    /// are included, because the weights that sampled them may no longer exist.
    fn unused_after(&self, iteration: usize) -> impl Iterator<Item = (&BatchKey, &OpenBatch)> {
        let latest = self.0.range(..=iteration + 1).next_back().into_iter().flat_map(|(_, batches)| batches);
        latest.filter(move |(key, batch)| batch.used_in.unwrap_or(key.0) > iteration)
    }
}

/// The index and the packed tokens of the one whole rollout that format 3 stores.
fn from_format_3(
    iteration: usize,
    [lengths, tokens, logp, episodes]: &[Tensor; 4],
) -> Result<(Vec<IndexEntry<OpenResponse>>, Vec<i64>)> {
    let mut episodes = unpack_json(episodes)?.into_iter().map(|episode| (episode, Default::default()));
    // Format 3 stores twice the length of a response, plus 1 if it is finished.
    let entry = |(index, length): (usize, i64)| {
        let response = OpenResponse {
            finished: length % 2 == 1,
            has_ended: true,
            episode: episodes.next(),
            ..OpenResponse::default()
        };
        ((iteration + 1, 0), index, length as usize / 2, response)
    };

    let tokens = Vec::<i64>::try_from(tokens)?.into_iter().map(|token| token as u32);
    let tokens = Vec::from_iter(tokens);
    let logp = Vec::<f32>::try_from(logp.f_to_kind(Kind::Float)?)?;
    let words = token_words::pack(&tokens, &logp);
    Ok((Vec::<i64>::try_from(lengths)?.into_iter().enumerate().map(entry).collect(), words.collect()))
}
