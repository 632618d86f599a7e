//! Prompts and responses as token ids: what every model call reads.

use std::ops::Range;
use std::sync::Arc;

use rlhf_plan::micro_batch::Lengths;
use serde::{Deserialize, Serialize};

/// `prompts.len() × group` responses; response `r` answers prompt `r / group`.
#[derive(Clone, Debug, PartialEq)]
pub struct Rows {
    /// Prompt tokens, never empty.
    pub prompts: Vec<Arc<[u32]>>,
    /// Responses to one prompt, at least 1.
    pub group: usize,
    /// Response tokens; a response may be empty.
    pub responses: Vec<Vec<u32>>,
    /// What others said within each response; empty where nobody did in any.
    pub told: Vec<Vec<Told>>,
}

/// Tokens between two turns of a response. A model reads them, and they are never scored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Told {
    /// The place in the response of the token that follows them.
    pub before: usize,
    pub tokens: Vec<u32>,
}

impl Rows {
    /// Prompts with an empty response each.
    pub fn unanswered(prompts: Vec<Arc<[u32]>>) -> Rows {
        Rows {
            group: 1,
            responses: vec![vec![]; prompts.len()],
            prompts,
            told: vec![],
        }
    }

    /// Response tokens in all rows.
    pub fn tokens(&self) -> usize {
        self.responses.iter().map(Vec::len).sum()
    }

    /// What others said within a response.
    pub fn told(&self, response: usize) -> &[Told] {
        self.told.get(response).map_or(&[], Vec::as_slice)
    }

    /// All that follows the prompt of a response, each token with whether the model wrote it.
    pub fn sequence(&self, response: usize) -> Vec<(u32, bool)> {
        let (mut told, mut all) = (self.told(response).iter().peekable(), vec![]);
        for (at, token) in self.responses[response].iter().enumerate() {
            let others = told.next_if(|told| told.before == at);
            all.extend(
                others
                    .iter()
                    .flat_map(|told| &told.tokens)
                    .map(|token| (*token, false)),
            );
            all.push((*token, true));
        }
        all
    }

    /// The length of [`Rows::sequence`].
    pub fn length(&self, response: usize) -> usize {
        let told = self.told(response).iter().map(|told| told.tokens.len());
        self.responses[response].len() + told.sum::<usize>()
    }

    /// Where each response starts in a flat per-token tensor, and the end: `rows + 1` numbers.
    pub fn offsets(&self) -> Vec<usize> {
        let mut offsets = Vec::with_capacity(self.responses.len() + 1);
        let mut at = 0;
        offsets.push(at);
        for response in &self.responses {
            at += response.len();
            offsets.push(at);
        }
        offsets
    }

    /// The prompts of a range with all their responses.
    pub fn select_prompts(&self, range: Range<usize>) -> Rows {
        let responses = range.start * self.group..range.end * self.group;
        self.regrouped(self.prompts[range].to_vec(), self.group, responses)
    }

    /// A range of responses with their prompts: whole groups, or some of one.
    pub fn select_part(&self, range: Range<usize>) -> Rows {
        let prompts = range.start / self.group..range.end.div_ceil(self.group);
        let group = if prompts.len() == 1 {
            range.len()
        } else {
            self.group
        };
        self.regrouped(self.prompts[prompts].to_vec(), group, range)
    }

    /// The given prompts with all their responses, in that order.
    pub fn select(&self, prompts: &[usize]) -> Rows {
        let own = prompts.iter().map(|p| self.prompts[*p].clone());
        self.regrouped(own.collect(), self.group, self.responses_of(prompts))
    }

    fn regrouped(
        &self,
        prompts: Vec<Arc<[u32]>>,
        group: usize,
        responses: impl Iterator<Item = usize>,
    ) -> Rows {
        Rows::gathered(prompts, group, responses.map(|r| (self, r)))
    }

    fn gathered<'r>(
        prompts: Vec<Arc<[u32]>>,
        group: usize,
        responses: impl Iterator<Item = (&'r Rows, usize)>,
    ) -> Rows {
        let both = responses.map(|(of, r)| (of.responses[r].clone(), of.told(r).to_vec()));
        let (responses, mut told): (_, Vec<Vec<Told>>) = both.unzip();
        if told.iter().all(Vec::is_empty) {
            told.clear();
        }
        Rows {
            prompts,
            group,
            responses,
            told,
        }
    }

    /// The responses to some prompts, by their places among all.
    pub fn responses_of<'a>(&self, prompts: &'a [usize]) -> impl Iterator<Item = usize> + use<'a> {
        let group = self.group;
        prompts.iter().flat_map(move |p| p * group..(p + 1) * group)
    }

    /// Some responses, each with its prompt, in groups of `group`. Where a group would have several
    /// prompts every response is a group of its own.
    pub fn select_responses(&self, responses: &[usize], group: usize) -> Rows {
        let prompt = |r: &usize| &self.prompts[r / self.group];
        let group = group.max(1);
        let alike = |of: &[usize]| of.iter().all(|r| prompt(r) == prompt(&of[0]));
        let group = if responses.chunks(group).all(alike) {
            group
        } else {
            1
        };
        let prompts = responses.chunks(group).map(|c| prompt(&c[0]).clone());
        self.regrouped(prompts.collect(), group, responses.iter().copied())
    }

    /// Rows of the same prompts as one: each prompt with its responses of the first, then of the next.
    pub fn side_by_side(parts: &[&Rows]) -> Rows {
        let prompts = parts.first().map_or(vec![], |part| part.prompts.clone());
        let group = parts.iter().map(|part| part.group).sum::<usize>().max(1);
        let each =
            (0..prompts.len()).flat_map(|p| parts.iter().map(move |part| (*part, p * part.group)));
        let responses =
            each.flat_map(|(part, first)| (first..first + part.group).map(move |r| (part, r)));
        Rows::gathered(prompts, group, responses)
    }
}

impl Lengths for Rows {
    fn prompts(&self) -> usize {
        self.prompts.len()
    }

    fn group(&self) -> usize {
        self.group
    }

    fn prompt(&self, prompt: usize) -> usize {
        self.prompts[prompt].len()
    }

    fn response(&self, response: usize) -> usize {
        self.length(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_group_has_its_prompt() {
        let long = vec![0; 4];
        let rows = Rows {
            prompts: vec![vec![1].into(), vec![2].into(), vec![3, 3].into()],
            group: 2,
            responses: vec![
                vec![5],
                vec![6],
                vec![7],
                vec![],
                long.clone(),
                long.clone(),
            ],
            told: vec![],
        };
        assert_eq!(rows.select_part(0..4), rows.select_prompts(0..2));
        let part = Rows {
            prompts: vec![vec![3, 3].into()],
            group: 1,
            responses: vec![long],
            told: vec![],
        };
        assert_eq!(rows.select_part(5..6), part);
    }

    #[test]
    fn rows_of_the_same_prompts_stand_side_by_side() {
        let rows = |group, responses: &[&[u32]]| Rows {
            prompts: vec![vec![1].into(), vec![2].into()],
            group,
            responses: responses.iter().map(|r| r.to_vec()).collect(),
            told: vec![],
        };
        let (one, two) = (rows(1, &[&[3], &[4]]), rows(2, &[&[5], &[], &[6], &[7, 8]]));
        let all = rows(3, &[&[3], &[5], &[], &[4], &[6], &[7, 8]]);
        assert_eq!(Rows::side_by_side(&[&one, &two]), all);
    }
}
