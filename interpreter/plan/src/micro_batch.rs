//! Micro-batches: the passes in which each data-parallel replica computes the responses that it was [assigned](crate::partition).
//!
//! The runtime runs exactly these passes and the planner prices them, so no other code splits rows. Every replica knows all
//! lengths, and derives the same number of passes without communication.
//!
//! A *group* is the responses to one prompt. A *share* is the part of a batch that one replica computes; under context
//! parallelism, `cp` replicas compute a share together.
//!
//! A pass is measured in *distinct* tokens: a prompt counts once, and so does a prefix of several prompts. A cut between two
//! passes *repeats* what they have in common. Where that is much, a pass *grows* beyond its budget instead, up to a *ceiling*.
//! It also grows to a whole share if the loss needs all outputs before any gradient.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::coupling::Coupling;
use crate::layout::Layout;
use crate::partition::{self, Unit};
use crate::prefixes::{self, SharedPrefix};

/// Micro-batches per pipeline stage: enough that most stages are busy at a time.
const PER_STAGE: usize = 2;

/// New tokens that a pass needs for each token that the cut after it repeats. So at most 1.25 times the distinct tokens are
/// computed, or 1.4 times if groups are divided: the rest of a group can be cut again from the next one, after a short prefix.
pub const NEW_PER_REPEATED: usize = 4;
/// The lower ratio that is accepted if a larger pass would have to recompute its activations, which costs a third more.
const NEW_PER_REPEATED_TO_KEEP: usize = 2;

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

    /// The prefixes that a prompt shares with others, the shortest first.
    fn prefixes(&self, _prompt: usize) -> &[SharedPrefix] {
        &[]
    }

    /// Whether a response is in no pass, since nothing reads its outputs.
    fn is_skipped(&self, _response: usize) -> bool {
        false
    }

    /// Tokens that two different prompts have in common.
    fn shared(&self, a: usize, b: usize) -> usize {
        prefixes::common(self.prefixes(a), self.prefixes(b)).min(self.prompt(a)).min(self.prompt(b))
    }

    /// Tokens that all prompts have in common; 0 for a single one.
    fn shared_by_all(&self) -> usize {
        (1..self.prompts()).map(|prompt| self.shared(0, prompt)).min().unwrap_or(0)
    }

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

/// The tokens per rank to which memory lets a pass grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ceilings {
    /// In training, with the activations that the layout keeps.
    pub kept: usize,
    /// In training, with recomputed activations.
    pub recomputed: usize,
    /// Without a gradient.
    pub scoring: usize,
}

impl Ceilings {
    /// No pass grows.
    pub const NONE: Ceilings = Ceilings { kept: 0, recomputed: 0, scoring: 0 };
    pub const UNLIMITED: Ceilings = Ceilings { kept: 1 << 30, recomputed: 1 << 30, scoring: 1 << 30 };
    /// The ceilings with the runtime's sizes for tests.
    pub const SMALL: Ceilings = Ceilings { kept: 28, recomputed: 40, scoring: 28 };

    pub fn min(self, other: Ceilings) -> Ceilings {
        Ceilings {
            kept: self.kept.min(other.kept),
            recomputed: self.recomputed.min(other.recomputed),
            scoring: self.scoring.min(other.scoring),
        }
    }
}

impl Default for Ceilings {
    /// The ceilings of a stored run that has none.
    fn default() -> Ceilings {
        Ceilings::NONE
    }
}

