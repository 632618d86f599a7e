//! Attention over a prefix tree by varlen FlashAttention, as cascade attention (Ye et al., 2024).
//!
//! A *branch* is a range of packed tokens, such as a response, that attends causally to itself and to a prefix of
//! earlier tokens, such as its prompt. A *run* is several consecutive branches with a common prefix. Attention is
//! computed in two parts, which are merged by their log-sum-exp:
//!
//! * In the *shared* call, all queries of a run attend to the common prefix, without a mask.
//! * In the *causal* calls, each branch attends to its remaining keys.
//!
//! Keys of a prefix that the shared call does not cover are copied for each branch. That happens if the prefix is short
//! relative to its branches, if only some responses have it in common, or if a sliding window moves over it. The causal
//! part is split into several calls to bound the memory of these copies.

use std::ops::Range;

use rlhf_checkpoint::layers::AttentionConfig;
use rlhf_kernels::flash::{Saved, Sequences};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use super::{first_query, keys_and_values};
use crate::ops::expect_kernel;

/// One key may be copied per this many tokens. A few copies cost less than a second call, which reads and writes every query again,
/// and whose backward pass has only one thread block per head and tile of the prefix.
const TOKENS_PER_COPY: usize = 4;

/// The FlashAttention calls of one packed batch.
#[derive(Debug)]
pub(super) struct FlashAttention {
    /// The causal calls. Together they cover every query once, in packed order.
    causal: Vec<FlashCall>,
    /// The unmasked call over shared prefixes.
    shared: Option<FlashCall>,
    shape: AttentionConfig,
}

#[derive(Debug)]
struct FlashCall {
    sequences: Sequences,
    /// Rows of the queries in `qkv`.
    queries: Range<i64>,
    keys: KeyRows,
}

/// Packed rows of the keys of all sequences of a call.
#[derive(Debug)]
enum KeyRows {
    Consecutive(Range<i64>),
    Gathered(Tensor),
}

/// Packed rows of the queries and keys of one sequence.
#[derive(Debug, PartialEq)]
struct Sequence {
    queries: Range<usize>,
    keys: Vec<usize>,
}

/// Consecutive branches, by index, and the length of the prefix that they share.
type Run = (Range<usize>, usize);

impl FlashAttention {
    /// Plans the calls over `keys` rows of keys. In packed order the queries already lie sequence after sequence.
    pub fn new(shape: AttentionConfig, branches: &[Branch], keys: usize, device: Device) -> FlashAttention {
        let [causal, shared] = sequences(branches, shape.window.unwrap_or(usize::MAX));
        let mut chunk_keys = causal.first().map_or(0, |first| first.keys.len());
        let chunks = causal.chunk_by(|_, next| {
            let fits = chunk_keys + next.keys.len() <= keys + keys / TOKENS_PER_COPY;
            chunk_keys = next.keys.len() + if fits { chunk_keys } else { 0 };
            fits
        });

        let masked = |lengths: &[_]| Sequences::new(lengths, shape.scale, shape.window, device);
        let unmasked = |lengths: &[_]| Sequences::unmasked(lengths, shape.scale, device);
        let first = first_query(branches);
        FlashAttention {
            causal: Vec::from_iter(chunks.map(|chunk| FlashCall::new(chunk, first, masked, device))),
            shared: (!shared.is_empty()).then(|| FlashCall::new(&shared, first, unmasked, device)),
            shape,
        }
    }

    /// The output and its log-sum-exp, for at least one token.
    pub fn forward(&self, qkv: &Tensor, gathered: Option<&Tensor>) -> Saved {
        let attend = |call: &FlashCall| {
            let [q, k, v] = self.parts(call, qkv, gathered);
            expect_kernel(call.sequences.forward(&q, &k, &v))
        };
        let output = Saved::concat(self.causal.iter().map(attend).collect());
        if let Some(call) = &self.shared {
            output.rows(&call.queries).merge(&attend(call));
        }
        output
    }

