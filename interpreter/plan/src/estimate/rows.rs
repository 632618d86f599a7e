//! The work of the slowest replica of a call, on rows of uneven length: its micro-batches, or its decode steps.
//!
//! A *share* is the part of a batch that one data-parallel replica computes. To save time, only the first few
//! minibatches of a call are *priced*, that is, actually divided into shares and micro-batches. The result is scaled to
//! the others.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::ops::{Add, Mul};
use std::rc::Rc;

use foldhash::fast::FixedState;
use rlhf_graph::{ModelId, NodeId, NodeKind, Staleness};

use crate::coupling::Coupling;
use crate::estimate::lengths::RolloutLengths;
use crate::estimate::work::{Work, Workload};
use crate::layout::Layout;
use crate::micro_batch::{self, Budget, Lengths, Schedule};
use crate::partition::{self, SamplingShares};

/// Number of minibatches that are priced; the others are assumed to be alike.
const PRICED_BATCHES: usize = 2;

/// The size of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct PassWork {
    /// Tokens; in decoding, one per running response.
    pub tokens: f64,
    /// Query-key pairs of attention.
    pub pairs: f64,
    /// Response tokens, for which the LM head runs.
    pub outputs: f64,
}

/// The micro-batches that determine a call's time: those of one update, or of all rows of a forward call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Passes {
    pub count: f64,
    pub mean: PassWork,
    /// The micro-batch with most tokens, which sets the time to fill and drain a pipeline.
    pub largest: PassWork,
    /// The 1F1B pipeline bubble, relative to filling and draining with the largest micro-batch. Uneven passes enlarge it.
    pub stalls: f64,
    /// Whether any replica has more than one micro-batch.
    pub is_split: bool,
}

/// The sampling of one replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sampling {
    /// All prompts, and the number of response tokens.
    pub prefill: PassWork,
    /// Numbers of decode steps, each with their mean size. The batch halves from one entry to the next.
    pub steps: Vec<(f64, PassWork)>,
    /// The fraction of the steps' query-key pairs whose key is in a prompt.
    pub prompt_share: f64,
    /// The mean number of a prompt's responses that run at the same time.
    pub responses_per_prompt: f64,
}

/// The tokens of a response that one call samples: all of them, except in a partial rollout.
#[derive(Clone, Copy, Debug)]
struct Slice {
    response: usize,
    /// Tokens of earlier slices, which are prefilled again.
    start: usize,
    tokens: usize,
}

/// The coupling of the replicas' passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pace {
    /// Replicas run their passes independently.
    Free,
    /// Every pass has collectives among replicas, and lasts as long as the largest.
    Lockstep,
}

impl Pace {
    /// The pace of a call in the layout in which its model is stored.
    pub fn of(work: Work, layout: &Layout) -> Pace {
        let sharded_from = if matches!(work, Work::Train(..)) { 2 } else { 3 };
        if layout.dp > 1 && layout.zero >= sharded_from || layout.expert_replicas() > 1 {
            Pace::Lockstep
        } else {
            Pace::Free
        }
    }
}

type Memo<K, V> = RefCell<HashMap<K, V, FixedState>>;

/// The rows of a call. A search asks for many layouts that divide them alike, so the results are memoised.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    /// The rows of each update of an epoch, or all rows of another call.
    pub batches: Vec<RolloutLengths>,
    /// Ratio of the tokens in the call's mean batch to those in the priced batches.
    scale: f64,
    pub longest_prompt: usize,
    /// Tokens with which all prompts begin.
    pub prefix: usize,
    trains: bool,
    /// The limit of a response, in tokens.
    limit: usize,
    staleness: Staleness,
    /// Whether a replica gets whole groups: for a loss that couples their responses, and for episodes.
    pub has_whole_groups: bool,
    /// Whether the call samples with top-p from the whole vocabulary, that is, without top-k.
    pub has_top_p: bool,
    /// The coupling of a `train` call's loss.
    coupling: Option<Coupling>,
    /// The share of each response of each priced batch, keyed by the number of shares.
    assigned: Memo<usize, Vec<Vec<usize>>>,
    /// The responses of the replicas that may sample longest, keyed by the number of replicas.
    slowest: Memo<usize, Vec<Vec<Slice>>>,
    /// The passes at each [`Pace`], keyed by shares, pipeline stages and budget.
    passes: Memo<(usize, usize, Budget), [Passes; 2]>,
    /// The sampling of the slowest replicas, keyed by replicas and concurrent responses.
    sampling: Memo<(usize, usize), Rc<[Sampling]>>,
}

