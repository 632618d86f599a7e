//! Packing rows without padding, one token per line of every matrix.
//!
//! Sequences are the branches of a tree: what several begin with is computed once. The last token of a response predicts
//! nothing that is asked for, so it is a target and no input, unless the state after it is wanted.

use std::collections::HashMap;

use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Tensor};

use crate::batch::TokenBatch;

/// What sequences have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrefixSharing {
    /// The responses of a group have their prompt. Lines are in the order of the rows.
    #[default]
    Prompts,
    /// Any tokens that they begin with: a system message, the first words of responses.
    Prefixes,
}

/// Rows laid out for the decoder.
#[derive(Debug)]
pub struct Packed {
    /// Input tokens, `[packed]`.
    pub ids: Tensor,
    /// Position of each input token in its sequence.
    pub positions: Vec<i64>,
    /// For each response token, the packed line whose hidden state predicts it, `[tokens]`.
    pub predicting: Tensor,
    /// The response tokens, `[tokens]`.
    pub targets: Tensor,
    /// For each response, the packed line of its last token, `[responses]`: of the prompt's where it has
    /// none. Only in [`Packed::whole`], else empty.
    pub last: Tensor,
    /// Who attends to whom.
    pub branches: Vec<Branch>,
    /// The first of the response tokens with each line and target, `[distinct]`.
    pub distinct: Tensor,
    /// Which of those each response token is, `[tokens]`.
    pub alike: Tensor,
    /// Leading tokens that an earlier micro-batch has too: the prompt of a group that is split. The MoE balance skips them.
    pub repeated: usize,
}

impl Packed {
    /// Packs prompts with their responses. A prompt none of whose responses has a token is left out.
    pub fn rows(rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        let mut packing = Packing {
            sharing,
            ..Packing::default()
        };
        for (p, prompt) in rows.prompts.iter().enumerate() {
            let mut end = None;
            for response in rows
                .responses_of(&[p])
                .map(|r| rows.sequence(r))
                .filter(|r| !r.is_empty())
            {
                let end = *end.get_or_insert_with(|| packing.prompt(prompt));
                packing.response(end, &response, response.len() - 1);
            }
        }
        packing.finish()
    }

