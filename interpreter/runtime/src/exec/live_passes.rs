//! The live passes of a training block. Those over the same prompts, of one head at one temperature and
//! asked for the same, are one pass: `win` and `lose` of a pair are branches of one tree, as the
//! responses of a group are.

use rlhf_lang::graph::{Forward, ForwardOutput};
use tch::Tensor;

use super::micro_batches::{self, Budget, Round, Split, Turn};
use super::needed_rows::Reached;
use super::outputs::{self, Live, Numbers, Places};
use crate::batch::Rows;
use crate::fault::Result;
use crate::model::{Model, Peers, Spread};

/// One pass through the model for one or several `logp(…)`, `value(…)` or `score(…)` of the block.
pub struct SharedPass<'a> {
    /// The first of them; the others ask for the same outputs.
    forward: &'a Forward,
    branches: Vec<Branch>,
    /// What of them this replica computes.
    split: Split,
    open: Option<Live>,
}

/// A forward pass of the program, by its index, and where its numbers lie among those of the tree.
struct Branch {
    index: usize,
    places: Places,
}

/// The numbers of the program's forward passes, each with its index.
pub type Found = Vec<(usize, Numbers)>;

/// What the loss's gradient is with respect to an output of a forward pass, where it has one.
pub type Slope<'s> = dyn Fn(usize, ForwardOutput) -> Option<Tensor> + 's;

/// The passes of a block over what each forward pass reads.
pub fn passes<'a>(
    forwards: &'a [Forward],
    reached: &[Reached],
    peers: &Peers,
    budget: Budget,
) -> Result<Vec<SharedPass<'a>>> {
    let mut alike: Vec<Vec<usize>> = vec![];
    for (index, forward) in forwards.iter().enumerate() {
        let joins = |first: usize| {
            outputs::same_head(&forwards[first], forward)
                && reached[first].rows.prompts == reached[index].rows.prompts
        };
        match alike.iter_mut().find(|of| joins(of[0])) {
            Some(of) => of.push(index),
            None => alike.push(vec![index]),
        }
    }
    let pass = |of: Vec<usize>| SharedPass::new(&forwards[of[0]], &of, reached, peers, budget);
    alike.into_iter().map(pass).collect()
}

/// Where the tokens of all passes go, if the loss has a part that looks at all of them: the balance of
/// a mixture of experts. A pass that is the only one needs no other.
pub fn whole(passes: &[SharedPass], model: &Model) -> Option<Spread> {
    model.config.balance()?;
    let routing = model.config.routing.as_ref()?;
    if let [only] = passes
        && only.is_single()
        && model.peers.is_alone()
    {
        return None;
    }
    let mut spread = Spread::default();
    for pass in passes {
        for round in pass.split.rounds() {
            match round {
                Round::Own { rows, .. } => outputs::count(model, rows, pass.forward, &mut spread),
                Round::Along { rows } => {
                    outputs::count(model, rows, pass.forward, &mut Spread::default());
                }
            }
        }
    }
    Some(spread.joined(&model.peers, routing.experts))
}

/// Numbers of all rows of a pass, of which each replica computes its part. Keeps nothing for a gradient.
pub fn score(split: &Split, model: &Model, forward: &Forward) -> Result<Numbers> {
    if model.peers.is_alone() {
        return Ok(outputs::score(model, split.own(), forward));
    }
    let mut parts = vec![];
    for round in split.rounds() {
        match round {
            Round::Own { rows, .. } => parts.push(outputs::score(model, rows, forward)),
            Round::Along { rows } => drop(outputs::score(model, rows, forward)),
        }
    }
    gathered(split, model, Numbers::joined(&parts, model, forward)?)
}

/// What all replicas have computed, each its part.
fn gathered(split: &Split, model: &Model, own: Numbers) -> Result<Numbers> {
    own.map(|output, numbers| {
        // A copy, since the pass may still read its own.
        let all = split.among_all(output, numbers)?.copy();
        model.peers.among_rows(&all);
        Ok(all)
    })
}