impl Rows {
    /// The rows of a node with this work, and of the `followers` that it computes too.
    pub fn of(workload: &Workload, node: NodeId, followers: &[NodeId], work: Work) -> Rows {
        let assumed = |rollout| RolloutLengths::assumed(workload, rollout);
        let (mut lengths, batch) = match (&workload.graph.dag.node(node).kind, work) {
            (NodeKind::Generate { rollout, .. }, Work::Generate(batch)) => (assumed(*rollout), batch),
            (kind, Work::Score(batch, _) | Work::Train(batch, ..)) => {
                let merged = followers.iter().flat_map(|id| workload.graph.dag.node(*id).kind.forwards());
                let parts = kind.forwards().iter().chain(merged).map(|forward| assumed(forward.rollout));
                (RolloutLengths::side_by_side(parts.collect()), batch)
            }
            _ => return Rows::default(),
        };

        if workload.model(node).is_some_and(|model| workload.shapes[model.0 as usize].passes.has_balance_loss) {
            lengths.prefixes.clear();
        }

        let batches: Vec<_> = lengths.chunks(batch.prompts as usize).collect();
        let mean = |batches: &[RolloutLengths]| {
            batches.iter().map(|b| b.total() as f64).sum::<f64>() / batches.len().max(1) as f64
        };
        let priced = mean(&batches[..batches.len().min(PRICED_BATCHES)]).max(1.0);
        let beyond_table = (batch.prompts / lengths.prompts().max(1) as f64).max(1.0);
        let limit = match workload.longest(node) {
            Some(Work::Generate(longest)) => longest.response as usize,
            _ => 0,
        };

        let kind = &workload.graph.dag.node(node).kind;
        let coupling = match kind {
            NodeKind::Train(train) => Some(Coupling::of(workload.graph, train)),
            _ => None,
        };

        Rows {
            limit,
            staleness: workload.graph.staleness(workload.graph.dag.node(node)),
            trains: matches!(work, Work::Train(..)),
            has_whole_groups: coupling == Some(Coupling::Row)
                || matches!(kind, NodeKind::Generate { with: Some(_), .. }),
            has_top_p: matches!(kind, NodeKind::Generate { sampling, .. }
                if sampling.truncation().is_some_and(|filters| filters.top_p.is_some() && filters.top_k.is_none())),
            coupling,
            scale: mean(&batches) / priced * beyond_table,
            longest_prompt: lengths.prompts.iter().max().map_or(0, |n| *n as usize),
            prefix: lengths.shared_by_all(),
            batches,
            ..Rows::default()
        }
    }

    /// The number of responses in the priced batches.
    pub fn priced_responses(&self) -> usize {
        self.batches.iter().take(PRICED_BATCHES).map(|rows| rows.responses.len()).sum()
    }

    /// The limit of the call's micro-batches, where memory allows `pass_tokens` in training.
    pub fn budget(
        &self,
        workload: &Workload,
        (work, model): (Work, ModelId),
        layout: &Layout,
        pass_tokens: usize,
    ) -> Budget {
        let Work::Train(..) = work else {
            return workload.limits.of_scoring(self.longest_prompt, layout);
        };
        let shape = &workload.shapes[model.0 as usize];
        workload.limits.of_training(shape, layout, pass_tokens, self.coupling.unwrap_or(Coupling::Response))
    }

    /// The micro-batches of a mean batch.
    pub fn passes(&self, layout: &Layout, budget: Budget, pace: Pace) -> Passes {
        let without_tokens = Budget { tokens: 0, free_ceiling: 0, ceiling: 0, uncut_share: 0, ..budget };
        let key = (layout.batch_shards(), layout.pp, if budget.prompts.is_some() { without_tokens } else { budget });
        let mut cache = self.passes.borrow_mut();
        let by_pace = cache.entry(key).or_insert_with(|| {
            let priced = self.batches.iter().take(PRICED_BATCHES);
            let partition = |rows| partition::partition(rows, layout.batch_shards(), budget.unit());
            let mut assigned = self.assigned.borrow_mut();
            let assigned =
                assigned.entry(layout.batch_shards()).or_insert_with(|| priced.clone().map(partition).collect());

            let passes = |(rows, assigned): (&RolloutLengths, &Vec<usize>)| {
                let schedules = Schedule::of_shares(rows, assigned, |r| rows.response(r) > 0, layout, budget);
                let work = |schedule: Schedule| schedule.micro_batches.iter().map(|pass| packed(rows, pass)).collect();
                schedules.into_iter().map(work).collect()
            };
            let shares: Vec<Vec<Vec<PassWork>>> = priced.zip(&*assigned).map(passes).collect();
            [Pace::Free, Pace::Lockstep].map(|pace| self.summary(&shares, pace, layout.pp))
        });
        by_pace[pace as usize]
    }