/// The size limit of a micro-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Distinct tokens at most, unless the pass grows, or a single response with its prompt has more.
    pub tokens: usize,
    /// The tokens to which a pass can grow at no cost per token, and at all.
    pub free_ceiling: usize,
    pub ceiling: usize,
    /// The tokens up to which a share is not cut at all, since its loss would then need every forward pass twice.
    pub uncut_share: usize,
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
        Budget {
            tokens,
            free_ceiling: 0,
            ceiling: 0,
            uncut_share: 0,
            prompts: None,
            whole_groups: false,
            assigned: Unit::Response,
        }
    }

    /// The limit of a call with this layout, each of whose context-parallel ranks computes `tokens` at most.
    pub fn of(layout: &Layout, tokens: usize) -> Budget {
        Budget { prompts: layout.micro, ..Budget::tokens(tokens.saturating_mul(layout.cp)) }
    }

    /// The limit of an update. A loss that couples the responses of a row needs a second pass if they are on several replicas.
    pub fn of_training(layout: &Layout, tokens: usize, ceilings: Ceilings, coupling: Coupling) -> Budget {
        let free_ceiling = ceilings.kept.saturating_mul(layout.cp);
        Budget {
            free_ceiling,
            uncut_share: if coupling == Coupling::All && layout.pp == 1 { free_ceiling } else { 0 },
            ceiling: ceilings.recomputed.saturating_mul(layout.cp),
            assigned: if coupling == Coupling::Row { Unit::Group } else { Unit::Response },
            ..Budget::of(layout, tokens)
        }
    }

    /// The limit of passes without a gradient: `tokens`, or more if prompts are long.
    ///
    /// A group that is split computes its prompt again in every pass. Such passes need little memory per token, so the
    /// limit is raised to hold the longest prompt and `min(longest_prompt, tokens)` response tokens.
    pub fn of_scoring(layout: &Layout, tokens: usize, ceilings: Ceilings, longest_prompt: usize) -> Budget {
        let tokens = tokens.max(longest_prompt.saturating_add(longest_prompt.min(tokens)));
        let ceiling = ceilings.scoring.saturating_mul(layout.cp);
        Budget { free_ceiling: ceiling, ceiling, ..Budget::of(layout, tokens) }
    }

    /// Whether a pass may grow so as not to repeat these tokens. Passes are half full on average, so fewer never cost much.
    pub fn grows_for(&self, repeated: usize) -> bool {
        repeated.saturating_mul(2 * NEW_PER_REPEATED + 1) > self.tokens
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
        for (response, share) in shares.iter().enumerate().filter(|(r, _)| !lengths.is_skipped(*r)) {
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

/// The tokens of a pass over ascending responses, with each prompt and each shared prefix once.
pub fn distinct_tokens(lengths: &impl Lengths, responses: &[usize]) -> usize {
    branches(lengths, responses).iter().map(|branch| branch.tokens).sum()
}

/// A prompt with some of its responses, in a list that has prompts with a common prefix side by side.
pub(crate) struct PromptBranch<'r> {
    pub prompt: usize,
    pub responses: &'r [usize],
    /// Tokens that it shares with the prompt before it.
    pub shared: usize,
    /// Tokens of the rest of the prompt, and of the responses.
    pub tokens: usize,
}

/// Ascending responses by prompt, depth first in the tree of their prefixes. Siblings keep the order of the batch.
pub(crate) fn branches<'r>(lengths: &impl Lengths, responses: &'r [usize]) -> Vec<PromptBranch<'r>> {
    let group = lengths.group();
    let mut branches = Vec::from_iter(by_prompt(responses, group).map(|responses| {
        let prompt = responses[0] / group;
        let tokens = lengths.prompt(prompt) + responses.iter().map(|r| lengths.response(*r)).sum::<usize>();
        PromptBranch { prompt, responses, shared: 0, tokens }
    }));
    if branches.iter().all(|branch| lengths.prefixes(branch.prompt).is_empty()) {
        return branches;
    }

    if branches.iter().any(|branch| lengths.prefixes(branch.prompt) != lengths.prefixes(branches[0].prompt)) {
        let mut first_with = HashMap::new();
        for branch in branches.iter().rev() {
            first_with.extend(lengths.prefixes(branch.prompt).iter().map(|prefix| (prefix, branch.prompt)));
        }
        branches.sort_by_cached_key(|branch| {
            let ancestors = lengths.prefixes(branch.prompt).iter().map(|prefix| first_with[prefix]);
            Vec::from_iter(ancestors.chain([branch.prompt]))
        });
    }

    for index in 1..branches.len() {
        let shared = lengths.shared(branches[index - 1].prompt, branches[index].prompt);
        branches[index].shared = shared;
        branches[index].tokens -= shared;
    }
    branches
}

