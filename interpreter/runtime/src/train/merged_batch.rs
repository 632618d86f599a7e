//! The responses that one pass through a model computes, and their division among the replicas.
//!
//! Calls over the same prompts that request the same outputs at one temperature are merged: `win` and `lose` of a pair are branches
//! of one prefix tree, as the responses of a group are.
//!
//! A *share* is the part of a batch that one data-parallel replica computes.

use std::collections::{BTreeMap, HashMap};

use rlhf_graph::{Forward, Graph};
use rlhf_plan::merged_calls::same_head;
use rlhf_plan::micro_batch::Lengths;
use rlhf_plan::partition::{self, Unit};
use rlhf_plan::prefixes::SharedPrefix;

use super::needed::Needed;
use super::outputs;
use crate::fault::Result;
use crate::frame::Rollout;
use crate::model::Model;
use crate::value::Shapes;

/// The prompts of one or several forward calls, each with its responses of the first call, then of the next.
pub struct MergedBatch<'a> {
    /// The first of the calls; the others request the same outputs.
    pub forward: &'a Forward,
    /// The indices of the calls.
    pub calls: Vec<usize>,
    pub responses: Vec<MergedResponse>,
    /// The tokens of each prompt.
    prompts: Vec<usize>,
    /// The prefixes that each prompt shares with others in this model's passes.
    prefixes: Vec<Vec<SharedPrefix>>,
    group: usize,
}

/// A response of a merged batch.
#[derive(Clone, Copy)]
pub struct MergedResponse {
    /// The index of its call, and its index in that call's rollout.
    pub call: usize,
    pub index: usize,
    pub id: u64,
    /// Whether the pass computes anything for it.
    pub has_output: bool,
    is_skipped: bool,
    /// Tokens, the environment's included; 0 if it is skipped.
    length: usize,
}

/// Merges forward calls, given their rollouts on the ranks of `shapes`, and what each needs. `unit` is the smallest part
/// that is left out. Collective.
pub fn merge<'a>(
    forwards: &'a [Forward],
    rollouts: &[Rollout],
    needed: &[Needed],
    unit: Unit,
    model: &Model,
    shapes: &Shapes,
) -> Result<Vec<MergedBatch<'a>>> {
    let hashes = |call: usize| {
        let rollout = &rollouts[call];
        needed[call].prompts.iter().map(move |p| rollout.infos[p * rollout.group].prompt_hash)
    };

    let mut mergeable: Vec<Vec<usize>> = vec![];
    for (call, forward) in forwards.iter().enumerate() {
        let can_merge_with = |first: usize| same_head(&forwards[first], forward) && hashes(first).eq(hashes(call));
        match mergeable.iter_mut().find(|set| can_merge_with(set[0])) {
            Some(set) => set.push(call),
            None => mergeable.push(vec![call]),
        }
    }

    let batch = |calls: Vec<usize>| {
        let first = calls[0];
        let prefixes = if model.sharing().spans_prompts() { rollouts[first].shared_prefixes(shapes)? } else { vec![] };
        Ok(MergedBatch::new(&forwards[first], calls, rollouts, needed, unit, &prefixes))
    };
    mergeable.into_iter().map(batch).collect()
}

