//! Division of rows among data-parallel replicas and into micro-batches.
//!
//! The runtime runs exactly these passes and the planner prices them, so no other code splits rows. Every replica knows all
//! lengths, and derives the same number of passes without communication.

use std::cmp::Reverse;
use std::ops::Range;

use crate::dealing::Unit;
use crate::layout::Layout;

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
    /// The call's `micro`: this many prompts, whatever their tokens.
    pub prompts: Option<usize>,
    /// Whether groups stay whole. The MoE balance loss counts each prompt once, so it needs that.
    pub whole_groups: bool,
    /// The smallest part of a batch that is dealt to a replica, unless groups stay whole.
    pub dealt: Unit,
}

impl Budget {
    /// A limit of tokens alone.
    pub fn tokens(tokens: usize) -> Budget {
        Budget {
            tokens,
            prompts: None,
            whole_groups: false,
            dealt: Unit::Response,
        }
    }

    /// The limit of a call with this layout.
    pub fn of(layout: &Layout, tokens: usize) -> Budget {
        Budget {
            prompts: layout.micro,
            ..Budget::tokens(tokens)
        }
    }

    /// The limit of passes without a gradient, which need little memory per token. Every part of a group recomputes the prompt,
    /// so the responses get as many tokens as the `longest_prompt` has, up to `tokens`.
    pub fn of_scoring(layout: &Layout, tokens: usize, longest_prompt: usize) -> Budget {
        Budget::of(
            layout,
            tokens.max(longest_prompt.saturating_add(longest_prompt.min(tokens))),
        )
    }

    /// The smallest part of a batch that is dealt to a replica.
    pub fn unit(&self) -> Unit {
        if self.whole_groups {
            Unit::Group
        } else {
            self.dealt
        }
    }
}

/// The micro-batches of one replica with `stages` pipeline stages, as ranges of its responses. Each is a run of whole groups, or a
/// part of a group that exceeds the budget alone; every part includes the prompt.
pub fn split(
    rows: &impl Lengths,
    budget: Budget,
    stages: usize,
) -> impl Iterator<Item = Range<usize>> {
    let (count, group) = (rows.prompts(), rows.group());
    let tokens = match stages {
        1 => budget.tokens,
        _ => budget.tokens.min(rows.total().div_ceil(PER_STAGE * stages)),
    };
    let end_of = move |start: usize| {
        let prompt = start / group;
        if let Some(each) = budget.prompts {
            return count.min(prompt + each.max(1)) * group;
        }
        let is_whole =
            start.is_multiple_of(group) && (budget.whole_groups || rows.row(prompt) <= tokens);
        if is_whole {
            group * fitting(prompt..count, tokens, |p| rows.row(p))
        } else {
            let capacity = tokens.saturating_sub(rows.prompt(prompt));
            fitting(start..(prompt + 1) * group, capacity, |r| rows.response(r))
        }
    };
    let from = move |start: usize| (start / group < count).then(|| start..end_of(start));
    std::iter::successors(from(0), move |last| from(last.end))
}

/// The end of the longest prefix of `items` whose sizes fit in `capacity`; one item at least.
fn fitting(items: Range<usize>, capacity: usize, size: impl Fn(usize) -> usize) -> usize {
    let mut used = size(items.start);
    let mut later = items.start + 1..items.end;
    let overflows = |item: &usize| {
        used = used.saturating_add(size(*item));
        used > capacity
    };
    later.find(overflows).unwrap_or(items.end)
}

/// The passes of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Indices of the replica's prompts in the minibatch, ascending.
    pub prompts: Vec<usize>,
    /// Micro-batches as ranges of the replica's responses, leaving out those without any output.
    pub micro_batches: Vec<Range<usize>>,
    /// Micro-batches of the replica that has most. Replicas that shard layers all run this many passes.
    pub most: usize,
    /// Whether every prompt is in one micro-batch with all its responses, on every replica.
    pub has_whole_groups: bool,
}

impl Schedule {
    /// The schedule of `replica` under a layout. `has_output` says whether the pass computes anything for a response.
    pub fn new(
        all: &impl Lengths,
        has_output: impl Fn(usize) -> bool,
        (layout, replica): (&Layout, usize),
        budget: Budget,
    ) -> Schedule {
        let sizes: Vec<usize> = (0..all.prompts()).map(|p| all.row(p)).collect();
        let mut schedule = Schedule {
            prompts: vec![],
            micro_batches: vec![],
            most: 0,
            has_whole_groups: true,
        };
        for (index, prompts) in balanced(&sizes, layout.dp).into_iter().enumerate() {
            let rows = Selected { all, prompts };
            let mut ranges: Vec<_> = split(&rows, budget, layout.pp).collect();
            schedule.has_whole_groups &= ranges
                .iter()
                .all(|range| range.end.is_multiple_of(all.group()));
            ranges.retain(|range| range.clone().any(|r| has_output(rows.among_all(r))));
            schedule.most = schedule.most.max(ranges.len());
            if index == replica {
                (schedule.prompts, schedule.micro_batches) = (rows.prompts, ranges);
            }
        }
        schedule
    }
}

/// Some prompts of a batch with their responses.
struct Selected<'a, L> {
    all: &'a L,
    prompts: Vec<usize>,
}

