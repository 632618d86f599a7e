//! The rows of a pass divided among replicas and into micro-batches, and the order in which a pipeline takes those.

use std::ops::Range;

use rlhf_lang::graph::ForwardOutput;
use rlhf_plan::layout::Layout;
use tch::Tensor;

use super::outputs::Places;
use crate::batch::Rows;
use crate::fault::Result;
use crate::model::{Model, Peers};

/// Micro-batches for each stage of a pipeline: enough that most of them are busy at a time.
const FOR_A_STAGE: usize = 2;

/// How many tokens a micro-batch has.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// No more than so many, unless one response with its prompt has.
    pub tokens: usize,
    /// Where the loss counts every token once, those of prompts among them, a group stays whole.
    pub whole_groups: bool,
}

impl Budget {
    /// For the training of a model, or for passes of it without a gradient.
    pub fn of(model: &Model, tokens: usize) -> Budget {
        Budget {
            tokens,
            whole_groups: model.config.balance().is_some(),
        }
    }
}

/// What this replica computes of a pass.
#[derive(Debug)]
pub struct Split {
    /// Its rows.
    rows: Rows,
    /// Where they are among all; none where they are all.
    places: Option<Places>,
    /// Its micro-batches, then those of others that it goes along with.
    rounds: Vec<Round>,
    /// Micro-batches of the replica that has most.
    most: usize,
    /// Whether a prompt and all its responses are in one micro-batch, on every replica.
    pub has_whole_groups: bool,
}

impl Split {
    /// Divides rows so that replicas have about as many tokens.
    pub fn new(all: &Rows, peers: &Peers, budget: Budget) -> Result<Split> {
        let replicas = peers.data.members().len();
        let layout = &peers.layout;
        let ends_group = |cut: &Range<usize>| cut.end.is_multiple_of(all.group);
        if replicas == 1 {
            let cuts = cuts(all, layout, budget);
            return Ok(Split {
                rows: all.clone(),
                places: None,
                rounds: own_rounds(all, &cuts).collect(),
                most: cuts.len(),
                has_whole_groups: cuts.iter().all(ends_group),
            });
        }
        let shares = balanced(&all.lengths(), replicas);
        // Every replica knows all rows, so all agree on the number of rounds.
        let cuts_of = |own: &Vec<usize>| {
            let mut found = cuts(&all.select(own), layout, budget);
            found.retain(|cut| !cut.is_empty());
            found
        };
        let all_cuts: Vec<_> = shares.iter().map(cuts_of).collect();
        let most = all_cuts.iter().map(Vec::len).fold(1, usize::max);
        let (own, cuts) = (&shares[peers.data.place()], &all_cuts[peers.data.place()]);
        let rows = all.select(own);
        let mut rounds: Vec<Round> = own_rounds(&rows, cuts).collect();
        // Only where replicas share layers do they meet within a pass.
        if layout.zero >= 2 && !all.prompts.is_empty() {
            let along = || Round::Along {
                rows: all.select(&[0]),
            };
            rounds.resize_with(most, along);
        }
        Ok(Split {
            places: Some(Places::of(all, all.responses_of(own))?),
            rows,
            rounds,
            most,
            has_whole_groups: all_cuts.iter().flatten().all(ends_group),
        })
    }

    /// Whether one micro-batch holds it all, on every replica.
    pub fn is_single(&self) -> bool {
        self.most <= 1
    }

    /// The rows of each micro-batch, and those that stand in for rounds without any.
    pub fn rounds(&self) -> &[Round] {
        &self.rounds
    }

    /// All rows of this replica.
    pub fn own(&self) -> &Rows {
        &self.rows
    }

    /// This replica's numbers among those of all rows, the others' being 0.
    pub fn among_all(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        match &self.places {
            Some(places) => places.among_all(output, numbers),
            None => Ok(numbers.shallow_clone()),
        }
    }

    /// This replica's part of numbers of all rows.
    pub fn among_own(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        match &self.places {
            Some(places) => places.among_these(output, numbers),
            None => Ok(numbers.shallow_clone()),
        }
    }
}

/// One micro-batch.
#[derive(Debug)]
pub enum Round {
    /// Some of the replica's rows, whose responses are `first..end` of its.
    Own {
        /// The rows.
        rows: Rows,
        /// The first response.
        first: usize,
        /// One past the last.
        end: usize,
    },
    /// A row that others compute, too, and that counts nothing here.
    Along {
        /// The row.
        rows: Rows,
    },
}

