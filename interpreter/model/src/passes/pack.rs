//! Sequence packing: a batch without padding, one token per row of every activation matrix.
//!
//! Sequences are the branches of a prefix tree, so a shared prefix is computed once. The last token of a response predicts nothing
//! that is needed, so it is a target and not an input, unless its hidden state is wanted.
//!
//! For example, the prompt `a b` with the responses `c d` and `e f` is packed as `a b c e`. The targets `c d e f` are
//! predicted by the rows 1, 2, 1 and 3.
//!
//! A multi-turn response can have several *threads*: the first continues the prompt, and each later one is a sequence
//! of its own, which often repeats the beginning of the prompt.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rlhf_image::tokens::{ImageToken, SequenceImages, is_image};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Tensor};

use crate::batch::{TokenBatch, last_thread, threads};
use crate::passes::token_shard::TokenShard;
use crate::sizes::SIZES;

/// The prefixes that packed sequences share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrefixSharing {
    /// The responses of a group share their prompt. Tokens stay in the order of the batch.
    #[default]
    Prompts,
    /// Any common prefix is shared: a system message, the first words of responses.
    Prefixes,
    /// As `Prompts`, and the later threads of an episode share what they repeat of its prompt.
    Threads,
    /// As `Threads`, and prompts share their long prefixes. A branch ends wherever another continues from it.
    PromptPrefixes,
}

impl PrefixSharing {
    /// Whether different prompts share at least the whole [blocks](rlhf_plan::prefixes) that they have in common.
    pub fn spans_prompts(self) -> bool {
        matches!(self, PrefixSharing::Prefixes | PrefixSharing::PromptPrefixes)
    }
}

/// A packed batch.
#[derive(Debug)]
pub struct Packed {
    /// Input tokens, `[packed]`; 0 for those of images.
    pub ids: Tensor,
    /// Input tokens on the host, with those of images.
    pub tokens: Vec<u32>,
    /// The packed tokens of images, ascending.
    pub images: Vec<(usize, ImageToken)>,
    /// Position of each input token in its sequence. Under M-RoPE, the tokens of an image share one.
    pub positions: Vec<i64>,
    /// For each response token, the index of the packed token whose hidden state predicts it, `[tokens]`.
    pub predicting: Tensor,
    /// The response tokens, `[tokens]`.
    pub targets: Tensor,
    /// For each response, the index of its last token, or of its prompt's if it is empty, `[responses]`. Empty except in
    /// [`Packed::whole`].
    pub last: Tensor,
    /// The prefix tree, which defines the attention mask.
    pub branches: Vec<Branch>,
    /// The first response token of each distinct pair of predicting token and target, `[distinct]`.
    pub distinct: Tensor,
    /// For each response token, its index in `distinct`, `[tokens]`.
    pub distinct_index: Tensor,
    /// The packed tokens of each prompt.
    pub prompts: Vec<Vec<usize>>,
    /// How often each packed token counts in an MoE's statistics, which have each prompt once. A shared prefix counts for each
    /// of its prompts. A second copy of a prompt, in another micro-batch or in a thread, does not count.
    pub multiplicity: Vec<i64>,
    /// The routing record of each packed token, empty where it has none. The list may end early.
    pub routing: Vec<Vec<i64>>,
    /// Set if these are one rank's tokens of a larger batch, under context parallelism.
    pub shard: Option<TokenShard>,
}

impl Packed {
    /// A batch of input tokens with their positions, whose rows `predicting` predict `targets`.
    pub(super) fn new(
        (ids, positions): (&[i64], Vec<i64>),
        branches: Vec<Branch>,
        [predicting, targets]: [&[i64]; 2],
    ) -> Packed {
        let mut index_of_pair = HashMap::new();
        let mut distinct = vec![];
        let mut distinct_index = vec![];
        for (token, pair) in (0i64..).zip(predicting.iter().zip(targets)) {
            distinct_index.push(*index_of_pair.entry(pair).or_insert_with(|| {
                distinct.push(token);
                distinct.len() as i64 - 1
            }));
        }

        let in_vocabulary = |ids: &[i64]| {
            Tensor::from_slice(&Vec::from_iter(ids.iter().map(|id| if is_image(*id as u32) { 0 } else { *id })))
        };
        Packed {
            ids: in_vocabulary(ids),
            tokens: ids.iter().map(|id| *id as u32).collect(),
            images: vec![],
            positions,
            predicting: Tensor::from_slice(predicting),
            targets: in_vocabulary(targets),
            last: Tensor::from_slice::<i64>(&[]),
            branches,
            distinct: Tensor::from_slice(&distinct),
            distinct_index: Tensor::from_slice(&distinct_index),
            prompts: vec![],
            multiplicity: vec![1; ids.len()],
            routing: vec![],
            shard: None,
        }
    }

