//! Context parallelism: the tokens of a packed batch that one rank computes, and the mapping of its outputs to the batch's.
//!
//! As in Llama 3 (2024, arXiv:2407.21783, §3.3.2), a rank computes its own queries over the all-gathered keys and values, and
//! has an early and a late chunk of a sequence, so that all ranks have equal parts of the causal triangle. Here each long branch
//! of the prefix tree is divided on its own, which also balances a batch of uneven lengths.
//!
//! A token has three indices. Its *packed* row is its index in the unsharded batch. Its *local* row is its index among
//! the tokens of the group member that computes it. Its *gathered* row, `member · width + local row`, is its index
//! after an all-gather, in which every member is padded to `width` rows.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Tensor};

use crate::Model;
use crate::parallel::context_parallel::ContextParallel;
use crate::passes::pack::Packed;
use crate::sizes::SIZES;

/// The context-parallel setting of a rank's part of a packed batch.
#[derive(Clone, Debug)]
pub struct TokenShard {
    /// The members' tokens. The rows in [`Packed::branches`] are gathered rows.
    pub(crate) tokens: ContextParallel,
    /// Whether the rank has no token of the batch. It then computes one that nothing reads.
    pub(crate) is_filler: bool,
}

/// The tokens of a pass whose outputs are read.
#[derive(Debug)]
pub(crate) struct Selection {
    /// This rank's packed rows of these tokens, on the model's device. A context-parallel rank without any uses its first row.
    pub indices: Tensor,
    exchange: Option<Exchange>,
}

#[derive(Debug)]
struct Exchange {
    outputs: ContextParallel,
    /// The positions of this rank's tokens among all selected ones.
    positions: Tensor,
    /// The gathered row of every selected token.
    order: Tensor,
}

impl Model {
    /// Returns this rank's part of a packed batch, on its device, and a [`Selection`] of the tokens whose outputs the
    /// caller reads. `selected` lists those tokens by their packed rows.
    pub(crate) fn token_shard(&self, packed: Packed, selected: impl FnOnce(&Packed) -> Tensor) -> (Packed, Selection) {
        let group = &self.groups.context;
        let device = self.device();
        if group.members().len() == 1 || packed.is_empty() {
            let packed = packed.on(device);
            let selection = Selection { indices: selected(&packed), exchange: None };
            return (packed, selection);
        }

        let partition = Partition::new(&packed.branches, group.members().len(), SIZES.context_chunk);
        let selection = partition.selection(&to_vec(&selected(&packed)), group, device);
        (partition.packed(&packed, group).on(device), selection)
    }
}

impl Selection {
    /// The values of all selected tokens, given those at [`Selection::indices`]. Collective over the context-parallel group.
    pub fn gathered(&self, local: &Tensor) -> Tensor {
        match &self.exchange {
            Some(Exchange { outputs, order, .. }) => outputs.all_gather(local).index_select(0, order),
            None => local.shallow_clone(),
        }
    }

    /// The gradient at [`Selection::indices`], given that of all selected tokens.
    pub fn local_gradient(&self, gradient: &Tensor) -> Tensor {
        match &self.exchange {
            Some(Exchange { positions, .. }) if positions.numel() == 0 => {
                let shape = [&[1], &gradient.size()[1..]].concat();
                Tensor::zeros(shape, (gradient.kind(), gradient.device()))
            }
            Some(Exchange { positions, .. }) => gradient.index_select(0, positions),
            None => gradient.shallow_clone(),
        }
    }
}

/// The packed tokens of a batch, divided among the members of a group. Their numbers of tokens differ by at most one.
#[derive(Debug)]
struct Partition {
    /// In packed order; none is empty.
    chunks: Vec<TokenChunk>,
    /// Tokens of the first member, which has most.
    width: usize,
}

/// Consecutive packed tokens of one member.
#[derive(Debug)]
struct TokenChunk {
    tokens: Range<usize>,
    member: usize,
    /// The row of the first token among the member's.
    row: usize,
}