    /// Packs prompts with their responses, every token an input, so that each response has a last state.
    pub fn whole(rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        let mut packing = Packing {
            sharing,
            ..Packing::default()
        };
        for (p, prompt) in rows.prompts.iter().enumerate() {
            let end = packing.prompt(prompt);
            for response in rows.responses_of(&[p]).map(|r| rows.sequence(r)) {
                let last = packing.response(end, &response, response.len());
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

    /// The same for a model on this device.
    pub fn on(self, device: Device) -> Packed {
        let there = |tensor: Tensor| tensor.to_device(device);
        Packed {
            ids: there(self.ids),
            predicting: there(self.predicting),
            targets: there(self.targets),
            last: there(self.last),
            distinct: there(self.distinct),
            alike: there(self.alike),
            ..self
        }
    }

    /// Packed lines.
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
    positions: Vec<i64>,
    predicting: Vec<i64>,
    targets: Vec<i64>,
    last: Vec<i64>,
    branches: Vec<Branch>,
    sharing: PrefixSharing,
    /// The line of a token after a line, or at the beginning.
    next: HashMap<(Option<usize>, u32), usize>,
}

impl Packing {
    /// Gives the line of its last token.
    fn prompt(&mut self, ids: &[u32]) -> usize {
        self.lines(None, ids.iter().copied())[ids.len() - 1]
    }

    /// So many of its tokens are inputs; gives the last line. Those that the model wrote are targets of the line before.
    fn response(&mut self, after: usize, response: &[(u32, bool)], inputs: usize) -> usize {
        let mut lines = vec![after];
        lines.extend(self.lines(
            Some(after),
            response[..inputs].iter().map(|(token, _)| *token),
        ));
        for (line, (token, _)) in lines
            .iter()
            .zip(response)
            .filter(|(_, (_, is_own))| *is_own)
        {
            self.predicting.push(*line as i64);
            self.targets.push(i64::from(*token));
        }
        lines[inputs]
    }

    /// The lines of tokens that follow a line: those that there are, then a new branch.
    fn lines(&mut self, mut after: Option<usize>, ids: impl Iterator<Item = u32>) -> Vec<usize> {
        let (mut ids, mut lines) = (ids.peekable(), vec![]);
        while let Some(&line) = ids.peek().and_then(|id| self.next.get(&(after, *id))) {
            ids.next();
            lines.push(*after.insert(line));
        }
        let mut branch = Branch {
            before: vec![],
            lines: self.ids.len()..self.ids.len(),
        };
        if let Some(after) = after {
            let parent = &self.branches[self
                .branches
                .partition_point(|branch| branch.lines.end <= after)];
            branch.before.clone_from(&parent.before);
            branch.before.push(parent.lines.start..after + 1);
        }
        for (position, id) in (branch.position() as i64..).zip(ids) {
            if self.sharing == PrefixSharing::Prefixes {
                self.next.insert((after, id), branch.lines.end);
            }
            self.ids.push(id.into());
            self.positions.push(position);
            lines.push(*after.insert(branch.lines.end));
            branch.lines.end += 1;
        }
        self.branches
            .extend((!branch.lines.is_empty()).then_some(branch));
        lines
    }

    fn finish(self) -> Packed {
        let (mut known, mut distinct, mut alike) = (HashMap::new(), vec![], vec![]);
        for (token, pair) in (0i64..).zip(self.predicting.iter().zip(&self.targets)) {
            alike.push(*known.entry(pair).or_insert_with(|| {
                distinct.push(token);
                distinct.len() as i64 - 1
            }));
        }
        Packed {
            repeated: 0,
            ids: Tensor::from_slice(&self.ids),
            positions: self.positions,
            predicting: Tensor::from_slice(&self.predicting),
            targets: Tensor::from_slice(&self.targets),
            last: Tensor::from_slice(&self.last),
            branches: self.branches,
            distinct: Tensor::from_slice(&distinct),
            alike: Tensor::from_slice(&alike),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prompt_is_packed_once_and_predicts_every_first_token() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 2,
            responses: vec![vec![1, 2, 3], vec![4], vec![], vec![8, 9]],
            env_tokens: vec![],
        };
        let packed = Packed::rows(&rows, PrefixSharing::Prompts);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 0, 1]);
        assert_eq!(
            Vec::<i64>::try_from(&packed.predicting)?,
            [1, 2, 3, 1, 4, 5]
        );
        assert_eq!(Vec::<i64>::try_from(&packed.targets)?, [1, 2, 3, 4, 8, 9]);
        assert!(packed.branches[1].seen().eq(0..4));
        Ok(())
    }

    #[test]
    fn what_sequences_begin_with_is_packed_once() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![5, 7].into()],
            group: 2,
            responses: vec![vec![1, 2, 3], vec![1, 4, 3], vec![8, 9], vec![8, 9]],
            env_tokens: vec![],
        };
        let packed = Packed::rows(&rows, PrefixSharing::Prefixes);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 4, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 3, 1, 2]);
        assert_eq!(
            Vec::<i64>::try_from(&packed.alike)?,
            [0, 1, 2, 0, 3, 4, 5, 6, 5, 6]
        );
        assert!(packed.branches[2].seen().eq([0, 1, 2, 4]));
        Ok(())
    }

    #[test]
    fn whole_rows_have_every_token_and_a_last_line_each() -> Result<(), tch::TchError> {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 2,
            responses: vec![vec![1, 2], vec![], vec![], vec![8]],
            env_tokens: vec![],
        };
        let packed = Packed::whole(&rows, PrefixSharing::Prompts);
        assert_eq!(Vec::<i64>::try_from(&packed.ids)?, [5, 6, 1, 2, 7, 8]);
        assert_eq!(packed.positions, [0, 1, 2, 3, 0, 1]);
        assert_eq!(Vec::<i64>::try_from(&packed.predicting)?, [1, 2, 4]);
        assert_eq!(Vec::<i64>::try_from(&packed.last)?, [3, 1, 4, 5]);
        Ok(())
    }

    #[test]
    fn a_prompt_without_response_tokens_is_left_out() {
        let rows = TokenBatch {
            prompts: vec![vec![5, 6].into(), vec![7].into()],
            group: 1,
            responses: vec![vec![], vec![]],
            env_tokens: vec![],
        };
        assert!(Packed::rows(&rows, PrefixSharing::Prompts).is_empty());
    }
}