    /// Packs prompts with their responses. A prompt none of whose responses has a token is left out.
    pub fn rows(rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        let mut packing = Packing { sharing, ..Packing::default() };
        for (prompt_index, prompt) in rows.prompts.iter().enumerate() {
            let mut end = None;
            for response in rows.responses_of(&[prompt_index]).filter(|r| !rows.responses[*r].is_empty()) {
                let end = *end.get_or_insert_with(|| packing.prompt(prompt));
                packing.response(end, (rows, response), 1);
            }
            packing.prompts.resize(prompt_index + 1, vec![]);
        }
        packing.finish()
    }

    /// Packs prompts with their responses, with every token as an input, so that each response has a final hidden state.
    pub fn whole(rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        let mut packing = Packing { sharing, ..Packing::default() };
        for (prompt_index, prompt) in rows.prompts.iter().enumerate() {
            let end = packing.prompt(prompt);
            for response in rows.responses_of(&[prompt_index]) {
                let last = packing.response(end, (rows, response), 0);
                packing.last.push(last as i64);
            }
        }
        packing.finish()
    }

    /// Packs one sequence, of which every token is an input and none a target.
    pub fn sequence(ids: &[u32]) -> Packed {
        let mut packing = Packing::default();
        packing.prompt(ids);
        packing.finish()
    }

    /// Leaves the prompts that are `repeated` out of [`Packed::multiplicity`].
    pub fn repeating(mut self, repeated: &[bool]) -> Packed {
        for (tokens, _) in self.prompts.iter().zip(repeated).filter(|(_, is_repeated)| **is_repeated) {
            tokens.iter().for_each(|token| self.multiplicity[*token] -= 1);
        }
        self
    }

    /// Moves the tensors to a device.
    pub fn on(self, device: Device) -> Packed {
        let to_device = |tensor: Tensor| tensor.to_device(device);
        Packed {
            ids: to_device(self.ids),
            predicting: to_device(self.predicting),
            targets: to_device(self.targets),
            last: to_device(self.last),
            distinct: to_device(self.distinct),
            distinct_index: to_device(self.distinct_index),
            ..self
        }
    }

    /// The number of packed tokens.
    pub fn len(&self) -> i64 {
        self.positions.len() as i64
    }

    /// Whether no token is to be predicted.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

#[derive(Default)]
struct Packing {
    ids: Vec<i64>,
    images: BTreeMap<usize, ImageToken>,
    positions: Vec<i64>,
    predicting: Vec<i64>,
    targets: Vec<i64>,
    last: Vec<i64>,
    branches: Vec<Branch>,
    prompts: Vec<Vec<usize>>,
    /// The index of each distinct prompt, under [`PrefixSharing::PromptPrefixes`].
    sorted_prompts: BTreeMap<Vec<u32>, usize>,
    /// The packed tokens from which a branch continues.
    forks: BTreeSet<usize>,
    multiplicity: Vec<i64>,
    routing: Vec<Vec<i64>>,
    sharing: PrefixSharing,
    /// The edges of the prefix tree: the packed index of a token id after a packed token, or at the start.
    next: HashMap<(Option<usize>, u32), usize>,
}

impl Packing {
    /// Adds a prompt; returns the index of its last token.
    fn prompt(&mut self, ids: &[u32]) -> usize {
        let start = self.ids.len();
        let mut tokens = vec![];
        if self.sharing == PrefixSharing::PromptPrefixes {
            tokens = self.shared_prefix(ids);
            self.sorted_prompts.insert(ids.to_vec(), self.prompts.len());
        }
        tokens.extend(self.insert(tokens.last().copied(), ids, tokens.len()));

        tokens.iter().take_while(|token| **token < start).for_each(|token| self.multiplicity[*token] += 1);
        let last = tokens[ids.len() - 1];
        self.prompts.push(tokens);
        last
    }