    /// The replicas that may sample longest, with `concurrent` responses at a time.
    pub fn sampling(&self, replicas: usize, concurrent: usize) -> Rc<[Sampling]> {
        let Some(rows) = self.batches.first() else {
            return Rc::new([]);
        };

        let mut slowest = self.slowest.borrow_mut();
        let slowest = slowest.entry(replicas).or_insert_with(|| self.slowest_samplers(rows, replicas));
        let max_responses = slowest.iter().map(Vec::len).max().unwrap_or(0);
        let concurrent = concurrent.min(max_responses).max(1);

        let schedule = |share: &Vec<Slice>| decode(rows, share, concurrent).scaled(self.scale);
        let mut cache = self.sampling.borrow_mut();
        let entry = cache.entry((replicas, concurrent));
        entry.or_insert_with(|| slowest.iter().map(schedule).collect()).clone()
    }

    /// The responses of the replica that samples most tokens, and of the one whose longest response is longest.
    fn slowest_samplers(&self, rows: &RolloutLengths, replicas: usize) -> Vec<Vec<Slice>> {
        let size = (rows.prompts(), rows.group());
        let shares = if self.has_whole_groups {
            SamplingShares::whole(size, replicas)
        } else {
            SamplingShares::new(size, replicas, (rows.mean().prompt as usize, self.limit))
        };

        let stale = self.staleness;
        let last = self.staleness.slices() - 1;
        // A partial rollout samples one slice of each batch in flight. Only one batch's lengths are known here, so the
        // responses of other replicas stand in for the other batches.
        let slices = |replica: usize| {
            (0..=last).rev().flat_map(move |slice| {
                let start = slice.checked_sub(1).map_or(0, |before| stale.slice_end(before, self.limit));
                let end = if slice == last { usize::MAX } else { stale.slice_end(slice, self.limit) };
                let responses = shares.responses((replica + slice * replicas / (last + 1)) % replicas);
                responses.filter(move |r| slice == 0 || rows.response(*r) > start).map(move |response| Slice {
                    response,
                    start,
                    tokens: rows.response(response).min(end) - start,
                })
            })
        };

        let lengths = |replica: usize| slices(replica).map(|slice| slice.tokens);
        let tokens = |replica: usize| lengths(replica).sum::<usize>();
        let fullest = (0..replicas).max_by_key(|replica| tokens(*replica));
        let longest = (0..replicas).max_by_key(|replica| (lengths(*replica).max(), tokens(*replica)));
        let candidates = fullest.into_iter().chain(longest.filter(|replica| Some(*replica) != fullest));
        candidates.map(|replica| slices(replica).collect()).collect()
    }

    /// Finds the passes that determine each batch's time, and averages them over the batches. `batches` is indexed by
    /// batch, share and pass.
    fn summary(&self, batches: &[Vec<Vec<PassWork>>], pace: Pace, stages: usize) -> Passes {
        let by_tokens = |a: &PassWork, b: &PassWork| a.tokens.total_cmp(&b.tokens);
        let total = |passes: &[PassWork]| passes.iter().fold(PassWork::default(), |a, b| a + *b);

        let mut summary = Passes::default();
        let mut count = 0.0;
        for shares in batches {
            let max_passes = shares.iter().map(Vec::len).max().unwrap_or(0);
            let slowest: Vec<PassWork> = match pace {
                Pace::Free => {
                    let fullest = shares.iter().max_by(|a, b| by_tokens(&total(a), &total(b)));
                    fullest.cloned().unwrap_or_default()
                }
                Pace::Lockstep => {
                    let nth = |i| shares.iter().filter_map(move |passes| passes.get(i).copied());
                    (0..max_passes).filter_map(|i| nth(i).max_by(by_tokens)).collect()
                }
            };

            let largest = slowest.iter().copied().max_by(by_tokens);
            count += slowest.len() as f64;
            summary.mean = summary.mean + total(&slowest);
            summary.largest = summary.largest + largest.unwrap_or_default() * (batches.len() as f64).recip();
            if let Some(largest) = largest
                && stages > 1
                && self.trains
            {
                let tokens: Vec<f64> = slowest.iter().map(|pass| pass.tokens).collect();
                let filling = (stages - 1) as f64 * largest.tokens * batches.len() as f64;
                summary.stalls += one_forward_one_backward_idle(&tokens, stages) / filling;
            }
            summary.is_split |= max_passes > 1;
        }

        Passes {
            count: self.scale * count / batches.len().max(1) as f64,
            mean: summary.mean * f64::max(count, 1.0).recip(),
            ..summary
        }
    }
}