impl<L: Lengths> Selected<'_, L> {
    fn among_all(&self, response: usize) -> usize {
        let group = self.group();
        self.prompts[response / group] * group + response % group
    }
}

impl<L: Lengths> Lengths for Selected<'_, L> {
    fn prompts(&self) -> usize {
        self.prompts.len()
    }

    fn group(&self) -> usize {
        self.all.group()
    }

    fn prompt(&self, prompt: usize) -> usize {
        self.all.prompt(self.prompts[prompt])
    }

    fn response(&self, response: usize) -> usize {
        self.all.response(self.among_all(response))
    }
}

/// Partitions items greedily: largest first, each to the lightest part. Within a part they keep their order.
fn balanced(sizes: &[usize], parts: usize) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..sizes.len()).collect();
    order.sort_by_key(|i| (Reverse(sizes[*i]), *i));
    let mut found = vec![(0, vec![]); parts];
    for i in order {
        if let Some((held, part)) = found
            .iter_mut()
            .min_by_key(|(held, part)| (*held, part.len()))
        {
            *held += sizes[i];
            part.push(i);
        }
    }
    let sorted = |(_, mut part): (usize, Vec<usize>)| {
        part.sort_unstable();
        part
    };
    found.into_iter().map(sorted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Prompt lengths, and response lengths by prompt.
    #[derive(Clone, Debug)]
    struct Table(Vec<(usize, Vec<usize>)>);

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

    fn ranges(rows: &Table, budget: Budget, stages: usize) -> Vec<Range<usize>> {
        split(rows, budget, stages).collect()
    }

    #[test]
    fn only_a_group_that_is_too_long_alone_is_split() {
        let rows = Table(vec![(1, vec![1, 1]), (1, vec![1, 0]), (2, vec![4, 4])]);
        let of = |tokens| ranges(&rows, Budget::tokens(tokens), 1);
        assert_eq!(of(100), vec![0..6]);
        assert_eq!(of(10), [0..4, 4..6]);
        assert_eq!(of(9), [0..4, 4..5, 5..6]);
        assert_eq!(of(1), [0..1, 1..2, 2..3, 3..4, 4..5, 5..6]);
        let whole = Budget {
            whole_groups: true,
            ..Budget::tokens(1)
        };
        assert_eq!(ranges(&rows, whole, 1), [0..2, 2..4, 4..6]);
        assert!(ranges(&Table(vec![]), whole, 2).is_empty());
    }

    #[test]
    fn a_pipeline_gets_micro_batches_to_fill_it() {
        let rows = Table(vec![(2, vec![2]); 8]);
        let budget = Budget::tokens(100);
        assert_eq!(ranges(&rows, budget, 1).len(), 1);
        assert_eq!(ranges(&rows, budget, 2), [0..2, 2..4, 4..6, 6..8]);
        let three = Budget {
            prompts: Some(3),
            ..budget
        };
        assert_eq!(ranges(&rows, three, 1), [0..3, 3..6, 6..8]);
    }

    #[test]
    fn replicas_get_about_as_many_tokens_and_every_row_once() {
        let parts = balanced(&[9, 1, 1, 1, 5, 4, 3], 3);
        assert_eq!(parts, [vec![0], vec![1, 2, 4], vec![3, 5, 6]]);
        assert_eq!(balanced(&[2], 2), [vec![0], vec![]]);
    }

    fn uneven() -> impl Strategy<Value = Table> {
        let length = || prop_oneof![Just(0usize), 1usize..5, 20usize..60];
        let rows = move |group| {
            prop::collection::vec((1usize..9, prop::collection::vec(length(), group)), 0..9)
        };
        (1usize..5).prop_flat_map(rows).prop_map(Table)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_response_with_tokens_is_in_one_pass_within_the_budget(
            rows in uneven(), tokens in 1usize..90, dp in 1usize..5, pp in 1usize..3,
        ) {
            let layout = Layout { dp, pp, ..Layout::default() };
            let has_tokens = |r| rows.response(r) > 0;
            let of = |replica| Schedule::new(&rows, has_tokens, (&layout, replica), Budget::tokens(tokens));
            let schedules: Vec<Schedule> = (0..dp).map(of).collect();
            let most = schedules.iter().map(|s| s.micro_batches.len()).max();
            let mut seen = vec![];
            for schedule in schedules {
                prop_assert_eq!(Some(schedule.most), most);
                let own = Selected { all: &rows, prompts: schedule.prompts };
                for range in schedule.micro_batches {
                    let prompts = range.start / own.group()..range.end.div_ceil(own.group());
                    let responses: usize = range.clone().map(|r| own.response(r)).sum();
                    let size = responses + prompts.map(|p| own.prompt(p)).sum::<usize>();
                    prop_assert!(responses > 0 && (size <= tokens || range.len() == 1));
                    seen.extend(range.map(|r| own.among_all(r)).filter(|r| has_tokens(*r)));
                }
            }
            seen.sort_unstable();
            let expected: Vec<usize> = (0..rows.prompts() * rows.group()).filter(|r| has_tokens(*r)).collect();
            prop_assert_eq!(seen, expected);
        }
    }
}