    /// The packed tokens that a new prompt takes from earlier ones.
    fn shared_prefix(&self, ids: &[u32]) -> Vec<usize> {
        let images = image_tokens(ids);
        let common = |(other, prompt): (&Vec<u32>, &usize)| {
            let tokens = &self.prompts[*prompt];
            let is_equal = |at: &usize| other[*at] == ids[*at] && self.images.get(&tokens[*at]) == images.get(at);
            &tokens[..(0..ids.len().min(other.len())).take_while(is_equal).count()]
        };
        let before = self.sorted_prompts.range(..ids.to_vec()).next_back();
        let after = self.sorted_prompts.range(ids.to_vec()..).next();
        let longest = before.into_iter().chain(after).map(common).max_by_key(|tokens| tokens.len()).unwrap_or_default();

        // A few tokens are not worth a new fork, so one within the last block is preferred.
        let whole_blocks = longest.len() / SIZES.prefix_block * SIZES.prefix_block;
        let ends_at_fork = |len: &usize| *len == 0 || self.forks.contains(&longest[len - 1]);
        longest[..(whole_blocks..=longest.len()).rfind(ends_at_fork).unwrap_or(longest.len())].to_vec()
    }

    /// Adds a response after the packed token `prompt`, and returns the index of its last packed token. The last `unread`
    /// tokens of each thread are targets only, and are not packed.
    fn response(&mut self, prompt: usize, (rows, response): (&TokenBatch, usize), unread: usize) -> usize {
        let tokens = &rows.responses[response];
        let env_tokens = rows.env_tokens(response);
        let first_target = self.targets.len();
        self.targets.extend(tokens.iter().copied().map(i64::from));
        self.predicting.resize(self.targets.len(), 0);

        let mut thread_ends = vec![];
        for thread in threads(tokens, env_tokens) {
            let inputs = Vec::from_iter(thread[..thread.len() - unread].iter().map(|(token, _)| *token));
            let is_first_thread = thread_ends.is_empty();
            let mut shared = if is_first_thread { vec![] } else { self.repeated_prompt(&thread, &inputs) };
            // If threads cannot share the prompt's tokens, these are packed again and do not count.
            if self.sharing == PrefixSharing::Prompts {
                self.multiplicity.extend(shared.drain(..).map(|_| 0));
            }

            let after = if is_first_thread { Some(prompt) } else { shared.last().copied() };
            let inserted = self.insert(after, &inputs, shared.len());
            // `indices[i]` predicts token `i` of the thread. A later thread begins with a token of the environment,
            // which is no target, so its entry `prompt` is not used as a predictor.
            let indices = [vec![prompt], shared, inserted].concat();
            for (index, (_, response_index)) in indices.iter().zip(thread) {
                if let Some(response_index) = response_index {
                    self.predicting[first_target + response_index] = *index as i64;
                }
            }
            thread_ends.push(indices[indices.len() - 1]);
        }

        if let Some(records) = rows.routing.get(response).filter(|records| !records.is_empty()) {
            self.routing.resize(self.ids.len(), vec![]);
            let pairs = self.predicting[first_target..].iter().zip(records.chunks(records.len() / tokens.len()));
            for (index, record) in pairs {
                // The group shares the prompt's last token, so no single response decides its routing.
                let is_in_prompt = *index == prompt as i64;
                let has_checksum = record[0] >= 0;
                if has_checksum && !is_in_prompt {
                    self.routing[*index as usize] = record.to_vec();
                }
            }
        }
        thread_ends[last_thread(env_tokens)]
    }