/// Simulates a 1F1B pipeline, and returns the time for which a stage is idle. `times` has each micro-batch's time on
/// one stage, of which a third is the forward pass and two thirds the backward pass.
fn one_forward_one_backward_idle(times: &[f64], stages: usize) -> f64 {
    let count = times.len();
    // The end of each micro-batch's latest pass, and of each stage's.
    let mut batch_ends = vec![0f64; count];
    let mut stage_ends = vec![0f64; stages];
    let mut run = |stage: usize, batch: usize, part: f64| {
        stage_ends[stage] = stage_ends[stage].max(batch_ends[batch]) + part * times[batch];
        batch_ends[batch] = stage_ends[stage];
    };

    // In each round one micro-batch passes all stages forward, and then every stage runs the backward pass that is due.
    for round in 0..count + stages {
        if round < count {
            (0..stages).for_each(|stage| run(stage, round, 1.0 / 3.0));
        }
        for stage in 0..stages {
            if let Some(batch) = round.checked_sub(stages - 1 - stage).filter(|batch| *batch < count) {
                run(stage, batch, 2.0 / 3.0);
            }
        }
    }
    stage_ends[0] - times.iter().sum::<f64>()
}

/// The work of a pass over some responses. Each prompt and each shared prefix is computed once.
fn packed(rows: &RolloutLengths, responses: &[usize]) -> PassWork {
    let mut work = PassWork::default();
    for branch in micro_batch::branches(rows, responses) {
        let prompt = rows.prompt(branch.prompt) as f64;
        work.tokens += branch.tokens as f64;
        work.pairs += (prompt * prompt - (branch.shared as f64).powi(2)) / 2.0;

        for length in branch.responses.iter().map(|response| rows.response(*response) as f64) {
            work.pairs += length * (prompt + length / 2.0);
            work.outputs += length;
        }
    }
    work
}

/// Simulates continuous batching on one replica. At most `concurrent` responses run at a time, and a waiting one starts
/// when a running one ends. After the last has started, the batch shrinks.
fn decode(rows: &RolloutLengths, slices: &[Slice], concurrent: usize) -> Sampling {
    // The step at which each running response ends, and its context then.
    let mut running: BinaryHeap<Reverse<(usize, usize)>> = BinaryHeap::new();
    let group = rows.group();
    let mut now = 0;
    let mut pairs = 0.0;
    let mut prompt_pairs = 0.0;
    // The steps for which each prompt is read: those of its longest response.
    let mut prompt_steps: Vec<usize> = vec![];
    let mut prefill = PassWork::default();
    let mut previous_prefix = None;
    let mut cached_prefixes = BTreeSet::new();
    for &Slice { response, start, tokens: sampled } in slices {
        if running.len() == concurrent {
            now = running.pop().map_or(now, |Reverse((end, _))| end);
        }
        let prompt = rows.prompt(response / group) + start;
        let prefix = Some((response / group, start));
        let is_shared = previous_prefix == prefix;
        previous_prefix = prefix;
        match prompt_steps.last_mut() {
            Some(steps) if is_shared => *steps = sampled.max(*steps),
            _ => prompt_steps.push(sampled),
        }

        let mut cached = 0;
        for shared in rows.prefixes(response / group) {
            if !cached_prefixes.insert((shared.first, shared.tokens)) {
                cached = cached.max(prompt.min(shared.tokens as usize));
            }
        }

        let prefilled = if is_shared { start } else { prompt - cached } as f64;
        prefill = prefill
            + PassWork {
                tokens: prefilled,
                pairs: prefilled * (prompt as f64 - prefilled / 2.0),
                outputs: sampled as f64,
            };
        running.push(Reverse((now + sampled, prompt + sampled)));
        pairs += sampled as f64 * (prompt as f64 + sampled as f64 / 2.0);
        prompt_pairs += sampled as f64 * (prompt - start) as f64;
    }

    let tail = running.into_sorted_vec();
    // The work that is left after a step. The longest responses come first.
    let work_after = |step: usize| {
        let left = tail.iter().take_while(|Reverse((end, _))| *end > step);
        left.fold(PassWork::default(), |work, Reverse((end, context))| {
            let tokens = (end - step) as f64;
            work + PassWork::decoding(tokens, tokens * (*context as f64 - tokens / 2.0))
        })
    };

    // Group the steps into phases. A phase ends whenever the number of running responses has halved, and its steps all
    // count with their mean size.
    let halves = (1..).map(|i| tail.len() >> i).take_while(|left| *left > 0);
    let ends = halves.chain([0]).filter_map(|left| tail.get(left));
    let mut steps = vec![];
    let mut previous_end = 0;
    let mut left = PassWork::decoding(prefill.outputs, pairs);
    for &Reverse((end, _)) in ends {
        if end > previous_end {
            let count = (end - previous_end) as f64;
            let later = work_after(end);
            steps.push((count, (left + later * -1.0) * count.recip()));
            (previous_end, left) = (end, later);
        }
    }

    let responses_per_prompt = prefill.outputs / prompt_steps.iter().sum::<usize>().max(1) as f64;
    Sampling {
        prefill,
        steps,
        prompt_share: prompt_pairs / f64::max(pairs, 1.0),
        responses_per_prompt: responses_per_prompt.min(concurrent as f64),
    }
}

