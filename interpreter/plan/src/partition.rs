//! Load balancing: which data-parallel replica samples a response, and which one scores or trains on it.
//!
//! Both follow from lengths alone, never from timing, so a run repeats exactly. A replica computes each prompt of its responses,
//! so groups are split only where that pays.
//!
//! A *group* is the responses to one prompt, a *share* is one replica's part of a batch, and a share's *load* is its
//! tokens.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use crate::layout::part;
use crate::micro_batch::Lengths;

/// Thresholds, in percent of the mean load, up to which a replica takes whole groups; single responses fill the rest. They are
/// tried in this order.
const WHOLE_PERCENT: [usize; 3] = [90, 60, 0];

/// Minimum reduction of the largest load, in percent, that justifies splitting more groups.
const GAIN_PERCENT: usize = 2;

/// Minimum ratio of response tokens (at their limit) to prompt tokens in a part of a group. Prefilling a token costs a fraction of
/// decoding one, so the repeated prefills stay cheap even for responses far below the limit.
const DECODED_PER_PREFILLED: usize = 4;

/// The smallest part of a batch that goes to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unit {
    /// One response.
    Response,
    /// A prompt with all its responses.
    Group,
}

/// Assigns each response to one of `shares` batch shards, keeping the largest token count low. Prompts are counted too,
/// without the prefix of all, which every share computes.
pub fn partition(lengths: &impl Lengths, shares: usize, unit: Unit) -> Vec<usize> {
    if shares == 1 {
        return vec![0; lengths.prompts() * lengths.group()];
    }

    let common = lengths.shared_by_all();
    let mut groups = Vec::from_iter((0..lengths.prompts()).map(|p| (Reverse(lengths.row(p) - common), p)));
    groups.sort_unstable();
    let mean = groups.iter().map(|(size, _)| size.0).sum::<usize>() / shares;
    let is_improvement = |new: usize, old: usize| new * (100 + GAIN_PERCENT) < old * 100;

    // Begin with whole groups. Then split more and more of them, as long as a perfect balance would be noticeably
    // better than the best partition so far.
    let mut best = Partition::new(lengths, &groups, shares, usize::MAX);
    for percent in WHOLE_PERCENT {
        if unit == Unit::Group || lengths.group() == 1 || !is_improvement(mean, best.fullest()) {
            break;
        }
        let finer = Partition::new(lengths, &groups, shares, mean * percent / 100);
        if is_improvement(finer.fullest(), best.fullest()) {
            best = finer;
        }
    }
    best.shares
}

/// A greedy partition (longest processing time first): each item goes to the share with the lowest resulting load.
struct Partition {
    /// The share of each response.
    shares: Vec<usize>,
    /// The tokens of each share.
    loads: Vec<usize>,
    /// The shares, ordered by their tokens.
    lightest: BTreeSet<(usize, usize)>,
}

impl Partition {
    /// Assigns the `groups`, which are sorted by size: whole while a share stays within `whole_limit` tokens, then response by response.
    fn new(lengths: &impl Lengths, groups: &[(Reverse<usize>, usize)], shares: usize, whole_limit: usize) -> Partition {
        let group = lengths.group();
        let common = lengths.shared_by_all();
        let mut partition = Partition {
            shares: vec![0; lengths.prompts() * group],
            loads: vec![0; shares],
            lightest: (0..shares).map(|share| (0, share)).collect(),
        };

        let mut unassigned = vec![];
        for &(Reverse(size), prompt) in groups {
            let responses = prompt * group..(prompt + 1) * group;
            let (load, share) = partition.lightest();
            if load + size <= whole_limit {
                partition.add(responses, share, size);
            } else {
                unassigned.extend(responses.map(|r| (Reverse(lengths.response(r)), r)));
            }
        }

        unassigned.sort_unstable();
        // The shares that already compute each prompt, and so take another response to it without the prompt's tokens.
        let mut with_prompt: Vec<Vec<usize>> = vec![vec![]; lengths.prompts()];
        for (Reverse(size), response) in unassigned {
            let prompt = lengths.prompt(response / group) - common;
            let holders = &mut with_prompt[response / group];
            let (load, share) = partition.lightest();
            match holders.iter().map(|share| (partition.loads[*share], *share)).min() {
                Some((holder_load, share)) if holder_load <= load + prompt => {
                    partition.add(response..response + 1, share, size)
                }
                _ => {
                    holders.push(share);
                    partition.add(response..response + 1, share, prompt + size);
                }
            }
        }
        partition
    }