    /// The packed tokens of the latest prompt that a thread repeats at its start. A token that predicts a sampled token is
    /// excluded, since it has its own routing record.
    fn repeated_prompt(&self, thread: &[(u32, Option<usize>)], ids: &[u32]) -> Vec<usize> {
        // In this mode `insert` finds the shared tokens itself.
        if self.sharing == PrefixSharing::Prefixes {
            return vec![];
        }

        let prompt = self.prompts.last().into_iter().flatten().copied();
        let images = image_tokens(ids);
        let is_repeated = |(index, packed_index): &(usize, usize)| {
            thread.get(index + 1).is_some_and(|(_, sampled)| sampled.is_none())
                && self.ids[*packed_index] == i64::from(ids[*index])
                && self.images.get(packed_index) == images.get(index)
        };
        prompt.enumerate().take_while(is_repeated).map(|(_, packed_index)| packed_index).collect()
    }

    /// Inserts the tokens from index `start` on after a packed token, along existing edges and then as a new branch; returns their indices.
    fn insert(&mut self, mut after: Option<usize>, ids: &[u32], start: usize) -> Vec<usize> {
        let images = image_tokens(ids);
        let mut ids = ids.iter().copied().enumerate().skip(start).peekable();
        let mut indices = vec![];

        while let Some((offset, id)) = ids.peek()
            && let Some(&index) = self.next.get(&(after, *id))
            && self.images.get(&index) == images.get(offset)
        {
            ids.next();
            after = Some(index);
            indices.push(index);
        }

        let mut branch = Branch { before: vec![], tokens: self.ids.len()..self.ids.len() };
        if let Some(after) = after {
            let parent = &self.branches[self.branches.partition_point(|branch| branch.tokens.end <= after)];
            branch.before.clone_from(&parent.before);
            branch.before.push(parent.tokens.start..after + 1);
        }
        for (offset, id) in ids {
            let position = after
                .map_or(0, |last| self.positions[last] + self.images.get(&last).map_or(1, |token| token.step() as i64));
            if let Some(token) = images.get(&offset) {
                self.images.insert(self.ids.len(), *token);
            }
            if self.sharing == PrefixSharing::Prefixes {
                self.next.insert((after, id), branch.tokens.end);
            }
            self.ids.push(id.into());
            self.positions.push(position);
            after = Some(branch.tokens.end);
            indices.push(branch.tokens.end);
            branch.tokens.end += 1;
        }

        if !branch.tokens.is_empty() {
            self.forks.extend(branch.before.last().map(|parent| parent.end - 1));
            self.branches.push(branch);
        }
        self.multiplicity.resize(self.ids.len(), 1);
        indices
    }

    /// Ends a branch at every fork, since a recurrent state is known only at the end of a branch.
    fn split_at_forks(&mut self) {
        for Branch { before, tokens } in std::mem::take(&mut self.branches) {
            let mut start = tokens.start;
            for end in self.forks.range(tokens.start..tokens.end - 1).map(|fork| fork + 1).chain([tokens.end]) {
                let earlier = Some(tokens.start..start).filter(|earlier| !earlier.is_empty());
                self.branches
                    .push(Branch { before: before.iter().cloned().chain(earlier).collect(), tokens: start..end });
                start = end;
            }
        }
    }

