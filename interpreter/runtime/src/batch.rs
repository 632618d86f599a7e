//! Prompts and responses as token ids: what every model call reads.

use std::ops::Range;
use std::sync::Arc;

/// `prompts.len() × group` responses; response `r` answers prompt `r / group`.
#[derive(Clone, Debug, PartialEq)]
pub struct Rows {
    /// Prompt tokens, never empty.
    pub prompts: Vec<Arc<[u32]>>,
    /// Responses to one prompt, at least 1.
    pub group: usize,
    /// Response tokens; a response may be empty.
    pub responses: Vec<Vec<u32>>,
}

impl Rows {
    /// Prompts with an empty response each.
    pub fn unanswered(prompts: Vec<Arc<[u32]>>) -> Rows {
        Rows {
            group: 1,
            responses: vec![vec![]; prompts.len()],
            prompts,
        }
    }

    /// Response tokens in all rows.
    pub fn tokens(&self) -> usize {
        self.responses.iter().map(Vec::len).sum()
    }

    /// Tokens of each prompt with its responses.
    pub fn lengths(&self) -> Vec<usize> {
        let responses = self.responses.chunks(self.group);
        let each = self.prompts.iter().zip(responses);
        each.map(|(prompt, own)| prompt.len() + own.iter().map(Vec::len).sum::<usize>())
            .collect()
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
        Rows {
            prompts: self.prompts[range].to_vec(),
            group: self.group,
            responses: self.responses[responses].to_vec(),
        }
    }

    /// A range of responses with their prompts: whole groups, or some of one.
    pub fn select_part(&self, range: Range<usize>) -> Rows {
        let prompts = range.start / self.group..range.end.div_ceil(self.group);
        Rows {
            group: match prompts.len() {
                1 => range.len(),
                _ => self.group,
            },
            prompts: self.prompts[prompts].to_vec(),
            responses: self.responses[range].to_vec(),
        }
    }

    /// The given prompts with all their responses, in that order.
    pub fn select(&self, prompts: &[usize]) -> Rows {
        let responses = self.responses_of(prompts);
        Rows {
            prompts: prompts.iter().map(|p| self.prompts[*p].clone()).collect(),
            group: self.group,
            responses: responses.map(|r| self.responses[r].clone()).collect(),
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
        Rows {
            prompts: responses
                .chunks(group)
                .map(|c| prompt(&c[0]).clone())
                .collect(),
            group,
            responses: responses
                .iter()
                .map(|r| self.responses[*r].clone())
                .collect(),
        }
    }

    /// Rows of the same prompts as one: each prompt with its responses of the first, then of the next.
    pub fn side_by_side(parts: &[&Rows]) -> Rows {
        let prompts = parts.first().map_or(vec![], |part| part.prompts.clone());
        let of =
            |part: &Rows, p: usize| part.responses[p * part.group..(p + 1) * part.group].to_vec();
        Rows {
            group: parts.iter().map(|part| part.group).sum::<usize>().max(1),
            responses: (0..prompts.len())
                .flat_map(|p| parts.iter().flat_map(move |part| of(part, p)))
                .collect(),
            prompts,
        }
    }

    /// Ranges of prompts that each hold at most `budget` tokens, prompts and responses together, and at
    /// least one prompt. One range, perhaps empty, where everything fits.
    pub fn portions(&self, budget: usize) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        let (mut start, mut held) = (0, 0);
        for (i, more) in self.lengths().into_iter().enumerate() {
            if i > start && held + more > budget {
                ranges.push(start..i);
                (start, held) = (i, 0);
            }
            held += more;
        }
        ranges.push(start..self.prompts.len());
        ranges
    }

    /// Ranges of responses that each hold at most `budget` tokens with their prompts, and at least one response. Only a
    /// group that has more tokens alone is cut; its parts each have the prompt.
    pub fn parts(&self, budget: usize) -> Vec<Range<usize>> {
        let mut parts = vec![];
        for prompts in self.portions(budget) {
            let all = prompts.start * self.group..prompts.end * self.group;
            let mut start = all.start;
            if prompts.len() == 1 {
                let prompt = self.prompts[prompts.start].len();
                let mut held = prompt;
                for i in all.clone() {
                    let more = self.responses[i].len();
                    if i > start && held + more > budget {
                        parts.push(start..i);
                        (start, held) = (i, prompt);
                    }
                    held += more;
                }
            }
            parts.push(start..all.end);
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_that_is_too_long_alone_is_cut() {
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
        };
        assert_eq!(rows.parts(100), vec![0..6]);
        assert_eq!(rows.parts(10), [0..4, 4..6]);
        assert_eq!(rows.parts(9), [0..4, 4..5, 5..6]);
        assert_eq!(rows.parts(1), [0..1, 1..2, 2..3, 3..4, 4..5, 5..6]);
        assert_eq!(rows.select_part(0..4), rows.select_prompts(0..2));
        let part = Rows {
            prompts: vec![vec![3, 3].into()],
            group: 1,
            responses: vec![long],
        };
        assert_eq!(rows.select_part(5..6), part);
        assert_eq!(rows.select_prompts(0..0).parts(9), vec![0..0]);
    }

    #[test]
    fn rows_of_the_same_prompts_stand_side_by_side() {
        let rows = |group, responses: &[&[u32]]| Rows {
            prompts: vec![vec![1].into(), vec![2].into()],
            group,
            responses: responses.iter().map(|r| r.to_vec()).collect(),
        };
        let (one, two) = (rows(1, &[&[3], &[4]]), rows(2, &[&[5], &[], &[6], &[7, 8]]));
        let all = rows(3, &[&[3], &[5], &[], &[4], &[6], &[7, 8]]);
        assert_eq!(Rows::side_by_side(&[&one, &two]), all);
    }
}
