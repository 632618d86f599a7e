//! Micro-batches: the passes in which each data-parallel replica computes the responses that it was [assigned](crate::partition).
//!
//! The runtime runs exactly these passes and the planner prices them, so no other code splits rows. Every replica knows all
//! lengths, and derives the same number of passes without communication.
//!
//! A *group* is the responses to one prompt. A *share* is the part of a batch that one replica computes; under context
//! parallelism, `cp` replicas compute a share together.

use crate::coupling::Coupling;
use crate::layout::Layout;
use crate::partition::{self, Unit};

/// Micro-batches per pipeline stage: enough that most stages are busy at a time.
const PER_STAGE: usize = 2;

/// Token counts of `prompts() × group()` responses; response `r` answers prompt `r / group()`.
pub trait Lengths {
    /// Number of prompts.
    fn prompts(&self) -> usize;

    /// Responses per prompt, at least 1.
    fn group(&self) -> usize;

    /// Tokens of a prompt.
    fn prompt(&self, prompt: usize) -> usize;

    /// Tokens of a response.
    fn response(&self, response: usize) -> usize;

    /// Tokens of a prompt and all its responses.
    fn row(&self, prompt: usize) -> usize {
        let responses = prompt * self.group()..(prompt + 1) * self.group();
        self.prompt(prompt) + responses.map(|r| self.response(r)).sum::<usize>()
    }

    /// Tokens of all rows.
    fn total(&self) -> usize {
        (0..self.prompts()).map(|p| self.row(p)).sum()
    }
}

/// The size limit of a micro-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Tokens at most, unless a single response with its prompt has more.
    pub tokens: usize,
    /// The call's `micro`: this many prompts with the replica's responses to them, whatever their tokens.
    pub prompts: Option<usize>,
    /// Whether groups stay whole. The MoE balance loss counts each prompt once, so it needs that.
    pub whole_groups: bool,
    /// The smallest part of a batch that is assigned to a replica, unless groups stay whole.
    pub assigned: Unit,
}

impl Budget {
    /// A limit of tokens alone.
    pub fn tokens(tokens: usize) -> Budget {
        Budget { tokens, prompts: None, whole_groups: false, assigned: Unit::Response }
    }

    /// The limit of a call with this layout, each of whose context-parallel ranks computes `tokens` at most.
    pub fn of(layout: &Layout, tokens: usize) -> Budget {
        Budget { prompts: layout.micro, ..Budget::tokens(tokens.saturating_mul(layout.cp)) }
    }

    /// The limit of an update. A loss that couples the responses of a row needs a second pass if they are on several replicas.
    pub fn of_training(layout: &Layout, tokens: usize, coupling: Coupling) -> Budget {
        Budget {
            assigned: if coupling == Coupling::Row { Unit::Group } else { Unit::Response },
            ..Budget::of(layout, tokens)
        }
    }

    /// The limit of passes without a gradient: `tokens`, or more if prompts are long.
    ///
    /// A group that is split computes its prompt again in every pass. Such passes need little memory per token, so the
    /// limit is raised to hold the longest prompt and `min(longest_prompt, tokens)` response tokens.
    pub fn of_scoring(layout: &Layout, tokens: usize, longest_prompt: usize) -> Budget {
        Budget::of(layout, tokens.max(longest_prompt.saturating_add(longest_prompt.min(tokens))))
    }

    /// The smallest part of a batch that is assigned to a replica.
    pub fn unit(&self) -> Unit {
        if self.whole_groups { Unit::Group } else { self.assigned }
    }
}

/// The passes of one share of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The responses of each micro-batch, ascending. Micro-batches without any output are left out.
    pub micro_batches: Vec<Vec<usize>>,
    /// The largest number of micro-batches of any share. Replicas that communicate within a pass all run this many.
    pub most: usize,
    /// Whether every prompt is in one micro-batch with all its responses, in every share.
    pub has_whole_groups: bool,
}