impl Partition {
    /// Splits a branch on its own if that gives chunks of at least `min_chunk` tokens; consecutive shorter branches are split together.
    fn new(branches: &[Branch], members: usize, min_chunk: usize) -> Partition {
        let is_short = |branch: &Branch| branch.tokens.len() < 2 * members * min_chunk;
        let mut chunks = vec![];
        let mut member_tokens = vec![0; members];
        for run in branches.chunk_by(|a, b| is_short(a) && is_short(b)) {
            let start = run[0].tokens.start;
            let end = run[run.len() - 1].tokens.end;
            // A member gets as many tokens as a round-robin assignment would give it.
            let round_robin = |member: usize, tokens: usize| (tokens + members - 1 - member) / members;
            let count = |member| round_robin(member, end) - round_robin(member, start);
            let early = (0..members).map(|member| (member, count(member) / 2));
            let late = (0..members).map(|member| (member, count(member).div_ceil(2)));

            let mut offset = start;
            for (member, len) in early.chain(late.rev()).filter(|(_, len)| *len > 0) {
                chunks.push(TokenChunk { tokens: offset..offset + len, member, row: member_tokens[member] });
                offset += len;
                member_tokens[member] += len;
            }
        }
        Partition { chunks, width: member_tokens[0] }
    }

    /// The chunks that overlap `tokens`, each clipped to that range.
    fn pieces(&self, tokens: Range<usize>) -> impl Iterator<Item = TokenChunk> {
        let first = self.chunks.partition_point(|chunk| chunk.tokens.end <= tokens.start);
        self.chunks[first..].iter().map_while(move |chunk| {
            let overlap = chunk.tokens.start.max(tokens.start)..chunk.tokens.end.min(tokens.end);
            (!overlap.is_empty()).then(|| TokenChunk {
                row: chunk.row + overlap.start - chunk.tokens.start,
                member: chunk.member,
                tokens: overlap,
            })
        })
    }

    /// The member that has a packed token, and the token's row there.
    fn locate(&self, token: i64) -> (usize, i64) {
        let piece = self.pieces(token as usize..token as usize + 1).next();
        let piece = piece.expect("every token is in a chunk");
        (piece.member, piece.row as i64)
    }

    /// The gathered rows of a chunk.
    fn gathered(&self, chunk: &TokenChunk) -> Range<usize> {
        let start = chunk.member * self.width + chunk.row;
        start..start + chunk.tokens.len()
    }

    /// A member's pieces of the branches, in gathered rows.
    fn branches(&self, branches: &[Branch], member: usize) -> Vec<Branch> {
        let mut local = vec![];
        for branch in branches {
            let before = branch.before.iter().flat_map(|range| self.pieces(range.clone()));
            let mut before: Vec<_> = before.map(|piece| self.gathered(&piece)).collect();
            for piece in self.pieces(branch.tokens.clone()) {
                if piece.member == member {
                    local.push(Branch { before: before.clone(), tokens: self.gathered(&piece) });
                }
                before.push(self.gathered(&piece));
            }
        }
        local
    }

    /// This rank's tokens of a batch, with the response tokens that they predict. It has at least one of each.
    fn packed(&self, batch: &Packed, group: &Arc<dyn Group>) -> Packed {
        let member = group.group_rank();
        let chunks = self.chunks.iter().filter(|chunk| chunk.member == member);
        let mut tokens: Vec<usize> = chunks.flat_map(|chunk| chunk.tokens.clone()).collect();
        let mut branches = self.branches(&batch.branches, member);
        let mut multiplicity = Vec::from_iter(tokens.iter().map(|token| batch.multiplicity[*token]));
        let routing = tokens.iter().map_while(|token| batch.routing.get(*token).cloned()).collect();

        let is_filler = tokens.is_empty();
        if is_filler {
            tokens = vec![0];
            multiplicity = vec![0];
            branches.push(Branch { before: vec![], tokens: member * self.width..member * self.width + 1 });
        }

        let local_pair = |(token, target): (i64, i64)| {
            let (holder, row) = self.locate(token);
            (holder == member).then_some((row, target))
        };
        let pairs = to_vec(&batch.predicting).into_iter().zip(to_vec(&batch.targets));
        let mut pairs: Vec<_> = pairs.filter_map(local_pair).collect();
        if pairs.is_empty() {
            pairs.push((0, 0));
        }
        let (predicting, targets): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();

        let select_local = |values: &[i64]| Vec::from_iter(tokens.iter().map(|token| values[*token]));
        let inputs = (&select_local(&to_vec(&batch.ids))[..], select_local(&batch.positions));
        let images = batch
            .images
            .iter()
            .filter_map(|(index, token)| Some((tokens.binary_search(index).ok()?, *token)))
            .collect();
        let tokens = ContextParallel { group: group.clone(), width: self.width as i64 };
        Packed {
            images,
            multiplicity,
            routing,
            shard: Some(TokenShard { tokens, is_filler }),
            ..Packed::new(inputs, branches, [&predicting, &targets])
        }
    }