    fn finish(mut self) -> Packed {
        if self.sharing == PrefixSharing::PromptPrefixes {
            self.split_at_forks();
        }
        let inputs = (&self.ids[..], self.positions);
        Packed {
            prompts: self.prompts,
            images: self.images.into_iter().collect(),
            multiplicity: self.multiplicity,
            routing: self.routing,
            last: Tensor::from_slice(&self.last),
            ..Packed::new(inputs, self.branches, [&self.predicting, &self.targets])
        }
    }
}

/// The image tokens of a sequence, by index. One id alone does not tell two images apart.
fn image_tokens(ids: &[u32]) -> BTreeMap<usize, ImageToken> {
    SequenceImages::of(ids).tokens(0..ids.len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_shares_the_prompt_within_a_group() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 2,
            responses: vec![vec![1, 2, 3], vec![4], vec![], vec![8, 9]],
            env_tokens: vec![],
            routing: vec![],
        };

        let packed = Packed::rows(&rows, PrefixSharing::Prompts);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 0, 1]);
        assert_eq!(Vec::<i64>::try_from(&packed.predicting)?, [1, 2, 3, 1, 4, 5]);
        assert_eq!(Vec::<i64>::try_from(&packed.targets)?, [1, 2, 3, 4, 8, 9]);
        assert!(packed.branches[1].seen().eq(0..4));
        Ok(())
    }

    #[test]
    fn packing_shares_common_prefixes() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![5, 7].into()],
            group: 2,
            responses: vec![vec![1, 2, 3], vec![1, 4, 3], vec![8, 9], vec![8, 9]],
            env_tokens: vec![],
            routing: vec![],
        };

        let packed = Packed::rows(&rows, PrefixSharing::Prefixes);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 4, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 3, 1, 2]);
        assert_eq!(Vec::<i64>::try_from(&packed.distinct_index)?, [0, 1, 2, 0, 3, 4, 5, 6, 5, 6]);
        assert!(packed.branches[2].seen().eq([0, 1, 2, 4]));
        Ok(())
    }

    #[test]
    fn packing_shares_the_system_prompt_among_threads() {
        let request = |turn: u32| [vec![5; 100], vec![10 + turn]].concat();
        let thread = |turn: usize| crate::batch::EnvTokens { before: turn, tokens: request(turn as u32), thread: turn };
        let rows = TokenBatch {
            responses: vec![vec![1; 20]],
            env_tokens: vec![(1..20).map(thread).collect()],
            ..TokenBatch::unanswered(vec![request(0).into()])
        };

        for sharing in [PrefixSharing::Prefixes, PrefixSharing::Threads] {
            let packed = Packed::rows(&rows, sharing);
            assert_eq!(packed.positions[100..], [100; 20]);
            assert!(packed.branches[19].seen().eq((0..100).chain([119])));
        }

        let unshared = Packed::rows(&rows, PrefixSharing::Prompts);
        assert_eq!(unshared.multiplicity.iter().sum::<i64>(), 120);
    }

    #[test]
    fn packing_ends_a_branch_where_prompts_part() {
        let prompt = |(system, rest): (u32, [u32; 2])| [vec![0], vec![system; 99], rest.to_vec()].concat().into();
        let prompts = [(5, [1, 1]), (6, [1, 1]), (5, [2, 1]), (5, [2, 2]), (6, [2, 2])].map(prompt);
        let packed = Packed::whole(&TokenBatch::unanswered(prompts.into()), PrefixSharing::PromptPrefixes);

        let branches = packed.branches.iter().map(|branch| (branch.position(), branch.tokens.len()));
        assert_eq!(Vec::from_iter(branches), [(0, 100), (100, 2), (0, 100), (100, 2), (100, 2), (100, 2), (100, 2)]);
        assert_eq!(packed.repeating(&[true]).multiplicity.iter().sum::<i64>(), 4 * 102);
    }

    #[test]
    fn packing_whole_rows_includes_last_tokens() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 2,
            responses: vec![vec![1, 2], vec![], vec![], vec![8]],
            env_tokens: vec![],
            routing: vec![],
        };

        let packed = Packed::whole(&rows, PrefixSharing::Prompts);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 0, 1]);
        assert_eq!(Vec::<i64>::try_from(&packed.predicting)?, [1, 2, 4]);
        assert_eq!(Vec::<i64>::try_from(&packed.last)?, [3, 1, 4, 5]);
        Ok(())
    }

    #[test]
    fn packing_does_not_share_different_images_with_equal_first_ids() {
        let prompt = |columns| {
            let span = rlhf_image::tokens::ImageSpan {
                image: rlhf_image::ImageId::of(b""),
                view: rlhf_image::tokens::View::Grid { columns },
                tokens: 4,
            };
            [5].into_iter().chain(span.ids()).chain([6]).collect()
        };

        let packed = Packed::whole(&TokenBatch::unanswered([2, 4, 4].map(prompt).into()), PrefixSharing::Prefixes);
        assert_eq!(packed.positions, [0, 1, 1, 1, 1, 3, 1, 1, 1, 1, 5]);
    }

    #[test]
    fn packing_omits_prompts_without_response_tokens() {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 1,
            responses: vec![vec![], vec![]],
            env_tokens: vec![],
            routing: vec![],
        };
        assert!(Packed::rows(&rows, PrefixSharing::Prompts).is_empty());
    }
}