impl Schedule {
    /// The schedule of one of the layout's [shares](Layout::batch_shards). `has_output` says whether the pass computes anything
    /// for a response.
    pub fn new(
        lengths: &impl Lengths,
        has_output: impl Fn(usize) -> bool,
        (layout, share): (&Layout, usize),
        budget: Budget,
    ) -> Schedule {
        Schedule::all(lengths, has_output, layout, budget).swap_remove(share)
    }

    /// The schedules of all shares.
    pub fn all(
        lengths: &impl Lengths,
        has_output: impl Fn(usize) -> bool,
        layout: &Layout,
        budget: Budget,
    ) -> Vec<Schedule> {
        let shares = partition::partition(lengths, layout.batch_shards(), budget.unit());
        Schedule::of_shares(lengths, &shares, has_output, layout, budget)
    }

    /// The schedules of all shares, given the share of each response.
    pub fn of_shares(
        lengths: &impl Lengths,
        shares: &[usize],
        has_output: impl Fn(usize) -> bool,
        layout: &Layout,
        budget: Budget,
    ) -> Vec<Schedule> {
        let mut responses = vec![vec![]; layout.batch_shards()];
        for (response, share) in shares.iter().enumerate() {
            responses[*share].push(response);
        }

        let mut passes = Vec::from_iter(responses.iter().map(|of_share| split(lengths, of_share, budget, layout.pp)));
        let parts = passes.iter().flatten().flat_map(|pass| by_prompt(pass, lengths.group()));
        let has_whole_groups = parts.count() == lengths.prompts();

        for of_share in &mut passes {
            of_share.retain(|pass| pass.iter().any(|r| has_output(*r)));
        }

        let most = passes.iter().map(Vec::len).max().unwrap_or(0);
        let schedule = |micro_batches| Schedule { micro_batches, most, has_whole_groups };
        passes.into_iter().map(schedule).collect()
    }
}

/// Ascending responses, divided into those of each prompt.
pub fn by_prompt(responses: &[usize], group: usize) -> impl Iterator<Item = &[usize]> {
    responses.chunk_by(move |a, b| a / group == b / group)
}

/// The tokens of a pass over ascending responses, with each of their prompts once.
pub fn tokens(lengths: &impl Lengths, responses: &[usize]) -> usize {
    let prompts = by_prompt(responses, lengths.group()).map(|of_prompt| lengths.prompt(of_prompt[0] / lengths.group()));
    prompts.sum::<usize>() + responses.iter().map(|r| lengths.response(*r)).sum::<usize>()
}

/// The micro-batches of a replica with these ascending `responses` and `stages` pipeline stages. Each has consecutive prompts with
/// all the replica's responses to them, or some responses of a prompt that exceeds the budget alone.
pub fn split(lengths: &impl Lengths, responses: &[usize], budget: Budget, stages: usize) -> Vec<Vec<usize>> {
    let parts: Vec<&[usize]> = by_prompt(responses, lengths.group()).collect();
    if let Some(prompts) = budget.prompts {
        return parts.chunks(prompts.max(1)).map(<[_]>::concat).collect();
    }

    let limit = match stages {
        1 => budget.tokens,
        _ => budget.tokens.min(tokens(lengths, responses).div_ceil(PER_STAGE * stages)),
    };
    let size = |part: &&[usize]| tokens(lengths, part);

    let mut passes = vec![];
    for run in runs(&parts, limit, size) {
        match run {
            // One prompt with its responses exceeds the limit. Split the responses; each pass repeats the prompt.
            [part] if !budget.whole_groups && size(part) > limit => {
                let capacity = limit.saturating_sub(lengths.prompt(part[0] / lengths.group()));
                passes.extend(runs(part, capacity, |r| lengths.response(*r)).map(<[_]>::to_vec));
            }
            _ => passes.push(run.concat()),
        }
    }
    passes
}