impl Sampling {
    fn scaled(mut self, factor: f64) -> Sampling {
        self.prefill = self.prefill * factor;
        self.steps.iter_mut().for_each(|(count, _)| *count *= factor);
        self
    }
}

impl PassWork {
    /// A pass in which every token has an output.
    pub fn decoding(tokens: f64, pairs: f64) -> PassWork {
        PassWork { tokens, pairs, outputs: tokens }
    }
}

impl Add for PassWork {
    type Output = PassWork;

    #[inline]
    fn add(self, other: PassWork) -> PassWork {
        PassWork {
            tokens: self.tokens + other.tokens,
            pairs: self.pairs + other.pairs,
            outputs: self.outputs + other.outputs,
        }
    }
}

impl Mul<f64> for PassWork {
    type Output = PassWork;

    #[inline]
    fn mul(self, factor: f64) -> PassWork {
        PassWork { tokens: self.tokens * factor, pairs: self.pairs * factor, outputs: self.outputs * factor }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(responses: &[u32]) -> RolloutLengths {
        RolloutLengths { prompts: vec![10; responses.len()], responses: responses.to_vec(), ..Default::default() }
    }

    #[test]
    fn decode_lasts_until_the_longest_response_ends() {
        let rows = table(&[2, 4, 6, 20, 4]);
        let steps = |concurrent| -> Vec<(f64, f64)> {
            let whole = |response| Slice { response, start: 0, tokens: rows.response(response) };
            let steps = decode(&rows, &[0, 1, 2, 3, 4].map(whole), concurrent).steps;
            let pairs: f64 = steps.iter().map(|(count, step)| count * step.pairs).sum();
            assert!((pairs - (36.0 * 10.0 + 236.0)).abs() < 1e-9, "{pairs}");
            steps.iter().map(|(count, step)| (*count, (count * step.tokens).round())).collect()
        };
        assert_eq!(steps(8), [(4.0, 18.0), (2.0, 4.0), (14.0, 14.0)]);
        // The long response starts at step 4, and the last one ends at 12.
        assert_eq!(steps(2), [(12.0, 24.0), (12.0, 12.0)]);
        assert_eq!(steps(1), [(36.0, 36.0)]);
    }

    #[test]
    fn sampling_round_decodes_one_slice_and_prefills_earlier_ones() {
        let rows = Rows {
            batches: vec![table(&[2, 7, 20])],
            scale: 1.0,
            limit: 20,
            staleness: Staleness { newest: 0, oldest: 3 },
            ..Rows::default()
        };
        let round = &rows.sampling(1, 64)[0];
        assert_eq!(round.steps.iter().map(|(count, _)| count).sum::<f64>(), 5.0);
        assert_eq!((round.prefill.outputs, round.prefill.tokens), (29.0, 7.0 * 10.0 + 5.0 + 30.0));
    }

    #[test]
    fn pipeline_stalls_on_every_long_micro_batch() {
        let idle = |times: &[f64]| one_forward_one_backward_idle(times, 4).round();
        assert_eq!([idle(&[3.0]), idle(&[3.0; 32])], [9.0, 9.0]);
        let rare = [[30.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]; 4].concat();
        assert_eq!(idle(&rare), 4.0 * 90.0);
    }

    #[test]
    fn lockstep_replicas_wait_for_the_largest_pass_of_each_round() {
        let pass = |tokens| PassWork::decoding(tokens, 0.0);
        let shares = [vec![vec![pass(9.0), pass(1.0)], vec![pass(2.0), pass(4.0), pass(3.0)]]];
        let rows = Rows { scale: 1.0, ..Rows::default() };
        let of = |pace| {
            let passes = rows.summary(&shares, pace, 1);
            (passes.count, (passes.count * passes.mean.tokens).round())
        };
        assert_eq!([Pace::Free, Pace::Lockstep].map(of), [(2.0, 10.0), (3.0, 16.0)]);
    }
}