/// The micro-batches of a replica with these ascending `responses` and `stages` pipeline stages.
pub fn split(lengths: &impl Lengths, responses: &[usize], budget: Budget, stages: usize) -> Vec<Vec<usize>> {
    if let Some(prompts) = budget.prompts {
        let parts = Vec::from_iter(by_prompt(responses, lengths.group()));
        return parts.chunks(prompts.max(1)).map(<[_]>::concat).collect();
    }

    let branches = branches(lengths, responses);
    let total: usize = branches.iter().map(|branch| branch.tokens).sum();
    if total <= budget.uncut_share && !responses.is_empty() {
        return vec![responses.to_vec()];
    }
    let limit = if stages == 1 { budget.tokens } else { budget.tokens.min(total.div_ceil(PER_STAGE * stages)) };

    let mut passes = vec![];
    let mut open = OpenPass { budget, limit, responses: vec![], tokens: 0, repeated: 0 };
    for branch in branches {
        if open.ends_before(branch.tokens, branch.shared) {
            passes.push(open.cut(branch.shared));
        }

        // A loss that couples a group would need a second forward pass over the whole minibatch if the group were cut.
        let is_coupled = budget.assigned == Unit::Group;
        let room = if is_coupled { budget.tokens.max(budget.ceiling) } else { limit };
        if budget.whole_groups || open.tokens + branch.tokens <= room {
            open.add(branch.responses, branch.tokens);
            continue;
        }

        let prompt = lengths.prompt(branch.prompt);
        open.add(&branch.responses[..1], prompt - branch.shared + lengths.response(branch.responses[0]));
        for &response in &branch.responses[1..] {
            if open.ends_before(lengths.response(response), prompt) {
                passes.push(open.cut(prompt));
            }
            open.add(&[response], lengths.response(response));
        }
    }
    passes.extend((!open.responses.is_empty()).then(|| open.cut(0)));
    passes
}

/// The pass that [`split`] is filling.
struct OpenPass {
    budget: Budget,
    /// The budget's tokens, or fewer to fill a pipeline.
    limit: usize,
    responses: Vec<usize>,
    tokens: usize,
    /// The tokens that the pass before it has computed too.
    repeated: usize,
}

impl OpenPass {
    fn add(&mut self, responses: &[usize], tokens: usize) {
        self.responses.extend(responses);
        self.tokens += tokens;
    }

    /// Whether to cut before `more` tokens, which makes the next pass compute `repeated` tokens again.
    fn ends_before(&self, more: usize, repeated: usize) -> bool {
        let budget = &self.budget;
        let grown = self.tokens + more;
        if self.responses.is_empty() || grown <= self.limit {
            return false;
        }
        if grown > budget.tokens && (grown > budget.ceiling || !budget.grows_for(repeated)) {
            return true;
        }

        let would_recompute = (self.tokens..grown).contains(&budget.free_ceiling.max(budget.tokens));
        let ratio = if would_recompute { NEW_PER_REPEATED_TO_KEEP } else { NEW_PER_REPEATED };
        self.tokens - self.repeated >= ratio * repeated
    }

    /// Returns the responses, ascending, and begins the next pass.
    fn cut(&mut self, repeated: usize) -> Vec<usize> {
        self.tokens = repeated;
        self.repeated = repeated;
        self.responses.sort_unstable();
        std::mem::take(&mut self.responses)
    }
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

    /// Rows, and the prefix of each prompt.
    struct WithPrefixes(Table, Vec<[SharedPrefix; 1]>);

    impl Lengths for WithPrefixes {
        fn prompts(&self) -> usize {
            self.0.prompts()
        }

        fn group(&self) -> usize {
            self.0.group()
        }

        fn prompt(&self, prompt: usize) -> usize {
            self.0.prompt(prompt)
        }

        fn response(&self, response: usize) -> usize {
            self.0.response(response)
        }

        fn prefixes(&self, prompt: usize) -> &[SharedPrefix] {
            &self.1[prompt]
        }
    }

    /// Rows that have one of several system prompts, in turn.
    fn after_systems(systems: usize, system: u32, prompts: &[u32], responses: Vec<u32>) -> WithPrefixes {
        let groups = responses.chunks(responses.len() / prompts.len());
        let groups = groups.map(|group| group.iter().map(|tokens| *tokens as usize).collect());
        let rows = prompts.iter().map(|own| (system + own) as usize).zip(groups);
        let prefix = |prompt| [SharedPrefix { first: (prompt % systems) as u32, tokens: system }];
        WithPrefixes(Table(rows.collect()), (0..prompts.len()).map(prefix).collect())
    }