/// Micro-batches of a replica's rows, cut into ranges of its responses.
fn own_rounds(rows: &Rows, cuts: &[Range<usize>]) -> impl Iterator<Item = Round> {
    cuts.iter().map(|cut| Round::Own {
        rows: rows.select_part(cut.clone()),
        first: cut.start,
        end: cut.end,
    })
}

/// Things of these sizes in `parts` parts, each to the part that has least, largest first. Within a part they
/// keep their order.
fn balanced(sizes: &[usize], parts: usize) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..sizes.len()).collect();
    order.sort_by_key(|i| (std::cmp::Reverse(sizes[*i]), *i));
    let mut found = vec![(0, vec![]); parts];
    for i in order {
        let least = (0..parts).min_by_key(|p| (found[*p].0, found[*p].1.len()));
        if let Some((held, part)) = least.and_then(|p| found.get_mut(p)) {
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

fn cuts(rows: &Rows, layout: &Layout, budget: Budget) -> Vec<Range<usize>> {
    let count = rows.prompts.len();
    let whole = |range: Range<usize>| range.start * rows.group..range.end * rows.group;
    if let Some(each) = layout.micro {
        let each = each.max(1);
        let starts = (0..count.max(1)).step_by(each);
        return starts.map(|s| whole(s..count.min(s + each))).collect();
    }
    let tokens = match layout.pp {
        1 => budget.tokens,
        stages => {
            let all: usize = rows.lengths().iter().sum();
            let few = all.div_ceil(FOR_A_STAGE * stages).max(1);
            budget.tokens.min(few)
        }
    };
    if budget.whole_groups {
        rows.portions(tokens).into_iter().map(whole).collect()
    } else {
        rows.parts(tokens)
    }
}

/// What a stage does with a micro-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Computes it, keeping activations.
    Forward(usize),
    /// Computes its gradient.
    Backward(usize),
}

/// One forward, one backward (Narayanan et al., 2021, arXiv:2104.04473): a stage holds the activations of no
/// more micro-batches than there are stages after it, itself counted.
pub fn one_forward_one_backward(stage: usize, stages: usize, batches: usize) -> Vec<Turn> {
    let ahead = (stages - 1 - stage).min(batches);
    let mut turns: Vec<Turn> = (0..ahead).map(Turn::Forward).collect();
    for i in ahead..batches {
        turns.extend([Turn::Forward(i), Turn::Backward(i - ahead)]);
    }
    turns.extend((batches - ahead..batches).map(Turn::Backward));
    turns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_get_about_as_many_tokens_and_every_row_once() {
        let parts = balanced(&[9, 1, 1, 1, 5, 4, 3], 3);
        assert_eq!(parts, [vec![0], vec![1, 2, 4], vec![3, 5, 6]]);
        assert_eq!(balanced(&[2], 2), [vec![0], vec![]]);
    }

    #[test]
    fn a_pipeline_gets_micro_batches_to_fill_it() {
        let rows = Rows {
            prompts: vec![vec![1, 2].into(); 8],
            group: 1,
            responses: vec![vec![3, 4]; 8],
            told: vec![],
        };
        let layout = |pp, micro| Layout {
            pp,
            micro,
            ..Layout::default()
        };
        let budget = Budget {
            tokens: 100,
            whole_groups: false,
        };
        assert_eq!(cuts(&rows, &layout(1, None), budget).len(), 1);
        let four = cuts(&rows, &layout(2, None), budget);
        assert_eq!(four, [0..2, 2..4, 4..6, 6..8]);
        let three = cuts(&rows, &layout(1, Some(3)), budget);
        assert_eq!(three, [0..3, 3..6, 6..8]);
    }

    use Turn::{Backward as B, Forward as F};

    #[test]
    fn a_stage_runs_ahead_by_as_many_as_come_after_it() {
        assert_eq!(one_forward_one_backward(0, 1, 2), [F(0), B(0), F(1), B(1)]);
        let first = [F(0), F(1), F(2), B(0), F(3), B(1), B(2), B(3)];
        assert_eq!(one_forward_one_backward(0, 3, 4), first);
        assert_eq!(one_forward_one_backward(2, 3, 2), [F(0), B(0), F(1), B(1)]);
        assert_eq!(one_forward_one_backward(0, 4, 2), [F(0), F(1), B(0), B(1)]);
    }
}