impl<'a> SharedPass<'a> {
    fn new(
        forward: &'a Forward,
        of: &[usize],
        reached: &[Reached],
        peers: &Peers,
        budget: Budget,
    ) -> Result<SharedPass<'a>> {
        let parts: Vec<&Rows> = of.iter().map(|i| &reached[*i].rows).collect();
        let rows = match parts[..] {
            [one] => one.clone(),
            _ => Rows::side_by_side(&parts),
        };
        let (mut branches, mut before) = (vec![], 0);
        for (index, part) in of.iter().zip(&parts) {
            let own = (0..part.prompts.len()).flat_map(|p| {
                let first = p * rows.group + before;
                first..first + part.group
            });
            branches.push(Branch {
                index: *index,
                places: Places::of(&rows, own)?,
            });
            before += part.group;
        }
        Ok(SharedPass {
            forward,
            split: Split::new(&rows, peers, budget)?,
            branches,
            open: None,
        })
    }

    /// Whether one micro-batch holds it all.
    pub fn is_single(&self) -> bool {
        self.split.is_single()
    }

    /// Runs the pass, keeping nothing for a gradient.
    pub fn score(&self, model: &Model) -> Result<Found> {
        self.by_branch(score(&self.split, model, self.forward)?)
    }

    /// Runs the pass in one piece, so that [`SharedPass::backward`] need not run it again.
    pub fn open(&mut self, model: &Model) -> Result<Found> {
        let numbers = match self.split.rounds().last() {
            Some(Round::Along { rows }) => {
                // Kept for the way back, on which its slopes are 0.
                self.open = Some(Live::forward(model, rows, self.forward));
                outputs::none(model, self.forward)
            }
            _ => {
                let live = Live::forward(model, self.split.own(), self.forward);
                let numbers = live.numbers(model, self.forward);
                self.open = Some(live);
                numbers
            }
        };
        self.by_branch(gathered(&self.split, model, numbers)?)
    }

    fn by_branch(&self, numbers: Numbers) -> Result<Found> {
        if let [one] = &self.branches[..] {
            return Ok(vec![(one.index, numbers)]);
        }
        let branches = self.branches.iter();
        branches
            .map(|b| Ok((b.index, numbers.select(&b.places)?)))
            .collect()
    }

    /// Adds to the gradient of `model`, given the slopes of every forward pass and the [`whole`].
    pub fn backward(self, model: &mut Model, slope: &Slope, whole: Option<&Spread>) -> Result<()> {
        let mut slopes = vec![];
        for output in outputs::outputs(self.forward) {
            if let Some(d) = self.slope(output, slope)? {
                slopes.push((output, d));
            }
        }
        let mut own = vec![];
        for (output, all) in &slopes {
            own.push((*output, self.split.among_own(*output, all)?));
        }
        let offsets = self.split.own().offsets();
        // The slopes of a micro-batch: none of one that only goes along.
        let slice = |round: &Round, output: ForwardOutput| {
            let Round::Own { first, end, .. } = round else {
                return None;
            };
            let (from, to) = if outputs::per_token(output) {
                (offsets[*first], offsets[*end])
            } else {
                (*first, *end)
            };
            let of = own.iter().find(|(o, _)| *o == output)?;
            Some(of.1.narrow(0, from as i64, (to - from) as i64))
        };
        let rounds = self.split.rounds();
        if let Some(live) = self.open {
            let slope = |output| slice(rounds.last()?, output);
            live.part_of(whole).backward(model, slope);
            return Ok(());
        }
        let stages = &model.peers.stages;
        let order = micro_batches::one_forward_one_backward(
            stages.place(),
            stages.members().len(),
            rounds.len(),
        );
        let mut lives: Vec<Option<Live>> = rounds.iter().map(|_| None).collect();
        for turn in order {
            match turn {
                Turn::Forward(i) => {
                    let (Round::Own { rows, .. } | Round::Along { rows }) = &rounds[i];
                    lives[i] = Some(Live::forward(model, rows, self.forward).part_of(whole));
                }
                Turn::Backward(i) => {
                    if let Some(live) = lives[i].take() {
                        live.backward(model, |output| slice(&rounds[i], output));
                    }
                }
            }
        }
        Ok(())
    }

    /// The slopes of one output in the order of the tree; none where the loss has none.
    fn slope(&self, output: ForwardOutput, of: &Slope) -> Result<Option<Tensor>> {
        if let [one] = &self.branches[..] {
            return Ok(of(one.index, output));
        }
        let mut all: Option<Tensor> = None;
        for branch in &self.branches {
            let Some(d) = of(branch.index, output) else {
                continue;
            };
            let own = branch.places.among_all(output, &d)?;
            all = Some(match all {
                Some(others) => others + own,
                None => own,
            });
        }
        Ok(all)
    }
}