/// Divides items into the longest runs whose sizes fit in `capacity`; a run has at least one item.
fn runs<T>(mut items: &[T], capacity: usize, size: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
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

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Prompt lengths, and response lengths by prompt.
    #[derive(Clone, Debug)]
    pub struct Table(pub Vec<(usize, Vec<usize>)>);

    impl Lengths for Table {
        fn prompts(&self) -> usize {
            self.0.len()
        }

        fn group(&self) -> usize {
            self.0.first().map_or(1, |(_, group)| group.len())
        }

        fn prompt(&self, prompt: usize) -> usize {
            self.0[prompt].0
        }

        fn response(&self, response: usize) -> usize {
            self.0[response / self.group()].1[response % self.group()]
        }
    }

    /// The sizes of the micro-batches of a replica that has all responses.
    fn sizes(rows: &Table, budget: Budget, stages: usize) -> Vec<usize> {
        let responses = Vec::from_iter(0..rows.prompts() * rows.group());
        let passes = split(rows, &responses, budget, stages);
        assert_eq!(passes.concat(), responses);
        passes.iter().map(Vec::len).collect()
    }

    #[test]
    fn split_divides_only_groups_that_exceed_the_budget() {
        let rows = Table(vec![(1, vec![1, 1]), (1, vec![1, 0]), (2, vec![4, 4])]);
        let sizes_within = |tokens| sizes(&rows, Budget::tokens(tokens), 1);
        assert_eq!(sizes_within(100), [6]);
        assert_eq!(sizes_within(10), [4, 2]);
        assert_eq!(sizes_within(9), [4, 1, 1]);
        assert_eq!(sizes_within(1), [1; 6]);

        let whole = Budget { whole_groups: true, ..Budget::tokens(1) };
        assert_eq!(sizes(&rows, whole, 1), [2; 3]);
        assert!(sizes(&Table(vec![]), whole, 2).is_empty());
    }

    #[test]
    fn split_packs_parts_of_several_groups_into_one_pass() {
        let rows = Table(vec![(2, vec![3; 4]); 3]);
        let passes = split(&rows, &[1, 4, 5, 6, 11], Budget::tokens(16), 1);
        assert_eq!(passes, [vec![1, 4, 5, 6], vec![11]]);
    }

    #[test]
    fn split_makes_enough_micro_batches_to_fill_a_pipeline() {
        let rows = Table(vec![(2, vec![2]); 8]);
        let budget = Budget::tokens(100);
        assert_eq!(sizes(&rows, budget, 1), [8]);
        assert_eq!(sizes(&rows, budget, 2), [2; 4]);
        let three = Budget { prompts: Some(3), ..budget };
        assert_eq!(sizes(&rows, three, 1), [3, 3, 2]);
    }

    fn uneven() -> impl Strategy<Value = Table> {
        let length = || prop_oneof![Just(0usize), 1usize..5, 20usize..60];
        let rows = move |group| prop::collection::vec((1usize..9, prop::collection::vec(length(), group)), 0..9);
        (1usize..5).prop_flat_map(rows).prop_map(Table)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn schedule_has_every_nonempty_response_once_within_the_budget(
            rows in uneven(), budget in 1usize..90, dp in 1usize..5, pp in 1usize..3,
        ) {
            let layout = Layout { dp, pp, ..Layout::default() };
            let has_tokens = |r| rows.response(r) > 0;
            let schedules = Schedule::all(&rows, has_tokens, &layout, Budget::tokens(budget));
            let most = schedules.iter().map(|s| s.micro_batches.len()).max();
            let mut seen = vec![];
            for schedule in schedules {
                prop_assert_eq!(Some(schedule.most), most);
                for pass in schedule.micro_batches {
                    prop_assert!(tokens(&rows, &pass) <= budget || pass.len() == 1);
                    prop_assert!(pass.iter().any(|r| has_tokens(*r)));
                    seen.extend(pass.into_iter().filter(|r| has_tokens(*r)));
                }
            }
            seen.sort_unstable();
            let expected: Vec<usize> = (0..rows.prompts() * rows.group()).filter(|r| has_tokens(*r)).collect();
            prop_assert_eq!(seen, expected);
        }
    }
}