    fn growing(tokens: usize, kept: usize, recomputed: usize, coupling: Coupling) -> Budget {
        Budget::of_training(&Layout::default(), tokens, Ceilings { kept, recomputed, scoring: 0 }, coupling)
    }

    #[test]
    fn split_brings_prompts_with_a_common_prefix_together() {
        let rows = after_systems(2, 100, &[5; 6], vec![5; 6]);
        assert_eq!(split(&rows, &[0, 1, 2, 3, 4, 5], Budget::tokens(130), 1), [[0, 2, 4], [1, 3, 5]]);
    }

    #[test]
    fn split_keeps_a_coupled_share_whole_if_its_activations_fit() {
        let rows = Table(vec![(100, vec![400]); 4]);
        assert_eq!(sizes(&rows, growing(1000, 2000, 9000, Coupling::All), 1), [4]);
        assert_eq!(sizes(&rows, growing(1000, 1999, 9000, Coupling::All), 1), [2, 2]);
        assert_eq!(sizes(&rows, growing(1000, 2000, 9000, Coupling::Response), 1), [2, 2]);

        let pipeline = Budget::of_training(&Layout::of(1, 1, 2), 1000, Ceilings::UNLIMITED, Coupling::All);
        assert_eq!(sizes(&rows, pipeline, 2), [1; 4]);
    }

    #[test]
    fn split_recomputes_activations_only_if_that_saves_work() {
        let budget = growing(4000, 4000, 9000, Coupling::Response);
        assert_eq!(sizes(&Table(vec![(1100, vec![700; 8])]), budget, 1), [4, 4]);
        assert_eq!(sizes(&Table(vec![(3000, vec![700; 8])]), budget, 1), [8]);
        assert_eq!(sizes(&Table(vec![(6000, vec![700; 8])]), budget, 1), [4, 4]);
    }

    #[test]
    fn split_keeps_a_coupled_pair_whole_up_to_the_ceiling() {
        let rows = Table(vec![(1, vec![60, 60]), (1, vec![9, 9])]);
        assert_eq!(sizes(&rows, growing(100, 100, 121, Coupling::Row), 1), [2, 2]);
        assert_eq!(sizes(&rows, growing(100, 100, 120, Coupling::Row), 1), [1, 3]);
    }

    fn uneven() -> impl Strategy<Value = Table> {
        let length = || prop_oneof![Just(0usize), 1usize..5, 20usize..60];
        let rows = move |group| prop::collection::vec((1usize..9, prop::collection::vec(length(), group)), 0..9);
        (1usize..5).prop_flat_map(rows).prop_map(Table)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn split_repeats_few_tokens_unless_the_ceiling_forbids(
            system in prop_oneof![0u32..600, 256u32..16385], own in prop_oneof![1u32..600, 256u32..16385],
            responses in (3u32..13).prop_flat_map(|bits| prop::collection::vec(1u32..1 << bits, 96)),
            group in prop_oneof![Just(1), Just(8), Just(32)], systems in 1usize..4, bits in 11usize..16, stages in 1usize..4,
        ) {
            let prompts = 96 / group;
            let distinct = systems as u32 * system + prompts as u32 * own + responses.iter().sum::<u32>();
            let rows = after_systems(systems, system, &vec![own; prompts], responses);
            let passes_within = |ceiling| {
                let budget = growing(1usize << bits, ceiling, ceiling, Coupling::Response);
                split(&rows, &Vec::from_iter(0..96), budget, stages)
            };

            let computed: usize = passes_within(usize::MAX).iter().map(|pass| distinct_tokens(&rows, pass)).sum();
            let bound = if group == 1 { 1.25 } else { 1.4 };
            prop_assert!((1.0..=bound).contains(&(computed as f64 / f64::from(distinct))), "{computed}, {distinct}");
            for pass in passes_within(2usize << bits) {
                prop_assert!(distinct_tokens(&rows, &pass) <= 2usize << bits || pass.len() == 1);
            }
        }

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