    fn add(&mut self, responses: Range<usize>, share: usize, tokens: usize) {
        self.shares[responses].fill(share);
        self.lightest.remove(&(self.loads[share], share));
        self.loads[share] += tokens;
        self.lightest.insert((self.loads[share], share));
    }

    fn lightest(&self) -> (usize, usize) {
        self.lightest.first().copied().unwrap_or_default()
    }

    fn fullest(&self) -> usize {
        self.lightest.last().map_or(0, |(load, _)| *load)
    }
}

/// The division of a `generate` call among its replicas, before any length is known.
///
/// The responses to one prompt have similar lengths, so a replica gets parts of many groups rather than a few whole ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SamplingShares {
    prompts: usize,
    replicas: usize,
    /// Number of equal parts per group.
    parts: usize,
    /// Responses per part.
    pub size: usize,
}

impl SamplingShares {
    /// Divides prompts of `prompt_tokens` on average, each with `group` responses of at most `limit` tokens.
    pub fn new(
        (prompts, group): (usize, usize),
        replicas: usize,
        (prompt_tokens, limit): (usize, usize),
    ) -> SamplingShares {
        // Split each group into as many equal parts as keeps the repeated prefill of its prompt cheap.
        let divisors = (1..=group).filter(|parts| group.is_multiple_of(*parts));
        let is_cheap = |parts: &usize| (group / parts).saturating_mul(limit) >= DECODED_PER_PREFILLED * prompt_tokens;
        let cheap = divisors.clone().filter(|parts| *parts <= replicas).rfind(is_cheap);
        // However long the prompts are, no replica is left without work.
        let needed = divisors.clone().find(|parts| prompts * parts >= replicas);
        let parts = cheap.unwrap_or(1).max(needed.unwrap_or(group)).max(1);
        SamplingShares { prompts, replicas, parts, size: group / parts }
    }

    /// Every group on one replica.
    pub fn whole((prompts, group): (usize, usize), replicas: usize) -> SamplingShares {
        SamplingShares { prompts, replicas, parts: 1, size: group }
    }

    /// The parts of a replica: each is a prompt, and the index in its group of the first response.
    pub fn parts(self, replica: usize) -> impl Iterator<Item = (usize, usize)> {
        let units = part(self.prompts * self.parts, self.replicas, replica);
        units.map(move |unit| (unit % self.prompts, unit / self.prompts * self.size))
    }

    /// The responses of a replica, in the order of its parts.
    pub fn responses(self, replica: usize) -> impl Iterator<Item = usize> {
        let firsts = self.parts(replica).map(move |(prompt, first)| prompt * self.parts * self.size + first);
        firsts.flat_map(move |first| first..first + self.size)
    }
}

/// A number between 0 and 1, in fixed point, that decides which rank holds a response's tokens. Among `n` ranks it is
/// rank `⌊slot · n⌋`, so the same slot serves any number of ranks: 0.6 means rank 1 of 2, and rank 2 of 4.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slot(pub u32);

impl Slot {
    /// The slot of response `index` of the `count` that a replica has. The range `0..1` is divided evenly among the
    /// replicas, then among each one's responses, and the slot is the midpoint of the response's interval.
    pub fn new((index, count): (usize, usize), (replica, replicas): (usize, usize)) -> Slot {
        let numerator = (2 * (replica * count + index) + 1) as u128;
        Slot(((numerator << 31) / (count * replicas) as u128) as u32)
    }

    /// The rank, among `ranks`, that holds this slot.
    pub fn holder(self, ranks: usize) -> usize {
        ((u64::from(self.0) * ranks as u64) >> 32) as usize
    }