    fn selection(&self, selected: &[i64], group: &Arc<dyn Group>, device: Device) -> Selection {
        let mut indices = vec![];
        let mut positions = vec![];
        let mut members_and_rows = vec![];
        let mut counts = vec![0i64; group.members().len()];
        for (position, token) in (0i64..).zip(selected) {
            let (member, row) = self.locate(*token);
            if member == group.group_rank() {
                indices.push(row);
                positions.push(position);
            }
            members_and_rows.push((member as i64, counts[member]));
            counts[member] += 1;
        }
        // A rank without a selected token outputs its first row, which nothing reads.
        if indices.is_empty() {
            indices.push(0);
        }

        let width = counts.into_iter().fold(1, i64::max);
        let order = Vec::from_iter(members_and_rows.iter().map(|(member, row)| member * width + row));
        let [indices, positions, order] =
            [indices, positions, order].map(|rows| Tensor::from_slice(&rows).to_device(device));
        let outputs = ContextParallel { group: group.clone(), width };
        Selection { indices, exchange: Some(Exchange { outputs, positions, order }) }
    }
}

fn to_vec(indices: &Tensor) -> Vec<i64> {
    Vec::try_from(indices).expect("a vector of indices")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PrefixSharing;
    use crate::batch::TokenBatch;

    /// The branches of groups of two responses, given each prompt's length and those of its responses.
    fn tree(groups: &[(usize, [usize; 2])]) -> Vec<Branch> {
        let responses = groups.iter().flat_map(|(_, lengths)| lengths);
        let rows = TokenBatch {
            prompts: groups.iter().map(|(len, _)| vec![1; *len].into()).collect(),
            group: 2,
            responses: responses.map(|len| vec![2; *len]).collect(),
            env_tokens: vec![],
            routing: vec![],
        };
        Packed::whole(&rows, PrefixSharing::Prompts).branches
    }

    /// Each token of some branches, with the tokens that it attends to.
    fn keys(branches: &[Branch]) -> Vec<Vec<usize>> {
        let branch_keys = |branch: &Branch| {
            let seen: Vec<usize> = branch.seen().collect();
            Vec::from_iter((branch.position()..seen.len()).map(|last| seen[..=last].to_vec()))
        };
        branches.iter().flat_map(branch_keys).collect()
    }

    #[test]
    fn partition_assigns_each_token_once_and_keeps_its_keys() {
        let branches = tree(&[(5, [23, 1]), (1, [0, 2]), (17, [3, 40])]);
        for (members, min_chunk) in [(2, 1), (3, 2), (4, 100), (200, 1)] {
            let partition = Partition::new(&branches, members, min_chunk);
            let gathered = |token: usize| {
                let (member, row) = partition.locate(token as i64);
                member * partition.width + row as usize
            };
            let renumbered = |keys: Vec<usize>| Vec::from_iter(keys.into_iter().map(gathered));
            let mut expected = Vec::from_iter(keys(&branches).into_iter().map(renumbered));
            expected.sort_by_key(|keys| keys.last().copied());

            let actual = (0..members).flat_map(|member| keys(&partition.branches(&branches, member)));
            assert_eq!(Vec::from_iter(actual), expected);
        }
    }

    #[test]
    fn partition_balances_tokens_and_attention_of_uneven_lengths() {
        let branches = tree(&[(300, [90_001, 700]), (9_000, [20_000, 5_003])]);
        let partition = Partition::new(&branches, 8, 128);
        let scores = |branch: &Branch| branch.tokens.len() * (branch.position() + branch.tokens.len() / 2);
        let total: usize = branches.iter().map(scores).sum();

        for member in 0..8 {
            let local = partition.branches(&branches, member);
            let tokens: usize = local.iter().map(|branch| branch.tokens.len()).sum();
            assert!(partition.width - tokens <= 1);
            let share = local.iter().map(scores).sum::<usize>() as f64 / total as f64;
            assert!((8.0 * share - 1.0).abs() < 0.01, "{member}: {share}");
        }
    }
}