    /// The gradients of `qkv` and of the gathered keys and values, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        saved: &Saved,
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> (Tensor, Option<Tensor>) {
        let gradients = |call: &FlashCall| {
            let [q, k, v] = self.parts(call, qkv, gathered);
            let saved = saved.rows(&call.queries);
            let d_out = rows(d_out, &call.queries).reshape_as(&q);
            let d_lse = d_lse.map(|d_lse| rows(d_lse, &call.queries));
            call.sequences.backward(&d_out, d_lse.as_ref(), [&q, &k, &v], &saved).map(|gradient| gradient.flatten(1, 2))
        };

        // A single call over consecutive keys needs no accumulation.
        if let ([only], None, None) = (&self.causal[..], &self.shared, gathered)
            && matches!(only.keys, KeyRows::Consecutive(_))
        {
            return (Tensor::cat(&gradients(only), 1), None);
        }

        let queries = self.shape.queries() as i64;
        let kv_width = 2 * self.shape.keys() as i64;
        let d_qkv = Tensor::empty_like(qkv);
        // Hundreds of branches may add to one row, too many for bf16.
        let keys = gathered.unwrap_or(qkv).size()[0];
        let mut d_kv = Tensor::zeros([keys, kv_width], (Kind::Float, qkv.device()));
        for (index, call) in self.causal.iter().chain(&self.shared).enumerate() {
            let [d_q, d_k, d_v] = gradients(call);
            let mut d_queries = rows(&d_qkv, &call.queries).narrow(1, 0, queries);
            // The causal calls write each query's gradient once, and the shared call then adds to it.
            let is_causal = index < self.causal.len();
            if is_causal {
                d_queries.copy_(&d_q);
            } else {
                d_queries += d_q;
            }

            let d_call_kv = Tensor::cat(&[d_k, d_v], 1);
            let _ = match &call.keys {
                KeyRows::Consecutive(keys) => rows(&d_kv, keys).g_add_(&d_call_kv),
                KeyRows::Gathered(keys) => d_kv.index_add_(0, keys, &d_call_kv.to_kind(Kind::Float)),
            };
        }

        if gathered.is_some() {
            return (d_qkv, Some(d_kv));
        }
        d_qkv.narrow(1, queries, kv_width).copy_(&d_kv);
        (d_qkv, None)
    }

    /// Queries, keys and values of a call, `[rows, heads, dim]`: strided views, unless the keys are gathered.
    fn parts(&self, call: &FlashCall, qkv: &Tensor, gathered: Option<&Tensor>) -> [Tensor; 3] {
        let queries = self.shape.queries() as i64;
        let keys = self.shape.keys() as i64;
        let q = rows(qkv, &call.queries).narrow(1, 0, queries);
        let kv = keys_and_values(&self.shape, qkv, gathered);
        let kv = match &call.keys {
            KeyRows::Consecutive(keys) => rows(&kv, keys),
            KeyRows::Gathered(keys) => kv.index_select(0, keys),
        };
        [q, kv.narrow(1, 0, keys), kv.narrow(1, keys, keys)].map(|part| part.unflatten(1, [-1, self.shape.dim as i64]))
    }
}

impl FlashCall {
    /// A call over sequences with consecutive queries and at least one key in all. `mask` gets their lengths, and `first` is the
    /// row of the batch's first query among the keys.
    fn new(batch: &[Sequence], first: i64, mask: impl Fn(&[(i64, i64)]) -> Sequences, device: Device) -> Self {
        let lengths = batch.iter().map(|sequence| (sequence.queries.len() as i64, sequence.keys.len() as i64));
        let keys = batch.iter().flat_map(|sequence| &sequence.keys);
        let keys: Vec<i64> = keys.map(|row| *row as i64).collect();
        let consecutive = keys[0]..keys[0] + keys.len() as i64;
        FlashCall {
            sequences: mask(&Vec::from_iter(lengths)),
            queries: batch[0].queries.start as i64 - first..batch[batch.len() - 1].queries.end as i64 - first,
            keys: if keys.iter().copied().eq(consecutive.clone()) {
                KeyRows::Consecutive(consecutive)
            } else {
                KeyRows::Gathered(Tensor::from_slice(&keys).to_device(device))
            },
        }
    }
}

/// Divides the attention of `branches` into the sequences of the causal calls and those of the shared call. The queries
/// of a call must be consecutive, so a gap between two runs becomes a shared sequence without keys.
fn sequences(branches: &[Branch], window: usize) -> [Vec<Sequence>; 2] {
    // A call without a mask has no window either.
    let fits_window = |branch: &Branch| branch.position() + branch.tokens.len() <= window;
    let common = branches
        .windows(2)
        .map(|pair| if pair.iter().all(fits_window) { common_prefix(&pair[0], &pair[1]) } else { 0 });

    let mut shared = Vec::<Sequence>::new();
    // For each branch, the number of leading keys that the shared call covers.
    let mut shared_keys = vec![0; branches.len()];
    for (run, prefix) in runs(branches, &Vec::from_iter(common), 0..branches.len()) {
        let queries = branches[run.start].tokens.start..branches[run.end - 1].tokens.end;
        if let Some(last) = shared.last()
            && last.queries.end < queries.start
        {
            shared.push(Sequence { queries: last.queries.end..queries.start, keys: vec![] });
        }
        let keys = branches[run.start].seen().take(prefix).collect();
        shared.push(Sequence { queries, keys });
        shared_keys[run].fill(prefix);
    }

    let mut causal = Vec::<Sequence>::new();
    for (i, branch) in branches.iter().enumerate() {
        // A branch that continues from the token before it, as a prompt's first response does, extends that token's sequence.
        let continues = branch
            .before
            .last()
            .is_some_and(|parent| i > 0 && parent.end == branch.tokens.start && shared_keys[i - 1] == shared_keys[i]);
        if continues && let Some(last) = causal.last_mut() {
            last.queries.end = branch.tokens.end;
            last.keys.extend(branch.tokens.clone());
            continue;
        }

        let masked_keys = (branch.position() + 1).saturating_sub(window);
        causal.push(Sequence {
            queries: branch.tokens.clone(),
            keys: branch.seen().skip(shared_keys[i].max(masked_keys)).collect(),
        });
    }
    [causal, shared]
}