/// Divides the responses of an update among the replicas. Returns the share of each response, by its id.
pub fn partition(
    (graph, forwards, shapes): (&Graph, &[Forward], &Shapes),
    (batches, rollouts): (&[MergedBatch], &[Rollout]),
    (shares, unit): (usize, Unit),
) -> Result<HashMap<u64, usize>> {
    let all_responses = || batches.iter().flat_map(|batch| &batch.responses);
    let assigned = batches.iter().flat_map(|batch| partition::partition(batch, shares, unit));
    let assigned = HashMap::from_iter(all_responses().map(|response| response.id).zip(assigned));
    let has_unique_ids = assigned.len() == all_responses().count();
    if has_unique_ids {
        return Ok(assigned);
    }

    // Some response is in two batches, and its per-token values must be on one replica. So assign whole data rows
    // instead.
    let mut rows = vec![];
    for (forward, rollout) in forwards.iter().zip(rollouts) {
        let axis = graph.rollout(forward.rollout).rows;
        let positions = shapes.positions(axis, graph.origin(axis))?;
        rows.push((graph.origin(axis), rollout.infos.len() / positions.len().max(1), positions));
    }
    let row_of = |response: &MergedResponse| {
        let (axis, per_row, positions) = &rows[response.call];
        (*axis, positions[response.index / per_row])
    };

    let mut tokens = BTreeMap::new();
    for batch in batches {
        for (prompt, responses) in batch.responses.chunks(batch.group).enumerate() {
            *tokens.entry(row_of(&responses[0])).or_default() += batch.row(prompt);
        }
    }

    let assigned = partition::partition(&RowTokens(tokens.values().copied().collect()), shares, unit);
    let assigned = BTreeMap::from_iter(tokens.into_keys().zip(assigned));
    let of_batch = |batch: &MergedBatch| {
        let groups = batch.responses.chunks(batch.group);
        Vec::from_iter(
            groups.flat_map(|group| group.iter().map(|response| (response.id, assigned[&row_of(&group[0])]))),
        )
    };
    Ok(batches.iter().flat_map(of_batch).collect())
}

impl<'a> MergedBatch<'a> {
    /// `prefixes` are those of the first call's rollout.
    fn new(
        forward: &'a Forward,
        calls: Vec<usize>,
        rollouts: &[Rollout],
        needed: &[Needed],
        unit: Unit,
        prefixes: &[Vec<SharedPrefix>],
    ) -> Self {
        let first = calls[0];
        let group = calls.iter().map(|call| rollouts[*call].group).sum();
        let mut batch = MergedBatch { forward, group, calls, responses: vec![], prompts: vec![], prefixes: vec![] };

        for (position, &prompt) in needed[first].prompts.iter().enumerate() {
            let of_call = |&call: &usize| {
                rollouts[call].responses_of(&needed[call].prompts[position..=position]).map(move |index| (call, index))
            };
            let members = Vec::from_iter(batch.calls.iter().flat_map(of_call));
            if !members.iter().any(|&(call, index)| needed[call].responses[index]) {
                continue;
            }

            let prompt_tokens = members.iter().map(|&(call, index)| rollouts[call].infos[index].prompt_tokens);
            batch.prompts.extend(prompt_tokens.max());
            batch.prefixes.push(prefixes.get(prompt).cloned().unwrap_or_default());
            batch.responses.extend(members.into_iter().map(|(call, index)| {
                let info = &rollouts[call].infos[index];
                let is_skipped = unit == Unit::Response && !needed[call].responses[index];
                MergedResponse {
                    call,
                    index,
                    id: info.id,
                    has_output: !is_skipped && (info.tokens > 0 || outputs::has_output_per_response(forward)),
                    is_skipped,
                    length: if is_skipped { 0 } else { rollouts[call].response(index) },
                }
            }));
        }
        batch
    }
}

impl Lengths for MergedBatch<'_> {
    fn prompts(&self) -> usize {
        self.prompts.len()
    }

    fn group(&self) -> usize {
        self.group
    }

    fn prompt(&self, prompt: usize) -> usize {
        self.prompts[prompt]
    }

    fn response(&self, response: usize) -> usize {
        self.responses[response].length
    }

    fn prefixes(&self, prompt: usize) -> &[SharedPrefix] {
        &self.prefixes[prompt]
    }

    fn is_skipped(&self, response: usize) -> bool {
        self.responses[response].is_skipped
    }
}

/// The token counts of data rows, for a partition that never splits a row.
struct RowTokens(Vec<usize>);

impl Lengths for RowTokens {
    fn prompts(&self) -> usize {
        self.0.len()
    }

    fn group(&self) -> usize {
        1
    }

    fn prompt(&self, _: usize) -> usize {
        0
    }

    fn response(&self, response: usize) -> usize {
        self.0[response]
    }
}