    /// The ranks, among `others`, that hold any slot of one `rank` among `ranks`.
    pub fn overlapping(rank: usize, ranks: usize, others: usize) -> Range<usize> {
        rank * others / ranks..((rank + 1) * others).div_ceil(ranks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::micro_batch::{self, tests::Table};
    use proptest::prelude::*;

    /// Log-normal lengths, with σ 0.5 between prompts and 0.4 within a group.
    fn long_tailed(prompts: usize, group: usize, seed: u64) -> Table {
        let mut state = seed;
        let mut uniform = move || {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 11) as f64 / (1u64 << 53) as f64
        };
        let mut normal = move || (0..12).map(|_| uniform()).sum::<f64>() - 6.0;
        let row = |_| {
            let level = 4000.0 * (0.5 * normal()).exp();
            (150, Vec::from_iter((0..group).map(|_| (level * (0.4 * normal()).exp()) as usize)))
        };
        Table((0..prompts).map(row).collect())
    }

    fn fullest_over_mean(loads: impl Iterator<Item = usize>) -> f64 {
        let loads: Vec<f64> = loads.map(|load| load as f64).collect();
        loads.iter().copied().fold(0.0, f64::max) * loads.len() as f64 / loads.iter().sum::<f64>()
    }

    fn imbalance(rows: &Table, shares: usize, unit: Unit) -> f64 {
        let assigned = partition(rows, shares, unit);
        let responses_of = |share| Vec::from_iter((0..assigned.len()).filter(|r| assigned[*r] == share));
        fullest_over_mean((0..shares).map(|share| micro_batch::tokens(rows, &responses_of(share))))
    }

    #[test]
    fn partition_splits_long_groups_until_replicas_are_even() {
        for seed in 0..20 {
            for (prompts, group, shares) in [(16, 32, 32), (32, 16, 32), (8, 8, 8), (5, 16, 7)] {
                let rows = long_tailed(prompts, group, seed);
                let ratio = imbalance(&rows, shares, Unit::Response);
                assert!(ratio <= 1.06, "{ratio} for {prompts} × {group} on {shares}");
            }
            assert!(imbalance(&long_tailed(32, 16, seed), 32, Unit::Group) > 1.5);
        }
    }

    #[test]
    fn partition_keeps_groups_whole_if_splitting_gains_nothing() {
        let is_whole = |rows: &Table, shares| {
            let assigned = partition(rows, shares, Unit::Response);
            assigned.chunks(rows.group()).all(|of_group| of_group.iter().all(|share| *share == of_group[0]))
        };
        assert!(is_whole(&long_tailed(512, 16, 1), 8));
        assert!(is_whole(&Table(vec![(9000, vec![10; 8]); 3]), 2));
        assert!(!is_whole(&Table(vec![(10, vec![9000; 8]); 3]), 2));
    }

    #[test]
    fn sampling_spreads_each_group_over_the_replicas() {
        let imbalance = |rows: &Table, shares: SamplingShares| {
            fullest_over_mean((0..8).map(|d| shares.responses(d).map(|r| rows.response(r)).sum()))
        };
        let mut spread = 0.0f64;
        let mut whole = 0.0f64;
        for seed in 0..20 {
            let rows = long_tailed(128, 16, seed);
            spread = spread.max(imbalance(&rows, SamplingShares::new((128, 16), 8, (150, 16384))));
            whole = whole.max(imbalance(&rows, SamplingShares::whole((128, 16), 8)));
        }
        assert!(spread <= 1.1 && whole > 1.25, "{spread}, {whole}");
    }

    #[test]
    fn sampling_prefills_a_long_prompt_once_unless_a_replica_would_idle() {
        assert_eq!(SamplingShares::new((8, 8), 4, (16000, 256)).size, 8);
        assert_eq!(SamplingShares::new((2, 8), 4, (16000, 256)).size, 4);
        assert_eq!(SamplingShares::new((8, 8), 1, (10, 256)).size, 8);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn sampling_shares_cover_every_response_once(
            prompts in 0usize..9, group in 1usize..13, replicas in 1usize..20, prompt in 1usize..99,
        ) {
            let shares = SamplingShares::new((prompts, group), replicas, (prompt, 32));
            let mut sampled = Vec::from_iter((0..replicas).flat_map(|replica| shares.responses(replica)));
            sampled.sort_unstable();
            prop_assert!(sampled.into_iter().eq(0..prompts * group));
        }

        #[test]
        fn slot_holders_are_in_the_replica_and_overlap_across_sections(
            count in 1usize..70, replicas in 1usize..1100, tp in 1usize..9, others in 1usize..1100, at: (usize, usize),
        ) {
            let replica = at.1 % replicas;
            let slot = Slot::new((at.0 % count, count), (replica, replicas));
            let rank = slot.holder(replicas * tp);
            let other = slot.holder(others);
            prop_assert_eq!(rank / tp, replica);
            prop_assert!(Slot::overlapping(rank, replicas * tp, others).contains(&other));
            prop_assert!(Slot::overlapping(other, others, replicas * tp).contains(&rank));
        }
    }
}