/// Selects the runs within `among` that save the most key copies. `common[i]` is the length of the prefix that branch
/// `i` can share with the next.
fn runs(branches: &[Branch], common: &[usize], among: Range<usize>) -> Vec<Run> {
    let pairs = among.start..among.end.saturating_sub(1);
    let Some(prefix) = pairs.clone().map(|i| common[i]).min() else {
        return vec![];
    };

    // Splitting where the common prefix is shortest gives smaller runs with longer prefixes.
    let mut nested = vec![];
    let mut start = among.start;
    for end in pairs.filter(|i| common[*i] == prefix).map(|i| i + 1).chain([among.end]) {
        nested.extend(runs(branches, common, start..end));
        start = end;
    }

    let saved_copies = |(run, prefix): &Run| (run.len() - 1) * prefix;
    let tokens = branches[among.end - 1].tokens.end - branches[among.start].tokens.start;
    let single_run = (among, prefix);
    if saved_copies(&single_run) > (tokens / TOKENS_PER_COPY).max(nested.iter().map(saved_copies).sum()) {
        vec![single_run]
    } else {
        nested
    }
}

/// Tokens that the prefixes of two branches have in common.
fn common_prefix(a: &Branch, b: &Branch) -> usize {
    let pairs = a.before.iter().zip(&b.before);
    let same = pairs.take_while(|(a, b)| a.start == b.start);
    same.map(|(a, b)| a.len().min(b.len())).sum()
}

pub(super) fn rows(packed: &Tensor, rows: &Range<i64>) -> Tensor {
    packed.narrow(0, rows.start, rows.end - rows.start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::TokenBatch;
    use crate::{Packed, PrefixSharing};

    fn tree(prompts: Vec<Vec<u32>>, responses: Vec<Vec<u32>>) -> Vec<Branch> {
        let rows = TokenBatch {
            group: responses.len() / prompts.len(),
            prompts: prompts.into_iter().map(Into::into).collect(),
            responses,
            env_tokens: vec![],
            routing: vec![],
        };
        Packed::whole(&rows, PrefixSharing::Prefixes).branches
    }

    #[test]
    fn cascade_attention_covers_each_key_of_a_query_once() {
        let mut state = 1u32;
        let mut ids = |min_len: u32, max_len: u32| {
            let mut below = |limit: u32| {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (state >> 16) % limit
            };
            Vec::from_iter((0..min_len + below(max_len - min_len)).map(|_| below(2)))
        };

        for round in 0..300 {
            let prompts = Vec::from_iter((0..3).map(|_| ids(1, 12)));
            let branches = tree(prompts, (0..12).map(|_| ids(0, 3 + round % 20)).collect());
            for window in [1, 5, 14, usize::MAX] {
                let [causal, shared] = sequences(&branches, window);
                assert!(shared.is_sorted_by(|a, b| a.queries.end == b.queries.start));

                for (branch, row) in branches.iter().flat_map(|b| b.tokens.clone().map(move |r| (b, r))) {
                    let in_window = |keys: &[usize]| keys[keys.len().saturating_sub(window)..].to_vec();
                    let mut attended = vec![];
                    for sequence in shared.iter().filter(|sequence| sequence.queries.contains(&row)) {
                        attended.extend(&sequence.keys);
                    }
                    for sequence in causal.iter().filter(|sequence| sequence.queries.contains(&row)) {
                        attended.extend(in_window(
                            &sequence.keys[..sequence.keys.len() - (sequence.queries.end - 1 - row)],
                        ));
                    }
                    let expected = Vec::from_iter(branch.seen().filter(|key| *key <= row));
                    assert_eq!(attended, in_window(&expected), "{branches:?} {window}");
                }
            }
        }
    }

    #[test]
    fn cascade_attention_key_copies_do_not_grow_with_group_size() {
        let keys = |prompt: usize, group: u32, response: usize, window| {
            let prompts = [1, 2].map(|id| [vec![0; 10], vec![id; prompt - 10]].concat());
            let responses = (0..2 * group).map(|id| vec![id; response]);
            let calls = sequences(&tree(prompts.into(), responses.collect()), window);
            calls.map(|call| call.iter().map(|sequence| sequence.keys.len()).sum::<usize>())
        };

        for group in [2, 64] {
            let causal_keys = 2 * (4096 + 16 * group as usize);
            assert_eq!(keys(4096, group, 16, usize::MAX), [causal_keys, 2 * 4096]);
        }
        assert_eq!(keys(4096, 2, 16, 128), [2 * (4096 + 2 * 16 + 127), 0]);
        assert_eq!(keys(100, 2, 4000, usize::MAX), [4 * 4100, 0]);
    }
}
