//! The micro-batches of replicas that were dealt single responses.

use crate::dealing;
use crate::layout::Layout;
use crate::micro_batch::{Budget, Lengths};

/// Micro-batches per pipeline stage: enough that most stages are busy at a time.
const PER_STAGE: usize = 2;

/// The passes of one share of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The responses of each micro-batch, ascending. Micro-batches without any output are left out.
    pub micro_batches: Vec<Vec<usize>>,
    /// Micro-batches of the share that has most. Replicas that communicate within a pass all run this many.
    pub most: usize,
    /// Whether every prompt is in one micro-batch with all its responses, in every share.
    pub has_whole_groups: bool,
}

impl Schedule {
    /// The schedule of one of the layout's [shares](Layout::batch_shards). `has_output` says whether the pass computes anything
    /// for a response.
    pub fn new(
        all: &impl Lengths,
        has_output: impl Fn(usize) -> bool,
        (layout, share): (&Layout, usize),
        budget: Budget,
    ) -> Schedule {
        Schedule::all(all, has_output, layout, budget).swap_remove(share)
    }

    /// The schedules of all shares.
    pub fn all(
        all: &impl Lengths,
        has_output: impl Fn(usize) -> bool,
        layout: &Layout,
        budget: Budget,
    ) -> Vec<Schedule> {
        let shares = dealing::deal(all, layout.batch_shards(), budget.unit());
        Schedule::of_shares(all, &shares, has_output, layout, budget)
    }

    /// The schedules of all shares, given the share of each response.
    pub fn of_shares(
        all: &impl Lengths,
        shares: &[usize],
        has_output: impl Fn(usize) -> bool,
        layout: &Layout,
        budget: Budget,
    ) -> Vec<Schedule> {
        let mut responses = vec![vec![]; layout.batch_shards()];
        for (response, share) in shares.iter().enumerate() {
            responses[*share].push(response);
        }
        let mut passes = Vec::from_iter(
            responses
                .iter()
                .map(|own| split(all, own, budget, layout.pp)),
        );
        let parts = passes
            .iter()
            .flatten()
            .flat_map(|pass| by_prompt(pass, all.group()));
        let has_whole_groups = parts.count() == all.prompts();
        for own in &mut passes {
            own.retain(|pass| pass.iter().any(|r| has_output(*r)));
        }
        let most = passes.iter().map(Vec::len).max().unwrap_or(0);
        let schedule = |micro_batches| Schedule {
            micro_batches,
            most,
            has_whole_groups,
        };
        passes.into_iter().map(schedule).collect()
    }
}

/// Ascending responses, divided into those of each prompt.
pub fn by_prompt(responses: &[usize], group: usize) -> impl Iterator<Item = &[usize]> {
    responses.chunk_by(move |a, b| a / group == b / group)
}

/// The tokens of a pass over ascending responses, with each of their prompts once.
pub fn tokens(all: &impl Lengths, responses: &[usize]) -> usize {
    let prompts = by_prompt(responses, all.group()).map(|own| all.prompt(own[0] / all.group()));
    prompts.sum::<usize>() + responses.iter().map(|r| all.response(*r)).sum::<usize>()
}

/// The micro-batches of a replica with these ascending `responses` and `stages` pipeline stages. Each has consecutive prompts with
/// all the replica's responses to them, or some responses of a prompt that exceeds the budget alone.
pub fn split(
    all: &impl Lengths,
    responses: &[usize],
    budget: Budget,
    stages: usize,
) -> Vec<Vec<usize>> {
    let parts: Vec<&[usize]> = by_prompt(responses, all.group()).collect();
    if let Some(each) = budget.prompts {
        return parts.chunks(each.max(1)).map(<[_]>::concat).collect();
    }
    let limit = match stages {
        1 => budget.tokens,
        _ => budget
            .tokens
            .min(tokens(all, responses).div_ceil(PER_STAGE * stages)),
    };
    let size = |part: &&[usize]| tokens(all, part);
    let mut passes = vec![];
    for run in runs(&parts, limit, size) {
        match run {
            [part] if !budget.whole_groups && size(part) > limit => {
                let capacity = limit.saturating_sub(all.prompt(part[0] / all.group()));
                passes.extend(runs(part, capacity, |r| all.response(*r)).map(<[_]>::to_vec));
            }
            _ => passes.push(run.concat()),
        }
    }
    passes
}

/// Divides items into the longest runs whose sizes fit in `capacity`; a run has one item at least.
fn runs<T>(
    mut items: &[T],
    capacity: usize,
    size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut used = size(items.first()?);
        let fits = |item: &&T| {
            used = used.saturating_add(size(item));
            used <= capacity
        };
        let run;
        (run, items) = items.split_at(1 + items[1..].iter().take_while(fits).count());
        Some(run)
    })
}
